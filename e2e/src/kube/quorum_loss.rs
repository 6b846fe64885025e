//! Two of three members are lost: for good, in a partition, or with their data.

use super::cluster::{Cluster, count_prefix};
use super::kubernetes::Kubernetes;
use super::node_loss::{node_command, spread_members, start_node};
use crate::harness::load::{Load, Summary, Target};
use crate::harness::wait::until;
use anyhow::{Context, bail, ensure};
use serde_json::Value;
use std::path::Path;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Writes for five seconds, and waits until all members have all writes.
async fn write(cluster: &Cluster) -> anyhow::Result<Summary> {
    let target = Target::Fixed(cluster.access().await?);
    let load = Load::start(target, "lost/", Duration::from_millis(10))?;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let summary = load.stop().await;
    cluster.member_access().await?.check_equal_hashes().await?;
    Ok(summary)
}

/// Compares the hashes of three members after a recovery. The operator moves up to two of them to the nodes that returned, so a
/// comparison that fails while the pods change is retried.
async fn compare_members(cluster: &Cluster) -> anyhow::Result<String> {
    let mut moves = 0;
    loop {
        let pods = cluster.wait_settled(3, Duration::from_secs(180)).await?;
        match cluster.member_access().await?.check_equal_hashes().await {
            Err(_) if moves < 2 && cluster.pods().await? != pods => moves += 1,
            result => return result,
        }
    }
}

/// The recovery plan in the status.
async fn wait_for_plan(cluster: &Cluster) -> anyhow::Result<Value> {
    let probe = || async {
        let status = cluster.object().await?["status"].clone();
        match &status["recovery"] {
            plan if plan["lossBound"].is_string() => Ok(plan.clone()),
            _ => bail!("{}", status["plan"]),
        }
    };
    until(TIMEOUT, "a recovery plan is published", probe).await
}

/// Waits until the cluster is Available and serves a linearizable read.
async fn wait_serving(cluster: &Cluster) -> anyhow::Result<()> {
    let probe = || async {
        let object = cluster.object().await?;
        if Cluster::condition(&object, "Available").as_deref() != Some("True") {
            bail!("{}", object["status"]["plan"]);
        }
        cluster.access().await?.revision().await.map(drop)
    };
    let timeout = Duration::from_secs(240);
    until(timeout, "the cluster serves again", probe).await
}

/// Two of three nodes are lost with their volumes. Once they have stayed away for `repair.after`, the cluster is recovered
/// automatically, with all writes that the survivor had.
pub async fn lost(k8s: &Kubernetes) -> anyhow::Result<String> {
    let namespace = "e2e-quorum";
    let cluster = Cluster::quick_start(k8s, namespace).await?;
    let before = spread_members(&cluster).await?;
    let summary = write(&cluster).await?;
    let old_revision = cluster.access().await?.revision().await?;
    cluster.patch(r#"{"spec":{"repair":{"after":"30s"}}}"#).await?;

    let (second, third) = tokio::join!(node_command(k8s, "kill", "2"), node_command(k8s, "kill", "3"));
    second.and(third)?;
    let start = Instant::now();
    k8s.kubectl(&["delete", "node", "n2", "n3", "--wait=false"]).await?;
    let recovery = async {
        let plan = wait_for_plan(&cluster).await?;
        let planned = start.elapsed().as_secs_f64();
        wait_serving(&cluster).await?;
        let serving = start.elapsed().as_secs_f64();
        anyhow::Ok(format!(
            "plan after {planned:.1} s ({}), serving after {serving:.1} s",
            plan["lossBound"]
        ))
    }
    .await;
    let (second, third) = (start_node(k8s, "2").await, start_node(k8s, "3").await);
    let recovery = recovery?;
    second.and(third)?;
    let after = cluster.wait_settled(3, Duration::from_secs(180)).await?;
    let settled = start.elapsed().as_secs_f64();
    let is_lost = |name: &str| before.iter().any(|pod| pod.name == name && pod.node != "n1");
    if after.iter().any(|pod| is_lost(&pod.name)) {
        bail!("a lost member is back: {after:?}");
    }
    let access = cluster.access().await?;
    let keys = summary.check_latest_values(&access).await?;
    let revision = access.revision().await?;
    if revision <= old_revision {
        bail!("the revision decreased from {old_revision} to {revision}");
    }
    let hash = compare_members(&cluster).await?;
    k8s.delete_namespace(namespace).await?;
    Ok(format!(
        "{recovery}, three members after {settled:.1} s; {keys} keys of {} writes kept, revision {old_revision} -> \
         {revision}; hash {hash}",
        summary.attempts.len()
    ))
}

/// Two of three nodes are partitioned, which proves nothing: the recovery requires the approval of exactly this plan.
/// Afterwards the cluster continues from the third member, and clients never reach the old cluster on the nodes that rejoin.
pub async fn partition(k8s: &Kubernetes) -> anyhow::Result<String> {
    let namespace = "e2e-partition";
    let cluster = Cluster::quick_start(k8s, namespace).await?;
    spread_members(&cluster).await?;
    let summary = write(&cluster).await?;
    let recovery = recover_with_approval(&cluster).await;
    for number in ["2", "3"] {
        node_command(k8s, "join", number).await?;
    }
    let (recovery, cluster_id) = recovery?;
    let responses = check_cluster_id(&cluster, &cluster_id, Duration::from_secs(30)).await?;
    let ready = ["wait", "--for=condition=Ready", "node/n2", "node/n3", "--timeout=90s"];
    k8s.run_tool("kubectl", &ready, Duration::from_secs(100))
        .await?
        .success()?;
    cluster.wait_settled(3, Duration::from_secs(180)).await?;
    let keys = summary.check_latest_values(&cluster.access().await?).await?;
    let hash = compare_members(&cluster).await?;
    k8s.delete_namespace(namespace).await?;
    Ok(format!(
        "{recovery}; {responses} responses of the new cluster while the nodes rejoined; {keys} keys kept; hash {hash}"
    ))
}

/// Connects to the clients' Service again and again. Returns the number of responses, all of which have this cluster id.
async fn check_cluster_id(cluster: &Cluster, expected: &str, duration: Duration) -> anyhow::Result<usize> {
    let access = cluster.access().await?;
    let (mut responses, end) = (0, Instant::now() + duration);
    while Instant::now() < end {
        if let Ok(mut client) = access.client().await
            && let Ok(response) = client.get("none", None).await
        {
            let id = response.header().map_or(0, etcd_client::ResponseHeader::cluster_id);
            if format!("{id:x}") != expected {
                bail!("a client reached cluster {id:x} instead of {expected}");
            }
            responses += 1;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(responses)
}

/// Partitions all nodes but the first, and approves the recovery. Returns a description, and the id of the new cluster.
async fn recover_with_approval(cluster: &Cluster) -> anyhow::Result<(String, String)> {
    let start = Instant::now();
    for number in ["2", "3"] {
        node_command(&cluster.k8s, "cut", number).await?;
    }
    let plan = wait_for_plan(cluster).await?;
    let planned = start.elapsed().as_secs_f64();
    let acknowledge = async |hash: &str| {
        let patch = serde_json::json!({ "spec": { "recovery": { "acknowledge": hash } } });
        cluster.patch(&patch.to_string()).await
    };
    acknowledge("0123456789abcdef").await?;
    tokio::time::sleep(Duration::from_secs(15)).await;
    let object = cluster.object().await?;
    let current = &object["status"]["recovery"];
    if current["acting"] != false || current["hash"] != plan["hash"] {
        bail!("after an unknown hash {plan} became {current}");
    }
    acknowledge(plan["hash"].as_str().context("the plan has no hash")?).await?;
    let approved = Instant::now();
    wait_serving(cluster).await?;
    let serving = approved.elapsed().as_secs_f64();
    let old_id = &object["status"]["clusterID"];
    let description = "three members on the remaining node";
    let id = until(Duration::from_secs(240), description, || async {
        let status = cluster.object().await?["status"].clone();
        match status["clusterID"].as_str() {
            Some(id) if status["plan"]["nextAction"] == "Settled" && status["readyReplicas"] == 3 && id != old_id => {
                Ok(id.to_owned())
            }
            id => bail!("{id:?}, {} ready; {}", status["readyReplicas"], status["plan"]),
        }
    })
    .await?;
    let description = format!(
        "plan after {planned:.1} s ({}); serving {serving:.1} s after the approval, three members after {:.1} s",
        plan["lossBound"],
        approved.elapsed().as_secs_f64()
    );
    Ok((description, id))
}

/// Two of three data directories are emptied while their pods are deleted. The members must not vote without their data, so
/// the first response after that has all keys.
pub async fn empty_volumes(k8s: &Kubernetes) -> anyhow::Result<String> {
    let cluster = Cluster::quick_start(k8s, "e2e-empty").await?;
    let recovery = recover_from_empty_volumes(&cluster).await?;
    k8s.delete_namespace(&cluster.namespace).await?;
    Ok(recovery)
}

/// Empties two of three data directories, and checks the recovery from the third.
pub async fn recover_from_empty_volumes(cluster: &Cluster) -> anyhow::Result<String> {
    let summary = write(cluster).await?;
    let count_keys = async || {
        let mut client = cluster.access().await?.client().await?;
        anyhow::Ok(client.get("lost/", Some(count_prefix())).await?.count())
    };
    let keys = count_keys().await?;
    let pods = cluster.pods().await?;
    let delete = |data: &Path| std::fs::remove_dir_all(data).with_context(|| data.display().to_string());
    cluster.change_data(&pods[..2], delete).await?;
    let start = Instant::now();
    let found = until(Duration::from_secs(300), "a client gets a response", || async {
        count_keys().await.context("no member serves")
    })
    .await?;
    let serving = start.elapsed().as_secs_f64();
    ensure!(found == keys, "the first response has {found} of {keys} keys");
    wait_serving(cluster).await?;
    cluster.wait_settled(3, Duration::from_secs(240)).await?;
    let kept = summary.check_latest_values(&cluster.access().await?).await?;
    let hash = cluster.member_access().await?.check_equal_hashes().await?;
    Ok(format!(
        "serving after {serving:.1} s with all {keys} keys, three members after {:.1} s; {kept} keys have their acknowledged \
         values; hash {hash}",
        start.elapsed().as_secs_f64()
    ))
}
