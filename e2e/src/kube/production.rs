//! The main job with the manifests of the production guide, under enforced NetworkPolicies.

use super::cluster::Cluster;
use super::continuous::wait_for_archive;
use super::kubernetes::Kubernetes;
use super::rebuild::{guide_manifests, stream};
use super::s3::{BUCKET, S3Server, backup, create_secrets};
use super::{network_policies, repair};
use crate::harness::load::{Load, Target};
use anyhow::{Context, ensure};
use serde_json::Value;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(300);
const NAMESPACE: &str = "e2e-production";
/// The number of backups with a plugin that refuses denied packets, and with one that drops them.
const BACKUPS: usize = 10;

pub async fn main_job(k8s: &Kubernetes) -> anyhow::Result<String> {
    let s3 = S3Server::start(k8s).await?;
    let objects = guide_manifests(&s3, "s3")?;
    let cluster = create(k8s, &objects).await?;
    lose_and_restore(&cluster, &s3, &objects).await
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
    let load = Load::start(
        Target::Fixed(access.clone()),
        "load/",
        Duration::from_millis(100),
        Duration::from_secs(3),
    )?;
    network_policies::members(cluster).await?;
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
        let status = k8s.wait_until(TIMEOUT, "the first attempt ends", first_result).await?;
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
