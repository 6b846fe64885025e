//! `simulate`: simulates one seed, many seeds, a script, or planted bugs. For the operator it starts
//! `simulate-operator`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use mutant::Bug;
use simulator::campaign::Campaign;
use simulator::config::Mode;
use simulator::script::Script;
use simulator::world::{self, Outcome};

/// Simulates clusters of the etcd server, or the operator in a simulated Kubernetes, and injects faults
#[derive(Debug, Parser)]
#[command(name = "simulate", version, args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    #[arg(default_value = "server")]
    target: Target,
    /// Simulate one seed and print its script, with the log as comments
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Simulate this many seeds and print statistics
    #[arg(long)]
    seeds: Option<u64>,
    /// The first of them
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Simulate this script, with its own seed or the given ones
    #[arg(long)]
    script: Option<PathBuf>,
    /// What follows the phase with random faults
    #[arg(long, default_value = "recovery", conflicts_with = "script")]
    mode: Mode,
    /// Threads [default: one for each processor]
    #[arg(long)]
    jobs: Option<usize>,
    /// Stop after this time; without --seeds there is no other limit
    #[arg(long)]
    minutes: Option<f64>,
    /// Simulate this part of the seeds twice and compare their traces
    #[arg(long, default_value = "1%", value_parser = per_mille)]
    recheck: u64,
    /// Stop after this many failures
    #[arg(long, default_value_t = 20)]
    failures: usize,
    /// Print no log with --seed
    #[arg(long)]
    quiet: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
enum Target {
    /// Replicas, disks, a network and clients
    Server,
    /// The operator with an API server, kubelets and members in memory
    Operator,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Plant bugs one by one and measure how soon the simulator detects each
    Mutants {
        /// Only these, separated by commas
        #[arg(long, value_delimiter = ',', value_parser = bug)]
        only: Vec<Bug>,
        /// Seeds to try for each bug
        #[arg(long, default_value_t = 2000)]
        budget: u64,
        /// Searches for each bug, from different first seeds; the median is printed
        #[arg(long, default_value_t = 1)]
        searches: u64,
        /// Threads [default: one for each processor]
        #[arg(long)]
        jobs: Option<usize>,
    },
}

fn bug(name: &str) -> Result<Bug, String> {
    Bug::named(name).ok_or_else(|| "no such bug; crates/shared/mutant/src/lib.rs lists them".to_owned())
}

/// `1%` is 10 of a thousand.
fn per_mille(text: &str) -> Result<u64, String> {
    let percent = text.strip_suffix('%').unwrap_or(text).parse::<f64>().ok();
    let percent = percent.filter(|percent| (0.0..=100.0).contains(percent));
    let percent = percent.ok_or_else(|| "expected a percentage, such as 1% or 0.5%".to_owned())?;
    Ok((percent * 10.0) as u64)
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let processors = std::thread::available_parallelism().map_or(1, |n| n.get());
    if let Some(Command::Mutants {
        only,
        budget,
        searches,
        jobs,
    }) = arguments.command
    {
        return mutants(&only, budget, searches, jobs.unwrap_or(processors));
    }

    if arguments.target == Target::Operator {
        return simulate_operator();
    }

    let script = match arguments.script.as_deref().map(read_script).transpose() {
        Ok(script) => script,
        Err(error) => {
            eprintln!("simulate: --script {error}");
            return ExitCode::from(2);
        }
    };

    let is_campaign = arguments.seeds.is_some() || arguments.minutes.is_some();
    match (&script, arguments.seed) {
        (Some(script), seed) if !is_campaign => {
            return print_outcome(&world::replay(script, seed.unwrap_or(script.seed), !arguments.quiet));
        }
        (None, Some(seed)) => return print_outcome(&world::run(seed, arguments.mode, !arguments.quiet)),
        (None, None) if !is_campaign => {
            eprintln!("simulate: give --seed N for one seed, or --seeds N or --minutes M for many");
            return ExitCode::from(2);
        }
        _ => {}
    }

    let campaign = Campaign {
        script,
        mode: arguments.mode,
        first_seed: arguments.from,
        seeds: arguments.seeds.unwrap_or(u64::MAX),
        jobs: arguments.jobs.unwrap_or(processors),
        time_limit: arguments
            .minutes
            .map(|minutes| Duration::from_secs_f64(minutes.max(0.0) * 60.0)),
        recheck_per_mille: arguments.recheck,
        verbose: true,
        failures_max: arguments.failures.max(1),
    };

    // A panic is caught and reported as the failure of its seed.
    std::panic::set_hook(Box::new(|_| {}));
    let report = campaign.run();
    print!("{}", report.to_table());
    if report.failures.is_empty() && report.different.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn read_script(path: &Path) -> Result<Script, String> {
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
    let script = text.and_then(|text| Script::parse(&text));
    script.map_err(|error| format!("{}: {error}", path.display()))
}

/// Prints a valid script.
fn print_outcome(outcome: &Outcome) -> ExitCode {
    print!("{}", outcome.script.to_yaml());
    for line in &outcome.log {
        println!("# {line}");
    }
    println!("# trace {:016x}", outcome.hash);
    match &outcome.failure {
        None => ExitCode::SUCCESS,
        Some(reason) => {
            println!("# FAILED: {reason}");
            ExitCode::FAILURE
        }
    }
}

/// This crate must not depend on the operator (ARCHITECTURE.md), so the operator's simulator is a separate binary in
/// the same directory.
fn simulate_operator() -> ExitCode {
    let arguments = std::env::args().skip(1).filter(|argument| argument != "operator");
    let program = std::env::current_exe()
        .unwrap_or_default()
        .with_file_name("simulate-operator");
    match std::process::Command::new(&program).args(arguments).status() {
        Ok(status) => ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1)),
        Err(error) => {
            eprintln!(
                "simulate: {}: {error}; build it with: cargo build --profile simulate -p simulator-operator",
                program.display()
            );
            ExitCode::from(2)
        }
    }
}

#[cfg(feature = "mutants")]
fn mutants(only: &[Bug], budget: u64, searches: u64, jobs: usize) -> ExitCode {
    std::panic::set_hook(Box::new(|_| {}));
    simulator::mutants::run(only, budget, searches, jobs)
}

#[cfg(not(feature = "mutants"))]
fn mutants(_: &[Bug], _: u64, _: u64, _: usize) -> ExitCode {
    eprintln!("simulate: built without planted bugs; run `make mutants`");
    ExitCode::from(2)
}
