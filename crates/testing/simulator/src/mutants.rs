//! Measures how soon the simulator detects each planted bug, which shows that its checks work.
//!
//! testdata/mutants.txt has the figures. Some bugs need a schedule that random worlds hardly ever produce:
//! testdata/mutants-in-tests.txt names the test that detects each of those, and they are simulated only on request.

use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use mutant::Bug;
use parking_lot::Mutex;

use crate::config::Mode;
use crate::world;

/// Bugs that do harm only while a fault lasts.
const LIVENESS_BUGS: &[Bug] = &[
    Bug::LeadUnlessOthersCommit,
    Bug::LeadWhileSnapshotHangs,
    Bug::QueueResponsesForHungLog,
];

/// Bugs that are left to tests.
fn left_to_tests() -> Vec<Bug> {
    let lines = include_str!("../testdata/mutants-in-tests.txt").lines();
    lines.filter_map(|line| Bug::named(line.split_once(' ')?.0)).collect()
}

struct Detection {
    seeds: u64,
    took: Duration,
    reason: String,
}

/// Simulates seeds from `first` on until one fails.
fn detect(bug: Bug, first: u64, budget: u64) -> Option<Detection> {
    mutant::plant(Some(bug));
    let mode = if LIVENESS_BUGS.contains(&bug) {
        Mode::Liveness
    } else {
        Mode::Recovery
    };
    let started = Instant::now();
    let detection = (0..budget).find_map(|n| {
        let reason = world::run(first + n, mode, false).failure?;
        Some(Detection {
            seeds: n + 1,
            took: started.elapsed(),
            reason,
        })
    });
    mutant::plant(None);
    detection
}

/// The median of several searches, if more than half of them detect the bug.
fn median_detection(bug: Bug, budget: u64, searches: u64) -> Option<Detection> {
    let mut detections = Vec::new();
    for search in 1..=searches {
        detections.extend(detect(bug, 1_000_000 * search, budget));
        let missed = search - detections.len() as u64;
        if missed * 2 >= searches {
            return None;
        }
    }
    detections.sort_by_key(|detection| detection.took);
    let middle = detections.len() / 2;
    detections.into_iter().nth(middle)
}

/// Plants each bug and prints how soon it is detected. Fails if one is missed.
pub fn run(only: &[Bug], budget: u64, searches: u64, jobs: usize) -> ExitCode {
    let left_to_tests = left_to_tests();
    let bugs: Vec<Bug> = match only {
        [] => Bug::SERVER
            .iter()
            .copied()
            .filter(|bug| !left_to_tests.contains(bug))
            .collect(),
        only => only.to_vec(),
    };

    let next = AtomicUsize::new(0);
    let missed = Mutex::new(Vec::new());
    println!("{:<38} {:>6} {:>9}  detected by", "bug", "seeds", "seconds");
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some(&bug) = bugs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let name = format!("{bug:?}");
                    match median_detection(bug, budget, searches.max(1)) {
                        Some(Detection { seeds, took, reason }) => {
                            println!("{name:<38} {seeds:>6} {:>9.2}  {reason:.110}", took.as_secs_f64());
                        }
                        None => {
                            println!("{name:<38} {budget:>6}         -  NOT DETECTED");
                            missed.lock().push(name);
                        }
                    }
                }
            });
        }
    });

    let missed = missed.into_inner();
    println!(
        "{} of {} detected; missed: {missed:?}",
        bugs.len() - missed.len(),
        bugs.len()
    );
    if only.is_empty() {
        println!(
            "{} more are left to tests: crates/testing/simulator/check-tests-with-mutants",
            left_to_tests.len()
        );
    }

    if missed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
