//! `simulate-operator`, which `simulate operator` starts: runs the scenario that a seed selects, many of them with
//! statistics, a scenario by its name, or every fault of every scenario.

use clap::{Parser, Subcommand};
use simulator_operator::campaign::{CampaignConfig, FailedRun, RandomRuns, explore, scenarios};
use simulator_operator::checks::Violation;
use simulator_operator::faults::Fault;
use simulator_operator::run::{IdleCheck, Outcome};
use simulator_operator::script::Script;
use simulator_operator::{accidents, fleet, obstacles, report, updates};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Runs the real operator in a simulated Kubernetes.
#[derive(Debug, Parser)]
#[command(name = "simulate-operator", version, args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// Run the scenario and the fault that this seed selects
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Run this many seeds and print statistics
    #[arg(long)]
    seeds: Option<u64>,
    /// Let seeds select only faults that start with one of these, such as: crash,stale
    #[arg(long, default_value = "")]
    faults: String,
    /// Let seeds generate combined accidents, instead of selecting a scenario and a fault
    #[arg(long, conflicts_with = "faults")]
    accidents: bool,
    /// Let seeds generate updates whose old settings stop working
    #[arg(long, conflicts_with_all = ["faults", "accidents"])]
    updates: bool,
    /// Let seeds combine an obstacle that does not end with an unrelated need
    #[arg(long, conflicts_with_all = ["faults", "accidents", "updates"])]
    obstacles: bool,
    /// First seed
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Number of threads [default: one per processor]
    #[arg(long)]
    jobs: Option<usize>,
    /// Stop after this many minutes; without --seeds there is no other limit
    #[arg(long)]
    minutes: Option<f64>,
    /// Stop after this many failures
    #[arg(long, default_value_t = 20)]
    failures: usize,
    /// With --seed: print only the script and the result
    #[arg(long)]
    quiet: bool,
}

impl Arguments {
    /// The function that generates the script of a seed, unless seeds select scenarios.
    fn generator(&self) -> Option<fn(u64) -> Script> {
        match self {
            Arguments { accidents: true, .. } => Some(accidents::script),
            Arguments { updates: true, .. } => Some(updates::script),
            Arguments { obstacles: true, .. } => Some(obstacles::script),
            _ => None,
        }
    }
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a scenario, or "all" of them
    Run {
        /// File name in testdata/scenarios, without .txt
        name: String,
        /// Such as: crash before 9
        #[arg(default_value = "none")]
        fault: Vec<String>,
    },
    /// Let many running clusters lose a tenth of their nodes, and print the API requests per cluster
    Fleet {
        /// Number of clusters; one run for each
        #[arg(default_values_t = [100, 1000])]
        clusters: Vec<usize>,
    },
    /// Give many running clusters three bad default images and a good one, and print how far each spreads
    Upgrade {
        /// Number of clusters
        #[arg(default_value_t = 1000)]
        clusters: usize,
    },
    /// Run every scenario with a sample of its possible faults
    Explore {
        /// Run every n-th fault; 1 is all
        #[arg(default_value_t = 397)]
        every: u64,
        /// Time limit in seconds
        #[arg(default_value_t = 60)]
        limit: u64,
        /// Only scenarios whose name contains this
        filter: Option<String>,
        /// Only faults that start with one of these, such as: crash,stale
        #[arg(default_value = "")]
        kinds: String,
    },
}

fn main() {
    let arguments = Arguments::parse();
    let threads = arguments.jobs;
    let threads = threads.unwrap_or_else(simulator_operator::parallel::default_threads);
    let passed = match &arguments.command {
        Some(Command::Run { name, fault }) => match fault.join(" ").parse::<Fault>() {
            Ok(fault) => run_named(name, fault),
            Err(error) => usage_error(&error),
        },
        Some(Command::Fleet { clusters }) => clusters.iter().all(|count| print_result(fleet::lose_nodes(*count))),
        Some(Command::Upgrade { clusters }) => print_result(fleet::upgrade(*clusters)),
        Some(Command::Explore {
            every,
            limit,
            filter,
            kinds,
        }) => run_campaign(&CampaignConfig {
            every: *every,
            threads,
            limit: Some(Duration::from_secs(*limit)),
            filter: filter.clone(),
            mutant: None,
            max_failures: 40,
            order: 7,
            fault_kinds: kinds.clone(),
        }),
        None => match arguments.seed {
            Some(seed) => run_seed(seed, &arguments),
            None if arguments.seeds.is_some() || arguments.minutes.is_some() => run_seeds(&arguments, threads),
            None => usage_error("one of --seed, --seeds and --minutes is required"),
        },
    };
    std::process::exit(i32::from(!passed));
}

fn usage_error(message: &str) -> bool {
    eprintln!("simulate-operator: {message}");
    false
}

fn print_result(result: Result<impl std::fmt::Display, Vec<Violation>>) -> bool {
    match &result {
        Ok(result) => println!("{result}"),
        Err(violations) => violations
            .iter()
            .for_each(|violation| println!("VIOLATION {violation}")),
    }
    result.is_ok()
}

fn run_campaign(config: &CampaignConfig) -> bool {
    std::panic::set_hook(Box::new(|_| {}));
    print!("{}", report::HEADER);
    let result = explore(&scenarios(), config, |stats, failures| {
        print!("{}", report::row(stats));
        // The footer repeats them, but much later.
        failures
            .iter()
            .for_each(|failure| eprint!("{}", report::failure(failure)));
    });
    print!("{}", report::footer(&result));
    result.failures.is_empty()
}

fn run_named(name: &str, fault: Fault) -> bool {
    let all = name == "all";
    let selected = scenarios().into_iter().filter(|script| all || script.name == name);
    let results: Vec<bool> = selected.map(|script| run_script(&script, fault, !all)).collect();
    if results.is_empty() {
        return usage_error(&format!("no scenario {name} in testdata/scenarios"));
    }
    results.into_iter().all(|passed| passed)
}

fn select(runs: &RandomRuns, seed: u64, arguments: &Arguments) -> Option<(Script, Fault)> {
    match arguments.generator() {
        Some(generate) => Some((generate(seed), Fault::None)),
        None => runs.select(seed, &arguments.faults),
    }
}

fn run(script: &Script, seed: u64, fault: Fault, idle_check: IdleCheck) -> Outcome {
    match script.name.as_str() {
        updates::NAME => updates::run(script),
        obstacles::NAME => obstacles::run(script),
        _ => simulator_operator::run::run(script, seed, fault, idle_check),
    }
}

fn run_seed(seed: u64, arguments: &Arguments) -> bool {
    let Some((script, fault)) = select(&RandomRuns::new(scenarios()), seed, arguments) else {
        return usage_error("no scenarios in testdata/scenarios");
    };
    println!("# seed {seed}: {}\n{}", script.name, script.text());
    run_script(&script, fault, !arguments.quiet)
}

/// Runs between two lines of progress.
const PROGRESS_RUNS: u64 = 500;

#[derive(Default)]
struct SeedStats {
    runs: u64,
    triggered: u64,
    simulated: Duration,
    failed_seeds: Vec<u64>,
}

/// Runs many seeds on several threads, and prints failures as they occur.
fn run_seeds(arguments: &Arguments, threads: usize) -> bool {
    std::panic::set_hook(Box::new(|_| {}));
    let (runs, start, next) = (RandomRuns::new(scenarios()), Instant::now(), AtomicU64::new(0));
    let stats = Mutex::new(SeedStats::default());
    let lock = || stats.lock().unwrap_or_else(PoisonError::into_inner);
    let limit = arguments.minutes.map_or(f64::INFINITY, |minutes| minutes * 60.0);
    let finished = || start.elapsed().as_secs_f64() > limit || lock().failed_seeds.len() >= arguments.failures.max(1);
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            simulator_operator::parallel::spawn(scope, || {
                while !finished() {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    if index >= arguments.seeds.unwrap_or(u64::MAX) {
                        return;
                    }
                    let seed = arguments.from + index;
                    let Some((script, fault)) = select(&runs, seed, arguments) else {
                        return;
                    };
                    let outcome = run(&script, seed, fault, IdleCheck::Short);
                    let mut stats = lock();
                    stats.runs += 1;
                    stats.triggered += u64::from(outcome.fault_triggered);
                    stats.simulated += outcome.simulated;
                    if !outcome.violations.is_empty() {
                        stats.failed_seeds.push(seed);
                        let violations = outcome.violations;
                        let failure = FailedRun { script, violations };
                        print!("# seed {seed}\n{}", report::failure(&failure));
                    }
                    if stats.runs.is_multiple_of(PROGRESS_RUNS) {
                        let (seconds, failed) = (start.elapsed().as_secs(), stats.failed_seeds.len());
                        eprintln!("# {} runs after {seconds} s, {failed} failed", stats.runs);
                    }
                }
            });
        }
    });
    let stats = lock();
    println!(
        "{} runs in {:.0} s, {:.1} simulated hours, {} faults triggered, {} failed {:?}",
        stats.runs,
        start.elapsed().as_secs_f64(),
        stats.simulated.as_secs_f64() / 3600.0,
        stats.triggered,
        stats.failed_seeds.len(),
        stats.failed_seeds
    );
    // A sample in which no fault occurred has tested nothing.
    stats.failed_seeds.is_empty() && (stats.triggered > 0 || arguments.generator().is_some())
}

fn run_script(script: &Script, fault: Fault, verbose: bool) -> bool {
    let start = Instant::now();
    // Use the same idle check as `explore`, so that its failures can be reproduced.
    let idle_check = match fault {
        Fault::None if script.name != accidents::NAME => IdleCheck::Long,
        _ => IdleCheck::Short,
    };
    let outcome = run(script, script.seed, fault, idle_check);
    if verbose {
        println!("{}", outcome.log.join("\n"));
    }
    println!(
        "{} trace {:016x}: {:?} simulated in {:?}, {} side effects, {} calls, {} events",
        script.name,
        outcome.trace,
        outcome.simulated,
        start.elapsed(),
        outcome.effects.len(),
        outcome.calls,
        outcome.events
    );
    for violation in &outcome.violations {
        println!("VIOLATION {violation}");
    }
    outcome.violations.is_empty()
}
