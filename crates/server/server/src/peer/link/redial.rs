//! When to dial a stream again, and whether the failed attempts show that the peer's process is gone.
//!
//! Invariants:
//! - A peer is gone if its address has refused connections for half a heartbeat interval, and it has had no stream from
//!   this member in that time. A live peer accepts connections after a reset, and keeps or redials its own streams
//!   while a proxy in front of it restarts.
//! - That is reported once for each stream that ends, after its last message.

use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_millis(100);
/// The first attempts after a stream has ended follow each other sooner.
const QUICK_INTERVAL: Duration = Duration::from_millis(10);
const QUICK_ATTEMPTS: u32 = 10;

/// The default is for a stream that was never open.
#[derive(Debug, Default)]
pub(super) struct Redial {
    quick_attempts: u32,
    may_report: bool,
    absent_since: Option<Instant>,
}

impl Redial {
    pub fn after_stream() -> Redial {
        Redial {
            quick_attempts: QUICK_ATTEMPTS,
            may_report: true,
            absent_since: None,
        }
    }

    pub fn next_pause(&mut self) -> Duration {
        if self.quick_attempts == 0 {
            return INTERVAL;
        }
        self.quick_attempts -= 1;
        QUICK_INTERVAL
    }

    /// Records a failed attempt. Returns whether to report the peer as gone.
    pub fn failed(&mut self, is_absent: bool, now: Instant, heartbeat: Duration) -> bool {
        self.absent_since = is_absent.then(|| self.absent_since.unwrap_or(now));
        let is_gone = self.absent_since.is_some_and(|since| now - since >= heartbeat / 2);
        is_gone && std::mem::take(&mut self.may_report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The attempts, 10 ms apart, that report the peer as gone.
    fn reports(mut redial: Redial, is_absent: impl Fn(u32) -> bool) -> Vec<u32> {
        let start = Instant::now();
        let reports = |n: &u32| redial.failed(is_absent(*n), start + *n * QUICK_INTERVAL, Duration::from_millis(100));
        (0..30).filter(reports).collect()
    }

    #[test]
    fn reports_an_uninterrupted_absence_once() {
        assert_eq!(reports(Redial::after_stream(), |_| true), [5]);
        assert_eq!(reports(Redial::after_stream(), |n| n != 3), [9]);
        assert!(reports(Redial::after_stream(), |n| n % 4 != 0).is_empty());
        assert!(reports(Redial::default(), |_| true).is_empty());
    }
}
