//! Restores when one more thing is wrong: a namesake uses the same bucket, or the newest backup is damaged.

use super::backup::{delete_all_members, flip_bit, restore, scheduled_backups, suspend};
use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use super::plugin::Plugin;
use super::s3::{BUCKET, S3Server, backup, create_secrets, wait_verified};
use crate::harness::wait::until;
use anyhow::{Context, bail, ensure};
use etcd_client::GetOptions;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(240);

async fn single_member(k8s: &Kubernetes, namespace: &str, key: &str) -> anyhow::Result<Cluster> {
    let manifest = "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {name: db}\nspec: {replicas: 1}\n";
    let cluster = Cluster::create(k8s, namespace, "db", manifest, 1).await?;
    create_secrets(k8s, namespace).await?;
    put(&cluster, key).await?;
    Ok(cluster)
}

async fn put(cluster: &Cluster, key: &str) -> anyhow::Result<()> {
    let put = || async { Ok(cluster.access().await?.client().await?.put(key, "", None).await?) };
    until(TIMEOUT, "a key is written", put).await.map(drop)
}

async fn wait_for_keys(cluster: &Cluster, expected: &[&str]) -> anyhow::Result<()> {
    let check = || async {
        let mut client = cluster.access().await?.client().await?;
        let response = client.get("", Some(GetOptions::new().with_all_keys())).await?;
        let keys: Vec<&str> = response.kvs().iter().filter_map(|pair| pair.key_str().ok()).collect();
        ensure!(keys == expected, "it has {keys:?}");
        Ok(())
    };
    let description = format!("the cluster has the keys {expected:?}");
    until(TIMEOUT, &description, check).await
}

/// Two clusters have the same name, bucket, policy name and schedule. The retention of one deletes no backup of the other, and
/// a restore returns the right data.
pub async fn namesakes(k8s: &Kubernetes) -> anyhow::Result<String> {
    let s3 = S3Server::start(k8s).await?;
    let (production, staging) = tokio::try_join!(
        single_member(k8s, "e2e-production", "production"),
        single_member(k8s, "e2e-staging", "staging")
    )?;
    let destination = s3.destination(BUCKET, "s3", ", prefix: shared");
    for (cluster, keep) in [(&production, 10), (&staging, 1)] {
        let schedule = format!("  schedule: '* * * * *'\n  retention: {{keepLast: {keep}, minKeep: 1}}\n");
        let policy = backup("minute", "db", &destination, &schedule);
        k8s.apply(&cluster.namespace, &policy).await?;
    }
    let first = until(TIMEOUT, "staging has pruned its first backup", || async {
        let kept = scheduled_backups(k8s, &production.namespace, "minute").await?;
        let pruned = scheduled_backups(k8s, &staging.namespace, "minute").await?;
        let name = |run: &serde_json::Value| run["metadata"]["name"].as_str().map(str::to_owned);
        match (&kept[..], &pruned[..]) {
            ([first, .., last], [only]) if name(last) == name(only) => name(first).context("no name"),
            _ => bail!("{} and {} backups", kept.len(), pruned.len()),
        }
    })
    .await?;
    suspend(k8s, &production.namespace, "minute").await?;
    k8s.delete_namespace(&staging.namespace).await?;
    let (restored, _) = restore(&production, "restored", &first, "sealing").await?;
    wait_for_keys(&restored, &["production"]).await?;
    k8s.delete_namespace(&production.namespace).await?;
    s3.stop().await?;
    Ok(format!(
        "{first} outlasted the retention of its namesake, and has its own cluster's keys"
    ))
}

/// Approves the plan that contains the text.
async fn approve(cluster: &Cluster, text: &str) -> anyhow::Result<()> {
    let plugin = Plugin::new(cluster)?;
    let find = || async {
        let recovery = &cluster.object().await?["status"]["recovery"];
        let is_offered = recovery["plan"].as_str().is_some_and(|plan| plan.contains(text));
        let hash = recovery["hash"].as_str().filter(|_| is_offered);
        hash.map(str::to_owned).with_context(|| recovery.to_string())
    };
    let hash = until(TIMEOUT, text, find).await?;
    // The command fails if the recovery does.
    plugin
        .run(&["recover", &cluster.name, "--approve", &hash])
        .await
        .map(drop)
}

/// The data is lost, and the approved backup is damaged. The next older one is offered and restored.
pub async fn damaged_backup(k8s: &Kubernetes) -> anyhow::Result<String> {
    let s3 = S3Server::start(k8s).await?;
    let cluster = single_member(k8s, "e2e-damaged", "old").await?;
    let namespace = cluster.namespace.as_str();
    let destination = s3.destination(BUCKET, "s3", ", prefix: damaged");
    k8s.apply(namespace, &backup("older", "db", &destination, "")).await?;
    wait_verified(k8s, namespace, "older", TIMEOUT).await?;
    put(&cluster, "new").await?;
    k8s.apply(namespace, &backup("newer", "db", &destination, "")).await?;
    let newer = wait_verified(k8s, namespace, "newer", TIMEOUT).await?;
    flip_bit(&s3, newer["status"]["artifact"]["uri"].as_str().context("no uri")?)?;

    let start = Instant::now();
    delete_all_members(&cluster).await?;
    approve(&cluster, "restore backup newer").await?;
    approve(&cluster, "restore backup older").await?;
    wait_for_keys(&cluster, &["old"]).await?;
    let restored = start.elapsed().as_secs_f64();
    k8s.delete_namespace(namespace).await?;
    s3.stop().await?;
    Ok(format!("the older backup was restored after {restored:.1} s"))
}
