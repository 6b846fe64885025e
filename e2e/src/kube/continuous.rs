//! A continuous backup of a managed cluster, with its recorder as a pod.

use super::backup::delete_all_members;
use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use super::plugin::Plugin;
use super::s3::{BUCKET, S3Server, backup, create_secrets};
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(300);
const MANIFEST: &str = "apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {name: db}
spec: {replicas: 3, recovery: {fromBackup: Automatic}}
";

/// Creates the continuous policy `log`, and waits until it can restore something.
pub(super) async fn start_recording(cluster: &Cluster, s3: &S3Server) -> anyhow::Result<()> {
    create_secrets(&cluster.k8s, &cluster.namespace).await?;
    let destination = s3.destination(BUCKET, "s3", "");
    let policy = backup(
        "log",
        &cluster.name,
        &destination,
        "  schedule: '0 3 29 2 *'\n  continuous: {}\n",
    );
    cluster.k8s.apply(&cluster.namespace, &policy).await?;
    wait_for_archive(cluster, 1).await.map(drop)
}

/// Waits until the revision can be restored, and returns the end of its window.
pub(super) async fn wait_for_archive(cluster: &Cluster, revision: i64) -> anyhow::Result<String> {
    let check = || async {
        let status = &cluster
            .k8s
            .get(&["-n", &cluster.namespace, "etcdbackup", "log"])
            .await?["status"];
        let window = status["archive"]["windows"]
            .as_array()
            .and_then(|windows| windows.last());
        let window = window
            .filter(|window| window["lastRevision"].as_i64() >= Some(revision) && window["revisionsOnly"].is_null());
        window
            .and_then(|window| Some(window["to"].as_str()?.to_owned()))
            .with_context(|| status["conditions"].to_string())
    };
    until(TIMEOUT, &format!("revision {revision} is archived"), check).await
}

async fn put(cluster: &Cluster, value: &str) -> anyhow::Result<i64> {
    let put = || async { cluster.access().await?.put("key", value).await };
    until(TIMEOUT, "a key is written", put).await
}

async fn get(cluster: &Cluster) -> anyhow::Result<String> {
    let get = || async {
        let response = cluster.access().await?.client().await?.get("key", None).await?;
        Ok(response.kvs().first().context("no key")?.value_str()?.to_owned())
    };
    until(TIMEOUT, "the key is read", get).await
}

pub async fn restores(k8s: &Kubernetes) -> anyhow::Result<String> {
    let s3 = S3Server::start(k8s).await?;
    let cluster = Cluster::create(k8s, "e2e-continuous", "db", MANIFEST, 3).await?;
    let plugin = Plugin::new(&cluster)?;
    start_recording(&cluster, &s3).await?;
    let time = wait_for_archive(&cluster, put(&cluster, "good").await?).await?;
    put(&cluster, "bad").await?;
    let old = plugin.run(&["get", "db", "key", "--at", &time]).await?.success()?;
    ensure!(old.trim() == "good", "get --at {time} printed {old:?}");
    plugin
        .run(&["restore", "db", "--in-place", "--yes", "--no-wait", "--at", &time])
        .await?
        .success()?;
    let is_restored = || async {
        (get(&cluster).await? == "good")
            .then_some(())
            .context("it has the later value")
    };
    until(TIMEOUT, "the cluster is rolled back", is_restored).await?;
    cluster.wait_settled(3, TIMEOUT).await?;
    wait_for_archive(&cluster, put(&cluster, "0").await?).await?;

    let (mut client, before) = (
        cluster.access().await?.client().await?,
        cluster.object().await?["status"]["clusterID"].take(),
    );
    let mut acknowledged = vec![Instant::now()];
    let writes = async {
        while let Ok(Ok(_)) = tokio::time::timeout(
            Duration::from_secs(5),
            client.put("key", acknowledged.len().to_string(), None),
        )
        .await
        {
            acknowledged.push(Instant::now());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let loss = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        let response = cluster.access().await?.client().await?.get("key", None).await?;
        let written = response.kvs().first().context("the key is missing")?;
        wait_for_archive(&cluster, written.mod_revision()).await?;
        delete_all_members(&cluster).await?;
        anyhow::Ok(written.value_str()?.parse::<usize>()?)
    };
    let archived = tokio::join!(writes, loss).1?;
    let is_recovered = || async {
        (cluster.object().await?["status"]["clusterID"] != before)
            .then_some(())
            .context("the id is the same")
    };
    until(TIMEOUT, "the cluster is recovered", is_recovered).await?;
    let kept: usize = get(&cluster).await?.parse()?;
    let last = acknowledged.len() - 1;
    let lost = acknowledged[last] - acknowledged[kept.min(last)];
    ensure!(kept > 0, "no write of the last seconds was restored");
    ensure!(
        kept >= archived,
        "write {archived} was reported as archived, but the restored data ends with write {kept}"
    );
    k8s.delete_namespace(&cluster.namespace).await?;
    s3.stop().await?;
    Ok(format!(
        "restored {time} in place; the loss of all volumes cost {} of {last} writes ({lost:.1?})",
        last.saturating_sub(kept)
    ))
}
