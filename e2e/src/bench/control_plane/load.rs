//! What kubelets and controllers send: renewals of node Leases, pods that come and go, and watches.
//!
//! Invariant: requests start at a fixed rate, however long earlier ones take.

use super::ledger::{self, Ledger, State};
use super::objects::{self, Kind, VERSION};
use crate::harness::generator::{Calls, Pace, generate, repeat};
use crate::harness::lock;
use http::Method;
use kube::Client;
use kube::api::PartialObjectMeta;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, sleep, timeout};

/// A kubelet's interval and timeout.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// A pod is created after this many renewals. With 5,000 nodes, these are ten a second.
const RENEWALS_PER_POD: usize = 50;
const POD_STEP: Duration = Duration::from_secs(1);
/// Concurrent requests while objects are first created.
const CREATORS: usize = 32;

#[derive(Default)]
struct Record {
    ledger: Ledger,
    calls: Calls,
    /// By node. A kubelet reads its Lease only after an error.
    lease_versions: HashMap<String, String>,
}

pub struct Load {
    nodes: u32,
    counter: AtomicU64,
    record: Mutex<Record>,
}

impl Load {
    pub fn new(nodes: u32) -> Load {
        Load {
            nodes,
            counter: AtomicU64::new(0),
            record: Mutex::default(),
        }
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        lock(&self.record)
    }

    fn next_number(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed)
    }

    fn node_name(&self, n: usize) -> String {
        format!("node-{}", n % self.nodes as usize)
    }

    /// Compares all objects with what was written.
    pub async fn verify(&self, client: &Client) -> anyhow::Result<String> {
        let stored = ledger::list(client).await?;
        self.record().ledger.compare(&stored)
    }

    pub async fn create_nodes(&self, client: &Client) -> anyhow::Result<()> {
        let create = async |n| {
            let name = self.node_name(n);
            self.write(client, Method::POST, Kind::Node, &name, objects::node(&name))
                .await?;
            self.renew(client, &name).await
        };
        repeat(self.nodes as usize, CREATORS, create).await
    }

    pub async fn create_pods(&self, client: &Client, count: u32) -> anyhow::Result<()> {
        repeat(count as usize, CREATORS, |n| self.create_pod(client, n)).await
    }

    /// Sends the load for some time, and then waits for the requests that have started. Returns all requests.
    pub async fn run(&self, client: &Client, time: Duration, has_pods: bool) -> Calls {
        self.record().calls = Calls::default();
        let mut watches = JoinSet::new();
        // Those of the node controller, the scheduler and the controller manager.
        for kind in [Kind::Lease, Kind::Node, Kind::Pod, Kind::Pod] {
            watches.spawn(watch(client.clone(), kind));
        }
        let call = async |n| {
            let (node, has_pod) = (self.node_name(n), has_pods && n % RENEWALS_PER_POD == 0);
            let pod = async { if has_pod { self.run_pod(client, n).await } else { Ok(()) } };
            let (renewal, pod) = tokio::join!(self.renew(client, &node), pod);
            renewal.and(pod)
        };
        let pace = Pace::Every(RENEWAL_INTERVAL / self.nodes, MissedTickBehavior::Burst);
        generate(pace, sleep(time), call).await;
        std::mem::take(&mut self.record().calls)
    }

    async fn renew(&self, client: &Client, node: &str) -> anyhow::Result<()> {
        let known = self.record().lease_versions.remove(node);
        let resource_version = match known {
            Some(version) => version,
            None => {
                let request = http::Request::get(format!("{}/{node}", Kind::Lease.path())).body(Vec::new())?;
                self.send(client, request).await?
            }
        };
        let lease = objects::lease(node, &resource_version);
        let resource_version = self.write(client, Method::PUT, Kind::Lease, node, lease).await?;
        self.record().lease_versions.insert(node.to_owned(), resource_version);
        Ok(())
    }

    async fn create_pod(&self, client: &Client, node: usize) -> anyhow::Result<String> {
        let name = format!(
            "shop-7d9f8c6b5d-{:08x}",
            self.next_number().wrapping_mul(0x9e37_79b1) as u32
        );
        let pod = objects::pod(&self.node_name(node));
        self.write(client, Method::POST, Kind::Pod, &name, pod).await?;
        Ok(name)
    }

    /// Creates a pod, changes it twice, and deletes it.
    async fn run_pod(&self, client: &Client, node: usize) -> anyhow::Result<()> {
        let name = self.create_pod(client, node).await?;
        for method in [Method::PATCH, Method::PATCH, Method::DELETE] {
            sleep(POD_STEP).await;
            self.write(client, method, Kind::Pod, &name, json!({})).await?;
        }
        Ok(())
    }

    /// Sends and records a write. Returns the new resource version.
    async fn write(
        &self,
        client: &Client,
        method: Method,
        kind: Kind,
        name: &str,
        mut body: Value,
    ) -> anyhow::Result<String> {
        let state: State = (method != Method::DELETE).then(|| self.next_number());
        match state {
            Some(version) => {
                body["metadata"]["name"] = name.into();
                body["metadata"]["annotations"][VERSION] = version.to_string().into();
            }
            None => body["gracePeriodSeconds"] = 0.into(),
        }
        let path = match method {
            Method::POST => kind.path().to_owned(),
            _ => format!("{}/{name}", kind.path()),
        };
        let content_type = match method {
            Method::PATCH => "application/merge-patch+json",
            _ => "application/json",
        };
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", content_type);
        let result = self.send(client, request.body(body.to_string().into_bytes())?).await;
        self.record().ledger.record(kind, name, state, result.is_ok());
        result
    }

    /// Returns the object's resource version. It is empty if a read finds no object.
    async fn send(&self, client: &Client, request: http::Request<Vec<u8>>) -> anyhow::Result<String> {
        let (is_read, started) = (request.method() == Method::GET, Instant::now());
        let result = match timeout(RENEWAL_INTERVAL, client.request::<PartialObjectMeta>(request)).await {
            Ok(Ok(object)) => Ok(object.metadata.resource_version.unwrap_or_default()),
            Ok(Err(kube::Error::Api(status))) if is_read && status.is_not_found() => Ok(String::new()),
            Ok(Err(error)) => Err(anyhow::Error::from(error)),
            Err(elapsed) => Err(elapsed.into()),
        };
        let error = result.as_ref().err().map(ToString::to_string);
        self.record().calls.record(started.elapsed(), error);
        result
    }
}

/// Discards the events. The API server ends a watch that falls behind, and clients then open another.
async fn watch(client: Client, kind: Kind) -> anyhow::Result<()> {
    let path = format!(
        "{}?watch=true&sendInitialEvents=false&resourceVersionMatch=NotOlderThan",
        kind.path()
    );
    loop {
        let request = http::Request::get(&path).header("accept", "application/vnd.kubernetes.protobuf");
        if let Ok(events) = client.request_stream(request.body(Vec::new())?).await {
            futures_util::io::copy_buf(events, &mut futures_util::io::sink())
                .await
                .ok();
        }
        sleep(Duration::from_millis(100)).await;
    }
}
