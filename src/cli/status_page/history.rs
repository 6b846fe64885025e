//! Sizes of a database over time, since this process was started.
//!
//! Invariant: memory is bounded. When the history is full, every second sample is dropped,
//! and samples are taken half as often.

use crate::planner::Timestamp;
use serde::Serialize;
use std::time::Duration;

const SAMPLES_MAX: usize = 360;

/// Time in milliseconds since the epoch, size of the file, and bytes in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Sample(pub u64, pub i64, pub i64);

#[derive(Debug, Clone)]
pub struct History {
    samples: Vec<Sample>,
    interval: Duration,
}

impl History {
    pub fn new(interval: Duration) -> History {
        History {
            samples: Vec::new(),
            interval,
        }
    }

    pub fn samples(&self) -> &[Sample] {
        &self.samples
    }

    /// Records the sizes, unless the last sample is recent.
    pub fn record(&mut self, now: Timestamp, file_bytes: i64, used_bytes: i64) {
        // Timers are not exact: a little early is on time.
        let is_recent = |last: &Sample| now.since(Timestamp(last.0)) < self.interval * 3 / 4;
        if self.samples.last().is_some_and(is_recent) {
            return;
        }
        self.samples.push(Sample(now.0, file_bytes, used_bytes));
        if self.samples.len() > SAMPLES_MAX {
            let mut index = 0;
            self.samples.retain(|_| {
                index += 1;
                index % 2 == 1
            });
            self.interval *= 2;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_history_keeps_its_start_and_end() {
        let mut history = History::new(Duration::from_secs(1));
        for second in 0..10_000 {
            history.record(Timestamp::from_seconds(second), i64::try_from(second).unwrap(), 1);
        }
        let samples = history.samples();
        assert!(
            samples.len() > SAMPLES_MAX / 3 && samples.len() <= SAMPLES_MAX,
            "{}",
            samples.len()
        );
        assert_eq!(samples[0], Sample(0, 0, 1));
        assert!(samples.last().unwrap().1 > 9_900, "{:?}", samples.last());
        assert!(samples.is_sorted_by_key(|sample| sample.0));
    }
}
