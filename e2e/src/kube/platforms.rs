//! What Cluster API and cluster-autoscaler need from a cluster.

use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use crate::harness::wait::until;
use anyhow::ensure;
use serde_json::Value;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const MANIFEST: &str = "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {name: db}\nspec:\n  replicas: 1\n  \
    clients: [{name: prod, certificateValidity: 24h, secret: {format: ClusterAPI}}]\n";

pub async fn platforms(k8s: &Kubernetes) -> anyhow::Result<String> {
    let cluster = Cluster::create(k8s, "e2e-platforms", "db", MANIFEST, 1).await?;
    let copies = copied_credentials(&cluster).await?;
    safe_to_evict(&cluster).await?;
    k8s.delete_namespace(&cluster.namespace).await?;
    Ok(format!(
        "{copies}; three members are safe to evict, the first without a restart"
    ))
}

/// The status of the client, once its copies are outdated or current.
async fn wait_for_copies(cluster: &Cluster, outdated: bool) -> anyhow::Result<Value> {
    let probe = || async {
        let client = cluster.object().await?["status"]["clients"][0].clone();
        ensure!(client["copiesOutdated"] == outdated, "{client}");
        Ok(client)
    };
    until(TIMEOUT, &format!("copiesOutdated is {outdated}"), probe).await
}

/// After a renewal, the status shows the expiry of the previous certificate until the user confirms that all copies are replaced.
async fn copied_credentials(cluster: &Cluster) -> anyhow::Result<String> {
    let first = wait_for_copies(cluster, false).await?;
    let longer =
        r#"{"spec":{"clients":[{"name":"prod","certificateValidity":"26280h","secret":{"format":"ClusterAPI"}}]}}"#;
    cluster.patch(longer).await?;
    let renewed = wait_for_copies(cluster, true).await?;
    ensure!(
        renewed["copiesNotAfter"] == first["certNotAfter"] && renewed["certNotAfter"] != first["certNotAfter"],
        "{first} became {renewed}"
    );
    let (secret, annotation) = (
        "secret/prod-apiserver-etcd-client",
        "quorate.dev/outdated-copies-expire-",
    );
    cluster
        .k8s
        .kubectl(&["-n", &cluster.namespace, "annotate", secret, annotation])
        .await?;
    let confirmed = wait_for_copies(cluster, false).await?;
    ensure!(
        confirmed["copiesNotAfter"] == renewed["certNotAfter"],
        "{renewed} became {confirmed}"
    );
    Ok(format!(
        "copies expire {}, after the confirmation {}",
        renewed["copiesNotAfter"], confirmed["copiesNotAfter"]
    ))
}

/// A single member is not safe to evict. It becomes so when the cluster grows.
async fn safe_to_evict(cluster: &Cluster) -> anyhow::Result<()> {
    let marked = async || {
        let pods = cluster.k8s.list(&["-n", &cluster.namespace, "pods"]).await?;
        let key = "cluster-autoscaler.kubernetes.io/safe-to-evict";
        anyhow::Ok(
            pods.iter()
                .filter(|pod| pod["metadata"]["annotations"][key] == "true")
                .count(),
        )
    };
    ensure!(marked().await? == 0, "a single member is safe to evict");
    let before = cluster.pods().await?;
    cluster.patch(r#"{"spec":{"replicas":3}}"#).await?;
    let after = cluster.wait_settled(3, TIMEOUT).await?;
    ensure!(
        before.iter().all(|pod| after.contains(pod)),
        "{before:?} became {after:?}"
    );
    ensure!(marked().await? == 3, "not all members are safe to evict");
    Ok(())
}
