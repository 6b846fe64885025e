//! Counters, gauges and histograms.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use super::text::{FamilyEncoder, Kind, TextEncoder};

#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn inc(&self) {
        self.add(1);
    }

    pub fn add(&self, by: u64) {
        self.0.fetch_add(by, Ordering::Relaxed);
    }

    /// Raises the counter to a total that is counted elsewhere.
    pub fn set_total(&self, total: u64) {
        self.0.fetch_max(total, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug, Default)]
pub struct Gauge(AtomicI64);

impl Gauge {
    pub fn set(&self, value: i64) {
        self.0.store(value, Ordering::Relaxed);
    }

    pub fn add(&self, by: i64) {
        self.0.fetch_add(by, Ordering::Relaxed);
    }

    /// Increments the gauge until the guard is dropped.
    pub fn track(&self) -> GaugeGuard<'_> {
        self.add(1);
        GaugeGuard(self)
    }

    pub fn get(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug)]
#[must_use = "dropping the guard decrements the gauge"]
pub struct GaugeGuard<'a>(&'a Gauge);

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.add(-1);
    }
}

/// `count` bucket bounds, each twice the previous one: Prometheus' ExponentialBuckets with factor 2.
pub fn exponential_buckets(start: f64, count: usize) -> Vec<f64> {
    std::iter::successors(Some(start), |bound| Some(bound * 2.0))
        .take(count)
        .collect()
}

#[derive(Debug)]
pub struct Histogram {
    /// Upper bounds in ascending order.
    bounds: Vec<f64>,
    /// One count per bound and one for larger values; not cumulative.
    counts: Vec<AtomicU64>,
    /// An f64, as bits.
    sum: AtomicU64,
}

impl Histogram {
    /// `bounds` are the buckets' upper bounds in ascending order.
    pub fn new(bounds: Vec<f64>) -> Histogram {
        let counts = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        Histogram {
            bounds,
            counts,
            sum: AtomicU64::new(0f64.to_bits()),
        }
    }

    pub fn observe(&self, value: f64) {
        let bucket = self.bounds.partition_point(|bound| *bound < value);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        let add = |bits| Some((f64::from_bits(bits) + value).to_bits());
        self.sum.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).ok();
    }

    /// Observes a duration in seconds.
    pub fn observe_duration(&self, duration: Duration) {
        self.observe(duration.as_secs_f64());
    }
}

/// A type of metric that can be written with labels.
pub trait Instrument {
    const KIND: Kind;

    /// Writes the samples for one combination of label values.
    fn write_samples(&self, family: &mut FamilyEncoder<'_>, labels: &[(&str, &str)]);

    /// Writes a family of this metric alone, without labels.
    fn write(&self, text: &mut TextEncoder, name: &'static str, help: &'static str) {
        self.write_samples(&mut text.family(name, Self::KIND, help), &[]);
    }
}

impl Instrument for Counter {
    const KIND: Kind = Kind::Counter;

    fn write_samples(&self, family: &mut FamilyEncoder<'_>, labels: &[(&str, &str)]) {
        family.sample("", labels, self.get() as f64);
    }
}

impl Instrument for Gauge {
    const KIND: Kind = Kind::Gauge;

    fn write_samples(&self, family: &mut FamilyEncoder<'_>, labels: &[(&str, &str)]) {
        family.sample("", labels, self.get() as f64);
    }
}

impl Instrument for Histogram {
    const KIND: Kind = Kind::Histogram;

    fn write_samples(&self, family: &mut FamilyEncoder<'_>, labels: &[(&str, &str)]) {
        let counts: Vec<u64> = self.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect();
        let sum = f64::from_bits(self.sum.load(Ordering::Relaxed));
        family.histogram(labels, &self.bounds, &counts, sum);
    }
}
