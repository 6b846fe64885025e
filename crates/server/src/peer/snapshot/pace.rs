//! Finds out that a snapshot takes longer than the entries that it replaces. A snapshot is cheaper to apply, but on a
//! slow link only the number of bytes counts.

use std::time::Duration;

/// A link is judged once the sender has waited for it this long, so that a short pause does not decide.
const WAIT_MIN: Duration = Duration::from_secs(2);
/// A follower applies entries at least this fast.
const SLOW_BYTES_PER_SECOND: f64 = 32e6;

#[derive(Debug, Default)]
pub(super) struct Pace {
    database_bytes: u64,
    read_bytes: u64,
    sent_bytes: u64,
    waited: Duration,
}

impl Pace {
    pub fn new(database_bytes: u64) -> Pace {
        Pace {
            database_bytes,
            ..Pace::default()
        }
    }

    /// Records a chunk: its size in the database and on the link, and the time until the link had room for it.
    pub fn record(&mut self, read_bytes: u64, sent_bytes: u64, waited: Duration) {
        self.read_bytes += read_bytes;
        self.sent_bytes += sent_bytes;
        self.waited += waited;
    }

    /// Whether the rest of the snapshot takes longer than entries of this size.
    pub fn is_slower_than(&self, entry_bytes: u64) -> bool {
        let sent_bytes = self.sent_bytes as f64;
        let is_slow = self.waited >= WAIT_MIN && sent_bytes < SLOW_BYTES_PER_SECOND * self.waited.as_secs_f64();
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
            pace.record(1_000_000, (compressed_share * 1e6) as u64, wait);
            pace.is_slower_than(250_000_000).then_some(pace.waited.as_secs())
        })
    }

    #[test]
    fn gives_up_only_if_the_link_is_slow_and_the_entries_are_smaller() {
        assert_eq!(gives_up_after(10.0, 1.0), Some(2));
        assert_eq!(gives_up_after(10.0, 0.25), None);
        assert_eq!(gives_up_after(100.0, 1.0), None);
    }
}
