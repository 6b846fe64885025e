//! Nodes that are partitioned or lost, with a member and its volume.

use super::cluster::{Cluster, Pod};
use super::kubernetes::Kubernetes;
use super::repair::Repair;
use crate::harness::load::Load;
use crate::harness::wait::until;
use anyhow::{Context, bail};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute";

/// How Kubernetes learns that a node does not come back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Notice {
    NodeDeleted,
    OutOfServiceTaint,
}

/// Runs a command of cluster.sh on a node: `cut`, `join`, `kill` or `start`.
pub async fn node_command(k8s: &Kubernetes, command: &str, number: &str) -> anyhow::Result<()> {
    // A node that starts imports all images again, which is slow on a busy machine.
    k8s.script(&[command, number], 4 * TIMEOUT).await.map(drop)
}

/// Starts a killed node, and waits until it is Ready.
pub async fn start_node(k8s: &Kubernetes, number: &str) -> anyhow::Result<()> {
    node_command(k8s, "start", number).await?;
    let node = format!("node/n{number}");
    let wait = ["wait", "--for=condition=Ready", &node, "--timeout=90s"];
    k8s.run_tool("kubectl", &wait, Duration::from_secs(100))
        .await?
        .success()?;
    Ok(())
}

/// Selects a member that is alone on its node, and the number of the node. Not on the first one, which the suite needs.
fn select_victim(pods: &[Pod]) -> anyhow::Result<(&Pod, String)> {
    let is_alone = |pod: &&Pod| pod.node != "n1" && pods.iter().filter(|other| other.node == pod.node).count() == 1;
    let pod = pods.iter().rev().find(is_alone);
    let pod = pod.with_context(|| format!("no member is alone on a node other than n1: {pods:?}"))?;
    Ok((pod, pod.node.trim_start_matches('n').to_owned()))
}

/// Waits until each node has one member. After earlier cases two may share a node, until the operator moves one.
pub async fn spread_members(cluster: &Cluster) -> anyhow::Result<Vec<Pod>> {
    until(Duration::from_secs(300), "no two members share a node", || async {
        let pods = cluster.pods().await?;
        let nodes: BTreeSet<&str> = pods.iter().map(|pod| pod.node.as_str()).collect();
        if nodes.len() == 3 && pods.len() == 3 {
            Ok(())
        } else {
            bail!("{pods:?}; {}", cluster.object().await?["status"]["plan"])
        }
    })
    .await?;
    cluster.wait_settled(3, Duration::from_secs(120)).await
}

/// Waits until there are three healthy voters without the victim. Returns how long that took.
pub async fn wait_replaced(cluster: &Cluster, load: &Load, victim: &str) -> anyhow::Result<Duration> {
    let start = Instant::now();
    load.wait_for_write(TIMEOUT).await?;
    until(Duration::from_secs(240), "the member is replaced", || async {
        let object = cluster.object().await?;
        let members = object["status"]["members"].as_array().cloned().unwrap_or_default();
        let voters = members
            .iter()
            .filter(|member| member["role"] == "Voter" && member["health"] == "Healthy")
            .count();
        let has_victim = members
            .iter()
            .any(|member| member["name"] == victim && member["role"] != "None");
        if voters == 3 && !has_victim {
            Ok(())
        } else {
            bail!("next: {}; {members:?}", object["status"]["plan"])
        }
    })
    .await?;
    Ok(start.elapsed())
}

/// A partitioned member is replaced on the other nodes. Its pod is deleted once its node is back.
pub async fn partition(cluster: &Cluster, load: &Load, _: usize) -> anyhow::Result<Repair> {
    let before = spread_members(cluster).await?;
    let (victim, number) = select_victim(&before)?;
    cluster.patch(r#"{"spec":{"repair":{"after":"30s"}}}"#).await?;
    node_command(&cluster.k8s, "cut", &number).await?;
    load.reset();
    let start = Instant::now();
    let replaced = wait_replaced(cluster, load, &victim.name).await;
    node_command(&cluster.k8s, "join", &number).await?;
    let duration = replaced?;
    let description = "the old pod is deleted once its node is back";
    until(Duration::from_secs(180), description, || async {
        if cluster.pods().await?.iter().any(|pod| pod.uid == victim.uid) {
            bail!("{} still exists", victim.name)
        } else {
            Ok(())
        }
    })
    .await?;
    cluster.wait_settled(3, Duration::from_secs(120)).await?;
    Ok(Repair {
        duration,
        ..Repair::finished("the member is replaced (repair.after 30 s)", start, load)
    })
}

/// The member of a node that is lost for good is replaced without delay, because its volume is lost, too.
pub async fn lost(cluster: &Cluster, load: &Load, notice: Notice) -> anyhow::Result<String> {
    let before = spread_members(cluster).await?;
    let (victim, number) = select_victim(&before)?;
    let k8s = &cluster.k8s;
    node_command(k8s, "kill", &number).await?;
    load.reset();
    let node = format!("n{number}");
    let start = Instant::now();
    match notice {
        Notice::NodeDeleted => k8s.kubectl(&["delete", "node", &node, "--wait=false"]).await?,
        Notice::OutOfServiceTaint => k8s.kubectl(&["taint", "node", &node, OUT_OF_SERVICE]).await?,
    };
    let replaced = wait_replaced(cluster, load, &victim.name).await;
    let repair = Repair::finished(format!("{node} lost, the member is replaced"), start, load);
    if notice == Notice::OutOfServiceTaint {
        let remove = format!("{OUT_OF_SERVICE}-");
        k8s.kubectl(&["taint", "node", &node, &remove]).await?;
    }
    start_node(k8s, &number).await?;
    replaced?;
    cluster.wait_settled(3, Duration::from_secs(120)).await?;
    Ok(repair.to_string())
}
