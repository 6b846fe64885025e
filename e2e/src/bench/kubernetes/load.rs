//! What API servers send: a connection each, guarded writes of pods and Leases, watches with previous values, compactions and a paged list.
//!
//! Invariant: a measurement fails if a write is lost, or if a watcher misses an event. Writes that fail are retried and counted.

use crate::harness::process::CpuTimer;
use crate::harness::servers::Servers;
use anyhow::{Context, bail, ensure};
use etcd_client::{
    Client, CompactionOptions, Compare, CompareOp, GetOptions, KvClient, Txn, TxnOp, TxnOpResponse, WatchOptions,
};
use futures_util::FutureExt as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

pub const TIMEOUT: Duration = Duration::from_secs(300);
const WRITERS: usize = 60;
const COMPACTION_INTERVAL: Duration = Duration::from_secs(4);
const NAMESPACES: usize = 100;
const SMALL_PODS: Kind = Kind {
    prefix: "/registry/pods/",
    per_writer: 84,
    bytes: 10 * 1024,
};
const LEASES: Kind = Kind {
    prefix: "/registry/leases/",
    per_writer: 17,
    bytes: 500,
};
const RETRY_PAUSE: Duration = Duration::from_millis(100);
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
    /// Attempts at a write that returned an error.
    pub failed_writes: usize,
    pub list_cpu_ms: f64,
    /// CPU time per write in microseconds, by the name of the leader's threads.
    pub leader_threads: BTreeMap<String, f64>,
}

/// Objects with the same prefix and size.
#[derive(Debug, Clone, Copy)]
pub struct Kind {
    prefix: &'static str,
    per_writer: usize,
    bytes: usize,
}

impl Kind {
    /// Pods of `bytes` each, which together take about `total_bytes`.
    pub fn pods(bytes: usize, total_bytes: usize) -> Kind {
        Kind {
            per_writer: (total_bytes / bytes).div_ceil(WRITERS).max(1),
            bytes,
            ..SMALL_PODS
        }
    }
}

struct Shared {
    /// Pods and Leases.
    kinds: [Kind; 2],
    values: Values,
    /// Values start with the nanoseconds since this time.
    epoch: Instant,
    revision: AtomicI64,
    failed_writes: AtomicUsize,
    is_stopped: AtomicBool,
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
        let Kind { prefix, bytes, .. } = self.shared.kinds[kind];
        let key = format!(
            "{prefix}namespace-{}/name-{}-{object}",
            object % NAMESPACES,
            self.number
        );
        let choice = self.random.random::<u32>() as usize;
        let mut value = self.shared.values.get(choice, bytes).to_vec();
        let started = self.shared.epoch.elapsed();
        value[..8].copy_from_slice(&(started.as_nanos() as u64).to_le_bytes());

        let revision = self.put(&key, &value, self.revisions[kind][object]).await?;
        self.revisions[kind][object] = revision;
        self.shared.revision.fetch_max(revision, Ordering::Relaxed);
        Ok(self.shared.epoch.elapsed() - started)
    }

    /// Returns the key's new revision. The guard lets only one of the attempts take effect.
    async fn put(&mut self, key: &str, value: &[u8], previous: i64) -> anyhow::Result<i64> {
        let end = Instant::now() + TIMEOUT;
        let response = loop {
            let txn = Txn::new()
                .when([Compare::mod_revision(key, CompareOp::Equal, previous)])
                .and_then([TxnOp::put(key, value, None)])
                .or_else([TxnOp::get(key, None)]);
            match self.client.txn(txn).await {
                Err(_) if Instant::now() < end => self.shared.failed_writes.fetch_add(1, Ordering::Relaxed),
                result => break result?,
            };
            tokio::time::sleep(RETRY_PAUSE).await;
        };
        if response.succeeded() {
            return Ok(response.header().context("no header")?.revision());
        }

        let Some(TxnOpResponse::Get(current)) = response.op_responses().pop() else {
            bail!("the response for {key} lacks its current value");
        };
        let written = current.kvs().first().filter(|kv| kv.value() == value);
        let written = written.with_context(|| format!("{key} has another revision than its last write"))?;
        Ok(written.mod_revision())
    }

    async fn create_all(mut self) -> anyhow::Result<Writer> {
        for kind in 0..self.revisions.len() {
            for object in 0..self.revisions[kind].len() {
                self.write(kind, object).await?;
            }
        }
        Ok(self)
    }

    /// Starts at most one write in each `interval`.
    async fn write_until_stopped(mut self, interval: Duration) -> anyhow::Result<(Writer, Vec<Duration>)> {
        let mut times = Vec::new();
        while !self.shared.is_stopped.load(Ordering::Relaxed) {
            let kind = usize::from(!self.random.random_bool(POD_SHARE));
            let object = self.random.random_range(0..self.revisions[kind].len());
            let time = self.write(kind, object).await?;
            times.push(time);
            if time < interval {
                tokio::time::sleep(interval - time).await;
            }
        }
        Ok((self, times))
    }
}

/// Starts a watch. Its future returns the delays of all events before the first one without a value.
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
async fn list(client: &Client, prefix: &str) -> anyhow::Result<usize> {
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

/// How [`ApiServers::write_during`] writes.
#[derive(Debug, Clone, Copy)]
pub struct Pace {
    /// `None` means as fast as possible.
    pub writes_per_second: Option<u32>,
    pub compacts: bool,
}

/// One client for each member that the cluster had at the start, and the objects that they have written.
pub struct ApiServers {
    clients: Vec<Client>,
    writers: Vec<Writer>,
    shared: Arc<Shared>,
}

impl ApiServers {
    /// Creates the objects in a new cluster.
    pub async fn create(servers: &Servers, pods: Kind) -> anyhow::Result<ApiServers> {
        let (access, mut clients) = (servers.access(), Vec::new());
        for endpoint in &access.endpoints {
            clients.push(access.client_for(std::slice::from_ref(endpoint), TIMEOUT).await?);
        }
        let shared = Arc::new(Shared {
            kinds: [pods, LEASES],
            values: Values::new(),
            epoch: Instant::now(),
            revision: AtomicI64::new(0),
            failed_writes: AtomicUsize::new(0),
            is_stopped: AtomicBool::new(false),
        });

        let writers = (0..WRITERS).map(|number| Writer {
            number,
            client: clients[number % clients.len()].kv_client(),
            random: StdRng::seed_from_u64(number as u64),
            revisions: shared.kinds.map(|kind| vec![0; kind.per_writer]),
            shared: shared.clone(),
        });
        let writers: JoinSet<_> = writers.map(Writer::create_all).collect();
        // Without the time limit of `join`: a large database takes many minutes to fill, and each write has its own limit.
        let writers = writers.join_all().await.into_iter().collect::<anyhow::Result<_>>()?;
        Ok(ApiServers {
            clients,
            writers,
            shared,
        })
    }

    /// Changes and watches the objects until `work` ends. The figures have the CPU time of the processes `members`, and the
    /// threads of `leader`.
    pub async fn write_during(
        &mut self,
        members: Vec<i32>,
        leader: Option<i32>,
        pace: Pace,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Figures> {
        let mut watchers = JoinSet::new();
        for client in &self.clients {
            for kind in self.shared.kinds {
                watchers.spawn(watch(client.clone(), kind.prefix, self.shared.clone()).await?);
            }
        }

        let (leader, members) = (CpuTimer::start(Vec::from_iter(leader)), CpuTimer::start(members));
        let started = Instant::now();
        let times = self.write(pace, work).await;
        let (seconds, cpu, threads) = (started.elapsed().as_secs_f64(), members.seconds(), leader.by_thread());
        let mut times = times?;
        let writes = times.len() as f64;

        // A key without a value ends the watches.
        for kind in self.shared.kinds {
            self.clients[0].put(kind.prefix, "", None).await?;
            let deleted = self.clients[0].delete(kind.prefix, None).await?;
            let revision = deleted.header().context("no header")?.revision();
            self.shared.revision.fetch_max(revision, Ordering::Relaxed);
        }
        let mut delays = join(watchers).await?.concat();
        ensure!(
            delays.len() == times.len() * self.clients.len(),
            "{} events for {writes} writes",
            delays.len()
        );

        Ok(Figures {
            writes_per_second: writes / seconds,
            cpu_us_per_write: cpu * 1e6 / writes,
            write_p99_ms: quantile(&mut times, 0.99),
            event_p99_ms: quantile(&mut delays, 0.99),
            failed_writes: self.shared.failed_writes.swap(0, Ordering::Relaxed),
            list_cpu_ms: 0.0,
            leader_threads: threads
                .into_iter()
                .map(|(name, cpu)| (name, cpu * 1e6 / writes))
                .collect(),
        })
    }

    /// Returns the times of the writes.
    async fn write(
        &mut self,
        pace: Pace,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Vec<Duration>> {
        let interval = pace
            .writes_per_second
            .map_or(Duration::ZERO, |rate| Duration::from_secs(WRITERS as u64) / rate);
        self.shared.is_stopped.store(false, Ordering::Relaxed);
        let writers = self.writers.drain(..);
        let writers: JoinSet<_> = writers.map(|writer| writer.write_until_stopped(interval)).collect();

        tokio::select! {
            result = work => result?,
            result = self.compact_regularly(), if pace.compacts => result?,
        }

        self.shared.is_stopped.store(true, Ordering::Relaxed);
        let times: Vec<Vec<Duration>>;
        (self.writers, times) = join(writers).await?.into_iter().unzip();
        Ok(times.concat())
    }

    /// Like an API server, keeps the history of one interval. Returns only after an error.
    async fn compact_regularly(&self) -> anyhow::Result<()> {
        loop {
            let revision = self.shared.revision.load(Ordering::Relaxed);
            tokio::time::sleep(COMPACTION_INTERVAL).await;
            // Writes may have stalled for a whole interval, or `compact_all` has already removed this revision.
            match self.clients[0].kv_client().compact(revision, None).await {
                Err(error) if !error.to_string().contains("has been compacted") => return Err(error.into()),
                _ => {}
            }
        }
    }

    /// Removes the whole history, and waits for the end of all compactions.
    pub async fn compact_all(&mut self) -> anyhow::Result<()> {
        let revision = self.shared.revision.load(Ordering::Relaxed);
        let physical = CompactionOptions::new().with_physical();
        self.clients[0].compact(revision, Some(physical)).await?;
        Ok(())
    }

    /// Lists the pods from the first member, and fails unless all are there.
    pub async fn list_pods(&self) -> anyhow::Result<()> {
        let [pods, _] = self.shared.kinds;
        let listed = list(&self.clients[0], pods.prefix).await?;
        ensure!(listed == pods.per_writer * WRITERS, "the list has {listed} pods");
        Ok(())
    }
}

/// Creates 5,000 pods in a new cluster, and then changes them for some time. No write may fail.
pub async fn measure(servers: &Servers, time: Duration, compacts: bool) -> anyhow::Result<Figures> {
    let access = servers.access();
    let leader = access.wait_for_leader(servers.members.len(), TIMEOUT).await?.endpoint;
    let leader = servers.members.iter().position(|member| member.client_url == leader);
    let leader = leader.and_then(|n| servers.pid(n));
    let mut api_servers = ApiServers::create(servers, SMALL_PODS).await?;

    let pace = Pace {
        writes_per_second: None,
        compacts,
    };
    let work = tokio::time::sleep(time).map(Ok);
    let figures = api_servers.write_during(servers.pids(), leader, pace, work).await?;
    ensure!(figures.failed_writes == 0, "{} writes failed", figures.failed_writes);

    // Commits and compactions that are still running would count as the cost of the list.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let timer = CpuTimer::start(servers.pid(0).into_iter().collect());
    api_servers.list_pods().await?;
    Ok(Figures {
        list_cpu_ms: timer.seconds() * 1e3,
        ..figures
    })
}
