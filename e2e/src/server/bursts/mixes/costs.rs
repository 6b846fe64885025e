//! Runs the same workloads on the build, the previous release and etcd, and compares what they cost.
//!
//! Invariants:
//! - The build loses if it needs much more CPU time than a rival, lets the bystander wait much longer, or fails where a
//!   rival does not.
//! - A loss counts only if it repeats: every time, to the same rival, and for the same reason.
//! - A rival that was killed or has failed has won nothing.

use super::super::bystander;
use super::session::Session;
use super::workload::Workload;
use crate::harness::process::{Programs, cpu_seconds, own_memory_mib, raise_file_limit};
use crate::harness::report::Report;
use crate::harness::servers::Servers;
use anyhow::{Context, anyhow};
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const CPU_RATIO_MAX: f64 = 1.25;
const WAIT_RATIO_MAX: f64 = 2.0;
/// Smaller differences are noise, in seconds. The bystander shares the disk and the CPUs with the workload's clients.
const CPU_FLOOR: f64 = 0.1;
const WAIT_FLOOR: f64 = 0.25;
/// How often a loss must occur in a row.
const RUNS: usize = 3;
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// The server of the previous release, built with the same profile
    #[arg(long)]
    previous: PathBuf,
    /// The number of generated workloads
    #[arg(long, default_value_t = 40)]
    seeds: u64,
    /// The first seed
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Print what each operation costs
    #[arg(long)]
    verbose: bool,
    /// Run only these workloads: seeds, or names of those on which a release has lost
    only: Vec<String>,
}

#[derive(Debug, Clone, PartialEq)]
enum Outcome {
    Served(Cost),
    /// A request has failed or timed out, or events are missing.
    Failed(String),
    Killed,
}

/// In seconds.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Cost {
    cpu: f64,
    /// The bystander's longest round.
    wait: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    CpuTime,
    Wait,
    Failure,
}

struct Rival {
    name: &'static str,
    server: PathBuf,
    /// The costs of the build and of this rival, for each workload that both have served.
    costs: Vec<(Cost, Cost)>,
    failures: usize,
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let mut report = Report::new("costs beside the previous release and etcd");
    raise_file_limit()?;
    let rivals = [
        ("previous", options.previous.clone()),
        ("etcd", programs.upstream("etcd")?),
    ];
    let mut rivals = rivals.map(|(name, server)| Rival {
        name,
        server,
        costs: Vec::new(),
        failures: 0,
    });

    for (name, workload) in workloads(options)? {
        let result = compare(&programs.server, &mut rivals, &workload, options.verbose).await?;
        report.check(&name, result.map_err(|losses| anyhow!("{losses}\n{workload:?}")));
    }
    for rival in &rivals {
        rival.summarize(&report);
    }
    Ok(report.finish())
}

fn workloads(options: &Options) -> anyhow::Result<Vec<(String, Workload)>> {
    let generated = |seed| (format!("seed {seed}"), Workload::generate(seed));
    let regressions = Workload::regressions().into_iter();
    let regressions: Vec<_> = regressions
        .map(|(name, workload)| (name.to_owned(), workload))
        .collect();
    if options.only.is_empty() {
        let seeds = options.from..options.from + options.seeds;
        return Ok(regressions.into_iter().chain(seeds.map(generated)).collect());
    }

    let select = |name: &String| {
        let regression = regressions.iter().find(|(known, _)| known == name).cloned();
        let found = regression.or_else(|| name.parse().ok().map(generated));
        found.with_context(|| format!("{name} is neither a seed nor the name of a workload"))
    };
    options.only.iter().map(select).collect()
}

/// The figures of a workload, as an error if the build has lost. The outer error is one of the suite itself.
async fn compare(
    build: &Path,
    rivals: &mut [Rival],
    workload: &Workload,
    verbose: bool,
) -> anyhow::Result<anyhow::Result<String>> {
    let run = async |server: &Path| run(server, workload, verbose).await;
    let ours = run(build).await?;
    let (mut figures, mut has_lost) = (ours.to_string(), false);
    for rival in rivals {
        let theirs = run(&rival.server).await?;
        figures += &format!("; {}: {}", rival.name, ratios(&ours, &theirs));
        match (&ours, &theirs) {
            (Outcome::Served(ours), Outcome::Served(theirs)) => rival.costs.push((*ours, *theirs)),
            (_, Outcome::Served(_)) => {}
            _ => rival.failures += 1,
        }

        let mut repeated = losses(&ours, &theirs);
        for _ in 1..RUNS {
            if !repeated.is_empty() {
                let (ours, theirs) = (run(build).await?, run(&rival.server).await?);
                figures += &format!(", again {}", ratios(&ours, &theirs));
                repeated.retain(|loss| losses(&ours, &theirs).contains(loss));
            }
        }
        if !repeated.is_empty() {
            figures += &format!(", LOST by {repeated:?}");
            has_lost = true;
        }
    }
    Ok(if has_lost { Err(anyhow!(figures)) } else { Ok(figures) })
}

fn losses(ours: &Outcome, theirs: &Outcome) -> Vec<Loss> {
    match (ours, theirs) {
        (_, Outcome::Failed(_) | Outcome::Killed) => Vec::new(),
        (Outcome::Failed(_) | Outcome::Killed, _) => vec![Loss::Failure],
        (Outcome::Served(ours), Outcome::Served(theirs)) => {
            let exceeds = |ours: f64, theirs: f64, ratio: f64, floor: f64| ours > (ratio * theirs).max(theirs + floor);
            let cpu = exceeds(ours.cpu, theirs.cpu, CPU_RATIO_MAX, CPU_FLOOR).then_some(Loss::CpuTime);
            let wait = exceeds(ours.wait, theirs.wait, WAIT_RATIO_MAX, WAIT_FLOOR).then_some(Loss::Wait);
            cpu.into_iter().chain(wait).collect()
        }
    }
}

fn ratios(ours: &Outcome, theirs: &Outcome) -> String {
    match (ours, theirs) {
        (Outcome::Served(ours), Outcome::Served(theirs)) => {
            format!(
                "{:.2}x CPU time, {:.2}x wait",
                ours.cpu / theirs.cpu,
                ours.wait / theirs.wait
            )
        }
        (Outcome::Served(_), _) => theirs.to_string(),
        _ => format!("{theirs}, while the build {ours}"),
    }
}

async fn run(server: &Path, workload: &Workload, verbose: bool) -> anyhow::Result<Outcome> {
    if verbose {
        println!("{}, limit in MiB: {:?}", server.display(), workload.memory_mib);
    }
    let mut servers = Servers::temporary(server, 1, &[], false)?;
    servers.mixes_thread_layouts = false;
    if let Some(limit) = workload.memory_mib {
        servers.add_memory_groups()?;
        servers.limit_memory(limit)?;
    }
    servers.start_all().await?;

    let (access, pid) = (servers.access(), servers.pid(0).context("the member has exited")?);
    let cpu_at_start = cpu_seconds(pid).context("the member has exited")?;
    let mut session = Session::new(access.clone());
    let operations = async {
        for (protocol, operation) in &workload.operations {
            let (started, cpu_before) = (Instant::now(), cpu_seconds(pid).unwrap_or(0.0));
            let result = tokio::time::timeout(OPERATION_TIMEOUT, session.execute(*protocol, operation)).await;
            result
                .unwrap_or_else(|timeout| Err(timeout.into()))
                .with_context(|| format!("{operation:?}"))?;
            if verbose && let Some((cpu, mib)) = cpu_seconds(pid).zip(own_memory_mib(pid)) {
                let (seconds, cpu) = (started.elapsed().as_secs_f64(), cpu - cpu_before);
                println!("{seconds:6.2} s, {cpu:5.2} s of CPU time, then {mib:4.0} MiB: {protocol:?} {operation:?}");
            }
        }
        Ok(())
    };
    let rounds = bystander::during(&access, operations).await;

    if servers.oom_kills()? > 0 {
        return Ok(Outcome::Killed);
    }
    Ok(match (rounds, cpu_seconds(pid)) {
        (Ok(rounds), Some(cpu)) => Outcome::Served(Cost {
            cpu: cpu - cpu_at_start,
            wait: rounds.slowest.as_secs_f64(),
        }),
        (Err(error), _) => Outcome::Failed(format!("{error:#}")),
        (_, None) => Outcome::Failed(format!("the member has exited: {}", servers.log_tail())),
    })
}

impl Rival {
    fn summarize(&self, report: &Report) {
        let spread = |cost: fn(&Cost) -> f64, floor: f64| {
            // The ratio of two figures below the floor is noise.
            let pairs = self.costs.iter().map(|(ours, theirs)| (cost(ours), cost(theirs)));
            let measurable = pairs.filter(|(ours, theirs)| ours.max(*theirs) >= floor);
            let mut ratios: Vec<f64> = measurable.map(|(ours, theirs)| ours / theirs).collect();
            ratios.sort_by(f64::total_cmp);
            let (Some(best), Some(worst)) = (ratios.first(), ratios.last()) else {
                return "none above the floor".to_owned();
            };
            let (count, median) = (ratios.len(), ratios[ratios.len() / 2]);
            format!("best {best:.2}x, median {median:.2}x, worst {worst:.2}x, of {count} above the floor")
        };

        let name = self.name;
        report.figure(&format!("CPU time beside {name}"), spread(|cost| cost.cpu, CPU_FLOOR));
        report.figure(
            &format!("longest wait beside {name}"),
            spread(|cost| cost.wait, WAIT_FLOOR),
        );
        report.figure(&format!("workloads that {name} has not served"), self.failures);
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Served(Cost { cpu, wait }) => write!(f, "{cpu:.2} s of CPU time, {wait:.2} s of wait"),
            Outcome::Failed(error) => write!(f, "failed ({error})"),
            Outcome::Killed => write!(f, "was killed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_needs_the_ratio_the_floor_and_a_rival_that_has_served() {
        let served = |cpu, wait| Outcome::Served(Cost { cpu, wait });
        for (ours, theirs, expected) in [
            (served(1.2, 1.9), served(1.0, 1.0), vec![]),
            (served(1.3, 2.1), served(1.0, 1.0), vec![Loss::CpuTime, Loss::Wait]),
            (served(0.09, 0.2), served(0.01, 0.01), vec![]),
            (Outcome::Killed, served(9.0, 9.0), vec![Loss::Failure]),
            (served(9.0, 9.0), Outcome::Killed, vec![]),
            (Outcome::Failed(String::new()), Outcome::Killed, vec![]),
        ] {
            assert_eq!(losses(&ours, &theirs), expected, "{ours}; {theirs}");
        }
    }
}
