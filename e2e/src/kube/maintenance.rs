//! An exceeded quota, and defragmentation under load.

use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use crate::harness::load::{Load, Target};
use crate::harness::wait::until;
use anyhow::{Context, bail};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(90);

/// While the quota is exceeded, reads succeed and all members stay in the clients' Service. The operator makes the cluster
/// writable again, because these members do not free space themselves.
pub async fn no_space(k8s: &Kubernetes) -> anyhow::Result<String> {
    let manifest = "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {name: full}\nspec:\n  replicas: 3\n  \
                    options: {quotaBackendBytes: 32Mi, autoCompactionMode: 'off'}\n  storage: {size: 1Gi}\n  \
                    extraArgs: {auto-defrag: 'off'}\n";
    let cluster = Cluster::create(k8s, "e2e-space", "full", manifest, 3).await?;
    let access = cluster.access().await?;
    let load = Load::start(Target::Fixed(access.clone()), "small/", Duration::from_millis(10))?;
    load.wait_for_write(TIMEOUT).await.context("the writer cannot start")?;
    let mut client = access.client().await?;
    let start = Instant::now();
    let mut full_after = None;
    for _ in 0..400 {
        match client.put("large/value", vec![b'x'; 500_000], None).await {
            Ok(_) => {}
            Err(error) if error.to_string().contains("database space exceeded") => {
                full_after = Some(start.elapsed());
                break;
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
    let full_after = full_after.context("400 values of 500 kB did not exceed a quota of 32 MiB")?;
    load.reset();
    let exceeded = Instant::now();
    let (mut min_ready, mut reads) = (3, 0_usize);
    let writable = loop {
        client
            .get("large/value", None)
            .await
            .context("a read while the quota was exceeded")?;
        reads += 1;
        min_ready = min_ready.min(ready_endpoints(&cluster).await?);
        if let Ok(elapsed) = load.wait_for_write(Duration::from_millis(300)).await {
            break elapsed;
        }
        if exceeded.elapsed() > Duration::from_secs(180) {
            bail!("no write for 180 s: {}", cluster.object().await?["status"]["plan"]);
        }
    };
    if min_ready < 3 {
        bail!("only {min_ready} members were in the clients' Service");
    }
    cluster.wait_settled(3, Duration::from_secs(180)).await?;
    let events = events(&cluster).await?;
    let used = events
        .iter()
        .find(|(reason, _)| reason == "SpaceUsed")
        .map(|(_, note)| note.clone())
        .context("no event reports what uses the space")?;
    for reason in ["Compact", "Defragment", "DisarmAlarm"] {
        if !events.iter().any(|(known, _)| known == reason) {
            bail!("no event {reason}: {events:?}");
        }
    }
    let writes = load.stop().await.check(&cluster.access().await?).await?;
    k8s.delete_namespace("e2e-space").await?;
    Ok(format!(
        "full after {:.1} s; {reads} reads until it was writable again after {:.1} s; {writes}; {used}",
        full_after.as_secs_f64(),
        writable.as_secs_f64()
    ))
}

/// Every member is defragmented after an annotation was set, and no call fails twice.
pub async fn defragment(cluster: &Cluster, load: &Load) -> anyhow::Result<String> {
    cluster.wait_settled(3, TIMEOUT).await?;
    cluster
        .patch(r#"{"spec":{"maintenance":{"defrag":{"settle":"2s"}}}}"#)
        .await?;
    cluster.wait_settled(3, TIMEOUT).await?;
    let start = Instant::now();
    load.reset();
    let token = format!("{}", std::process::id());
    cluster
        .patch(&format!(
            r#"{{"metadata":{{"annotations":{{"quorate.dev/defrag":"{token}"}}}}}}"#
        ))
        .await?;
    let probe = || async {
        let events = events(cluster).await?;
        match events.iter().filter(|(reason, _)| reason == "Defragment").count() {
            count if count >= 3 => Ok(()),
            count => bail!("{count} of 3 members"),
        }
    };
    until(Duration::from_secs(120), "every member is defragmented", probe).await?;
    cluster.wait_settled(3, TIMEOUT).await?;
    load.wait_for_write(TIMEOUT).await?;
    load.check_no_failures()?;
    Ok(format!(
        "three members in {:.1} s, no failed calls",
        start.elapsed().as_secs_f64()
    ))
}

/// Reason and note of each event of a cluster.
pub async fn events(cluster: &Cluster) -> anyhow::Result<Vec<(String, String)>> {
    let selector = format!("regarding.kind=EtcdCluster,regarding.name={}", cluster.name);
    let arguments = [
        "-n",
        &cluster.namespace,
        "events.v1.events.k8s.io",
        "--field-selector",
        &selector,
    ];
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let list = cluster.k8s.list(&arguments).await?;
    Ok(list
        .iter()
        .map(|event| (text(&event["reason"]), text(&event["note"])))
        .collect())
}

/// Number of members in the clients' Service.
async fn ready_endpoints(cluster: &Cluster) -> anyhow::Result<usize> {
    let selector = format!("kubernetes.io/service-name={}", cluster.name);
    let slices = cluster
        .k8s
        .list(&["-n", &cluster.namespace, "endpointslices", "-l", &selector])
        .await?;
    let mut ready = BTreeSet::new();
    for endpoint in slices
        .iter()
        .filter_map(|slice| slice["endpoints"].as_array())
        .flatten()
    {
        if endpoint["conditions"]["ready"] != false {
            ready.insert(endpoint["targetRef"]["name"].as_str().unwrap_or_default().to_owned());
        }
    }
    Ok(ready.len())
}
