//! etcd's own black-box tests of given `etcd`, `etcdctl` and `etcdutl` programs: the packages `common` and `e2e` of its module
//! go.etcd.io/etcd/tests/v3.
//!
//! Invariants:
//! - Every test has a printed result: passed, failed, an expected failure with its reason, skipped by itself, or not run.
//! - The exit code is 0 only if a test passed, and no test failed that etcd passes on this machine.

mod exceptions;
mod workspace;

use crate::harness::isolation::Isolation;
use crate::harness::process::Programs;
use anyhow::{Context, bail};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use workspace::{Outcome, Workspace};

/// Prefixes of the tests that need all processors to meet their own time limits.
const RUN_ALONE: [&str; 3] = [
    "TestWatchDelay", // Allows a delay of 150 ms under load.
    "TestCtlV3AuthCertCNWithWithConcurrentOperation",
    "TestCtlV3AuthFromKeyPerm",
];

/// A package of etcd's tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Package {
    /// Operations of clients, each on clusters with and without TLS
    Common,
    /// Flags, files, failures, upgrades and log messages of servers
    E2e,
}

impl Package {
    fn name(self) -> &'static str {
        match self {
            Package::Common => "common",
            Package::E2e => "e2e",
        }
    }

    /// A test of `common` starts up to seven clusters in turn. One of `e2e` that waits for a missing log message waits for ever.
    fn time_limit(self) -> Duration {
        match self {
            Package::Common => Duration::from_secs(900),
            Package::E2e => Duration::from_secs(95),
        }
    }
}

/// The etcdctl and etcdutl that the tests use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Ctl {
    Upstream,
    Ours,
}

/// The tests that are run with etcd as well.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Reference {
    None,
    /// Those that our server fails
    Failed,
    All,
}

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Package of tests
    #[arg(long, value_enum, default_value = "common")]
    package: Package,
    /// Only tests whose names match this Go regular expression
    #[arg(long, default_value = "^Test")]
    only: String,
    /// Comma-separated prefixes of tests to leave out
    #[arg(long, value_delimiter = ',')]
    skip: Vec<String>,
    /// No test is started after this time, such as 10m
    #[arg(long, value_parser = parse_duration)]
    budget: Option<Duration>,
    /// Which etcdctl and etcdutl to use
    #[arg(long, value_enum, default_value = "upstream")]
    ctl: Ctl,
    /// Tests to run with etcd too. What it fails on this machine does not count as a failure of ours
    #[arg(long, value_enum, default_value = "failed")]
    reference: Reference,
    /// Tests that run at the same time: they mostly wait [default: two for each processor]
    #[arg(long)]
    jobs: Option<usize>,
    /// Only clusters of one member, and of three with TLS; none with self-signed certificates. For the package common
    #[arg(long)]
    minimal: bool,
    /// Directory for the output of failed tests
    #[arg(long, default_value = "target/conformance")]
    logs: PathBuf,
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("invalid duration {text:?}: use 90s, 10m or 1h");
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let factor = match unit {
        "s" | "" => 1,
        "m" => 60,
        "h" => 3600,
        _ => return Err(invalid()),
    };
    let number: u64 = number.parse().map_err(|_| invalid())?;
    Ok(Duration::from_secs(number * factor))
}

/// The results of a test with our server and with etcd. `None`: not run.
#[derive(Debug, Clone, Copy, Default)]
struct Outcomes {
    ours: Option<Outcome>,
    etcd: Option<Outcome>,
}

/// What the results of a test mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Passed,
    Failed,
    /// Listed with its reason.
    Expected(&'static str),
    /// etcd fails on this machine too.
    EtcdFails,
    Skipped,
    NotRun,
}

impl Outcomes {
    fn verdict(self, exception: Option<&'static str>) -> Verdict {
        match (self.ours, self.etcd, exception) {
            (None, ..) => Verdict::NotRun,
            (Some(Outcome::Passed), ..) => Verdict::Passed,
            (Some(Outcome::Skipped), ..) => Verdict::Skipped,
            (Some(Outcome::Failed), _, Some(reason)) => Verdict::Expected(reason),
            (Some(Outcome::Failed), Some(Outcome::Failed), None) => Verdict::EtcdFails,
            (Some(Outcome::Failed), ..) => Verdict::Failed,
        }
    }
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let isolation = Isolation::detect().await;
    let jobs = match (&isolation, options.jobs) {
        // Their servers run in sessions of their own, and would outlive a test that hangs.
        (Isolation::None { reason }, _) if options.package == Package::E2e => {
            bail!("the package e2e needs namespaces, which this user cannot create: {reason}")
        }
        (Isolation::None { reason }, _) => {
            println!("    one test at a time: {reason}");
            1
        }
        (Isolation::Namespaces { .. }, Some(jobs)) => jobs.max(1),
        (Isolation::Namespaces { .. }, None) => 2 * std::thread::available_parallelism().map_or(1, usize::from),
    };
    let logs = options.logs.join(options.package.name());
    let workspace = Workspace::new(
        programs,
        options.package,
        options.ctl,
        &logs,
        isolation,
        options.minimal,
    )?;
    let workspace = Arc::new(workspace);
    println!(
        "--- conformance {}, etcdctl and etcdutl: {:?}",
        options.package.name(),
        options.ctl
    );
    let start = Instant::now();
    let names = workspace.list_tests(&options.only).await?;
    let mut results: BTreeMap<String, Outcomes> =
        names.iter().map(|name| (name.clone(), Outcomes::default())).collect();
    let slots = Arc::new(Semaphore::new(jobs));
    let mut running = JoinSet::new();
    let skip = |name: &String| options.skip.iter().any(|skip| name.starts_with(skip.as_str()));
    let selected = |name: &String| !skip(name) && !exceptions::is_excluded(name);
    for name in names.into_iter().filter(selected) {
        let runs_alone = RUN_ALONE.iter().any(|prefix| name.starts_with(prefix));
        let needed = if runs_alone { jobs } else { 1 };
        let slot = Arc::clone(&slots).acquire_many_owned(u32::try_from(needed)?).await?;
        if options.budget.is_some_and(|budget| start.elapsed() > budget) {
            break;
        }
        let (workspace, ctl, reference) = (Arc::clone(&workspace), options.ctl, options.reference);
        running.spawn(async move {
            let outcomes = run(&workspace, &name, ctl, reference).await;
            drop(slot);
            outcomes.map(|outcomes| (name, outcomes))
        });
    }
    while let Some(result) = running.join_next().await {
        let (name, outcomes) = result.context("a test's task")??;
        results.insert(name, outcomes);
    }
    Ok(summarize(options, &results, &logs, start.elapsed()))
}

/// Runs one test with our server and, if asked for, with etcd, and prints the result.
async fn run(workspace: &Workspace, name: &str, ctl: Ctl, reference: Reference) -> anyhow::Result<Outcomes> {
    let start = Instant::now();
    let ours = workspace.run(name, workspace::Server::Ours).await?;
    let seconds = start.elapsed().as_secs_f64();
    let exception = exceptions::reason(name, ctl);
    let compare = match reference {
        Reference::None => false,
        Reference::Failed => ours == Outcome::Failed && exception.is_none(),
        Reference::All => true,
    };
    let etcd = if compare {
        Some(workspace.run(name, workspace::Server::Etcd).await?)
    } else {
        None
    };
    let outcomes = Outcomes { ours: Some(ours), etcd };
    let label = match outcomes.verdict(exception) {
        Verdict::Passed => "ok",
        Verdict::Failed => "FAIL",
        Verdict::Expected(_) | Verdict::EtcdFails => "differs",
        Verdict::Skipped => "skipped",
        Verdict::NotRun => "not run",
    };
    let note = match (outcomes.verdict(exception), etcd) {
        (Verdict::Expected(reason), _) => reason.to_owned(),
        (Verdict::EtcdFails, _) => "etcd fails too".to_owned(),
        (Verdict::Passed, _) if exception.is_some() => "remove it from exceptions.txt".to_owned(),
        (_, Some(etcd)) => format!("etcd: {etcd:?}"),
        _ => String::new(),
    };
    let failure = match outcomes.verdict(exception) {
        Verdict::Failed => workspace.failure(name),
        _ => String::new(),
    };
    println!("  {label:<7} {name:<68} {seconds:>6.1} s  {note}{failure}");
    Ok(outcomes)
}

fn summarize(
    options: &Options,
    results: &BTreeMap<String, Outcomes>,
    logs: &std::path::Path,
    elapsed: Duration,
) -> bool {
    let verdicts: Vec<(&str, Verdict)> = results
        .iter()
        .map(|(name, outcomes)| (name.as_str(), outcomes.verdict(exceptions::reason(name, options.ctl))))
        .collect();
    let named = |wanted: fn(Verdict) -> bool| -> Vec<&str> {
        verdicts
            .iter()
            .filter(|(_, verdict)| wanted(*verdict))
            .map(|(name, _)| *name)
            .collect()
    };
    let not_run = named(|verdict| verdict == Verdict::NotRun);
    if !not_run.is_empty() {
        println!("  not run: {}", not_run.join(", "));
    }
    let (passed, failed) = (
        named(|verdict| verdict == Verdict::Passed).len(),
        named(|verdict| verdict == Verdict::Failed).len(),
    );
    println!(
        "--- conformance {} ({:?}): {passed} passed, {failed} failed, {} expected to fail, {} fail with etcd too, {} skipped, \
         {} not run, of {} in {:.0} s",
        options.package.name(),
        options.ctl,
        named(|verdict| matches!(verdict, Verdict::Expected(_))).len(),
        named(|verdict| verdict == Verdict::EtcdFails).len(),
        named(|verdict| verdict == Verdict::Skipped).len(),
        not_run.len(),
        results.len(),
        elapsed.as_secs_f64()
    );
    if options.reference == Reference::All {
        let count = |wanted| {
            results
                .values()
                .filter(|outcomes| outcomes.etcd == Some(wanted))
                .count()
        };
        println!(
            "    etcd: {} passed, {} failed, {} skipped",
            count(Outcome::Passed),
            count(Outcome::Failed),
            count(Outcome::Skipped)
        );
    }
    if failed > 0 {
        println!("    output of failed tests: {}", logs.display());
    }
    failed == 0 && passed > 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_counts_only_if_etcd_passes_and_no_exception_is_listed() {
        let verdict = |ours, etcd, exception| Outcomes { ours, etcd }.verdict(exception);
        let (passed, failed) = (Some(Outcome::Passed), Some(Outcome::Failed));
        assert_eq!(verdict(failed, passed, None), Verdict::Failed);
        assert_eq!(verdict(failed, None, None), Verdict::Failed);
        assert_eq!(verdict(failed, failed, None), Verdict::EtcdFails);
        assert_eq!(verdict(failed, passed, Some("why")), Verdict::Expected("why"));
        assert_eq!(verdict(passed, failed, Some("why")), Verdict::Passed);
        assert_eq!(verdict(None, None, None), Verdict::NotRun);
    }
}
