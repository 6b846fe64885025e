//! Limits the share of the disk's time that the reads for a follower take.
//!
//! A small cloud volume saves up a few operations while it is idle. Short jobs with rests between them therefore hardly
//! delay the log, whereas continuous ones make every write wait in a queue.

use std::time::Duration;

use state_machine::Uptime;

/// The reads take one part in so many of the time, if they can wait.
const TIME_PER_WORK: u32 = 5;
/// Shorter rests add up until they are worth waiting for a tick.
const REST_MIN: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Rest {
    job_started: Uptime,
    /// Until then, the jobs so far have used up their share.
    until: Uptime,
}

impl Rest {
    pub fn start_job(&mut self, now: Uptime) {
        // A job that could not wait is no reason to rest for longer afterwards.
        (self.job_started, self.until) = (now, self.until.clamp(now, now + REST_MIN));
    }

    pub fn finish_job(&mut self, now: Uptime) {
        self.until += now.saturating_sub(self.job_started) * TIME_PER_WORK;
    }

    pub fn is_due(&self, now: Uptime) -> bool {
        self.until > now + REST_MIN
    }
}
