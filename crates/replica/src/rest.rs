//! Limits the share of the disk's time that a series of jobs takes.
//!
//! A small cloud volume saves up a few operations while it is idle. Short jobs with rests between them therefore hardly
//! delay the log, whereas continuous ones make every write wait in a queue.

use std::time::Duration;

use state_machine::Uptime;

/// Shorter rests add up until they are worth waiting for a tick.
const REST_MIN: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(crate) struct Rest {
    job_started: Uptime,
    /// Until then, the jobs so far have used up their share.
    until: Uptime,
}

impl Rest {
    pub fn start_job(&mut self, now: Uptime) {
        // A job that could not wait is no reason to rest for longer afterwards.
        (self.job_started, self.until) = (now, self.until.clamp(now, now + REST_MIN));
    }

    /// The jobs may run for one part in `time_per_work` of the time.
    pub fn finish_job(&mut self, now: Uptime, time_per_work: u32) {
        self.until += now.saturating_sub(self.job_started) * time_per_work;
    }

    pub fn is_due(&self, now: Uptime) -> bool {
        self.until > now + REST_MIN
    }
}
