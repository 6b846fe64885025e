//! Limits the share of a slow disk's time that the reads for a follower take.
//!
//! A small cloud volume saves up a few operations while it is idle. Short reads with rests between them therefore hardly
//! delay the log, whereas continuous ones make every write wait in a queue.
//!
//! Invariant: a single slow read causes no rest, because it may just have waited for a commit. A rest lasts until the next
//! tick, which is very long for a fast disk.

use std::time::Duration;

use state_machine::Uptime;

/// The reads take one part in so many of the time, if they can wait.
const TIME_PER_WORK: u32 = 5;
/// Shorter rests add up until they are worth waiting for a tick.
const REST_MIN: Duration = Duration::from_millis(20);
/// A write waits for about one read, so shorter ones do little harm. Two such reads in a row show a slow disk.
const SLOW_READ_TIME: Duration = Duration::from_millis(12);
/// So many quick reads in a row show a fast disk. A small volume has saved up operations for fewer.
const QUICK_READS_MIN: u32 = 3;
/// Rests make most reads of a slow disk quick, so it takes more to show that it is fast again.
const QUICK_READS_AFTER_RESTS: u32 = 64;

#[derive(Debug, Default)]
pub(super) struct Rest {
    read_started: Uptime,
    was_last_read_slow: bool,
    /// How many of the last reads were quick.
    quick_reads: u32,
    is_disk_slow: bool,
    /// Until then, the reads so far have used up their share.
    until: Uptime,
}

impl Rest {
    pub fn start_read(&mut self, now: Uptime) {
        // A read that could not wait is no reason to rest for longer afterwards.
        (self.read_started, self.until) = (now, self.until.clamp(now, now + REST_MIN));
    }

    pub fn finish_read(&mut self, now: Uptime) {
        let read_time = now.saturating_sub(self.read_started);
        self.until += read_time * TIME_PER_WORK;

        let is_slow = read_time >= SLOW_READ_TIME;
        self.quick_reads = if is_slow { 0 } else { self.quick_reads.saturating_add(1) };
        let stays_slow = self.is_disk_slow && self.quick_reads < QUICK_READS_AFTER_RESTS;
        self.is_disk_slow = stays_slow || (is_slow && self.was_last_read_slow);
        self.was_last_read_slow = is_slow;
    }

    pub fn is_due(&self, now: Uptime) -> bool {
        self.is_disk_slow && self.until > now + REST_MIN
    }

    /// Whether the last reads have shown that the disk needs no rests.
    pub fn is_disk_fast(&self) -> bool {
        !self.is_disk_slow && self.quick_reads >= QUICK_READS_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a rest is due after each of these reads.
    fn rests_after(millis: &[u64]) -> Vec<bool> {
        let (mut rest, mut now) = (Rest::default(), Uptime::ZERO);
        let read = |millis: &u64| {
            rest.start_read(now);
            now += Duration::from_millis(*millis);
            rest.finish_read(now);
            rest.is_due(now)
        };
        millis.iter().map(read).collect()
    }

    #[test]
    fn only_a_disk_that_keeps_being_slow_rests() {
        assert!(!rests_after(&[200, 1, 6, 7, 10, 8, 7, 30, 2]).contains(&true));
        assert_eq!(rests_after(&[20, 20, 5]), [false, true, true]);

        let rested_volume = [&[20, 20][..], &[5; 40], &[20], &[5; 40]].concat();
        assert_eq!(rests_after(&rested_volume).last(), Some(&true));
        assert_eq!(rests_after(&[[20; 70], [5; 70]].concat()).last(), Some(&false));
    }
}
