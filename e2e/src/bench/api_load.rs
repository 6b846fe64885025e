//! What API servers send: a connection each, writes of pods and Leases, watches with previous values, compactions and a paged list.
//!
//! Invariant: each object has one writer, which knows the values that the object may have.

use crate::harness::access::{Access, kv};
use crate::harness::generator::{Calls, Pace, generate, repeat};
use crate::harness::process::CpuTimer;
use crate::harness::report::quantile;
use crate::harness::watcher::Stream;
use anyhow::{Context, bail, ensure};
use etcd_client::{
    Client, CompactionOptions, Compare, CompareOp, GetOptions, KvClient, Txn, TxnOp, TxnOpResponse, WatchOptions,
};
use futures_util::FutureExt as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

pub const TIMEOUT: Duration = Duration::from_secs(300);
const COMPACTION_INTERVAL: Duration = Duration::from_secs(4);
const NAMESPACES: usize = 100;
/// Pods and Leases.
const PREFIXES: [&str; 2] = ["/registry/pods/", "/registry/leases/"];
const LEASE_BYTES: usize = 500;
/// A value starts with the time of its write, in nanoseconds since the start of the load.
const STAMP_BYTES: usize = 8;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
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

#[derive(Debug, Clone, Copy)]
pub struct Workload {
    pub writers: usize,
    /// The number for each writer, as for `leases`.
    pub pods: usize,
    pub leases: usize,
    pub pod_bytes: usize,
    /// The share of writes that update pods. The others renew Leases.
    pub pod_share: f64,
    /// Writes are transactions that compare the revision, and are retried. Otherwise they are single puts.
    pub is_guarded: bool,
}

/// 5,000 pods.
pub const KUBERNETES: Workload = Workload {
    writers: 60,
    pods: 84,
    leases: 17,
    pod_bytes: 10 << 10,
    pod_share: 0.4,
    is_guarded: true,
};

#[derive(Clone, Default)]
struct Object {
    revision: i64,
    /// Selects the last acknowledged value. The later ones are those of failed writes, which may have been applied.
    values: Vec<u32>,
}

struct Writer {
    random: StdRng,
    /// Pods come first.
    objects: Vec<Object>,
}

/// One client for each endpoint, and the objects that they have written.
pub struct ApiLoad {
    workload: Workload,
    clients: Vec<Client>,
    writers: Vec<Mutex<Writer>>,
    values: Values,
    epoch: Instant,
    revision: AtomicI64,
    /// Where [`ApiLoad::compact_previous`] compacts next.
    previous_revision: AtomicI64,
    failed_writes: AtomicUsize,
}

impl ApiLoad {
    /// Creates the objects in a new cluster.
    pub async fn create(access: &Access, workload: Workload) -> anyhow::Result<ApiLoad> {
        let (writers, objects) = (workload.writers, workload.pods + workload.leases);
        let writer = |number| Writer {
            random: StdRng::seed_from_u64(number as u64),
            objects: vec![Object::default(); objects],
        };
        let load = ApiLoad {
            workload,
            clients: access.clients(TIMEOUT).await?,
            writers: (0..writers).map(writer).map(Mutex::new).collect(),
            values: Values::new(),
            epoch: Instant::now(),
            revision: AtomicI64::new(1),
            previous_revision: AtomicI64::new(1),
            failed_writes: AtomicUsize::new(0),
        };
        repeat(writers * objects, writers, |n| load.write(n % writers, n / writers)).await?;
        Ok(load)
    }

    /// The client that writes an object, the object's key, and the length of its value.
    fn locate(&self, writer: usize, object: usize) -> (KvClient, String, usize) {
        let kind = usize::from(object >= self.workload.pods);
        let key = format!(
            "{}namespace-{}/name-{writer}-{object}",
            PREFIXES[kind],
            object % NAMESPACES
        );
        let client = self.clients[writer % self.clients.len()].kv_client();
        (client, key, [self.workload.pod_bytes, LEASE_BYTES][kind])
    }

    async fn write(&self, writer: usize, object: usize) -> anyhow::Result<()> {
        let (mut client, key, len) = self.locate(writer, object);
        let mut writer = self.writers[writer].lock().await;
        let (choice, object) = (writer.random.random::<u32>(), &mut writer.objects[object]);
        let mut value = self.values.get(choice as usize, len).to_vec();
        value[..STAMP_BYTES].copy_from_slice(&(self.epoch.elapsed().as_nanos() as u64).to_le_bytes());

        object.values.push(choice);
        object.revision = if self.workload.is_guarded {
            self.put_guarded(client, &key, &value, object.revision).await?
        } else {
            let response = client.put(key, value, None).await?;
            response.header().context("no header")?.revision()
        };
        object.values = vec![choice];
        self.revision.fetch_max(object.revision, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the key's new revision. The guard lets only one of the attempts take effect.
    async fn put_guarded(&self, mut client: KvClient, key: &str, value: &[u8], previous: i64) -> anyhow::Result<i64> {
        let end = Instant::now() + TIMEOUT;
        let response = loop {
            let txn = Txn::new()
                .when([Compare::mod_revision(key, CompareOp::Equal, previous)])
                .and_then([TxnOp::put(key, value, None)])
                .or_else([TxnOp::get(key, None)]);
            match client.txn(txn).await {
                Err(_) if Instant::now() < end => self.failed_writes.fetch_add(1, Ordering::Relaxed),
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

    /// Makes the call with this number: its writer updates a random object.
    async fn update(&self, call: usize) -> anyhow::Result<()> {
        let (Workload { pods, leases, .. }, writer) = (self.workload, call % self.writers.len());
        let object = {
            let random = &mut self.writers[writer].lock().await.random;
            let is_pod = random.random_bool(self.workload.pod_share);
            random.random_range(if is_pod { 0..pods } else { pods..pods + leases })
        };
        self.write(writer, object).await
    }

    /// Makes this many updates as fast as possible. Some may fail.
    pub async fn age(&self, updates: usize) -> anyhow::Result<()> {
        repeat(updates, self.writers.len(), |n| self.update(n).map(Ok)).await
    }

    /// Updates objects at random times with this rate, or otherwise as fast as possible.
    pub async fn write_until(&self, rate: Option<f64>, end: Instant) -> Calls {
        let writers = self.writers.len();
        let pace = rate.map_or(Pace::Callers(writers, Duration::ZERO), |rate| {
            Pace::Random(writers, rate)
        });
        generate(pace, tokio::time::sleep_until(end.into()), |n| self.update(n)).await
    }

    /// Watches all objects on each client, until the result is dropped. A watch ends with the first event without a value,
    /// and returns the delays of the earlier ones.
    pub async fn watch(&self) -> anyhow::Result<JoinSet<anyhow::Result<Vec<Duration>>>> {
        let options = WatchOptions::new().with_prefix().with_prev_key().with_progress_notify();
        let options = options.with_start_revision(self.revision.load(Ordering::Relaxed) + 1);
        let mut watches = JoinSet::new();
        for client in &self.clients {
            for prefix in PREFIXES {
                let stream = Stream::open(client, prefix, options.clone()).await?;
                watches.spawn(event_delays(stream, self.epoch));
            }
        }
        Ok(watches)
    }

    /// Updates and watches the objects until `work` ends, with at most `rate` writes a second. The figures have the CPU time
    /// of the processes `members`, and the threads of `leader`. Fails if a write is lost, or if a watcher misses an event.
    pub async fn write_during(
        &self,
        members: Vec<i32>,
        leader: Option<i32>,
        rate: Option<u32>,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Figures> {
        let (watches, writers) = (self.watch().await?, self.writers.len());
        let interval = rate.map_or(Duration::ZERO, |rate| Duration::from_secs(writers as u64) / rate);
        let (leader, members) = (CpuTimer::start(Vec::from_iter(leader)), CpuTimer::start(members));
        let (started, mut worked) = (Instant::now(), Ok(()));
        let work = work.map(|result| worked = result);
        let calls = generate(Pace::Callers(writers, interval), work, |n| self.update(n)).await;
        let (seconds, cpu, mut threads) = (started.elapsed().as_secs_f64(), members.seconds(), leader.by_thread());
        let times = worked.and(calls.check())?.times;
        let writes = times.len() as f64;

        for prefix in PREFIXES {
            kv(&self.clients[0]).put(prefix, "", None).await?;
            let deleted = kv(&self.clients[0]).delete(prefix, None).await?;
            let revision = deleted.header().context("no header")?.revision();
            self.revision.fetch_max(revision, Ordering::Relaxed);
        }
        let delays = tokio::time::timeout(TIMEOUT, watches.join_all()).await?;
        let delays = delays.into_iter().collect::<anyhow::Result<Vec<_>>>()?.concat();
        let (events, expected) = (delays.len(), times.len() * self.clients.len());
        ensure!(events == expected, "{events} events for {writes} writes");

        threads.values_mut().for_each(|cpu| *cpu *= 1e6 / writes);
        Ok(Figures {
            writes_per_second: writes / seconds,
            cpu_us_per_write: cpu * 1e6 / writes,
            write_p99_ms: quantile(&times, 0.99),
            event_p99_ms: quantile(&delays, 0.99),
            failed_writes: self.failed_writes.swap(0, Ordering::Relaxed),
            list_cpu_ms: 0.0,
            leader_threads: threads,
        })
    }

    /// Like an API server, keeps the history of one interval.
    pub async fn compact_for(&self, time: Duration) -> anyhow::Result<()> {
        let compact = async {
            loop {
                let revision = self.revision.load(Ordering::Relaxed);
                tokio::time::sleep(COMPACTION_INTERVAL).await;
                // Writes may have stalled for a whole interval, or `compact_all` has already removed this revision.
                match kv(&self.clients[0]).compact(revision, None).await {
                    Err(error) if !error.to_string().contains("has been compacted") => return Err(error.into()),
                    _ => {}
                }
            }
        };
        tokio::time::timeout(time, compact).await.unwrap_or(Ok(()))
    }

    /// Compacts up to the revision of the previous call, as kube-apiserver does. Returns once that is durable on one member.
    pub async fn compact_previous(&self) -> anyhow::Result<()> {
        let current = self.revision.load(Ordering::Relaxed);
        let revision = self.previous_revision.swap(current, Ordering::Relaxed);
        let physical = CompactionOptions::new().with_physical();
        Ok(kv(&self.clients[0]).compact(revision, Some(physical)).await.map(drop)?)
    }

    /// Removes the whole history, and waits for the end of all compactions.
    pub async fn compact_all(&self) -> anyhow::Result<()> {
        let current = self.revision.load(Ordering::Relaxed);
        self.previous_revision.store(current, Ordering::Relaxed);
        self.compact_previous().await
    }

    /// Lists the pods page by page from the first member, and fails unless all are there.
    pub async fn list_pods(&self) -> anyhow::Result<()> {
        let (mut from, mut revision, mut count) = (PREFIXES[0].as_bytes().to_vec(), 0, 0);
        loop {
            let options = GetOptions::new().with_range(format!("{}~", PREFIXES[0]));
            let options = options.with_limit(PAGE_KEYS).with_revision(revision);
            let page = kv(&self.clients[0]).get(from, Some(options)).await?;
            count += page.kvs().len();
            let Some(last) = page.kvs().last().filter(|_| page.more()) else {
                ensure!(
                    count == self.workload.pods * self.writers.len(),
                    "the list has {count} pods"
                );
                return Ok(());
            };
            from = [last.key(), &[0]].concat();
            if revision == 0 {
                revision = page.header().context("no header")?.revision();
            }
        }
    }

    /// Checks that every object has its last acknowledged value.
    pub async fn verify(&self) -> anyhow::Result<()> {
        let verify = async |writer: usize| {
            for (n, object) in self.writers[writer].lock().await.objects.iter().enumerate() {
                let (mut client, key, len) = self.locate(writer, n);
                let response = client.get(&*key, None).await?;
                let stored = response.kvs().first().and_then(|kv| kv.value().get(STAMP_BYTES..));
                let is_stored = |choice: &u32| self.values.get(*choice as usize, len).get(STAMP_BYTES..) == stored;
                ensure!(object.values.iter().any(is_stored), "{key} has lost its last write");
            }
            Ok(())
        };
        repeat(self.writers.len(), self.writers.len(), verify).await
    }
}

async fn event_delays(mut stream: Stream, epoch: Instant) -> anyhow::Result<Vec<Duration>> {
    let mut delays = Vec::new();
    loop {
        for kv in stream.next().await?.events().iter().filter_map(|event| event.kv()) {
            let Some(stamp) = kv.value().first_chunk() else {
                return Ok(delays);
            };
            delays.push(epoch.elapsed() - Duration::from_nanos(u64::from_le_bytes(*stamp)));
        }
    }
}
