//! Unmodified client libraries run the same scenarios on three members of etcd, the previous release and the build.
//!
//! Invariants:
//! - The build must pass every selected check. The other servers show whether a failure is a regression or a
//!   broken scenario.
//! - Each library, condition and server has its own cluster, so that the members' errors have one cause.
//! - No check has an upper bound on a duration, except the timeouts that detect a hang.

mod cluster;
mod library;
mod proxy;
mod scenario;
mod server_errors;
mod trial;
mod verdict;

use self::cluster::Condition;
use self::library::{Library, Scenario};
use self::trial::Trial;
use self::verdict::Comparison;
use crate::harness::process::Programs;
use crate::harness::report::Report;
use clap::ValueEnum;
use futures_util::{StreamExt, stream};
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// [default: all]
    #[arg(value_enum)]
    libraries: Vec<Library>,
    /// [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    conditions: Vec<Condition>,
    /// [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    scenarios: Vec<Scenario>,
    /// Run the scenarios on etcd too
    #[arg(long)]
    etcd: bool,
    /// Run the scenarios on this server of the previous release too
    #[arg(long, value_name = "SERVER")]
    previous: Option<PathBuf>,
    /// Memory limit of each member, in MiB (needs root)
    #[arg(long, value_name = "MIB")]
    memory_limit: Option<u64>,
    /// Clusters that run at the same time
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..))]
    parallel: u8,
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let mut report = Report::new("clients");
    let servers = servers(programs, options)?;

    let mut trials = Vec::new();
    for library in selected(&options.libraries) {
        let mut scenarios = selected(&options.scenarios);
        scenarios.retain(|scenario| library.offers(*scenario));
        if scenarios.is_empty() {
            continue;
        }
        let program = programs.upstream(&format!("scenarios-{}", name(&library)))?;
        trials.extend(selected(&options.conditions).into_iter().map(|condition| Trial {
            library,
            condition,
            program: program.clone(),
            scenarios: scenarios.clone(),
            memory_limit: options.memory_limit,
        }));
    }

    let running = stream::iter(&trials).map(|trial| compare(trial, &servers));
    let mut running = running.buffer_unordered(options.parallel.into());
    let mut comparisons = Vec::new();
    while let Some(comparison) = running.next().await {
        comparison.check(&mut report);
        comparisons.push(comparison);
    }

    println!("\n{}", verdict::table(&comparisons));
    Ok(report.finish())
}

/// The names and binaries of the selected servers. The build is the last one.
fn servers(programs: &Programs, options: &Options) -> anyhow::Result<Vec<(&'static str, PathBuf)>> {
    let mut servers = Vec::new();
    if options.etcd {
        servers.push(("etcd", programs.upstream("etcd")?));
    }
    servers.extend(options.previous.clone().map(|server| ("previous", server)));
    servers.push((verdict::BUILD, programs.server.clone()));

    for (name, server) in &servers {
        anyhow::ensure!(server.is_file(), "the server {name} is missing at {}", server.display());
    }
    Ok(servers)
}

async fn compare(trial: &Trial, servers: &[(&'static str, PathBuf)]) -> Comparison {
    let mut outcomes = Vec::new();
    for (name, server) in servers {
        outcomes.push((*name, trial.run(server).await));
    }
    Comparison {
        library: trial.library,
        condition: trial.condition,
        checks: trial.checks(),
        outcomes,
    }
}

/// Each of the values once, or all possible ones if there are none.
fn selected<T: ValueEnum + PartialEq>(values: &[T]) -> Vec<T> {
    let mut all = T::value_variants().to_vec();
    all.retain(|value| values.is_empty() || values.contains(value));
    all
}

/// The name of a value on the command line.
fn name(value: &impl ValueEnum) -> String {
    let value = value.to_possible_value();
    value.map(|value| value.get_name().to_owned()).unwrap_or_default()
}
