//! Ages a member of etcd and one of ours with the same seeded workloads, and compares the sizes of their databases.

use crate::harness::process::Programs;
use crate::harness::report::Report;
use crate::harness::servers::Servers;
use anyhow::Context;
use etcd_client::{Client, CompactionOptions, Txn, TxnOp};
use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;
use test_support::ageing::{VALUE_BYTES_MAX, Workload};

/// Limits for our sizes relative to etcd's.
const MEDIAN_MAX: f64 = 1.10;
const WORST_MAX: f64 = 1.25;
/// The default of `--max-txn-ops`.
const OPERATIONS_MAX: usize = 128;
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Number of workloads
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
    workloads: u64,
    /// Number of compactions in each
    #[arg(long, default_value_t = 200)]
    compactions: usize,
    /// Seed of the first workload [default: random]
    #[arg(long)]
    seed: Option<u32>,
}

/// The largest sizes that a member has reported, in MiB.
#[derive(Debug, Default)]
struct Peak {
    file: f64,
    in_use: f64,
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let etcd = programs.upstream("etcd")?;
    let mut report = Report::new("ageing");
    let first = u64::from(options.seed.unwrap_or_else(rand::random));
    let (mut files, mut in_use) = (Vec::new(), Vec::new());
    for seed in first..first + options.workloads {
        let workload = Workload::random(seed);
        let run = |program| age(program, &workload, options.compactions);
        let peaks = tokio::try_join!(run(&programs.server), run(&etcd));
        let (ours, theirs) = peaks.with_context(|| format!("{workload:?}"))?;
        let compare = |ours: f64, theirs: f64| format!("{ours:5.1} MiB ({:.2}x)", ours / theirs);
        let (file, used) = (compare(ours.file, theirs.file), compare(ours.in_use, theirs.in_use));
        report.figure(&format!("seed {seed}"), format!("file {file}, in use {used}"));
        files.push(ours.file / theirs.file);
        in_use.push(ours.in_use / theirs.in_use);
    }

    for (name, mut ratios) in [("file size", files), ("size in use", in_use)] {
        ratios.sort_by(f64::total_cmp);
        let (median, worst) = (ratios[ratios.len() / 2], ratios[ratios.len() - 1]);
        report.check_that(
            &format!("{name}, relative to etcd's"),
            median <= MEDIAN_MAX && worst <= WORST_MAX,
            format!("median {median:.2}, worst {worst:.2}"),
        );
    }
    Ok(report.finish())
}

async fn age(program: &Path, workload: &Workload, compactions: usize) -> anyhow::Result<Peak> {
    let commit_rate = format!("--backend-batch-limit={}", workload.writes_per_commit);
    // The other flags only shorten the run.
    let flags = [
        &commit_rate,
        "--unsafe-no-fsync",
        "--heartbeat-interval=10",
        "--compaction-sleep-interval=1ms",
    ];
    let mut servers = Servers::temporary(program, 1, &flags, false)?;
    servers.start_all().await?;
    let (access, endpoints) = (servers.access(), [servers.members[0].client_url.clone()]);
    let mut client = access.client_for(&endpoints, TIMEOUT).await?;
    // A snapshot that is not read keeps a transaction open, and would block other calls on its connection.
    let mut slow_client = access.client_for(&endpoints, TIMEOUT).await?;

    let (mut peak, mut reader) = (Peak::default(), None);
    for round in workload.rounds().take(compactions) {
        if !round.has_reader {
            reader = None;
        } else if reader.is_none() {
            reader = Some(slow_client.snapshot().await?);
        }
        let revision = peak.measure(&mut client).await?;
        for transaction in transactions(&round.writes, workload.writes_per_commit.min(OPERATIONS_MAX)) {
            client.txn(transaction).await?;
        }
        let physical = CompactionOptions::new().with_physical();
        client.compact(revision, Some(physical)).await?;
    }
    peak.measure(&mut client).await?;

    drop(reader);
    servers.stop_all().await?;
    Ok(peak)
}

impl Peak {
    /// Returns the current revision.
    async fn measure(&mut self, client: &mut Client) -> anyhow::Result<i64> {
        let status = client.status().await?;
        let mib = |bytes: i64| bytes as f64 / f64::from(1 << 20);
        self.file = self.file.max(mib(status.db_size()));
        self.in_use = self.in_use.max(mib(status.raft_used_db_size()));
        Ok(status.header().context("the status has no header")?.revision())
    }
}

/// Groups writes into transactions that fit a request and change no key twice.
fn transactions(writes: &[(String, Option<usize>)], operations_max: usize) -> Vec<Txn> {
    let (mut writes, mut transactions) = (writes.iter().peekable(), Vec::new());
    while writes.peek().is_some() {
        let (mut operations, mut keys, mut bytes) = (Vec::new(), HashSet::new(), 0);
        while operations.len() < operations_max
            && let Some((key, len)) =
                writes.next_if(|(key, len)| !keys.contains(key) && bytes + len.unwrap_or(0) <= VALUE_BYTES_MAX)
        {
            keys.insert(key);
            bytes += len.unwrap_or(0);
            operations.push(match len {
                Some(len) => TxnOp::put(key.as_str(), vec![b'v'; *len], None),
                None => TxnOp::delete(key.as_str(), None),
            });
        }
        transactions.push(Txn::new().and_then(operations));
    }
    transactions
}
