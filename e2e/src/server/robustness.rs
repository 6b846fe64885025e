//! etcd's robustness suite on our server. Each run records the traffic of clients around one fault, and checks it against
//! etcd's model of its guarantees.
//!
//! Invariants:
//! - Only a run whose history passed all checks counts. An undecided run is printed as such, and its scenario runs again.
//! - The exit code is 0 only if no run failed, every selected scenario was validated, and enough runs were.

mod runner;
mod verdict;

use crate::harness::process::Programs;
use anyhow::ensure;
use runner::Runner;
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use verdict::{Outcome, Verdict};

const LAYOUTS: [&str; 2] = ["dedicated", "shared"];
/// The runs of a scenario in a row that may be undecided.
const ATTEMPTS: u32 = 4;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Validated runs. Every scenario runs with both thread layouts, and those with a random fault make up the rest
    #[arg(long, default_value_t = 60)]
    runs: usize,
    /// Only scenarios whose names contain this text
    #[arg(long, default_value = "")]
    only: String,
    /// Time limit of a run, in seconds. A history that is not checked by then is undecided
    #[arg(long, default_value_t = 150)]
    limit: u64,
    /// Directory for the logs and histories of runs that were not validated
    #[arg(long, default_value = "target/robustness")]
    logs: PathBuf,
}

#[derive(Debug)]
struct Run<'a> {
    scenario: &'a str,
    layout: &'static str,
    attempt: u32,
}

/// Every scenario with both layouts, and then the exploratory ones until there are enough runs.
fn plan(scenarios: &[String], runs: usize) -> VecDeque<Run<'_>> {
    let exploratory = scenarios.iter().filter(|name| name.contains("Exploratory")).cycle();
    let planned = scenarios.iter().chain(exploratory).flat_map(|scenario| {
        LAYOUTS.map(|layout| Run {
            scenario,
            layout,
            attempt: 1,
        })
    });
    planned.take(runs.max(LAYOUTS.len() * scenarios.len())).collect()
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let runner = Runner::new(programs, &options.logs, Duration::from_secs(options.limit)).await?;
    let mut scenarios = runner.list_scenarios().await?;
    scenarios.retain(|name| name.contains(&options.only));
    ensure!(!scenarios.is_empty(), "--only: no scenario contains {:?}", options.only);

    let mut queue = plan(&scenarios, options.runs);
    println!("--- robustness: {} runs of {} scenarios", queue.len(), scenarios.len());
    let mut totals = Totals {
        planned: queue.len(),
        ..Totals::default()
    };
    while let Some(run) = queue.pop_front() {
        let start = Instant::now();
        let (outcome, kept) = runner.run(run.scenario, run.layout).await?;
        print_run(&run, &outcome, start.elapsed());
        if let Some(directory) = kept {
            println!("            {}", directory.display());
        }

        if matches!(outcome.verdict, Verdict::Undecided(_)) && run.attempt < ATTEMPTS {
            queue.push_back(Run {
                attempt: run.attempt + 1,
                ..run
            });
        }
        totals.add(outcome);
    }

    totals.print();
    Ok(totals.validated == totals.planned)
}

fn print_run(run: &Run<'_>, outcome: &Outcome, duration: Duration) {
    let (label, reason) = match &outcome.verdict {
        Verdict::Validated => ("ok", ""),
        Verdict::Undecided(reason) => ("undecided", *reason),
        Verdict::Violation(reason) => ("VIOLATION", reason.as_str()),
        Verdict::Failed(reason) => ("FAIL", reason.as_str()),
    };
    let scenario = run.scenario.trim_start_matches("TestRobustness");
    let members = if outcome.is_mixed { "with etcd" } else { "" };
    println!(
        "  {label:<9} {scenario:<51} {:<9} {members:<9} {:<37} {:>4.0} s  {reason:.300}",
        run.layout,
        outcome.fault.as_deref().unwrap_or("no fault"),
        duration.as_secs_f64()
    );
}

#[derive(Debug, Default)]
struct Totals {
    planned: usize,
    validated: usize,
    mixed: usize,
    undecided: usize,
    violations: usize,
    failed: usize,
    /// The validated runs with each fault, and with each failpoint that has fired in one of our members.
    faults: BTreeMap<String, usize>,
    fired: BTreeMap<String, usize>,
}

impl Totals {
    fn add(&mut self, outcome: Outcome) {
        match outcome.verdict {
            Verdict::Undecided(_) => self.undecided += 1,
            Verdict::Violation(_) => self.violations += 1,
            Verdict::Failed(_) => self.failed += 1,
            Verdict::Validated => {
                self.validated += 1;
                self.mixed += usize::from(outcome.is_mixed);
                *self.faults.entry(outcome.fault.unwrap_or_default()).or_default() += 1;
                for name in outcome.fired {
                    *self.fired.entry(name).or_default() += 1;
                }
            }
        }
    }

    fn print(&self) {
        let list = |counts: &BTreeMap<String, usize>| {
            let counts = counts.iter().map(|(name, runs)| format!("{name} ({runs})"));
            counts.collect::<Vec<_>>().join(", ")
        };
        println!("    faults: {}", list(&self.faults));
        println!("    failpoints that fired in our members: {}", list(&self.fired));
        println!(
            "--- robustness: {} of {} runs validated ({} with etcd members), {} violations, {} failed, {} undecided",
            self.validated, self.planned, self.mixed, self.violations, self.failed, self.undecided
        );
    }
}
