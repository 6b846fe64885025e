//! Decides whether compressing a snapshot is faster than sending it as it is, by trying both.
//!
//! Invariant: a sender that waits for its link keeps compressing, because more bytes can only take longer.

use std::time::Duration;

/// The speed is measured for this long. That is well beyond the time in which a fast link empties the buffers.
const PERIOD: Duration = Duration::from_millis(200);
/// A sender that waits for more than one part in so many of its time is not slowed down by its own work.
const TIME_PER_WAIT: u32 = 4;
/// Each trial that fails multiplies the time until the next one.
const BACKOFF: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct Effort {
    period: Period,
    /// While it does not compress: the bytes a second of the last period in which it did.
    compressed_rate: Option<f64>,
    periods_until_trial: u32,
    /// The periods before the current trial.
    backoff: u32,
}

#[derive(Debug, Default)]
struct Period {
    bytes: u64,
    worked: Duration,
    waited: Duration,
}

impl Effort {
    pub fn compresses(&self) -> bool {
        self.compressed_rate.is_none()
    }

    /// Records a chunk: its size in the database, the time to prepare it, and the time until the link had room for it.
    pub fn record(&mut self, bytes: u64, worked: Duration, waited: Duration) {
        self.period.bytes += bytes;
        self.period.worked += worked;
        self.period.waited += waited;
        let elapsed = self.period.worked + self.period.waited;
        if elapsed < PERIOD {
            return;
        }

        let Period { bytes, waited, .. } = std::mem::take(&mut self.period);
        let rate = bytes as f64 / elapsed.as_secs_f64();
        match self.compressed_rate {
            None if self.periods_until_trial > 0 => self.periods_until_trial -= 1,
            None if waited < elapsed / TIME_PER_WAIT => self.compressed_rate = Some(rate),
            Some(compressed_rate) if rate < compressed_rate => {
                self.compressed_rate = None;
                self.backoff = self.backoff.max(1).saturating_mul(BACKOFF);
                self.periods_until_trial = self.backoff;
            }
            // One slow period, for example during a sync of the receiver, must not decide about the rest.
            Some(_) => self.backoff = 0,
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends 2,000 MB that compress to a quarter at 300 MB/s. Returns the seconds, and the share that was compressed.
    fn send(link_rate: impl Fn(u32) -> f64) -> (f64, f64) {
        let (mut effort, mut seconds, mut compressed) = (Effort::default(), 0.0, 0.0);
        for chunk in 0..2000 {
            let (own_rate, size) = if effort.compresses() {
                (300.0, 0.25)
            } else {
                (3000.0, 1.0)
            };
            let worked: f64 = 1.0 / own_rate;
            let waited = (size / link_rate(chunk) - worked).max(0.0);
            compressed += f64::from(effort.compresses()) / 2000.0;
            effort.record(
                1_000_000,
                Duration::from_secs_f64(worked),
                Duration::from_secs_f64(waited),
            );
            seconds += worked + waited;
        }
        (seconds, compressed)
    }

    #[test]
    fn compresses_only_while_that_is_faster() {
        let (_, slow) = send(|_| 30.0);
        assert!(slow > 0.999, "{slow}");
        let (seconds, _) = send(|_| 100.0);
        assert!(seconds < 1.1 * 2000.0 / 300.0, "{seconds}");
        let (_, fast) = send(|_| 1000.0);
        assert!(fast < 0.05, "{fast}");
    }

    #[test]
    fn follows_a_link_that_changes() {
        let (_, slower) = send(|chunk| if chunk < 1000 { 1000.0 } else { 30.0 });
        let (_, faster) = send(|chunk| if chunk < 1000 { 30.0 } else { 1000.0 });
        for compressed in [slower, faster] {
            assert!((0.45..0.6).contains(&compressed), "{compressed}");
        }
    }
}
