//! What grows with the database: lists, watchers, defragmentation, restarts and new members. Real etcd and ours take turns on the same
//! machine, with a tenth of the data first, which shows how the cost grows.
//!
//! Invariants: times are printed, never asserted. Asserted is that all data is there afterwards.

use crate::bench::Output;
use crate::bench::api_load::Values;
use crate::harness::access::Access;
use crate::harness::generator::{Pace, generate, repeat};
use crate::harness::process::{CpuTimer, Programs, peak_memory_mib, reset_peak_memory, rss_mib, run};
use crate::harness::report::{median, quantile};
use crate::harness::servers::Servers;
use crate::harness::wait::retry;
use crate::harness::watcher::Stream;
use anyhow::{Context, ensure};
use etcd_client::{Client, CompactionOptions, DeleteOptions, GetOptions, MemberAddOptions, WatchOptions};
use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::process::Command;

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
    // A member that was restarted counts as unhealthy for some seconds.
    let quota = format!("--quota-backend-bytes={}", (2 * mib).max(8192) << 20);
    let flags = [&quota, "--strict-reconfig-check=false"];
    let mut servers = Servers::temporary(program, members, &flags, false)?;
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
    let restart = servers.restart(members / 2, TIMEOUT).await?.as_secs_f64();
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
    let (during, afterwards, defragmentation) = maintain(&client, access.revision().await?).await?;
    let count = GetOptions::new().with_prefix().with_count_only();
    let left = access.client().await?.get("data/", Some(count)).await?.count();
    ensure!(left as usize == keys - keys / 2, "{left} of {keys} keys are left");
    servers.stop_all().await?;
    let (stall, control) = (quantile(&during, 1.0), quantile(&afterwards, 1.0));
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
        quantile(&during, 0.999),
        quantile(&afterwards, 0.999),
    ])
}

pub fn key(n: usize) -> String {
    format!("data/{n:09}")
}

/// Repeats a write that times out, as those of etcd do while it is defragmented.
async fn put(client: &Client, key: String, value: &[u8]) -> anyhow::Result<()> {
    let end = Instant::now() + TIMEOUT;
    loop {
        match client.kv_client().put(&*key, value, None).await {
            Err(error) if error.to_string().contains("request timed out") && Instant::now() < end => {}
            result => return Ok(result.map(drop)?),
        }
    }
}

pub async fn fill(access: &Access, keys: usize) -> anyhow::Result<()> {
    let (clients, values) = (
        try_join_all((0..WRITERS).map(|_| access.client())).await?,
        Values::new(),
    );
    let write = |n| put(&clients[n % WRITERS], key(n), values.get(n, VALUE_BYTES));
    repeat(keys, WRITERS, write).await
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
    let (mut readers, options) = (tokio::task::JoinSet::new(), WatchOptions::new().with_prefix());
    for (first, endpoint) in (0..watchers)
        .step_by(WATCHES_PER_STREAM)
        .zip(access.endpoints.iter().cycle())
    {
        let count = WATCHES_PER_STREAM.min(watchers - first);
        let mut stream = Stream::open(&access.client_at(endpoint).await?, "event/", options.clone()).await?;
        for _ in 1..count {
            stream.add("event/", options.clone()).await?;
        }
        readers.spawn(async move { stream.receive(count * EVENTS).await });
    }
    let (client, started) = (access.client().await?, Instant::now());
    repeat(EVENTS, 1, |n| put(&client, format!("event/{n}"), b"x")).await?;
    while let Some(result) = tokio::time::timeout(TIMEOUT, readers.join_next()).await? {
        result??;
    }
    Ok(started.elapsed().as_secs_f64() * 1e3 / EVENTS as f64)
}

/// The times of writes during a compaction and a defragmentation, those without them, and the seconds of the defragmentation.
async fn maintain(leader: &Client, revision: i64) -> anyhow::Result<(Vec<Duration>, Vec<Duration>, f64)> {
    let (started, mut defragmentation) = (Instant::now(), Ok(Duration::ZERO));
    let maintenance = async {
        let physical = CompactionOptions::new().with_physical();
        leader.clone().compact(revision, Some(physical)).await?;
        tokio::time::sleep(COMPACTION_LAG).await;
        let started = Instant::now();
        leader.clone().defragment().await.map(|_| started.elapsed())
    };
    let (pace, write) = (Pace::Callers(1, WRITE_INTERVAL), |_| put(leader, "writer".into(), b"x"));
    let during = generate(pace, maintenance.map(|result| defragmentation = result), write).await;
    let seconds = defragmentation?.as_secs_f64();
    let afterwards = generate(pace, tokio::time::sleep(started.elapsed()), write).await;
    Ok((during.check()?.times, afterwards.check()?.times, seconds))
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
    let promoted = retry(TIMEOUT, async || Ok(client.clone().member_promote(id).await?)).await;
    promoted.context("the new member does not catch up")?;
    let seconds = started.elapsed().as_secs_f64();
    let (series, mut sent) = (format!("etcd_network_peer_sent_bytes_total{{To=\"{id:x}\"}}"), 0.0);
    for member in &servers.members {
        sent += member.metric(&series).await?.unwrap_or(0.0);
    }
    Ok((seconds, sent / f64::from(1 << 20)))
}
