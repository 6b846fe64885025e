//! Clients of a control plane: a writer and an informer behind its load balancer.
//!
//! Invariant: each call is retried once at most, so that an interruption shows.

use super::apiserver::config_maps;
use super::kubernetes::Kubernetes;
use crate::harness::lock;
use crate::harness::wait::retry;
use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, Patch, PatchParams};
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, watcher as watch};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio_stream::StreamExt;

const COUNTER: &str = "counter";
/// Between two writes.
const INTERVAL: Duration = Duration::from_millis(50);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Passes connections to one API server.
pub struct LoadBalancer {
    port: u16,
    backend: Arc<AtomicU16>,
    connections: Arc<Mutex<JoinSet<()>>>,
    task: JoinHandle<()>,
}

impl LoadBalancer {
    pub async fn start(backend: u16) -> anyhow::Result<LoadBalancer> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let port = listener.local_addr()?.port();
        let (backend, connections) = (Arc::new(AtomicU16::new(backend)), Arc::<Mutex<JoinSet<()>>>::default());
        let (current, open) = (Arc::clone(&backend), Arc::clone(&connections));
        let task = tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let port = current.load(Ordering::SeqCst);
                lock(&open).spawn(async move {
                    if let Ok(mut server) = TcpStream::connect(("127.0.0.1", port)).await {
                        // Either side may end the connection.
                        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
                    }
                });
            }
        });
        Ok(LoadBalancer {
            port,
            backend,
            connections,
            task,
        })
    }

    /// Replaces the API server. Clients have to connect again.
    pub fn switch_to(&self, backend: u16) {
        self.backend.store(backend, Ordering::SeqCst);
        lock(&self.connections).abort_all();
    }
}

impl Drop for LoadBalancer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Debug, Default)]
struct Observed {
    acknowledged: Vec<u64>,
    /// Errors of calls that were sent a second time.
    retried: Vec<String>,
    /// Errors of calls that failed twice.
    failed: Vec<String>,
    /// Between two acknowledgements, since the last [`ApiClients::take_longest_gap`].
    longest_gap: Duration,
    /// Values that the informer received.
    received: Vec<u64>,
    /// How often the informer had to list the objects.
    lists: usize,
}

/// Running clients. They stop when this value is dropped.
pub struct ApiClients {
    observed: Arc<Mutex<Observed>>,
    stop: Arc<AtomicBool>,
    writer: JoinHandle<()>,
    informer: JoinHandle<()>,
}

impl ApiClients {
    pub async fn start(k8s: &Kubernetes, balancer: &LoadBalancer) -> anyhow::Result<ApiClients> {
        let (observed, stop) = (Arc::<Mutex<Observed>>::default(), Arc::<AtomicBool>::default());
        let maps = config_maps(k8s, balancer.port).await?;
        write(&maps, 0).await.context("the first write")?;
        let informer = tokio::spawn(inform(maps.clone(), Arc::clone(&observed)));
        let writer = tokio::spawn(write_all(maps, Arc::clone(&observed), Arc::clone(&stop)));
        Ok(ApiClients {
            observed,
            stop,
            writer,
            informer,
        })
    }

    /// The longest time without an acknowledged write since the last call.
    pub fn take_longest_gap(&self) -> Duration {
        std::mem::take(&mut lock(&self.observed).longest_gap)
    }

    /// Stops the writer. Checks that the informer has received every acknowledged value in order.
    pub async fn finish(mut self) -> anyhow::Result<String> {
        self.stop.store(true, Ordering::SeqCst);
        (&mut self.writer).await?;
        let is_complete = async || {
            let observed = lock(&self.observed);
            let (informer, writer) = (observed.received.last(), observed.acknowledged.last());
            ensure!(
                informer >= writer,
                "the informer is at {informer:?}, the writer at {writer:?}"
            );
            Ok(())
        };
        retry(Duration::from_secs(60), is_complete).await?;
        let observed = lock(&self.observed);
        ensure!(!observed.acknowledged.is_empty(), "no write was acknowledged");
        if let Some(pair) = observed.received.windows(2).find(|pair| pair[0] >= pair[1]) {
            bail!("the informer received {pair:?}");
        }
        // A list skips values between two watches.
        let first = observed.received.first().copied().unwrap_or_default();
        let mut expected = observed.acknowledged.iter().filter(|value| **value >= first);
        if observed.lists == 1
            && let Some(missing) = expected.find(|value| observed.received.binary_search(value).is_err())
        {
            bail!("the informer did not receive {missing}");
        }
        Ok(format!(
            "API clients: {} writes, {} calls retried{}, {} failed twice{}; the informer received {} changes after {} list(s)",
            observed.acknowledged.len(),
            observed.retried.len(),
            example(&observed.retried),
            observed.failed.len(),
            example(&observed.failed),
            observed.received.len(),
            observed.lists
        ))
    }
}

impl Drop for ApiClients {
    fn drop(&mut self) {
        self.writer.abort();
        self.informer.abort();
    }
}

fn example(errors: &[String]) -> String {
    errors.first().map_or(String::new(), |first| format!(" ({first})"))
}

async fn write(maps: &Api<ConfigMap>, value: u64) -> anyhow::Result<()> {
    let map = serde_json::json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": COUNTER }, "data": { "value": value.to_string() },
    });
    let patch = Patch::Apply(&map);
    let params = PatchParams::apply("e2e").force();
    let written = tokio::time::timeout(Duration::from_secs(10), maps.patch(COUNTER, &params, &patch));
    written.await.context("timed out")??;
    Ok(())
}

async fn write_all(maps: Api<ConfigMap>, observed: Arc<Mutex<Observed>>, stop: Arc<AtomicBool>) {
    let mut last = Instant::now();
    for value in 1.. {
        if stop.load(Ordering::SeqCst) {
            return;
        }
        let mut result = write(&maps, value).await;
        if let Err(first) = result {
            lock(&observed).retried.push(format!("{first:#}"));
            tokio::time::sleep(RETRY_PAUSE).await;
            let again = write(&maps, value).await;
            result = again.map_err(|second| anyhow::anyhow!("{first:#}, then {second:#}"));
        }
        {
            let mut observed = lock(&observed);
            match result {
                Ok(()) => {
                    observed.acknowledged.push(value);
                    observed.longest_gap = observed.longest_gap.max(last.elapsed());
                    last = Instant::now();
                }
                Err(error) => observed.failed.push(format!("{error:#}")),
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn inform(maps: Api<ConfigMap>, observed: Arc<Mutex<Observed>>) {
    let config = watcher::Config::default().fields(&format!("metadata.name={COUNTER}"));
    let mut events = pin!(watch(maps, config).default_backoff());
    while let Some(event) = events.next().await {
        let mut observed = lock(&observed);
        let map = match event {
            Ok(Event::Init) => {
                observed.lists += 1;
                continue;
            }
            Ok(Event::Apply(map) | Event::InitApply(map)) => map,
            // The watcher connects again.
            Ok(Event::InitDone | Event::Delete(_)) | Err(_) => continue,
        };
        let value = map.data.as_ref().and_then(|data| data.get("value")?.parse().ok());
        let is_repeated = observed.received.last().copied() == value;
        observed.received.extend(value.filter(|_| !is_repeated));
    }
}
