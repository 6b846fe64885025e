//! Scheduled backups, restores, and misconfigured or corrupt backups.

use super::cluster::{Cluster, count_prefix};
use super::kubernetes::Kubernetes;
use super::operator;
use super::s3::{BUCKET, S3Server, backup, create_secrets, wait_failed, wait_verified};
use crate::harness::load::Load;
use crate::harness::wait::until;
use anyhow::{Context, bail, ensure};
use serde_json::Value;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);

/// A schedule of a backup every minute, while the operator is killed repeatedly: exactly one verified backup is made for each
/// minute, and the last one can be restored.
pub async fn every_minute(cluster: &Cluster, load: &Load) -> anyhow::Result<String> {
    let (k8s, namespace) = (&cluster.k8s, cluster.namespace.as_str());
    let minutes: u64 = std::env::var("QUORATE_KUBE_BACKUP_MINUTES")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(3);
    let s3 = S3Server::start(k8s).await?;
    create_secrets(k8s, namespace).await?;
    let destination = s3.destination(BUCKET, "s3", ", prefix: minute");
    let schedule = "  schedule: '* * * * *'\n  retention: {keepLast: 100, minKeep: 1}\n  verify: Restore\n";
    k8s.apply(namespace, &backup("minute", &cluster.name, &destination, schedule))
        .await?;
    let end = Instant::now() + Duration::from_secs(minutes * 60 + 20);
    let mut kills = 0;
    while Instant::now() < end {
        tokio::time::sleep(Duration::from_secs(25)).await;
        operator::delete_pod(k8s).await?;
        kills += 1;
    }
    suspend(k8s, namespace, "minute").await?;
    let runs = until(TIMEOUT, "all backups are completed", || async {
        let runs = scheduled_backups(k8s, namespace, "minute").await?;
        match runs.iter().find(|run| run["status"]["phase"] != "Completed") {
            None if runs.is_empty() => bail!("there are none"),
            None => Ok(runs),
            Some(run) => bail!("{}: {}", run["metadata"]["name"], run["status"]),
        }
    })
    .await?;
    if let Some(run) = runs.iter().find(|run| run["status"]["verified"].is_null()) {
        bail!("{} is not verified: {}", run["metadata"]["name"], run["status"]);
    }
    // Names end in the scheduled time, so that there cannot be two for the same minute.
    let name = |run: &Value| run["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    let names: Vec<String> = runs.iter().map(name).collect();
    let times: Vec<i64> = names
        .iter()
        .filter_map(|name| name.trim_start_matches("minute-").parse().ok())
        .collect();
    let complete = times.windows(2).all(|pair| is_next_minute(pair[0], pair[1]));
    if !complete || times.len() as u64 + 1 < minutes {
        bail!("backups are missing: {names:?} in {minutes} minutes");
    }
    let objects = s3.keys("minute").len();
    load.wait_for_write(TIMEOUT).await?;
    let last = names.last().context("no backup")?;
    let (restored, duration) = restore(cluster, "restored", last, "sealing").await?;
    // The Service has a member only once the kubelet has found it ready.
    let keys = until(TIMEOUT, "the restored cluster serves clients", || async {
        let mut client = restored.access().await?.client().await?;
        Ok(client.get("e2e/", Some(count_prefix())).await?.count())
    })
    .await?;
    let verified_keys = runs.last().and_then(|run| run["status"]["verified"]["keys"].as_i64());
    let verified_keys = verified_keys.unwrap_or(0);
    if keys == 0 || keys > verified_keys {
        bail!("{keys} keys of the writer were restored from a backup of {verified_keys} keys");
    }
    k8s.kubectl(&["-n", namespace, "delete", "etcd", "restored", "--wait=false"])
        .await?;
    s3.stop().await?;
    Ok(format!(
        "{} verified backups, {objects} objects, operator killed {kills} times; {keys} keys restored in {:.1} s",
        names.len(),
        duration.as_secs_f64()
    ))
}

/// The backups that a schedule has created, sorted by name.
pub async fn scheduled_backups(k8s: &Kubernetes, namespace: &str, schedule: &str) -> anyhow::Result<Vec<Value>> {
    let selector = format!("quorate.dev/scheduled-by={schedule}");
    k8s.list(&["-n", namespace, "etcdbackups", "-l", &selector]).await
}

pub async fn suspend(k8s: &Kubernetes, namespace: &str, schedule: &str) -> anyhow::Result<()> {
    let patch = [
        "-n",
        namespace,
        "patch",
        "etcdbackup",
        schedule,
        "--type=merge",
        "-p",
        r#"{"spec":{"suspend":true}}"#,
    ];
    k8s.kubectl(&patch).await.map(drop)
}

/// Whether a time of the form YYYYMMDDHHMM is one minute after another.
fn is_next_minute(before: i64, after: i64) -> bool {
    after - before == 1 || (before % 100 == 59 && after % 100 == 0)
}

/// Creates a cluster from a backup's artifact, with an encryption key. Returns the time until it is Available.
pub async fn restore(
    cluster: &Cluster,
    name: &str,
    backup: &str,
    encryption_secret: &str,
) -> anyhow::Result<(Cluster, Duration)> {
    let k8s = &cluster.k8s;
    let manifest = restore_manifest(cluster, name, backup, encryption_secret).await?;
    let start = Instant::now();
    k8s.apply(&cluster.namespace, &manifest).await?;
    let restored = Cluster::new(k8s, &cluster.namespace, name);
    restored.wait_available(TIMEOUT).await?;
    Ok((restored, start.elapsed()))
}

async fn restore_manifest(
    cluster: &Cluster,
    name: &str,
    backup: &str,
    encryption_secret: &str,
) -> anyhow::Result<String> {
    let object = cluster
        .k8s
        .get(&["-n", &cluster.namespace, "etcdbackup", backup])
        .await?;
    let mut source = object["spec"]["destination"].clone();
    let uri = object["status"]["artifact"]["uri"]
        .as_str()
        .context("the backup has no artifact")?;
    let bucket = format!("s3://{}/", source["s3"]["bucket"].as_str().unwrap_or_default());
    let key = uri
        .strip_prefix(&bucket)
        .with_context(|| format!("{uri} is not in {bucket}"))?;
    source["s3"]["key"] = key.into();
    if let Some(s3) = source["s3"].as_object_mut() {
        s3.remove("prefix");
    }
    source["encryptionSecretRef"]["name"] = encryption_secret.into();
    let manifest = serde_json::json!({
        "apiVersion": "quorate.dev/v1alpha1", "kind": "EtcdCluster", "metadata": { "name": name },
        "spec": { "replicas": 1, "bootstrap": { "restore": { "source": source } } },
    });
    Ok(manifest.to_string())
}

/// Backups with wrong credentials and to a missing bucket fail. Restores with another key, and of a corrupt artifact, are
/// rejected.
pub async fn faults(cluster: &Cluster) -> anyhow::Result<String> {
    let (k8s, namespace) = (&cluster.k8s, cluster.namespace.as_str());
    let s3 = S3Server::start(k8s).await?;
    create_secrets(k8s, namespace).await?;
    let mut errors = Vec::new();
    for (name, destination, error) in [
        (
            "wrong-credentials",
            s3.destination(BUCKET, "s3-wrong", ""),
            "credentials",
        ),
        ("no-bucket", s3.destination("missing", "s3", ""), "bucket"),
    ] {
        k8s.apply(namespace, &backup(name, &cluster.name, &destination, ""))
            .await?;
        errors.push(wait_failed(k8s, namespace, name, error).await?);
    }
    let destination = s3.destination(BUCKET, "s3", ", prefix: good");
    k8s.apply(namespace, &backup("good", &cluster.name, &destination, ""))
        .await?;
    let object = wait_verified(k8s, namespace, "good", TIMEOUT).await?;
    check_restore_rejected(cluster, "other-key", "sealing-other", "key").await?;
    let uri = object["status"]["artifact"]["uri"].as_str().context("no uri")?;
    flip_bit(&s3, uri)?;
    check_restore_rejected(cluster, "flipped-bit", "sealing", "is damaged").await?;
    s3.stop().await?;
    Ok(errors.join("; "))
}

/// Flips a bit in the middle of a stored artifact.
pub fn flip_bit(s3: &S3Server, uri: &str) -> anyhow::Result<()> {
    let path = s3.root.join(uri.trim_start_matches("s3://"));
    let mut bytes = std::fs::read(&path).with_context(|| path.display().to_string())?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, &bytes).with_context(|| path.display().to_string())
}

/// A cluster that restores the backup `good` reports an error, and never serves.
async fn check_restore_rejected(
    cluster: &Cluster,
    name: &str,
    encryption_secret: &str,
    error: &str,
) -> anyhow::Result<()> {
    let (k8s, namespace) = (&cluster.k8s, cluster.namespace.as_str());
    let manifest = restore_manifest(cluster, name, "good", encryption_secret).await?;
    k8s.apply(namespace, &manifest).await?;
    until(TIMEOUT, "the restore is rejected", || async {
        let status = k8s.get(&["-n", namespace, "etcd", name]).await?["status"].to_string();
        ensure!(status.contains(error), "{status}");
        Ok(())
    })
    .await
    .with_context(|| name.to_owned())?;
    // It must not be accepted by a later try either.
    tokio::time::sleep(Duration::from_secs(25)).await;
    let object = k8s.get(&["-n", namespace, "etcd", name]).await?;
    if object["status"]["readyReplicas"].as_i64().unwrap_or(0) > 0 {
        bail!("{name} serves: {}", object["status"]);
    }
    k8s.kubectl(&["-n", namespace, "delete", "etcd", name, "--wait=false"])
        .await
        .map(drop)
}

/// A cluster that is restored from its last backup if all data is lost.
pub const RESTORED_AUTOMATICALLY: &str = "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {name: db}\nspec:\n  \
                                          replicas: 3\n  recovery: {fromBackup: Automatic}\n";

/// Deletes all volumes and pods of a cluster.
pub async fn delete_all_members(cluster: &Cluster) -> anyhow::Result<()> {
    let selector = format!("quorate.dev/cluster={}", cluster.name);
    for (kind, flags) in [
        ("pvc", &["--wait=false"][..]),
        ("pods", &["--grace-period=0", "--force"][..]),
    ] {
        let mut delete = vec!["-n", &cluster.namespace, "delete", kind, "-l", &selector];
        delete.extend(flags);
        cluster.k8s.kubectl(&delete).await?;
    }
    Ok(())
}

/// A cluster that lost all volumes is restored from its last backup, with a higher revision than before.
pub async fn all_volumes_deleted(k8s: &Kubernetes) -> anyhow::Result<String> {
    let namespace = "e2e-lost";
    let s3 = S3Server::start(k8s).await?;
    let cluster = Cluster::create(k8s, namespace, "db", RESTORED_AUTOMATICALLY, 3).await?;
    create_secrets(k8s, namespace).await?;
    let mut client = cluster.access().await?.client().await?;
    for number in 0..500 {
        client.put(format!("before/{number}"), "x", None).await?;
    }
    let destination = s3.destination(BUCKET, "s3", ", prefix: lost");
    k8s.apply(namespace, &backup("last", "db", &destination, "")).await?;
    wait_verified(k8s, namespace, "last", TIMEOUT).await?;
    let response = client.put("after", "the backup", None).await?;
    let old_revision = response.header().map_or(0, etcd_client::ResponseHeader::revision);
    let start = Instant::now();
    delete_all_members(&cluster).await?;
    let revision = until(Duration::from_secs(300), "the cluster is restored", || async {
        let mut client = cluster.access().await?.client().await?;
        let response = client.get("before/", Some(count_prefix())).await?;
        let revision = response.header().map_or(0, etcd_client::ResponseHeader::revision);
        match response.count() {
            500 if revision > old_revision => Ok(revision),
            keys => bail!("{keys} of 500 keys at revision {revision}, {old_revision} before"),
        }
    })
    .await?;
    let restored = start.elapsed();
    cluster.wait_settled(3, Duration::from_secs(240)).await?;
    s3.stop().await?;
    k8s.delete_namespace(namespace).await?;
    Ok(format!(
        "500 keys after {:.1} s, 3 members after {:.1} s; revision {old_revision} -> {revision}",
        restored.as_secs_f64(),
        start.elapsed().as_secs_f64()
    ))
}
