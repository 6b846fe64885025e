//! Measures the replica's work for the metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use replica::{Observer, Work};

use crate::metrics::Metrics;

/// Start times are nanoseconds of the clock.
#[derive(Debug)]
pub struct MetricsObserver {
    metrics: Arc<Metrics>,
    clock: Instant,
    /// `--warning-apply-duration`.
    slow_apply: Option<Duration>,
    apply_started: AtomicU64,
    compaction_step_started: AtomicU64,
    save_started: AtomicU64,
    /// The first step of the current compaction; 0 for none.
    compaction_started: AtomicU64,
}

impl MetricsObserver {
    /// Entries that take longer than `slow_apply` are counted and logged.
    pub fn new(metrics: Arc<Metrics>, clock: Instant, slow_apply: Option<Duration>) -> MetricsObserver {
        MetricsObserver {
            metrics,
            clock,
            slow_apply,
            apply_started: AtomicU64::new(0),
            compaction_step_started: AtomicU64::new(0),
            save_started: AtomicU64::new(0),
            compaction_started: AtomicU64::new(0),
        }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.clock.elapsed().as_nanos())
            .unwrap_or(u64::MAX)
            .max(1)
    }

    fn elapsed(&self, started: &AtomicU64) -> Duration {
        Duration::from_nanos(self.now().saturating_sub(started.load(Ordering::Relaxed)))
    }
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

impl Observer for MetricsObserver {
    fn started(&self, work: Work) {
        let now = self.now();
        match work {
            Work::Apply => self.apply_started.store(now, Ordering::Relaxed),
            Work::Compact => {
                self.compaction_step_started.store(now, Ordering::Relaxed);
                self.compaction_started
                    .compare_exchange(0, now, Ordering::Relaxed, Ordering::Relaxed)
                    .ok();
            }
            Work::SaveSnapshot => self.save_started.store(now, Ordering::Relaxed),
            Work::Restore => self.metrics.snapshot_apply.set(1),
        }
    }

    fn finished(&self, work: Work) {
        match work {
            Work::Apply => {}
            Work::Compact => {
                let step = self.elapsed(&self.compaction_step_started);
                self.metrics.compaction_pause.observe(millis(step));
            }
            Work::SaveSnapshot => self
                .metrics
                .snap_save
                .observe_duration(self.elapsed(&self.save_started)),
            Work::Restore => self.metrics.snapshot_apply.set(0),
        }
    }

    fn applied(&self, kind: &'static str, success: bool) {
        let took = self.elapsed(&self.apply_started);
        let success = if success { "true" } else { "false" };
        self.metrics.apply.with(&["v3", kind, success]).observe_duration(took);
        if let Some(expected) = self.slow_apply.filter(|limit| took > *limit) {
            self.metrics.slow_apply.inc();
            tracing::warn!(
                ?took,
                expected_duration = ?expected,
                prefix = "",
                request = kind,
                "apply request took too long"
            );
        }
    }

    fn compacted(&self, records: u64, done: bool) {
        self.metrics.compaction_keys.add(records);
        if done {
            let total = self.elapsed(&self.compaction_started);
            self.metrics.compaction_total.observe(millis(total));
            self.compaction_started.store(0, Ordering::Relaxed);
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            self.metrics.compaction_last.set(now.as_secs() as i64);
        }
    }

    fn leases_expired(&self, leases: usize) {
        self.metrics.lease_expired.add(leases as u64);
    }
}
