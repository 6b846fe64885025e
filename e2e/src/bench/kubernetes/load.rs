//! What API servers send: a connection each, guarded writes of pods and Leases, watches with previous values, compactions and a paged list.
//!
//! Invariant: a measurement fails if a request fails, or if a watcher misses an event.

use crate::harness::process::CpuTimer;
use crate::harness::servers::Servers;
use anyhow::{Context, bail, ensure};
use etcd_client::{Client, Compare, CompareOp, GetOptions, KvClient, Txn, TxnOp, WatchOptions};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

pub const TIMEOUT: Duration = Duration::from_secs(300);
const WRITERS: usize = 60;
const COMPACTION_INTERVAL: Duration = Duration::from_secs(4);
/// Prefix, number of objects for each writer, and their size.
const KINDS: [(&str, usize, usize); 2] = [("/registry/pods/", 84, 10 * 1024), ("/registry/leases/", 17, 500)];
const POD_SHARE: f64 = 0.4;
/// The largest page that kube-apiserver requests.
const PAGE_KEYS: i64 = 10_000;

/// Text with the redundancy of pods: field names of which some are much more frequent than others.
pub struct Values(Vec<u8>);

impl Values {
    pub fn new() -> Values {
        let mut random = StdRng::seed_from_u64(0);
        let names: Vec<String> = (0..400)
            .map(|n| format!("\"f:{:x}\":{{}},", random.random::<u64>() >> (n % 11 * 4)))
            .collect();
        let mut text = Vec::new();
        while text.len() < 4 << 20 {
            let rank = random.random::<f64>().powi(3) * names.len() as f64;
            text.extend_from_slice(names[rank as usize].as_bytes());
        }
        Values(text)
    }

    /// A piece of the text, chosen by any number.
    pub fn get(&self, choice: usize, len: usize) -> &[u8] {
        &self.0[choice.wrapping_mul(2_654_435_761) % (self.0.len() - len)..][..len]
    }
}

/// In milliseconds.
pub fn quantile(times: &mut [Duration], quantile: f64) -> f64 {
    times.sort_unstable();
    let at = (times.len().saturating_sub(1) as f64 * quantile) as usize;
    times.get(at).map_or(0.0, |time| time.as_secs_f64() * 1e3)
}

#[derive(Debug, Clone, Default, serde::Serialize)]
pub struct Figures {
    pub writes_per_second: f64,
    pub cpu_us_per_write: f64,
    pub write_p99_ms: f64,
    /// From the start of a write until a watcher has its event.
    pub event_p99_ms: f64,
    pub list_cpu_ms: f64,
    /// CPU time per write in microseconds, by the name of the leader's threads.
    pub leader_threads: BTreeMap<String, f64>,
}

struct Shared {
    values: Values,
    /// Values start with the nanoseconds since this time.
    epoch: Instant,
    revision: AtomicI64,
}

/// Writes objects of its own, so that no write conflicts.
struct Writer {
    number: usize,
    client: KvClient,
    random: StdRng,
    revisions: [Vec<i64>; 2],
    shared: Arc<Shared>,
}

impl Writer {
    async fn write(&mut self, kind: usize, object: usize) -> anyhow::Result<Duration> {
        let (prefix, _, len) = KINDS[kind];
        let key = format!("{prefix}namespace-{object}/name-{}", self.number);
        let mut value = self
            .shared
            .values
            .get(self.random.random::<u32>() as usize, len)
            .to_vec();
        let started = self.shared.epoch.elapsed();
        value[..8].copy_from_slice(&(started.as_nanos() as u64).to_le_bytes());
        let txn = Txn::new()
            .when([Compare::mod_revision(
                &*key,
                CompareOp::Equal,
                self.revisions[kind][object],
            )])
            .and_then([TxnOp::put(&*key, value, None)])
            .or_else([TxnOp::get(&*key, None)]);
        let response = self.client.txn(txn).await?;
        ensure!(response.succeeded(), "{key} has another revision than its last write");
        let revision = response.header().context("no header")?.revision();
        self.revisions[kind][object] = revision;
        self.shared.revision.fetch_max(revision, Ordering::Relaxed);
        Ok(self.shared.epoch.elapsed() - started)
    }

    async fn create_all(mut self) -> anyhow::Result<Writer> {
        for (kind, (_, count, _)) in KINDS.into_iter().enumerate() {
            for object in 0..count {
                self.write(kind, object).await?;
            }
        }
        Ok(self)
    }

    async fn write_until(mut self, end: Instant) -> anyhow::Result<Vec<Duration>> {
        let mut times = Vec::new();
        while Instant::now() < end {
            let kind = usize::from(!self.random.random_bool(POD_SHARE));
            let object = self.random.random_range(0..KINDS[kind].1);
            times.push(self.write(kind, object).await?);
        }
        Ok(times)
    }
}

/// Starts a watch. Its future returns the delays of all events before a deletion.
async fn watch(
    client: Client,
    prefix: &str,
    shared: Arc<Shared>,
) -> anyhow::Result<impl Future<Output = anyhow::Result<Vec<Duration>>> + use<>> {
    let options = WatchOptions::new().with_prefix().with_prev_key().with_progress_notify();
    let options = options.with_start_revision(shared.revision.load(Ordering::Relaxed) + 1);
    let mut stream = client
        .watch_client()
        .max_decoding_message_size(usize::MAX)
        .watch(prefix, Some(options))
        .await?;
    Ok(async move {
        let mut delays = Vec::new();
        while let Some(response) = stream.message().await?.filter(|response| !response.canceled()) {
            for kv in response.events().iter().filter_map(|event| event.kv()) {
                let Some(started) = kv.value().first_chunk() else {
                    return Ok(delays);
                };
                delays.push(shared.epoch.elapsed() - Duration::from_nanos(u64::from_le_bytes(*started)));
            }
        }
        bail!("a watch has ended")
    })
}

/// Lists a prefix page by page, and returns the number of keys.
pub async fn list(client: &Client, prefix: &str) -> anyhow::Result<usize> {
    let mut client = client.kv_client().max_decoding_message_size(usize::MAX);
    let (mut from, mut revision, mut count) = (prefix.as_bytes().to_vec(), 0, 0);
    loop {
        let options = GetOptions::new()
            .with_range(format!("{prefix}~"))
            .with_limit(PAGE_KEYS)
            .with_revision(revision);
        let page = client.get(from, Some(options)).await?;
        count += page.kvs().len();
        let Some(last) = page.kvs().last().filter(|_| page.more()) else {
            return Ok(count);
        };
        from = [last.key(), &[0]].concat();
        if revision == 0 {
            revision = page.header().context("no header")?.revision();
        }
    }
}

async fn join<T: 'static>(tasks: JoinSet<anyhow::Result<T>>) -> anyhow::Result<Vec<T>> {
    tokio::time::timeout(TIMEOUT, tasks.join_all())
        .await?
        .into_iter()
        .collect()
}

/// Creates the objects in a new cluster, and then changes them for some time.
pub async fn measure(servers: &Servers, time: Duration, compacts: bool) -> anyhow::Result<Figures> {
    let access = servers.access();
    let leader = access.wait_for_leader(servers.members.len(), TIMEOUT).await?.endpoint;
    let leader = servers.members.iter().position(|member| member.client_url == leader);
    let mut clients = Vec::new();
    for endpoint in &access.endpoints {
        clients.push(access.client_for(std::slice::from_ref(endpoint), TIMEOUT).await?);
    }
    let shared = Arc::new(Shared {
        values: Values::new(),
        epoch: Instant::now(),
        revision: AtomicI64::new(0),
    });
    let writers = (0..WRITERS).map(|number| Writer {
        number,
        client: clients[number % clients.len()].kv_client(),
        random: StdRng::seed_from_u64(number as u64),
        revisions: KINDS.map(|(_, count, _)| vec![0; count]),
        shared: shared.clone(),
    });
    let writers = join(writers.map(Writer::create_all).collect()).await?;
    let mut watchers = JoinSet::new();
    for (client, (prefix, ..)) in clients.iter().flat_map(|client| KINDS.map(|kind| (client, kind))) {
        watchers.spawn(watch(client.clone(), prefix, shared.clone()).await?);
    }

    let leader = CpuTimer::start(leader.and_then(|n| servers.pid(n)).into_iter().collect());
    let (members, started) = (CpuTimer::start(servers.pids()), Instant::now());
    let end = started + time;
    let writers: JoinSet<_> = writers.into_iter().map(|writer| writer.write_until(end)).collect();
    while compacts && Instant::now() + COMPACTION_INTERVAL < end {
        let revision = shared.revision.load(Ordering::Relaxed);
        tokio::time::sleep(COMPACTION_INTERVAL).await;
        clients[0].compact(revision, None).await?;
    }
    let mut times = join(writers).await?.concat();
    let writes = times.len() as f64;
    let (seconds, cpu, threads) = (started.elapsed().as_secs_f64(), members.seconds(), leader.by_thread());

    for (prefix, ..) in KINDS {
        clients[0].delete(format!("{prefix}namespace-0/name-0"), None).await?;
    }
    let mut delays = join(watchers).await?.concat();
    ensure!(
        delays.len() == times.len() * clients.len(),
        "{} events for {writes} writes",
        delays.len()
    );
    // Commits and compactions that are still running would count as the cost of the list.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let timer = CpuTimer::start(servers.pid(0).into_iter().collect());
    let listed = list(&clients[0], KINDS[0].0).await?;
    ensure!(listed + 1 == KINDS[0].1 * WRITERS, "the list has {listed} pods");
    Ok(Figures {
        list_cpu_ms: timer.seconds() * 1e3,
        writes_per_second: writes / seconds,
        cpu_us_per_write: cpu * 1e6 / writes,
        write_p99_ms: quantile(&mut times, 0.99),
        event_p99_ms: quantile(&mut delays, 0.99),
        leader_threads: threads
            .into_iter()
            .map(|(name, cpu)| (name, cpu * 1e6 / writes))
            .collect(),
    })
}
