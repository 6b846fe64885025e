//! Counters for one peer, which the metrics endpoint exposes.
//!
//! Invariants: counters only grow, except for the number of snapshots in flight. Reading them never blocks a sender.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A histogram of durations with exponential buckets.
#[derive(Debug)]
pub struct Histogram {
    /// Upper bound of the first bucket, in seconds; each further bound is twice the previous one.
    pub start: f64,
    /// Observations per bucket, not cumulative. The last bucket has no upper bound.
    pub buckets: Vec<AtomicU64>,
    pub sum_ns: AtomicU64,
}

impl Histogram {
    pub fn new(start: f64, count: usize) -> Histogram {
        let buckets = (0..=count).map(|_| AtomicU64::new(0)).collect();
        Histogram {
            start,
            buckets,
            sum_ns: AtomicU64::new(0),
        }
    }

    /// The upper bounds of the buckets, in seconds.
    pub fn bounds(&self) -> Vec<f64> {
        (0..self.buckets.len() - 1)
            .map(|i| self.start * f64::powi(2.0, i as i32))
            .collect()
    }

    fn observe(&self, value: Duration) {
        let bucket = self
            .bounds()
            .iter()
            .position(|bound| value.as_secs_f64() <= *bound)
            .unwrap_or(self.buckets.len() - 1);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_ns.fetch_add(value.as_nanos() as u64, Ordering::Relaxed);
    }
}

/// The values of etcd's `etcd_network_*` metrics for one peer.
#[derive(Debug)]
pub struct Statistics {
    pub peer_id: u64,
    /// `etcd_network_peer_sent_bytes_total`.
    pub sent_bytes: AtomicU64,
    /// `etcd_network_peer_received_bytes_total`.
    pub received_bytes: AtomicU64,
    /// `etcd_network_peer_sent_failures_total`.
    pub sent_failures: AtomicU64,
    /// `etcd_network_peer_received_failures_total`.
    pub received_failures: AtomicU64,
    /// `etcd_network_disconnected_peers_total`.
    pub disconnects: AtomicU64,
    /// `etcd_network_snapshot_send_inflights_total`.
    pub snapshots_in_flight: AtomicU64,
    /// `etcd_network_snapshot_send_success`.
    pub snapshots_sent: AtomicU64,
    /// `etcd_network_snapshot_send_failures`.
    pub snapshot_failures: AtomicU64,
    /// `etcd_network_peer_round_trip_time_seconds`.
    pub round_trips: Histogram,
    /// `etcd_network_snapshot_send_total_duration_seconds`.
    pub snapshot_durations: Histogram,
}

impl Statistics {
    pub fn new(peer_id: u64) -> Statistics {
        Statistics {
            peer_id,
            sent_bytes: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            sent_failures: AtomicU64::new(0),
            received_failures: AtomicU64::new(0),
            disconnects: AtomicU64::new(0),
            snapshots_in_flight: AtomicU64::new(0),
            snapshots_sent: AtomicU64::new(0),
            snapshot_failures: AtomicU64::new(0),
            round_trips: Histogram::new(0.0001, 16),
            snapshot_durations: Histogram::new(0.1, 10),
        }
    }

    pub(super) fn sent(&self, bytes: u64) {
        self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn received(&self, bytes: u64) {
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn send_failed(&self) {
        self.sent_failures.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn receive_failed(&self) {
        self.received_failures.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn disconnected(&self) {
        self.disconnects.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn snapshot_started(&self) {
        self.snapshots_in_flight.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn snapshot_sent(&self, duration: Duration) {
        self.snapshots_in_flight.fetch_sub(1, Ordering::Relaxed);
        self.snapshots_sent.fetch_add(1, Ordering::Relaxed);
        self.snapshot_durations.observe(duration);
    }

    pub(super) fn snapshot_failed(&self) {
        self.snapshots_in_flight.fetch_sub(1, Ordering::Relaxed);
        self.snapshot_failures.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn observe_round_trip(&self, duration: Duration) {
        self.round_trips.observe(duration);
    }
}
