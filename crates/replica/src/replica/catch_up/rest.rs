//! Limits the share of a slow disk's time that the reads for a follower take.
//!
//! A small cloud volume saves up a few operations while it is idle. Short reads with rests between them therefore hardly
//! delay the log, whereas continuous ones make every write wait in a queue.
//!
//! Invariant: a few slow reads cause no rest. A rest lasts until the next tick, which is very long for a fast disk.

use std::time::Duration;

use state_machine::Uptime;

/// The reads take one part in so many of the time, if they can wait.
const TIME_PER_WORK: u32 = 5;
/// Shorter rests add up until they are worth waiting for a tick.
const REST_MIN: Duration = Duration::from_millis(20);
/// A small cloud volume cannot keep up this rate.
const FAST_BYTES_PER_SECOND: f64 = 128e6;
/// A disk counts as slow from the time that its reads are this far behind that rate, until they have made up for it.
const LATENESS_MAX: Duration = Duration::from_millis(50);
/// It takes at least so many reads to get there, because one may just have waited for a commit.
const SLOW_READS_MIN: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct Rest {
    read_started: Uptime,
    /// When the current read ends at [`FAST_BYTES_PER_SECOND`].
    read_due_at: Uptime,
    lateness: Duration,
    is_disk_slow: bool,
    /// Until then, the reads so far have used up their share.
    until: Uptime,
}

impl Rest {
    pub fn start_read(&mut self, bytes: u64, now: Uptime) {
        self.read_due_at = now + Duration::from_secs_f64(bytes as f64 / FAST_BYTES_PER_SECOND);
        // A read that could not wait is no reason to rest for longer afterwards.
        (self.read_started, self.until) = (now, self.until.clamp(now, now + REST_MIN));
    }

    pub fn finish_read(&mut self, now: Uptime) {
        self.until += now.saturating_sub(self.read_started) * TIME_PER_WORK;

        let lateness = (now + self.lateness).saturating_sub(self.read_due_at);
        self.lateness = lateness
            .min(self.lateness + LATENESS_MAX / SLOW_READS_MIN)
            .min(LATENESS_MAX);
        self.is_disk_slow = self.lateness == LATENESS_MAX || (self.is_disk_slow && !self.lateness.is_zero());
    }

    pub fn is_due(&self, now: Uptime) -> bool {
        self.is_disk_slow && self.until > now + REST_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a rest is due after each of these reads of 512 kB.
    fn rests_after(millis: &[u64]) -> Vec<bool> {
        let (mut rest, mut now) = (Rest::default(), Uptime::ZERO);
        let read = |millis: &u64| {
            rest.start_read(512_000, now);
            now += Duration::from_millis(*millis);
            rest.finish_read(now);
            rest.is_due(now)
        };
        millis.iter().map(read).collect()
    }

    #[test]
    fn only_a_disk_that_keeps_being_slow_rests() {
        assert!(!rests_after(&[200, 1, 6, 7, 2, 1, 5, 1, 30, 2]).contains(&true));
        assert_eq!(rests_after(&[20, 20, 20, 20, 5]), [false, false, false, true, true]);
        assert_eq!(rests_after(&[[20; 20], [1; 20]].concat()).last(), Some(&false));
    }
}
