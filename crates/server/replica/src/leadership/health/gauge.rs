//! Turns samples into a figure that a single event does not change.

use std::time::Duration;

/// A figure is the median of so many periods. An event of one period touches at most two of them.
const PERIODS: usize = 5;

/// The lowest and the highest sample of each period, in microseconds. The first is the current period.
#[derive(Debug, Default)]
pub(super) struct Gauge([Option<(u64, u64)>; PERIODS + 1]);

impl Gauge {
    pub fn record(&mut self, sample: Duration) {
        let micros = sample.as_micros() as u64;
        let (low, high) = self.0[0].unwrap_or((micros, micros));
        self.0[0] = Some((low.min(micros), high.max(micros)));
    }

    pub fn start_period(&mut self) {
        self.0.rotate_right(1);
        self.0[0] = None;
    }

    /// The lowest and the highest sample of a typical period. `None` unless most periods have samples.
    pub fn typical(&self) -> Option<(u64, u64)> {
        let (mut lows, mut highs): (Vec<u64>, Vec<u64>) = self.0[1..].iter().flatten().copied().unzip();
        lows.sort_unstable();
        highs.sort_unstable();
        // Most of all periods reach the value, so those without samples cannot make an event look lasting.
        let place = lows.len().checked_sub(PERIODS / 2 + 1)?;
        Some((lows[place], highs[place]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figure_follows_only_what_lasts() {
        let cases: [(&[&[u64]], _); 5] = [
            (&[&[1], &[1]], None),
            (&[&[1], &[1], &[900], &[900], &[1]], Some((1, 1))),
            (&[&[], &[], &[900], &[900], &[1]], Some((1, 1))),
            (&[&[1], &[1], &[1, 200], &[2, 400], &[3, 300]], Some((1, 200))),
            (&[&[9], &[9], &[9], &[], &[], &[]], None),
        ];
        for (periods, expected) in cases {
            let mut gauge = Gauge::default();
            for samples in periods {
                samples
                    .iter()
                    .for_each(|micros| gauge.record(Duration::from_micros(*micros)));
                gauge.start_period();
            }
            assert_eq!(gauge.typical(), expected, "{periods:?}");
        }
    }
}
