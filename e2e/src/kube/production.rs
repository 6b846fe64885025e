//! The main job with the manifests of the production guide, under enforced NetworkPolicies.

use super::cluster::Cluster;
use super::continuous::wait_for_archive;
use super::kubernetes::Kubernetes;
use super::network_policies::{self, Prober};
use super::rebuild::{guide_manifests, stream};
use super::s3::{BUCKET, S3Server, backup, create_secrets};
use super::{install, operator, repair};
use crate::harness::load::{Load, Target};
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(300);
const NAMESPACE: &str = "e2e-production";
/// The number of backups with a plugin that refuses denied packets, and with one that drops them.
const BACKUPS: usize = 10;

pub async fn main_job(k8s: &Kubernetes) -> anyhow::Result<String> {
    let s3 = S3Server::start(k8s).await?;
    let objects = guide_manifests(&s3, "s3")?;
    let cluster = create(k8s, &objects).await?;
    check_refusals(&cluster, true).await?;
    lose_and_restore(&cluster, &s3, &objects).await
}

fn deny_all() -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "deny"},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]},
    })
}

pub async fn default_deny(k8s: &Kubernetes) -> anyhow::Result<String> {
    install::set_network_policy(k8s, true).await?;
    k8s.apply(install::NAMESPACE, &stream(&[deny_all()])).await?;
    let result = with_egress_rules(k8s).await;
    k8s.kubectl(&["-n", install::NAMESPACE, "delete", "networkpolicy", "deny"])
        .await?;
    install::set_network_policy(k8s, false).await?;
    result
}

async fn with_egress_rules(k8s: &Kubernetes) -> anyhow::Result<String> {
    // A new policy does not affect open connections.
    operator::delete_pod(k8s).await?;
    let s3 = S3Server::start(k8s).await?;
    let [mut manifest, policy] = guide_manifests(&s3, "s3")?;
    let store: SocketAddr = s3.endpoint.trim_start_matches("http://").parse()?;
    let cidr = format!("{}/{}", store.ip(), if store.is_ipv4() { 32 } else { 128 });
    let egress = json!({"egress": {"enabled": true, "stores": [{"cidr": cidr, "port": store.port()}]}});
    follow_remedy(k8s, &manifest).await?;
    manifest["spec"]["networkPolicy"] = egress;
    let objects = [deny_all(), manifest, policy];
    let cluster = create(k8s, &objects).await?;
    check_refusals(&cluster, false).await?;
    lose_and_restore(&cluster, &s3, &objects).await
}

/// A cluster without egress rules points to the manual, and starts once it has them.
async fn follow_remedy(k8s: &Kubernetes, template: &Value) -> anyhow::Result<()> {
    let (cluster, mut manifest) = (Cluster::new(k8s, "e2e-isolated", "db"), template.clone());
    manifest["spec"] = json!({"replicas": 3});
    k8s.create_restricted_namespace(&cluster.namespace).await?;
    k8s.apply(&cluster.namespace, &stream(&[deny_all(), manifest])).await?;
    let has_remedy = || async {
        let status = cluster.object().await?["status"].take();
        ensure!(status["problem"].to_string().contains("docs/network.md"), "{status}");
        Ok(())
    };
    until(TIMEOUT, "the status names the remedy", has_remedy).await?;
    cluster
        .patch(r#"{"spec":{"networkPolicy":{"egress":{"enabled":true}}}}"#)
        .await?;
    cluster.wait_settled(3, TIMEOUT).await?;
    k8s.delete_namespace(&cluster.namespace).await
}

/// Only the operator's namespace reaches the recorder. With egress rules, the cluster's pods reach no other etcd.
async fn check_refusals(cluster: &Cluster, is_egress_open: bool) -> anyhow::Result<()> {
    let k8s = &cluster.k8s;
    network_policies::members(cluster).await?;
    let recorder = k8s.get(&["-n", NAMESPACE, "pod", "log-recorder"]).await?;
    let address = recorder["status"]["podIP"]
        .as_str()
        .context("the recorder has no address")?;
    let (neighbor, admitted) = (
        Prober::start(k8s, NAMESPACE).await?,
        Prober::start(k8s, install::NAMESPACE).await?,
    );
    admitted.expect(&[address], &[8080], &[]).await?;
    neighbor.expect(&[address], &[], &[8080]).await?;
    admitted.stop().await?;
    neighbor.stop().await?;

    let (member, other) = (cluster.wait_settled(3, TIMEOUT).await?.remove(0).name, k8s.store_url()?);
    for (pod, etcdctl) in [(&*member, &["etcdctl"][..]), ("log-recorder", &["quorate", "etcdctl"])] {
        let exec = [
            &["-n", NAMESPACE, "exec", pod, "--"],
            etcdctl,
            &["--endpoints", &other, "endpoint", "status"],
        ];
        let output = k8s.run_tool("kubectl", &exec.concat(), TIMEOUT).await?;
        ensure!(
            (output.code == Some(0)) == is_egress_open,
            "{pod} calls {other}: {output:?}"
        );
    }
    Ok(())
}

/// Waits until an earlier namespace is gone, and applies the objects in a new one.
async fn create(k8s: &Kubernetes, objects: &[Value]) -> anyhow::Result<Cluster> {
    k8s.create_restricted_namespace(NAMESPACE).await?;
    create_secrets(k8s, NAMESPACE).await?;
    let cluster = Cluster::create(k8s, NAMESPACE, "db", &stream(objects), 3).await?;
    wait_for_archive(&cluster, 1).await?;
    Ok(cluster)
}

async fn lose_and_restore(cluster: &Cluster, s3: &S3Server, objects: &[Value]) -> anyhow::Result<String> {
    let (k8s, access) = (&cluster.k8s, cluster.access().await?);
    let load = Load::start(Target::Fixed(access.clone()), "load/", Duration::from_millis(100))?;
    repair::volume_deleted(cluster, &load, 0).await?;
    back_up_repeatedly(cluster, s3, "refused").await?;
    k8s.script(&["denied", "drop"], TIMEOUT).await?;
    let result = back_up_repeatedly(cluster, s3, "dropped").await;
    k8s.script(&["denied", "refuse"], TIMEOUT).await?;
    result?;
    let summary = load.stop().await;
    let writes = summary.check(&access).await?;
    wait_for_archive(cluster, access.revision().await?).await?;

    k8s.delete_namespace(NAMESPACE).await?;
    let restored = create(k8s, objects).await?;
    let keys = summary.check_latest_values(&restored.access().await?).await?;
    k8s.delete_namespace(NAMESPACE).await?;
    Ok(format!(
        "{writes}; {} backups at their first attempt, each confirmed by two members; all {keys} keys restored",
        2 * BACKUPS
    ))
}

/// Each backup must complete at its first attempt, and be confirmed by both other members.
async fn back_up_repeatedly(cluster: &Cluster, s3: &S3Server, prefix: &str) -> anyhow::Result<()> {
    // The final restore must need the archive, so these backups are stored elsewhere.
    let (k8s, destination) = (&cluster.k8s, s3.destination(BUCKET, "s3", ", prefix: single"));
    for n in 0..BACKUPS {
        let name = format!("{prefix}-{n}");
        k8s.apply(NAMESPACE, &backup(&name, "db", &destination, "")).await?;
        // The status counts a failure during the backoff and the whole next attempt, so the polling cannot miss it.
        let first_result = || async {
            let status = k8s.get(&["-n", NAMESPACE, "etcdbackup", &name]).await?["status"].take();
            ensure!(
                status["phase"] == "Completed" || status["failures"].as_u64() > Some(0),
                "{status}"
            );
            Ok(status)
        };
        let status = until(TIMEOUT, "the first attempt ends", first_result).await?;
        ensure!(
            status["phase"] == "Completed" && !status["verified"].is_null(),
            "{name}: {status}"
        );
        let key = status["artifact"]["store"]["key"]
            .as_str()
            .context("the artifact has no key")?;
        let manifest = std::fs::read(s3.root.join(BUCKET).join(format!("{key}.manifest.json")))?;
        let manifest: Value = serde_json::from_slice(&manifest)?;
        ensure!(
            manifest["confirmedBy"].as_array().map(Vec::len) == Some(2),
            "{name}: {manifest}"
        );
    }
    Ok(())
}
