//! Finds out that a snapshot is worse than the entries that it replaces. A snapshot is cheaper to apply, but on a slow
//! link only the number of bytes counts. On a slow disk, its reads delay the log, whereas those of entries rest.

use std::time::Duration;

use replica::pace::{self, DELAY_MAX, LINK_WAIT_MIN, SLOW_LINK_BYTES_PER_SECOND};

#[derive(Debug, Default)]
pub(super) struct Pace {
    database_bytes: u64,
    read_bytes: u64,
    sent_bytes: u64,
    read_time: Duration,
    waited: Duration,
}

impl Pace {
    pub fn new(database_bytes: u64) -> Pace {
        Pace {
            database_bytes,
            ..Pace::default()
        }
    }

    /// Records a chunk of the database, and the time that reading it took.
    pub fn read(&mut self, bytes: u64, time: Duration) {
        self.read_bytes += bytes;
        self.read_time += time;
    }

    /// Records its size on the link, and the time until the link had room for it.
    pub fn sent(&mut self, bytes: u64, waited: Duration) {
        self.sent_bytes += bytes;
        self.waited += waited;
    }

    /// Judges the disk of the database. That is soon, because every write waits behind its reads meanwhile.
    pub fn is_disk_slow(&self) -> bool {
        self.read_time >= DELAY_MAX && pace::is_slow(self.read_bytes, self.read_time)
    }

    /// Whether the rest of the snapshot takes longer than entries of this size.
    pub fn is_slower_than(&self, entry_bytes: u64) -> bool {
        let sent_bytes = self.sent_bytes as f64;
        let is_slow =
            self.waited >= LINK_WAIT_MIN && sent_bytes < SLOW_LINK_BYTES_PER_SECOND * self.waited.as_secs_f64();
        let unread_bytes = self.database_bytes.saturating_sub(self.read_bytes) as f64;
        is_slow && unread_bytes * sent_bytes / self.read_bytes as f64 > entry_bytes as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends 600 MB in place of 250 MB of entries. Returns the seconds after which the sender gives up.
    fn gives_up_after(megabytes_per_second: f64, compressed_share: f64) -> Option<u64> {
        let mut pace = Pace::new(600_000_000);
        let wait = Duration::from_secs_f64(compressed_share / megabytes_per_second);
        (0..600).find_map(|_| {
            pace.read(1_000_000, Duration::ZERO);
            pace.sent((compressed_share * 1e6) as u64, wait);
            pace.is_slower_than(250_000_000).then_some(pace.waited.as_secs())
        })
    }

    #[test]
    fn only_a_disk_that_keeps_being_slow_counts() {
        let is_slow_after = |reads: &[(u64, u64)]| {
            let mut pace = Pace::default();
            for (megabytes, millis) in reads {
                pace.read(megabytes * 1_000_000, Duration::from_millis(*millis));
            }
            pace.is_disk_slow()
        };
        assert!(is_slow_after(&[(1, 40); 7]));
        assert!(!is_slow_after(&[(1, 40)]));
        assert!(!is_slow_after(&[(1, 5); 100]));
        assert!(!is_slow_after(&[(100, 50), (1, 500)]));
    }

    #[test]
    fn gives_up_only_if_the_link_is_slow_and_the_entries_are_smaller() {
        assert_eq!(gives_up_after(10.0, 1.0), Some(2));
        assert_eq!(gives_up_after(10.0, 0.25), None);
        assert_eq!(gives_up_after(100.0, 1.0), None);
    }
}
