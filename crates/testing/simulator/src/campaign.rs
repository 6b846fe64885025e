//! Simulates many seeds on several threads and reports progress and statistics.
//!
//! Invariant: the outcome of a seed depends only on the seed, not on its thread or on earlier seeds.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::config::Mode;
use crate::script::Script;
use crate::stats::Stats;
use crate::world::{self, Outcome, SECOND};

/// Time between two progress messages.
const PROGRESS_SECONDS: u64 = 10;

#[derive(Debug, Clone)]
pub struct Campaign {
    /// Simulates this script with the randomness of each seed, instead of the seeds' own worlds.
    pub script: Option<Script>,
    /// A script has its own mode.
    pub mode: Mode,
    pub first_seed: u64,
    pub seeds: u64,
    /// Threads.
    pub jobs: usize,
    pub time_limit: Option<Duration>,
    /// Of 1000 seeds, this many run twice to compare their traces.
    pub recheck_per_mille: u64,
    /// Print progress and failures.
    pub verbose: bool,
    /// Stop after this many failures.
    pub failures_max: usize,
}

#[derive(Debug, Default)]
pub struct Report {
    pub stats: Stats,
    /// Reasons by seed.
    pub failures: BTreeMap<u64, String>,
    /// Seeds that ran twice.
    pub rechecked: u64,
    /// Seeds with a different trace in the second run.
    pub different: Vec<u64>,
    /// The sum of the traces' hashes. A change that keeps it has changed no output of any replica.
    pub hash: u64,
    pub elapsed: Duration,
}

impl Campaign {
    pub fn run(&self) -> Report {
        let started = Instant::now();
        let (next, last_interval) = (AtomicU64::new(0), AtomicU64::new(0));
        let report = Mutex::new(Report::default());
        let lock = || report.lock();
        let is_over = || {
            let timed_out = self.time_limit.is_some_and(|limit| started.elapsed() > limit);
            timed_out || lock().failures.len() >= self.failures_max
        };

        std::thread::scope(|scope| {
            for _ in 0..self.jobs.max(1) {
                scope.spawn(|| {
                    loop {
                        let n = next.fetch_add(1, Ordering::Relaxed);
                        if n >= self.seeds || is_over() {
                            return;
                        }

                        let seed = self.first_seed + n;
                        let outcome = self.simulate(seed);
                        // The hash spreads rechecked seeds evenly over the campaign.
                        let hash = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
                        let second = (hash % 1000 < self.recheck_per_mille).then(|| self.simulate(seed).hash);

                        let mut report = lock();
                        report.hash = report.hash.wrapping_add(outcome.hash);
                        report.rechecked += u64::from(second.is_some());
                        if second.is_some_and(|second| second != outcome.hash) {
                            report.different.push(seed);
                        }
                        if let Some(reason) = outcome.failure {
                            if self.verbose {
                                eprintln!("seed {seed}: {reason}");
                            }
                            report.failures.insert(seed, reason);
                        }
                        report.stats.add(outcome.stats);

                        let interval = started.elapsed().as_secs() / PROGRESS_SECONDS;
                        if self.verbose && last_interval.fetch_max(interval, Ordering::Relaxed) < interval {
                            self.print_progress(&report, started.elapsed());
                        }
                    }
                });
            }
        });

        let mut report = report.into_inner();
        report.elapsed = started.elapsed();
        report
    }

    fn simulate(&self, seed: u64) -> Outcome {
        match &self.script {
            None => world::run(seed, self.mode, false),
            Some(script) => world::replay(script, seed, false),
        }
    }

    fn print_progress(&self, report: &Report, elapsed: Duration) {
        let stats = &report.stats;
        eprintln!(
            "{:>6.0} s: {} of {} seeds, {:.1} simulated hours, {} faults, {} replies checked, {} failures",
            elapsed.as_secs_f64(),
            stats.seeds,
            self.seeds,
            hours(stats),
            stats.fault_count(),
            stats.checked,
            report.failures.len()
        );
    }
}

fn hours(stats: &Stats) -> f64 {
    stats.simulated as f64 / SECOND as f64 / 3600.0
}

impl Report {
    pub fn to_table(&self) -> String {
        let stats = &self.stats;
        let mut table = String::new();
        let mut row = |name: &str, value: String| {
            writeln!(table, "{name:<34} {value}").ok();
        };

        let elapsed = self.elapsed.as_secs_f64();
        let rate = stats.seeds as f64 / elapsed.max(0.001);
        row("seeds", stats.seeds.to_string());
        row("hash of all traces", format!("{:016x}", self.hash));
        row("wall time", format!("{elapsed:.1} s, {rate:.1} seeds/s"));
        row("simulated time", format!("{:.2} hours", hours(stats)));
        row("events", stats.events.to_string());
        row("raft messages", stats.messages.to_string());
        row("  lost, duplicated", format!("{}, {}", stats.lost, stats.duplicated));
        row("member starts", stats.starts.to_string());
        row("snapshots applied", stats.snapshots.to_string());

        row("faults", stats.fault_count().to_string());
        for (fault, count) in &stats.faults {
            row(&format!("  {fault}"), count.to_string());
        }
        row("distinct crash points", stats.crash_points.len().to_string());

        row("replies checked", stats.checked.to_string());
        row("  timeouts", stats.timeouts.to_string());
        row("  retries on another member", stats.retries.to_string());
        row("  rejected without an effect", stats.rejected.to_string());
        row("lease keep-alives", stats.keep_alives.to_string());
        row("watch responses checked", stats.watch_responses.to_string());
        row("entries compared between members", stats.entries.to_string());
        row("comparisons with the model", stats.comparisons.to_string());
        row("database files checked", stats.files_checked.to_string());
        let different = self.different.len();
        row(
            "seeds run twice",
            format!("{}, {different} differed {:?}", self.rechecked, self.different),
        );

        row("failures", self.failures.len().to_string());
        for (seed, reason) in &self.failures {
            row(&format!("  seed {seed}"), reason.clone());
        }
        table
    }
}
