//! A Prometheus histogram of durations, summed over all its labels.

use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Debug, Default)]
pub struct Histogram {
    /// The number of observations up to each bound.
    buckets: BTreeMap<Duration, f64>,
    count: f64,
    seconds: f64,
}

impl Histogram {
    pub fn parse(metrics: &str, name: &str) -> anyhow::Result<Histogram> {
        let mut histogram = Histogram::default();
        let samples = metrics
            .lines()
            .filter_map(|line| line.strip_prefix(name)?.rsplit_once(' '));
        for (series, value) in samples {
            let value: f64 = value.parse()?;
            if series.starts_with("_count") {
                histogram.count += value;
            } else if series.starts_with("_sum") {
                histogram.seconds += value;
            } else if let Some((_, bound)) = series.trim_end_matches("\"}").rsplit_once("le=\"")
                && let Ok(bound) = Duration::try_from_secs_f64(bound.parse()?)
            {
                *histogram.buckets.entry(bound).or_default() += value;
            }
        }
        anyhow::ensure!(histogram.count > 0.0, "the metric {name} has no observations");
        Ok(histogram)
    }

    /// The observations after an earlier reading.
    pub fn since(mut self, earlier: &Histogram) -> Histogram {
        for (bound, count) in &mut self.buckets {
            *count -= earlier.buckets.get(bound).unwrap_or(&0.0);
        }
        self.count -= earlier.count;
        self.seconds -= earlier.seconds;
        self
    }

    pub fn mean_ms(&self) -> f64 {
        self.seconds / self.count * 1e3
    }

    /// Interpolates within a bucket, as `histogram_quantile` does.
    pub fn quantile_ms(&self, quantile: f64) -> f64 {
        let rank = quantile * self.count;
        let (mut lower, mut below) = (0.0, 0.0);
        for (bound, &count) in &self.buckets {
            let upper = bound.as_secs_f64() * 1e3;
            if count >= rank {
                return lower + (upper - lower) * (rank - below) / (count - below);
            }
            (lower, below) = (upper, count);
        }
        lower
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(operation: &str, [fast, slow, all]: [u32; 3]) -> String {
        let bucket = |bound, count| format!("t_bucket{{operation=\"{operation}\",le=\"{bound}\"}} {count}\n");
        let totals = format!(
            "t_sum{{operation=\"{operation}\"}} {}\nt_count{{operation=\"{operation}\"}} {all}\n",
            f64::from(all) / 4.0
        );
        bucket("0.25", fast) + &bucket("0.5", slow) + &bucket("+Inf", all) + &totals
    }

    #[test]
    fn summarizes_the_observations_between_two_readings() {
        let earlier = Histogram::parse(&series("get", [8, 8, 8]), "t").unwrap();
        let later = series("get", [10, 10, 10]) + &series("update", [2, 5, 6]);
        let calls = Histogram::parse(&later, "t").unwrap().since(&earlier);
        assert_eq!(calls.mean_ms(), 250.0);
        assert_eq!(
            [0.25, 0.875, 1.0].map(|quantile| calls.quantile_ms(quantile)),
            [125.0, 500.0, 500.0]
        );
    }
}
