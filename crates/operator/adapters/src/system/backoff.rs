//! The pause before a retry, for loops that count their failures. It has no jitter, so that a seed reproduces a
//! simulated run.

use backon::{BackoffBuilder, ExponentialBuilder};
use std::time::Duration;

/// The pause doubles from `min` to `max`.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    pub min: Duration,
    pub max: Duration,
}

impl Backoff {
    /// `retries` is the number of retries that have failed so far.
    pub fn pause(self, retries: u32) -> Duration {
        let builder = ExponentialBuilder::new()
            .with_min_delay(self.min)
            .with_max_delay(self.max);
        builder
            .with_max_times(32)
            .build()
            .nth(retries as usize)
            .unwrap_or(self.max)
    }
}
