//! What grows with the database: lists, watchers, defragmentation, restarts and new members. Real etcd and ours take turns on the same
//! machine, with a tenth of the data first, which shows how the cost grows.
//!
//! Invariants: times are printed, never asserted. Asserted is that all data is there afterwards.

use crate::bench::kubernetes::load::{Values, quantile};
use crate::bench::{Output, median};
use crate::harness::access::Access;
use crate::harness::process::{CpuTimer, Programs, peak_memory_mib, reset_peak_memory, rss_mib, run};
use crate::harness::servers::Servers;
use anyhow::{Context, bail, ensure};
use etcd_client::{Client, CompactionOptions, DeleteOptions, GetOptions, MemberAddOptions, WatchOptions};
use nix::sys::signal::Signal;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::task::JoinSet;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Size of all values in MiB. A quarter is listed, and half is left for the defragmentation
    #[arg(long, default_value_t = 2048)]
    pub mib: usize,
    /// Watchers of one prefix
    #[arg(long, default_value_t = 5000)]
    pub watchers: usize,
    /// Measurements of each size on both sides
    #[arg(long, default_value_t = 1)]
    pub rounds: usize,
    /// Members of the cluster. A single one is not replaced
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=3))]
    pub members: u8,
    /// Measure only our server, and only the full size
    #[arg(long)]
    pub alone: bool,
    /// Print medians, or a JSON document with every round; checks then go to standard error
    #[arg(short, long, value_enum, default_value_t)]
    pub output: Output,
}

pub const VALUE_BYTES: usize = 10 * 1024;
const WRITERS: usize = 64;
/// A response is limited to 2 GiB.
const LISTED_KEYS_MAX: usize = 100_000;
const WATCHES_PER_STREAM: usize = 100;
const EVENTS: usize = 20;
/// The pace of the writer during a defragmentation.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// Followers finish a compaction within this time after their leader.
const COMPACTION_LAG: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(1800);

/// Names and units of what [`measure`] returns.
const FIGURES: [&str; 14] = [
    "list of a quarter, s",
    "memory for the list, MiB",
    "event to all watchers, ms",
    "longest write during the compaction and the defragmentation, ms",
    "longest write in the same time afterwards, ms",
    "defragmentation of the leader, s",
    "restart of a member, s",
    "new member until it votes, s",
    "CPU time of the list, s",
    "bytes sent to the new member, MiB",
    "RSS of a member, MiB",
    "hash of all keys, s",
    "p99.9 of a write during the compaction and the defragmentation, ms",
    "p99.9 of a write in the same time afterwards, ms",
];

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    let (etcd, etcdctl) = (programs.upstream("etcd")?, programs.upstream("etcdctl")?);
    let mut report = options.output.report("bench-size");
    let mut rows = Vec::new();
    let sizes = [
        (options.mib / 10, options.watchers / 10),
        (options.mib, options.watchers),
    ];
    for (mib, watchers) in sizes.into_iter().skip(options.alone.into()) {
        let (mut theirs, mut ours) = (Vec::new(), Vec::new());
        for round in 1..=options.rounds {
            for (name, program, results) in [("etcd", &etcd, &mut theirs), ("quorate", &programs.server, &mut ours)]
                .into_iter()
                .skip(options.alone.into())
            {
                let measured = measure(program, &etcdctl, options.members.into(), mib.max(1), watchers.max(1)).await;
                let title = format!(
                    "{name}: {mib} MiB, {watchers} watchers, round {round} of {}",
                    options.rounds
                );
                results.extend(measured.as_ref().ok().copied());
                report.check(&title, measured.map(|_| "all data is there"));
            }
        }
        if ours.is_empty() {
            continue;
        }
        for (n, name) in FIGURES.iter().enumerate() {
            let rounds = [&theirs, &ours].map(|side| side.iter().map(|figures| figures[n]).collect::<Vec<_>>());
            rows.push(serde_json::json!({
                "figure": name, "mib": mib, "watchers": watchers, "etcd": rounds[0], "quorate": rounds[1],
            }));
            let [theirs, ours] = rounds.map(|side| median(side.into_iter()));
            let text = if theirs > 0.0 {
                format!("etcd {theirs:.2}, quorate {ours:.2}, ratio {:.2}x", ours / theirs)
            } else {
                format!("quorate {ours:.2}")
            };
            report.figure(&format!("{mib} MiB: {name}"), text);
        }
    }
    if options.output == Output::Json {
        println!("{:#}", serde_json::json!({ "rows": rows }));
    }
    Ok(report.finish())
}

async fn measure(
    program: &Path,
    etcdctl: &Path,
    members: usize,
    mib: usize,
    watchers: usize,
) -> anyhow::Result<[f64; FIGURES.len()]> {
    let temp = tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?;
    let programs: Vec<PathBuf> = vec![program.to_owned(); members];
    // A member that was restarted counts as unhealthy for some seconds.
    let quota = format!("--quota-backend-bytes={}", (2 * mib).max(8192) << 20);
    let flags = [&quota, "--strict-reconfig-check=false"];
    let mut servers = Servers::new(temp.path(), &programs, &flags)?;
    servers.mixes_thread_layouts = false;
    servers.start_all().await?;
    let access = servers.access();
    let keys = mib * 1024 * 1024 / VALUE_BYTES;
    fill(&access, keys).await?;

    let rss = servers.pid(0).and_then(rss_mib).unwrap_or_default();
    let timer = CpuTimer::start(servers.pid(0).into_iter().collect());
    let (list, memory) = list(&servers, etcdctl, keys.min(LISTED_KEYS_MAX * 4) / 4).await?;
    let (list_cpu, started) = (timer.seconds(), Instant::now());
    access
        .client_for(&access.endpoints[..1], TIMEOUT)
        .await?
        .hash_kv(0)
        .await?;
    let hash = started.elapsed().as_secs_f64();
    let event = watch(&access, watchers).await?;
    let restart = restart(&mut servers).await?;
    let (join, sent) = match members {
        3 => replace_member(&mut servers).await?,
        _ => (0.0, 0.0),
    };
    // The first half of the file becomes free, so that all remaining data has to move.
    let leader = access.wait_for_leader(members, TIMEOUT).await?.endpoint;
    let mut client = access.client_for(&[leader], TIMEOUT).await?;
    let middle = key(keys / 2);
    client
        .delete(key(0), Some(DeleteOptions::new().with_range(middle.as_str())))
        .await?;
    let (mut during, mut afterwards, defragmentation) = maintain(client, access.revision().await?).await?;
    let count = GetOptions::new().with_prefix().with_count_only();
    let left = access.client().await?.get("data/", Some(count)).await?.count();
    ensure!(left as usize == keys - keys / 2, "{left} of {keys} keys are left");
    servers.stop_all().await?;
    let (stall, control) = (quantile(&mut during, 1.0), quantile(&mut afterwards, 1.0));
    Ok([
        list,
        memory,
        event,
        stall,
        control,
        defragmentation,
        restart,
        join,
        list_cpu,
        sent,
        rss,
        hash,
        quantile(&mut during, 0.999),
        quantile(&mut afterwards, 0.999),
    ])
}

pub fn key(n: usize) -> String {
    format!("data/{n:09}")
}

/// Repeats a write that times out, as those of etcd do while it is defragmented.
async fn put(client: &mut Client, key: &str, value: &[u8]) -> Result<(), etcd_client::Error> {
    let end = Instant::now() + TIMEOUT;
    loop {
        match client.put(key, value, None).await {
            Err(error) if error.to_string().contains("request timed out") && Instant::now() < end => {}
            result => return result.map(drop),
        }
    }
}

pub async fn fill(access: &Access, keys: usize) -> anyhow::Result<()> {
    let (mut writers, values) = (JoinSet::new(), Arc::new(Values::new()));
    for writer in 0..WRITERS {
        let (mut client, values) = (access.client().await?, values.clone());
        writers.spawn(async move {
            for n in (writer..keys).step_by(WRITERS) {
                put(&mut client, &key(n), values.get(n, VALUE_BYTES)).await?;
            }
            Ok::<(), etcd_client::Error>(())
        });
    }
    while let Some(result) = writers.join_next().await {
        result??;
    }
    Ok(())
}

/// Seconds, and the additional memory of the member that serves it. The client is the same for both servers.
async fn list(servers: &Servers, etcdctl: &Path, keys: usize) -> anyhow::Result<(f64, f64)> {
    let pid = servers.pid(0).context("the first member runs")?;
    reset_peak_memory(pid)?;
    let before = peak_memory_mib(pid).context("no memory of the first member")?;
    let mut command = Command::new(etcdctl);
    command
        .args([
            "get",
            &key(0),
            &key(keys),
            "--print-value-only",
            "--command-timeout=300s",
        ])
        .arg(format!("--endpoints={}", servers.members[0].client_url));
    let started = Instant::now();
    run(command, TIMEOUT).await?.success()?;
    let seconds = started.elapsed().as_secs_f64();
    Ok((seconds, peak_memory_mib(pid).unwrap_or(before) - before))
}

/// Milliseconds from a write until all watchers have its event: the mean of several.
async fn watch(access: &Access, watchers: usize) -> anyhow::Result<f64> {
    let mut streams = JoinSet::new();
    let (ready, mut started) = tokio::sync::mpsc::channel(1);
    for first in (0..watchers).step_by(WATCHES_PER_STREAM) {
        let count = WATCHES_PER_STREAM.min(watchers - first);
        let (endpoint, ready) = (
            access.endpoints[first / WATCHES_PER_STREAM % access.endpoints.len()].clone(),
            ready.clone(),
        );
        let mut client = access.client_at(&endpoint).await?;
        streams.spawn(async move {
            let options = || Some(WatchOptions::new().with_prefix());
            let mut stream = client.watch("event/", options()).await?;
            for _ in 1..count {
                stream.watch("event/", options()).await?;
            }
            let (mut created, mut events) = (1, 0);
            while events < count * EVENTS {
                let message = stream.message().await?.context("the stream has ended")?;
                created += usize::from(message.created());
                events += message.events().len();
                if message.created() && created == count {
                    ready.send(()).await.ok();
                }
            }
            anyhow::Ok(Instant::now())
        });
    }
    drop(ready);
    for _ in 0..streams.len() {
        tokio::time::timeout(TIMEOUT, started.recv()).await?;
    }
    let mut client = access.client().await?;
    let first_write = Instant::now();
    for n in 0..EVENTS {
        client.put(format!("event/{n}"), "x", None).await?;
    }
    let mut last = first_write;
    while let Some(result) = tokio::time::timeout(TIMEOUT, streams.join_next()).await? {
        last = last.max(result??);
    }
    Ok(last.duration_since(first_write).as_secs_f64() * 1e3 / EVENTS as f64)
}

/// The times of writes during a compaction and a defragmentation, those without them, and the seconds of the defragmentation.
async fn maintain(mut leader: Client, revision: i64) -> anyhow::Result<(Vec<Duration>, Vec<Duration>, f64)> {
    let (mut writer, started) = (leader.clone(), Instant::now());
    let maintenance = tokio::spawn(async move {
        leader
            .compact(revision, Some(CompactionOptions::new().with_physical()))
            .await?;
        tokio::time::sleep(COMPACTION_LAG).await;
        let started = Instant::now();
        leader.defragment().await.map(|_| started.elapsed())
    });
    let during = write_steadily(&mut writer, || maintenance.is_finished()).await?;
    let defragmentation = maintenance.await??;
    let end = Instant::now() + started.elapsed();
    let afterwards = write_steadily(&mut writer, || Instant::now() > end).await?;
    Ok((during, afterwards, defragmentation.as_secs_f64()))
}

async fn write_steadily(writer: &mut Client, is_over: impl Fn() -> bool) -> anyhow::Result<Vec<Duration>> {
    let mut times = Vec::new();
    while !is_over() {
        let started = Instant::now();
        put(writer, "writer", b"x").await?;
        times.push(started.elapsed());
        tokio::time::sleep(WRITE_INTERVAL.saturating_sub(started.elapsed())).await;
    }
    Ok(times)
}

/// Seconds from the start of the process until the member serves a linearizable read.
async fn restart(servers: &mut Servers) -> anyhow::Result<f64> {
    let n = servers.members.len() / 2;
    servers.stop(n, Signal::SIGTERM).await?;
    let started = Instant::now();
    servers.start(n)?;
    wait_until_served(servers, n, started).await
}

async fn wait_until_served(servers: &Servers, n: usize, started: Instant) -> anyhow::Result<f64> {
    let endpoint = &servers.members[n].client_url;
    while started.elapsed() < TIMEOUT {
        let mut client = servers.access().client_at(endpoint).await?;
        if client.get("writer", None).await.is_ok() {
            return Ok(started.elapsed().as_secs_f64());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    bail!("{endpoint} serves nothing after {TIMEOUT:?}")
}

/// Replaces the third member by an empty one. Returns the seconds from its start until it is a voter, and the MiB that it has received.
async fn replace_member(servers: &mut Servers) -> anyhow::Result<(f64, f64)> {
    let access = servers.access();
    let statuses = access.statuses().await;
    let old = statuses
        .iter()
        .find(|status| status.endpoint == servers.members[2].client_url);
    let old = old.context("the third member does not respond")?.id;
    servers.stop(2, Signal::SIGTERM).await?;
    let mut client = access.client_at(&servers.members[0].client_url).await?;
    client.member_remove(old).await?;
    let options = MemberAddOptions::new().with_is_learner();
    let added = client
        .member_add([servers.members[2].peer_url.as_str()], Some(options))
        .await?;
    let id = added.member().context("no member in the response")?.id();
    let started = Instant::now();
    servers.start_empty(2)?;
    while client.member_promote(id).await.is_err() {
        ensure!(started.elapsed() < TIMEOUT, "the new member does not catch up");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let seconds = started.elapsed().as_secs_f64();
    let sent = servers
        .metric_sum(&format!("etcd_network_peer_sent_bytes_total{{To=\"{id:x}\"}}"))
        .await?;
    Ok((seconds, sent / f64::from(1 << 20)))
}
