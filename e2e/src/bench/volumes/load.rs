//! Updates pods and Leases at a given rate, as API servers do, and remembers what was acknowledged.

use crate::bench::kubernetes::load::{TIMEOUT, Values};
use crate::harness::access::Access;
use anyhow::{Context, ensure};
use etcd_client::{Client, CompactionOptions, KvClient, WatchOptions};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const POD_BYTES: usize = 10 << 10;
const LEASE_BYTES: usize = 500;
/// The history is compacted this often while the database ages.
const AGEING_ROUNDS: usize = 5;

#[derive(Debug, Clone, Copy)]
pub struct Workload {
    pub pods: usize,
    /// The share of writes that update pods. The others renew Leases.
    pub pod_share: f64,
    pub writers: usize,
    /// Writes per second, at random times. `None` for as many as possible.
    pub rate: Option<f64>,
    /// Writes before the measurement. Their compactions scatter the free pages.
    pub age: usize,
}

struct Object {
    key: String,
    len: usize,
    /// Selects the last acknowledged value. The later ones are those of failed writes, which may have been applied.
    values: Vec<u32>,
}

struct Writer {
    client: KvClient,
    random: StdRng,
    /// Pods come first.
    objects: Vec<Object>,
    pods: usize,
    shared: Arc<Shared>,
    /// The latency of each write, and whether it has succeeded.
    writes: Vec<(Duration, bool)>,
}

struct Shared {
    workload: Workload,
    values: Values,
    revision: AtomicI64,
}

impl Writer {
    async fn write(&mut self, object: usize) {
        let (object, choice, started) = (&mut self.objects[object], self.random.random(), Instant::now());
        let value = self.shared.values.get(choice as usize, object.len);
        let response = self.client.put(object.key.as_str(), value, None).await;
        self.writes.push((started.elapsed(), response.is_ok()));
        if let Some(header) = response.ok().and_then(|mut response| response.take_header()) {
            self.shared.revision.fetch_max(header.revision(), Ordering::Relaxed);
            object.values.clear();
        }
        object.values.push(choice);
    }

    async fn update(&mut self) {
        let kind = if self.random.random_bool(self.shared.workload.pod_share) {
            0..self.pods
        } else {
            self.pods..self.objects.len()
        };
        let object = self.random.random_range(kind);
        self.write(object).await;
    }

    async fn update_until(&mut self, end: Instant) {
        let Workload { rate, writers, .. } = self.shared.workload;
        loop {
            if let Some(rate) = rate {
                let pause = -(1.0 - self.random.random::<f64>()).ln() * writers as f64 / rate;
                tokio::time::sleep_until(end.min(Instant::now() + Duration::from_secs_f64(pause)).into()).await;
            }
            if Instant::now() >= end {
                return;
            }
            self.update().await;
        }
    }

    async fn verify(&mut self) -> anyhow::Result<()> {
        for object in &self.objects {
            let response = self.client.get(object.key.as_str(), None).await?;
            let stored = response.kvs().first().context(object.key.clone())?.value();
            let is_stored = |choice: &u32| self.shared.values.get(*choice as usize, object.len) == stored;
            ensure!(
                object.values.iter().any(is_stored),
                "{} has lost its last write",
                object.key
            );
        }
        Ok(())
    }
}

pub struct Load {
    writers: Vec<Writer>,
    pub compactor: Compactor,
    /// They end when this is dropped.
    watches: JoinSet<()>,
}

/// Compacts up to the revision of its previous call, as kube-apiserver does.
#[derive(Clone)]
pub struct Compactor {
    client: Client,
    shared: Arc<Shared>,
    previous: i64,
}

impl Compactor {
    /// Returns once the compaction is durable on one member.
    pub async fn compact(&mut self) -> anyhow::Result<()> {
        let revision = std::mem::replace(&mut self.previous, self.shared.revision.load(Ordering::Relaxed));
        let options = CompactionOptions::new().with_physical();
        self.client.compact(revision, Some(options)).await?;
        Ok(())
    }
}

impl Load {
    /// Creates and ages the objects. Writers and watchers are spread over the endpoints.
    pub async fn prepare(access: &Access, workload: Workload) -> anyhow::Result<Load> {
        let mut clients = Vec::new();
        for endpoint in &access.endpoints {
            clients.push(access.client_for(std::slice::from_ref(endpoint), TIMEOUT).await?);
        }
        let shared = Arc::new(Shared {
            workload,
            values: Values::new(),
            revision: AtomicI64::new(1),
        });
        let pods = workload.pods / workload.writers;
        let writers = (0..workload.writers).map(|writer| {
            let object = |kind: &str, n: usize, len: usize| Object {
                key: format!("/registry/{kind}/namespace-{n}/name-{writer}"),
                len,
                values: Vec::new(),
            };
            let leases = (0..pods.div_ceil(5)).map(|n| object("leases", n, LEASE_BYTES));
            Writer {
                client: clients[writer % clients.len()].kv_client(),
                random: StdRng::seed_from_u64(writer as u64),
                objects: (0..pods).map(|n| object("pods", n, POD_BYTES)).chain(leases).collect(),
                pods,
                shared: shared.clone(),
                writes: Vec::new(),
            }
        });
        let mut load = Load {
            writers: writers.collect(),
            compactor: Compactor {
                client: clients[0].clone(),
                shared,
                previous: 1,
            },
            watches: JoinSet::new(),
        };
        let create = load.writers.iter_mut().map(async |writer| {
            for object in 0..writer.objects.len() {
                writer.write(object).await;
            }
        });
        futures_util::future::join_all(create).await;
        load.compactor.compact().await?;
        for _ in 0..AGEING_ROUNDS {
            load.age().await;
            if workload.age > 0 {
                load.compactor.compact().await?;
            }
        }
        for mut client in clients {
            let options = WatchOptions::new().with_prefix().with_prev_key();
            let mut stream = client.watch("/registry/", Some(options)).await?;
            load.watches
                .spawn(async move { while let Ok(Some(_)) = stream.message().await {} });
        }
        Ok(load)
    }

    /// Writes the history between two compactions as fast as possible.
    pub async fn age(&mut self) {
        let writers = self.writers.iter_mut().map(async |writer| {
            let workload = writer.shared.workload;
            for _ in 0..workload.age / AGEING_ROUNDS / workload.writers {
                writer.update().await;
            }
        });
        futures_util::future::join_all(writers).await;
    }

    /// Returns the latencies of all writes, and the number of failed ones.
    pub async fn run_until(&mut self, end: Instant) -> (Vec<Duration>, usize) {
        let writers = self.writers.iter_mut().map(async |writer| {
            writer.writes.clear();
            writer.update_until(end).await;
        });
        futures_util::future::join_all(writers).await;
        let writes = || self.writers.iter().flat_map(|writer| &writer.writes);
        let failed = writes().filter(|(_, is_ok)| !is_ok).count();
        (writes().map(|(time, _)| *time).collect(), failed)
    }

    /// Checks that every object has its last acknowledged value.
    pub async fn verify(&mut self) -> anyhow::Result<()> {
        let checks = self.writers.iter_mut().map(Writer::verify);
        futures_util::future::try_join_all(checks).await.map(drop)
    }
}
