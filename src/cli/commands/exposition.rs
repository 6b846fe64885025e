//! Queries the metrics of a member, as far as the checks need it.
//!
//! Invariant: lines that cannot be parsed are skipped.

use prometheus_parse::{HistogramCount, Sample, Scrape, Value};

/// The samples of one scrape.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Samples(Vec<Sample>);

impl Samples {
    pub fn parse(text: &str) -> Samples {
        // Only the reading of a line can fail.
        let scrape = Scrape::parse(text.lines().map(|line| Ok(line.to_owned())));
        Samples(scrape.map(|scrape| scrape.samples).unwrap_or_default())
    }

    fn values(&self, name: &str) -> impl Iterator<Item = &Value> {
        let series = self.0.iter().filter(move |sample| sample.metric == name);
        series.map(|sample| &sample.value)
    }

    /// Sums all series of a name.
    pub fn sum(&self, name: &str) -> Option<f64> {
        let numbers = self.values(name).filter_map(|value| match value {
            Value::Counter(number) | Value::Gauge(number) | Value::Untyped(number) => Some(*number),
            Value::Histogram(_) | Value::Summary(_) => None,
        });
        numbers.reduce(|a, b| a + b)
    }

    /// The estimated quantile of a histogram and its number of observations: the highest of all its series. `None`
    /// without observations.
    pub fn quantile(&self, histogram: &str, quantile: f64) -> Option<(f64, u64)> {
        let estimates = self.values(histogram).filter_map(|value| {
            let Value::Histogram(buckets) = value else { return None };
            // The text format lists the buckets in increasing order.
            let total = buckets.last()?.count;
            (total >= 1.0).then(|| (interpolate(buckets, quantile * total), total as u64))
        });
        estimates.max_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)))
    }
}

/// Like PromQL's `histogram_quantile`: linear within a bucket, and at most the last finite bound.
fn interpolate(buckets: &[HistogramCount], rank: f64) -> f64 {
    let (mut lower, mut below) = (0.0, 0.0);
    for HistogramCount {
        less_than: bound,
        count,
    } in buckets
    {
        if *count >= rank {
            if bound.is_infinite() {
                return lower;
            }
            let within = count - below;
            let share = if within > 0.0 { (rank - below) / within } else { 1.0 };
            return lower + (bound - lower) * share;
        }
        (lower, below) = (*bound, *count);
    }
    lower
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_labels_and_returns_the_highest_quantile() {
        let text = "# HELP x y\n# TYPE rtt histogram\nup 1\nrtt_bucket{To=\"a\",le=\"0.01\"} 99\n\
            rtt_bucket{To=\"a\",le=\"+Inf\"} 100\nrtt_bucket{To=\"b\",le=\"0.01\"} 0\n\
            rtt_bucket{To=\"b\",le=\"0.02\"} 10\nrtt_bucket{To=\"b\",le=\"+Inf\"} 10\n\
            odd{a=\"x\\\"}\",b=\"\"} 2.5e1 1700000000\nnot a sample\nhalf{a=\"\n";
        let samples = Samples::parse(text);
        assert_eq!(samples.sum("up"), Some(1.0));
        assert_eq!(samples.sum("odd"), Some(25.0));
        assert_eq!(samples.sum("absent"), None);
        let (bound, count) = samples.quantile("rtt", 0.99).expect("observed");
        assert!((bound - 0.0199).abs() < 1e-9, "{bound}");
        assert_eq!(count, 10);
        assert_eq!(samples.quantile("up", 0.99), None);
    }

    #[test]
    fn quantile_is_limited_to_the_last_finite_bound() {
        let samples = Samples::parse("# TYPE f histogram\nf_bucket{le=\"8\"} 1\nf_bucket{le=\"+Inf\"} 100\n");
        assert_eq!(samples.quantile("f", 0.99), Some((8.0, 100)));
    }
}
