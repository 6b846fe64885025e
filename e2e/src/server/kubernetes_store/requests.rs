//! Clients of the API servers, and requests with one retry.

use super::NAMESPACE;
use crate::harness::lock;
use anyhow::{Context, bail};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Event, Namespace, Secret};
use kube::api::{ListParams, ObjectList, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The API server's own limit.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// An election takes up to two seconds, during which requests fail, with real etcd too.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// Reason of the Events that the suite creates.
const EVENT_REASON: &str = "Test";

/// Clients of both API servers.
#[derive(Clone)]
pub struct ApiServers {
    clients: [Client; 2],
}

/// Statistics of all requests.
#[derive(Debug)]
pub struct Requests {
    start: Instant,
    /// Without retries.
    pub sent: AtomicUsize,
    pub retried: AtomicUsize,
    /// The errors that caused retries.
    pub retry_errors: Mutex<Vec<String>>,
    /// Errors of requests that failed twice.
    pub failed: Mutex<Vec<String>>,
    slowest: Mutex<Duration>,
}

impl Default for Requests {
    fn default() -> Requests {
        Requests {
            start: Instant::now(),
            sent: AtomicUsize::new(0),
            retried: AtomicUsize::new(0),
            retry_errors: Mutex::default(),
            failed: Mutex::default(),
            slowest: Mutex::default(),
        }
    }
}

#[derive(Debug)]
pub enum RequestOutcome<T> {
    Succeeded(T),
    /// The retry found that the first request had been executed.
    AlreadyDone,
    Failed,
}

/// Whether the API server responded with this HTTP status.
pub fn has_code(error: &kube::Error, code: u16) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == code)
}

async fn with_timeout<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T, Option<kube::Error>> {
    match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(result) => result.map_err(Some),
        Err(_) => Err(None),
    }
}

/// `None`: a timeout.
fn describe(error: Option<kube::Error>) -> String {
    let text = match error {
        Some(kube::Error::Api(status)) => format!("{} {}: {}", status.code, status.reason, status.message),
        Some(error) => format!("{error:?}"),
        None => format!("no response within {REQUEST_TIMEOUT:?}"),
    };
    text.chars().take(200).collect()
}

impl Requests {
    /// Sends a request, and once more if it fails. `already_done` recognizes errors of the second request that mean that the
    /// first one was executed.
    pub async fn send<T, F: Future<Output = kube::Result<T>>>(
        &self,
        description: &str,
        already_done: impl Fn(&kube::Error) -> bool,
        mut request: impl FnMut() -> F,
    ) -> RequestOutcome<T> {
        self.sent.fetch_add(1, Ordering::Relaxed);
        let start = Instant::now();
        let mut result = with_timeout(request()).await;
        if let Err(error) = result {
            let (elapsed, now) = (start.elapsed().as_secs_f64(), self.elapsed());
            let error = format!("{description} after {elapsed:.1} s, at {now:.1} s: {}", describe(error));
            lock(&self.retry_errors).push(error);
            self.retried.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(RETRY_DELAY).await;
            result = with_timeout(request()).await;
        }
        let elapsed = start.elapsed();
        {
            let mut slowest = lock(&self.slowest);
            *slowest = slowest.max(elapsed);
        }
        match result {
            Ok(value) => RequestOutcome::Succeeded(value),
            Err(Some(error)) if already_done(&error) => RequestOutcome::AlreadyDone,
            Err(error) => {
                let error = format!("{description}, at {:.1} s: {}", self.elapsed(), describe(error));
                lock(&self.failed).push(error);
                RequestOutcome::Failed
            }
        }
    }

    /// Seconds since the first request.
    pub fn elapsed(&self) -> f64 {
        self.start.elapsed().as_secs_f64()
    }

    /// The longest time of a request, including its retry.
    pub fn slowest(&self) -> Duration {
        *lock(&self.slowest)
    }
}

impl ApiServers {
    /// The API servers that cluster.sh started.
    pub async fn new(kubeconfig: &Path) -> anyhow::Result<ApiServers> {
        let kubeconfig = Kubeconfig::read_from(kubeconfig)?;
        let first = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
        let mut second = first.clone();
        let url = first.cluster_url.to_string().replace(":6443", ":6444");
        second.cluster_url = url.parse()?;
        Ok(ApiServers {
            clients: [Client::try_from(first)?, Client::try_from(second)?],
        })
    }

    /// `n` selects the API server, even or odd.
    pub fn config_maps(&self, n: usize) -> Api<ConfigMap> {
        Api::namespaced(self.clients[n % 2].clone(), NAMESPACE)
    }

    pub fn leases(&self, n: usize) -> Api<Lease> {
        Api::namespaced(self.clients[n % 2].clone(), NAMESPACE)
    }

    pub fn secrets(&self, n: usize) -> Api<Secret> {
        Api::namespaced(self.clients[n % 2].clone(), NAMESPACE)
    }

    pub async fn create_namespace(&self, name: &str) -> anyhow::Result<()> {
        let api: Api<Namespace> = Api::all(self.clients[0].clone());
        let mut namespace = Namespace::default();
        namespace.metadata.name = Some(name.to_owned());
        api.create(&PostParams::default(), &namespace).await?;
        Ok(())
    }

    async fn create_events(&self, count: usize) -> anyhow::Result<()> {
        let api: Api<Event> = Api::namespaced(self.clients[1].clone(), NAMESPACE);
        for n in 0..count {
            let mut event = Event::default();
            event.metadata.name = Some(format!("test-{n}"));
            event.involved_object.namespace = Some(NAMESPACE.to_owned());
            event.reason = Some(EVENT_REASON.to_owned());
            api.create(&PostParams::default(), &event)
                .await
                .context("creating an Event")?;
        }
        Ok(())
    }

    /// Creates Events, which are attached to etcd leases, and waits until they have expired.
    pub async fn check_events_expire(&self) -> anyhow::Result<String> {
        let start = Instant::now();
        self.create_events(100).await?;
        let api: Api<Event> = Api::namespaced(self.clients[0].clone(), NAMESPACE);
        let count = |list: &ObjectList<Event>| {
            let events = list.items.iter();
            events
                .filter(|event| event.reason.as_deref() == Some(EVENT_REASON))
                .count()
        };
        let created = count(&api.list(&ListParams::default()).await?);
        // On a slow machine the first ones may have expired already.
        if start.elapsed() < super::EVENT_TTL && created < 100 {
            bail!("only {created} of 100 Events exist after their creation");
        }
        loop {
            let left = count(&api.list(&ListParams::default()).await?);
            let elapsed = start.elapsed();
            if left == 0 {
                return Ok(format!(
                    "100 Events with a TTL of {:?} expired after {:.0} s",
                    super::EVENT_TTL,
                    elapsed.as_secs_f64()
                ));
            }
            if elapsed > Duration::from_secs(120) {
                bail!("{left} of 100 Events still exist after two minutes");
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Metrics of the API servers about their store.
    pub async fn storage_metrics(&self) -> anyhow::Result<Vec<(String, String)>> {
        let is_selected = |line: &str| {
            let config_maps = line.contains("configmaps");
            let any = config_maps || line.contains("leases");
            line.starts_with("apiserver_watch_cache_consistent_read_total") && any
                || line.starts_with("apiserver_storage_events_received_total") && config_maps
                || line.starts_with("apiserver_terminated_watchers_total")
                || line.starts_with("etcd_request_errors_total") && any
                || line.starts_with("apiserver_watch_cache_initializations_total") && config_maps
        };
        let mut metrics = Vec::new();
        for (n, client) in self.clients.iter().enumerate() {
            let request = http::Request::get("/metrics").body(Vec::new())?;
            let text = client.request_text(request).await?;
            for line in text.lines().filter(|line| is_selected(line)) {
                if let Some((name, value)) = line.rsplit_once(' ') {
                    metrics.push((format!("API server {}: {name}", n + 1), value.to_owned()));
                }
            }
        }
        Ok(metrics)
    }
}
