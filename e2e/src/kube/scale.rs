//! Changes of the number of members under load.

use super::cluster::Cluster;
use super::repair::Repair;
use crate::harness::load::Load;
use crate::harness::wait::until;
use anyhow::bail;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Three members become five, and three again.
pub async fn up_and_down(cluster: &Cluster, load: &Load, _: usize) -> anyhow::Result<Repair> {
    cluster.wait_settled(3, TIMEOUT).await?;
    let (start, mut longest_gap) = (Instant::now(), Duration::ZERO);
    for members in [5, 3] {
        load.reset();
        let replicas = format!("--replicas={members}");
        let name = format!("etcd/{}", cluster.name);
        cluster
            .k8s
            .kubectl(&["-n", &cluster.namespace, "scale", &name, &replicas])
            .await?;
        cluster.wait_settled(members, Duration::from_secs(240)).await?;
        load.wait_for_write(TIMEOUT).await?;
        load.check_no_failures()?;
        longest_gap = longest_gap.max(load.longest_gap());
    }
    let duration = start.elapsed();
    let hash = cluster.member_access().await?.check_equal_hashes().await?;
    Ok(Repair {
        description: format!("hash {hash}; 3 -> 5 -> 3"),
        duration,
        longest_gap,
    })
}

/// With zero replicas no pod is left, but all volumes. Three replicas have the same content again.
pub async fn hibernate(cluster: &Cluster, load: &Load) -> anyhow::Result<String> {
    cluster.wait_settled(3, TIMEOUT).await?;
    cluster.patch(r#"{"spec":{"replicas":0}}"#).await?;
    let start = Instant::now();
    until(Duration::from_secs(120), "no member is running", || async {
        let pods = cluster.pods().await?;
        if pods.is_empty() { Ok(()) } else { bail!("{pods:?}") }
    })
    .await?;
    let stopped = start.elapsed();
    let selector = format!("quorate.dev/cluster={}", cluster.name);
    let volumes = cluster
        .k8s
        .list(&["-n", &cluster.namespace, "pvc", "-l", &selector])
        .await?
        .len();
    if volumes < 3 {
        bail!("only {volumes} volumes are left");
    }
    load.reset();
    let resumed = Instant::now();
    cluster.patch(r#"{"spec":{"replicas":3}}"#).await?;
    let next_write = load.wait_for_write(Duration::from_secs(120)).await?;
    cluster.wait_settled(3, Duration::from_secs(120)).await?;
    Ok(format!(
        "stopped in {:.1} s, {volumes} volumes kept; writes {:.1} s after the wake-up, settled after {:.1} s",
        stopped.as_secs_f64(),
        next_write.as_secs_f64(),
        resumed.elapsed().as_secs_f64()
    ))
}
