//! Clients of a control plane: a writer and an informer behind its load balancer.
//!
//! Invariant: each call is retried once at most, so that an interruption shows.

use super::apiserver::config_maps;
use super::kubernetes::Kubernetes;
use crate::harness::generator::{Background, Pace};
use crate::harness::lock;
use crate::harness::wait::retry;
use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, Patch, PatchParams};
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, watcher as watch};
use std::pin::pin;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;

const COUNTER: &str = "counter";
const PACE: Pace = Pace::Callers(1, Duration::from_millis(50));
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Passes connections to one API server.
pub struct LoadBalancer {
    port: u16,
    backend: Arc<AtomicU16>,
    connections: Arc<Mutex<JoinSet<()>>>,
    _task: JoinSet<()>,
}

impl LoadBalancer {
    pub async fn start(backend: u16) -> anyhow::Result<LoadBalancer> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let port = listener.local_addr()?.port();
        let (backend, connections) = (Arc::new(AtomicU16::new(backend)), Arc::<Mutex<JoinSet<()>>>::default());
        let (current, open) = (Arc::clone(&backend), Arc::clone(&connections));
        let mut task = JoinSet::new();
        task.spawn(async move {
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
            _task: task,
        })
    }

    /// Replaces the API server. Clients have to connect again.
    pub fn switch_to(&self, backend: u16) {
        self.backend.store(backend, Ordering::SeqCst);
        lock(&self.connections).abort_all();
    }
}

#[derive(Debug, Default)]
struct Observed {
    /// Errors of calls that were sent a second time.
    retried: Vec<String>,
    last_write: Option<Instant>,
    /// Between two acknowledgements, since the last [`ApiClients::take_longest_gap`].
    longest_gap: Duration,
    /// Values that the informer received.
    received: Vec<usize>,
    /// How often the informer had to list the objects.
    lists: usize,
}

/// Running clients. They stop when this value is dropped.
pub struct ApiClients {
    observed: Arc<Mutex<Observed>>,
    writer: Background,
    _informer: JoinSet<()>,
}

impl ApiClients {
    pub async fn start(k8s: &Kubernetes, balancer: &LoadBalancer) -> anyhow::Result<ApiClients> {
        let maps = config_maps(k8s, balancer.port).await?;
        write(&maps, 0).await.context("the first write")?;
        let (observed, mut informer) = (Arc::<Mutex<Observed>>::default(), JoinSet::new());
        lock(&observed).last_write = Some(Instant::now());
        informer.spawn(inform(maps.clone(), Arc::clone(&observed)));
        Ok(ApiClients {
            observed: Arc::clone(&observed),
            writer: Background::start(PACE, move |n| write_twice(maps.clone(), n + 1, Arc::clone(&observed))),
            _informer: informer,
        })
    }

    /// The longest time without an acknowledged write since the last call.
    pub fn take_longest_gap(&self) -> Duration {
        std::mem::take(&mut lock(&self.observed).longest_gap)
    }

    /// Stops the writer. Checks that the informer has received every acknowledged value in order.
    pub async fn finish(self) -> anyhow::Result<String> {
        let writes = self.writer.stop().await;
        let acknowledged = Vec::from_iter(writes.succeeded.iter().map(|n| n + 1));
        let is_complete = async || {
            let observed = lock(&self.observed);
            let (informer, writer) = (observed.received.last(), acknowledged.last());
            ensure!(
                informer >= writer,
                "the informer is at {informer:?}, the writer at {writer:?}"
            );
            Ok(())
        };
        retry(Duration::from_secs(60), is_complete).await?;
        let observed = lock(&self.observed);
        ensure!(!acknowledged.is_empty(), "no write was acknowledged");
        if let Some(pair) = observed.received.windows(2).find(|pair| pair[0] >= pair[1]) {
            bail!("the informer received {pair:?}");
        }
        // A list skips values between two watches.
        let first = observed.received.first().copied().unwrap_or_default();
        let mut expected = acknowledged.iter().filter(|value| **value >= first);
        if observed.lists == 1
            && let Some(missing) = expected.find(|value| observed.received.binary_search(value).is_err())
        {
            bail!("the informer did not receive {missing}");
        }
        let (retried, received, lists) = (&observed.retried, observed.received.len(), observed.lists);
        Ok(format!(
            "API clients: {writes} {:?}, {} retried (first: {:?}); the informer received {received} changes after {lists} list(s)",
            writes.errors,
            retried.len(),
            retried.first()
        ))
    }
}

async fn write(maps: &Api<ConfigMap>, value: usize) -> anyhow::Result<()> {
    let map = serde_json::json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": COUNTER }, "data": { "value": value.to_string() },
    });
    let patch = Patch::Apply(&map);
    let params = PatchParams::apply("e2e").force();
    let written = tokio::time::timeout(Duration::from_secs(10), maps.patch(COUNTER, &params, &patch));
    written.await.context("timed out")??;
    Ok(())
}

async fn write_twice(maps: Api<ConfigMap>, value: usize, observed: Arc<Mutex<Observed>>) -> anyhow::Result<()> {
    if let Err(first) = write(&maps, value).await {
        lock(&observed).retried.push(format!("{first:#}"));
        tokio::time::sleep(RETRY_PAUSE).await;
        write(&maps, value).await.context(format!("{first:#}, then"))?;
    }
    let mut observed = lock(&observed);
    let gap = observed.last_write.replace(Instant::now()).map(|last| last.elapsed());
    observed.longest_gap = observed.longest_gap.max(gap.unwrap_or_default());
    Ok(())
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
