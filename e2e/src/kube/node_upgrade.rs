//! A rolling upgrade of four nodes below three members on node-local volumes.

use super::cluster::Cluster;
use super::node_loss::{node_command, spread_members, start_node};
use crate::harness::load::Load;
use anyhow::{Context, ensure};
use std::convert::Infallible;
use std::time::{Duration, Instant};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);

/// Every member is replaced before its node is drained, so three voters are healthy throughout.
pub async fn drain_all(cluster: &Cluster, load: &Load) -> anyhow::Result<String> {
    spread_members(cluster).await?;
    load.reset();
    let mut observations = 0;
    let times = tokio::select! {
        times = upgrade_nodes(cluster) => times?,
        Err(error) = watch_voters(cluster, &mut observations) => return Err(error),
    };
    Ok(format!(
        "drained after {} s; three healthy voters in {observations} observations; longest gap between writes {:.2} s",
        times.join(", "),
        load.longest_gap().as_secs_f64()
    ))
}

/// Returns how long each drain has taken.
async fn upgrade_nodes(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    let k8s = &cluster.k8s;
    let mut times = Vec::new();
    for number in ["1", "2", "3", "4"] {
        let (node, start) = (format!("n{number}"), Instant::now());
        // The operator, DNS and this suite stay on the first node.
        let drain = ["drain", &node, "--force", "--pod-selector=quorate.dev/role=member"];
        let output = k8s.run_tool("kubectl", &drain, DRAIN_TIMEOUT).await?;
        output.success().with_context(|| format!("draining {node}"))?;
        times.push(start.elapsed().as_secs().to_string());
        if number != "1" {
            node_command(k8s, "kill", number).await?;
            start_node(k8s, number).await?;
        }
        k8s.kubectl(&["uncordon", &node]).await?;
    }
    cluster.wait_settled(3, DRAIN_TIMEOUT).await?;
    Ok(times)
}

/// Fails as soon as the status has fewer than three healthy voters.
async fn watch_voters(cluster: &Cluster, observations: &mut u32) -> anyhow::Result<Infallible> {
    loop {
        let status = cluster.object().await?["status"].take();
        ensure!(
            status["readyReplicas"].as_i64() >= Some(3),
            "too few healthy voters: {}",
            status["members"]
        );
        *observations += 1;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
