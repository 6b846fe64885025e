//! Bursts of large requests at all members of a cluster with a memory limit.

use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use crate::server::bursts::{Data, Request, burst};
use anyhow::{Context, ensure};
use std::time::Duration;

const MANIFEST: &str = "apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {name: db}
spec:
  replicas: 3
  resources: {requests: {cpu: 200m, memory: 64Mi}, limits: {memory: 192Mi}}
";

pub async fn at_all_members(k8s: &Kubernetes) -> anyhow::Result<String> {
    let cluster = Cluster::create(k8s, "e2e-bursts", "db", MANIFEST, 3).await?;
    let pods = cluster.wait_settled(3, Duration::from_secs(180)).await?;
    let access = cluster.member_access().await?;
    let data = Data::write(&access, 24 << 20, 6000).await?;

    // Sorting by value needs the most memory, so it shows that a member has found the limit of its container.
    let mut results = Vec::new();
    for request in [
        Request::SortedByValue,
        Request::Sorted,
        Request::WritingTxn,
        Request::Watch,
        Request::Deletion,
    ] {
        let result = burst(&access, data, &[request], 12, 4)
            .await
            .with_context(|| format!("{request:?}"))?;
        results.push(format!("{request:?}: {result}"));
    }

    let after = cluster.pods().await?;
    ensure!(after == pods, "a member has restarted: {after:?}");
    k8s.delete_namespace(&cluster.namespace).await?;
    Ok(results.join(". "))
}
