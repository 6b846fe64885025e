//! Tells a client that reads its watch stream from one that has stopped.
//!
//! Invariant: consumers need neither a clock nor a lock. They record the time of the hub's last step.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use crate::lease::Uptime;

/// A client that has taken nothing for this long has stopped reading. Steps are up to a second apart.
pub(super) const STALL_TIME: Uptime = Uptime::from_secs(5);

/// A time that threads share, in milliseconds.
#[derive(Debug, Clone, Default)]
pub(super) struct Clock(Arc<AtomicU64>);

impl Clock {
    pub fn set(&self, now: Uptime) {
        self.0.store(now.as_millis() as u64, Relaxed);
    }

    pub fn now(&self) -> Uptime {
        Uptime::from_millis(self.0.load(Relaxed))
    }
}

/// When the client of a stream last made progress.
#[derive(Debug)]
pub(super) struct Activity {
    /// The time of the hub's last step.
    clock: Clock,
    last: Clock,
}

impl Activity {
    pub fn new(clock: Clock) -> Activity {
        let last = Clock::default();
        Activity { clock, last }
    }

    pub fn record(&self) {
        self.last.set(self.clock.now());
    }

    pub fn is_recent(&self) -> bool {
        self.clock.now() < self.last.now() + STALL_TIME
    }
}
