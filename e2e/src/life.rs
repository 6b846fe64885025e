//! Drives real clusters and S3 servers through a random life, and compares their data with a record of what was written.
//!
//! ```text
//! steps       what happens in a life           record   what was written and acknowledged
//! manifests   what the user has in Git         local    a site on this machine; `kube::life` has one on Kubernetes
//! ```
//! A seed fixes the configuration and the order of the steps, but not their timing.
//!
//! Invariant: a status is used only to know when to go on. Whether a restore was right is decided by the data.

mod local;
mod manifests;
mod record;
mod steps;

use crate::harness::access::Access;
use crate::harness::process::{CommandOutput, Programs};
use crate::harness::report::Report;
use crate::harness::s3::S3Server;
use futures_util::StreamExt;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use steps::{Life, Step};

#[derive(Debug, Clone, clap::Args)]
pub struct Lives {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// The number of lives
    #[arg(long, default_value_t = 2)]
    seeds: u64,
    /// The steps of each life
    #[arg(long, default_value_t = 5)]
    steps: usize,
    /// Comma-separated steps to choose from [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Step>,
    /// Lives that run at the same time
    #[arg(long, default_value_t = 2)]
    parallel: usize,
}

impl Lives {
    /// The same options for another process.
    pub fn arguments(&self) -> Vec<String> {
        let Lives {
            seed,
            seeds,
            steps,
            only,
            parallel,
        } = self;
        let only = only
            .iter()
            .filter_map(clap::ValueEnum::to_possible_value)
            .map(|step| format!("--only={}", step.get_name()));
        let numbers = [
            format!("--seed={seed}"),
            format!("--seeds={seeds}"),
            format!("--steps={steps}"),
            format!("--parallel={parallel}"),
        ];
        numbers.into_iter().chain(only).collect()
    }
}

/// Where sites and stores are created.
pub trait Platform {
    type Site: Site;
    /// How long any one thing may take.
    const TIMEOUT: Duration;

    /// A place for one cluster, in which nothing exists yet. No two have the same name.
    async fn site(&self, name: &str) -> anyhow::Result<Self::Site>;
    async fn store(&self) -> anyhow::Result<S3Server>;
}

/// A directory or a namespace with the cluster `db`.
pub trait Site {
    async fn apply(&mut self, objects: &[Value]) -> anyhow::Result<()>;
    /// Runs the plugin.
    async fn quorate(&self, arguments: &[&str]) -> anyhow::Result<CommandOutput>;
    /// The status of the cluster, and its `EtcdBackup`s.
    async fn objects(&self) -> anyhow::Result<(Value, Vec<Value>)>;
    /// Has one endpoint for each member.
    async fn access(&self) -> anyhow::Result<Access>;
    /// Stops the process of a member, so that it hangs.
    async fn freeze(&self, member: &str) -> anyhow::Result<()>;
    /// Destroys the volumes of some members, and kills all of them.
    async fn lose(&self, wiped: &[String], surviving: &[String]) -> anyhow::Result<()>;
    async fn restart_operator(&mut self) -> anyhow::Result<()>;
    /// Nothing is left but what the stores have.
    async fn destroy(self) -> anyhow::Result<()>;
}

/// Returns a summary, or the failures with their seeds and steps.
pub async fn run<P: Platform>(platform: &P, lives: &Lives) -> anyhow::Result<String> {
    let live = async |seed| {
        let (start, mut log) = (Instant::now(), Vec::new());
        let result = Life::run(platform, seed, lives, &mut log).await;
        let steps: Vec<String> = log.iter().map(|step| format!("{step:?}")).collect();
        let verdict = result
            .as_ref()
            .map_or_else(|error| format!("FAILED: {error:#}"), |()| "ok".to_owned());
        println!(
            "        seed {seed}, {} s: {}: {verdict}",
            start.elapsed().as_secs(),
            steps.join(", ")
        );
        (seed, log, result.is_ok())
    };
    let seeds = futures_util::stream::iter(lives.seed..lives.seed + lives.seeds);
    let results: Vec<_> = seeds.map(live).buffer_unordered(lives.parallel.max(1)).collect().await;
    let failed: Vec<u64> = results
        .iter()
        .filter(|(.., is_ok)| !is_ok)
        .map(|(seed, ..)| *seed)
        .collect();
    anyhow::ensure!(
        failed.is_empty(),
        "{} of {} lives failed: repeat one with --seeds 1 --seed N, for N in {failed:?}",
        failed.len(),
        results.len()
    );
    let mut counts: BTreeMap<Step, usize> = BTreeMap::new();
    for step in results.iter().flat_map(|(_, log, _)| log) {
        *counts.entry(*step).or_default() += 1;
    }
    Ok(format!("{} lives from seed {}: {counts:?}", results.len(), lives.seed))
}

pub async fn suite(programs: &Programs, lives: &Lives) -> anyhow::Result<bool> {
    let mut report = Report::new("life");
    report.check(
        "every restore yields the recorded data",
        run(&local::Machine(programs), lives).await,
    );
    Ok(report.finish())
}
