//! A thousand clusters that are pending, paused or hibernated: what they cost the operator, and whether they delay a repair.

use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use super::many_clusters::{api_requests, metrics};
use super::{operator, repair};
use crate::harness::load::{Load, Target};
use crate::harness::process::{cpu_seconds, rss_mib};
use anyhow::{Context, bail, ensure};
use std::time::{Duration, Instant};

const NAMESPACE: &str = "e2e-resting";
const CLUSTERS: usize = 1000;
const REPAIRS: usize = 5;
const REQUESTS_PER_SECOND_MAX: f64 = 10.0;
const MIB_MAX: f64 = 200.0;
/// Longer than the longest pause of a cluster, and than the interval of the full lists.
const MEASUREMENT: Duration = Duration::from_secs(660);

/// Every third cluster is hibernated. The others have three pods that fit no node, and half of those are paused later.
fn manifest(number: usize, pause: bool) -> String {
    let (replicas, paused) = (if number.is_multiple_of(3) { 0 } else { 3 }, pause && number % 3 == 1);
    format!(
        "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: c{number:04}}}\nspec:\n  replicas: {replicas}\n  \
         paused: {paused}\n  podTemplate: {{spec: {{nodeSelector: {{example.org/missing: node}}}}}}\n"
    )
}

async fn apply(k8s: &Kubernetes, numbers: Vec<usize>, pause: bool) -> anyhow::Result<()> {
    // 25 at a time, because of kubectl's timeout.
    for numbers in numbers.chunks(25) {
        let manifests: Vec<String> = numbers.iter().map(|number| manifest(*number, pause)).collect();
        k8s.apply(NAMESPACE, &manifests.join("---\n")).await?;
    }
    Ok(())
}

/// Waits until the operator has written nothing for 20 seconds, and all pods exist.
async fn wait_for_rest(k8s: &Kubernetes) -> anyhow::Result<()> {
    let end = Instant::now() + Duration::from_secs(3600);
    let is_write = |labels: &str| !["GET", "WATCH", "leases"].iter().any(|word| labels.contains(word));
    let mut before = None;
    while Instant::now() < end {
        let requests = api_requests(k8s).await?.into_iter();
        let writes: u64 = requests
            .filter(|(labels, _)| is_write(labels))
            .map(|(_, count)| count)
            .sum();
        if before.replace(writes) == Some(writes) {
            let pods = k8s.kubectl(&["-n", NAMESPACE, "get", "pods", "--no-headers"]).await?;
            let (found, expected) = (pods.lines().count(), CLUSTERS * 2 / 3 * 3);
            ensure!(found == expected, "the operator rests with {found} of {expected} pods");
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(20)).await;
    }
    bail!("the clusters do not come to rest")
}

/// The median time to replace a member whose volume was deleted, in seconds.
async fn repair_seconds(cluster: &Cluster, times: usize) -> anyhow::Result<f64> {
    let target = Target::Fixed(cluster.access().await?);
    let load = Load::start(target, "e2e/", Duration::from_millis(100))?;
    let mut seconds = Vec::new();
    for n in 0..times {
        seconds.push(repair::volume_deleted(cluster, &load, n).await?.duration.as_secs_f64());
    }
    load.stop().await;
    println!("    repairs in seconds: {seconds:.1?}");
    seconds.sort_by(f64::total_cmp);
    Ok(seconds[times / 2])
}

/// The clusters are left behind, because deleting them takes as long as creating them.
pub async fn beside_a_repair(k8s: &Kubernetes) -> anyhow::Result<String> {
    let cluster = &Cluster::quick_start(k8s, "e2e-repaired").await?;
    let alone = repair_seconds(cluster, REPAIRS).await?;

    k8s.create_restricted_namespace(NAMESPACE).await?;
    let start = Instant::now();
    apply(k8s, (0..CLUSTERS).collect(), false).await?;
    let busy = repair_seconds(cluster, 1).await?;
    wait_for_rest(k8s).await?;
    println!("    {CLUSTERS} clusters created in {:.0?}", start.elapsed());
    apply(k8s, (1..CLUSTERS).step_by(3).collect(), true).await?;
    wait_for_rest(k8s).await?;

    let pid = operator::pid()?;
    let usage = async || -> anyhow::Result<(u64, f64)> {
        Ok((
            api_requests(k8s).await?.values().sum(),
            cpu_seconds(pid).context("no CPU time")?,
        ))
    };
    let (before, start) = (usage().await?, Instant::now());
    let mut mib: f64 = 0.0;
    while start.elapsed() < MEASUREMENT {
        tokio::time::sleep(Duration::from_secs(5)).await;
        mib = mib.max(rss_mib(pid).context("no RSS")?);
    }
    let (after, seconds) = (usage().await?, start.elapsed().as_secs_f64());
    let (rate, cpu_percent) = (
        (after.0 - before.0) as f64 / seconds,
        (after.1 - before.1) / seconds * 100.0,
    );
    let start = Instant::now();
    let scraped = metrics(k8s).await?.len() >> 10;
    let cost = format!(
        "{CLUSTERS} clusters at rest: {rate:.1} requests a second, at most {mib:.0} MiB, {cpu_percent:.0} % of a core, \
         {scraped} KiB of metrics in {:.1?}",
        start.elapsed()
    );
    println!("    {cost}");

    let beside = repair_seconds(cluster, REPAIRS).await?;
    let summary = format!(
        "{cost}; a repair takes {beside:.1} s, {busy:.1} s while they are created, and {alone:.1} s without them"
    );
    ensure!(rate <= REQUESTS_PER_SECOND_MAX && mib <= MIB_MAX, "{summary}");
    Ok(summary)
}
