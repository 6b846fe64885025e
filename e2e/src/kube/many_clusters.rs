//! The operator's cost of idle clusters: API requests, CPU and memory.

use super::cluster::Cluster;
use super::install::NAMESPACE;
use super::kubernetes::Kubernetes;
use super::operator;
use crate::harness::process::{cpu_seconds, rss_mib};
use crate::harness::wait::until;
use anyhow::{Context, bail, ensure};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Clusters that are created at once.
pub struct Fleet {
    name_prefix: &'static str,
    count: usize,
    replicas: usize,
}

pub const HIBERNATED: Fleet = Fleet {
    name_prefix: "hibernated",
    count: 200,
    replicas: 0,
};
pub const RUNNING: Fleet = Fleet {
    name_prefix: "running",
    count: 30,
    replicas: 1,
};

/// Changes that are only progress, such as the size of the database, are written after 30 s, by the next observation. A settled cluster is
/// observed every 15 s.
const QUIET_PERIOD: Duration = Duration::from_secs(50);
const MEASUREMENT: Duration = Duration::from_secs(60);

/// The operator's metrics, from its only pod.
pub async fn metrics(k8s: &Kubernetes) -> anyhow::Result<String> {
    let pods = k8s
        .list(&["-n", NAMESPACE, "pods", "-l", "app.kubernetes.io/name=quorate"])
        .await?;
    let running = pods.iter().find(|pod| pod["metadata"]["deletionTimestamp"].is_null());
    let name = running.and_then(|pod| pod["metadata"]["name"].as_str());
    let name = name.context("the operator has no pod")?;
    let path = format!("/api/v1/namespaces/{NAMESPACE}/pods/{name}:8080/proxy/metrics");
    k8s.kubectl(&["get", "--raw", &path]).await
}

/// Requests to the API server, by verb, resource and code.
pub async fn api_requests(k8s: &Kubernetes) -> anyhow::Result<BTreeMap<String, u64>> {
    let metrics = metrics(k8s).await?;
    let mut requests = BTreeMap::new();
    for line in metrics.lines() {
        if let Some(rest) = line.strip_prefix("quorate_api_requests_total{") {
            let (labels, value) = rest.rsplit_once("} ").context("a metric without a value")?;
            requests.insert(labels.to_owned(), value.trim().parse::<f64>()? as u64);
        }
    }
    Ok(requests)
}

struct Cost {
    reads: u64,
    /// By verb, resource and code; without leases.
    writes: BTreeMap<String, u64>,
    cpu_percent: f64,
    rss_mib: f64,
}

impl std::fmt::Display for Cost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let writes: u64 = self.writes.values().sum();
        write!(
            f,
            "per minute {} reads and {writes} writes, {:.1} % of a core, {:.1} MiB",
            self.reads, self.cpu_percent, self.rss_mib
        )
    }
}

async fn measure_cost(k8s: &Kubernetes) -> anyhow::Result<Cost> {
    let pid = operator::pid()?;
    let (before, cpu_before) = (api_requests(k8s).await?, cpu_seconds(pid).context("no CPU time")?);
    let start = Instant::now();
    tokio::time::sleep(MEASUREMENT).await;
    let (after, cpu_after) = (api_requests(k8s).await?, cpu_seconds(pid).context("no CPU time")?);
    let mut cost = Cost {
        reads: 0,
        writes: BTreeMap::new(),
        cpu_percent: (cpu_after - cpu_before) / start.elapsed().as_secs_f64() * 100.0,
        rss_mib: rss_mib(pid).context("no RSS")?,
    };
    for (labels, count) in after {
        let new = count - before.get(&labels).copied().unwrap_or(0);
        if labels.contains("verb=\"GET\"") || labels.contains("verb=\"WATCH\"") {
            cost.reads += new;
        } else if new > 0 && !labels.contains("resource=\"leases\"") {
            cost.writes.insert(labels, new);
        }
    }
    Ok(cost)
}

/// Waits until no EtcdCluster of the namespace has changed for [`QUIET_PERIOD`].
async fn wait_quiet(k8s: &Kubernetes, namespace: &str) -> anyhow::Result<()> {
    let end = Instant::now() + Duration::from_secs(600);
    let versions = async || -> anyhow::Result<Vec<String>> {
        let objects = k8s.list(&["-n", namespace, "etcd"]).await?;
        let versions = objects
            .iter()
            .map(|object| object["metadata"]["resourceVersion"].to_string());
        Ok(versions.collect())
    };
    let mut last = versions().await?;
    loop {
        tokio::time::sleep(QUIET_PERIOD).await;
        let current = versions().await?;
        if current == last {
            return Ok(());
        }
        if Instant::now() > end {
            bail!("settled clusters in {namespace} keep changing");
        }
        last = current;
    }
}

/// A settled cluster causes no writes except those of the operator's lease.
pub async fn idle(k8s: &Kubernetes) -> anyhow::Result<String> {
    let cluster = Cluster::quick_start(k8s, "e2e-idle").await?;
    wait_quiet(k8s, &cluster.namespace).await?;
    let cost = measure_cost(k8s).await?;
    cluster.wait_settled(3, Duration::from_secs(60)).await?;
    k8s.delete_namespace(&cluster.namespace).await?;
    if !cost.writes.is_empty() {
        bail!("a settled cluster causes writes: {:?}; {cost}", cost.writes);
    }
    Ok(cost.to_string())
}

/// All clusters settle, and the operator keeps its lease.
pub async fn many(k8s: &Kubernetes, fleet: Fleet) -> anyhow::Result<String> {
    let Fleet {
        name_prefix,
        count,
        replicas,
    } = fleet;
    let namespace = format!("e2e-{name_prefix}");
    k8s.create_restricted_namespace(&namespace).await?;
    let manifest = |number: usize| {
        format!(
            "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: {name_prefix}{number:03}}}\nspec:\n  \
             replicas: {replicas}\n  storage: {{size: 1Gi}}\n  options: {{quotaBackendBytes: 512Mi}}\n  \
             resources: {{requests: {{cpu: 5m, memory: 16Mi}}}}\n  deletionPolicy: Delete\n"
        )
    };
    // The previous case may have stopped the operator.
    let leader = until(Duration::from_secs(60), "the operator leads", || lease_holder(k8s)).await?;
    let start = Instant::now();
    // 50 at a time, because of kubectl's timeout.
    for first in (0..count).step_by(50) {
        let manifests: Vec<String> = (first..count.min(first + 50)).map(manifest).collect();
        k8s.apply(&namespace, &manifests.join("---\n")).await?;
    }
    until(Duration::from_secs(300), "all clusters are settled", || async {
        let objects = k8s.list(&["-n", &namespace, "etcd"]).await?;
        let settled = objects
            .iter()
            .filter(|object| object["status"]["plan"]["nextAction"] == "Settled")
            .count();
        ensure!(settled == count, "{settled} of {count}");
        Ok(())
    })
    .await?;
    let settled = start.elapsed().as_secs_f64();
    tokio::time::sleep(QUIET_PERIOD).await;
    let cost = measure_cost(k8s).await?;
    let current_leader = lease_holder(k8s).await?;
    if current_leader != leader {
        bail!("{} lost the lease to {}", leader.0, current_leader.0);
    }
    // The next case measures too, so wait for the deletion.
    let delete = ["delete", "namespace", &namespace, "--timeout=280s"];
    k8s.run_tool("kubectl", &delete, Duration::from_secs(290))
        .await?
        .success()?;
    Ok(format!(
        "{count} clusters with {replicas} members settled in {settled:.0} s; then {cost}"
    ))
}

/// The holder of the operator's lease, and the number of its transitions.
async fn lease_holder(k8s: &Kubernetes) -> anyhow::Result<(String, i64)> {
    let lease = k8s.get(&["-n", NAMESPACE, "lease", "quorate"]).await?;
    let holder = lease["spec"]["holderIdentity"].as_str().unwrap_or_default();
    if holder.is_empty() {
        bail!("no process holds the lease");
    }
    Ok((
        holder.to_owned(),
        lease["spec"]["leaseTransitions"].as_i64().unwrap_or(0),
    ))
}
