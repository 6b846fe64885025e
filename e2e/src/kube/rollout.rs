//! Changes of the spec that restart members one at a time, and drained nodes.

use super::cluster::{Cluster, Pod};
use super::invalid_specs::wait_reported;
use super::node_loss::spread_members;
use super::repair::{Repair, names};
use crate::harness::load::Load;
use crate::harness::wait::until;
use anyhow::{Context, bail, ensure};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);

pub async fn flag(cluster: &Cluster, load: &Load, n: usize) -> anyhow::Result<Repair> {
    let count = 5000 + n;
    let patch =
        format!(r#"{{"spec":{{"options":{{"snapshotCount":{count}}},"updateStrategy":{{"minReadySeconds":2}}}}}}"#);
    let flag = format!("--snapshot-count={count}");
    roll_out(cluster, load, &patch, |pod| pod.arguments.contains(&flag)).await
}

/// Changes the spec and waits until `is_new` holds for all pods. Members must be restarted one at a time, the leader last, and
/// no call of the writer may fail twice.
pub async fn roll_out(
    cluster: &Cluster,
    load: &Load,
    patch: &str,
    is_new: impl Fn(&Pod) -> bool,
) -> anyhow::Result<Repair> {
    let before = cluster.wait_settled(3, TIMEOUT).await?;
    let old_status = cluster.object().await?["status"].clone();
    load.reset();
    let start = Instant::now();
    cluster.patch(patch).await?;
    // The smallest number of ready members, and the members in the order of their restarts.
    let (mut min_ready, mut order) = (3, Vec::new());
    loop {
        let pods = cluster.pods().await?;
        min_ready = min_ready.min(pods.iter().filter(|pod| pod.ready).count());
        for old in &before {
            if !order.contains(&old.name) && !pods.iter().any(|pod| pod.uid == old.uid) {
                order.push(old.name.clone());
            }
        }
        if pods.len() == 3 && order.len() == 3 && pods.iter().all(|pod| pod.ready && is_new(pod)) {
            break;
        }
        if start.elapsed() > Duration::from_secs(240) {
            bail!(
                "not rolled out after 240 s: {pods:?}; {}",
                cluster.object().await?["status"]["plan"]
            );
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    cluster.wait_settled(3, TIMEOUT).await?;
    if min_ready < 2 {
        bail!("only {min_ready} members were ready at the same time");
    }
    // The rollout causes one election. After others it is unknown who was the leader when.
    let status = cluster.object().await?["status"].clone();
    let elections = status["term"].as_i64().unwrap_or(0) - old_status["term"].as_i64().unwrap_or(0);
    if elections <= 1 && order.last().map(String::as_str) != old_status["leader"].as_str() {
        bail!("the leader {} was not restarted last: {order:?}", old_status["leader"]);
    }
    load.wait_for_write(TIMEOUT).await?;
    load.check_no_failures()?;
    let description = format!("at least {min_ready} members ready, {elections} elections; three members rolled out");
    Ok(Repair::finished(description, start, load))
}

/// A VerticalPodAutoscaler resizes a pod through its subresource. The operator must neither undo that nor restart the pod.
pub async fn resized_from_outside(cluster: &Cluster) -> anyhow::Result<String> {
    const OBSERVED: Duration = Duration::from_secs(35);
    let (k8s, before) = (&cluster.k8s, cluster.wait_settled(3, TIMEOUT).await?);
    let pod = ["-n", &cluster.namespace, "pod", &before[0].name];
    let patch = r#"{"spec":{"containers":[{"name":"etcd","resources":{"requests":{"cpu":"111m"}}}]}}"#;
    k8s.kubectl(&[&["patch"], &pod[..], &["--subresource=resize", "-p", patch]].concat())
        .await?;
    // The operator observes a healthy cluster every 15 s.
    tokio::time::sleep(OBSERVED).await;
    let request = k8s.get(&pod).await?["status"]["containerStatuses"][0]["resources"]["requests"]["cpu"].take();
    let after = cluster.wait_settled(3, TIMEOUT).await?;
    if request != "111m" || after != before {
        bail!("the request is {request}; the pods were {before:?}, and are {after:?}");
    }
    Ok(format!(
        "the pod keeps its size for {OBSERVED:?}, and the cluster is ready"
    ))
}

/// Two nodes are drained one after the other, as for an update. The disruption budget delays the second one until the member
/// of the first one is replaced, because its volume stays on the node.
pub async fn drain(cluster: &Cluster, load: &Load) -> anyhow::Result<String> {
    let k8s = &cluster.k8s;
    cluster.patch(r#"{"spec":{"repair":{"after":"30s"}}}"#).await?;
    spread_members(cluster).await?;
    load.reset();
    let start = Instant::now();
    // Both at first, so that no member moves twice.
    k8s.kubectl(&["cordon", "n2", "n3"]).await?;
    let drained = async {
        let mut times = Vec::new();
        for node in ["n2", "n3"] {
            let drain = [
                "drain",
                node,
                "--ignore-daemonsets",
                "--delete-emptydir-data",
                "--force",
                "--timeout=240s",
            ];
            let output = k8s.run_tool("kubectl", &drain, Duration::from_secs(250)).await?;
            let delayed = output.stderr.contains("disruption budget");
            output.success().with_context(|| node.to_owned())?;
            if node == "n3" && !delayed {
                bail!("the disruption budget did not delay the second node");
            }
            times.push(start.elapsed().as_secs_f64());
        }
        let pods = cluster.wait_settled(3, Duration::from_secs(240)).await?;
        if pods.iter().any(|pod| pod.node != "n1") {
            bail!("a member is on a drained node: {pods:?}");
        }
        anyhow::Ok(times)
    }
    .await;
    k8s.kubectl(&["uncordon", "n2", "n3"]).await?;
    let times = drained?;
    load.wait_for_write(TIMEOUT).await?;
    load.check_no_failures()?;
    Ok(format!(
        "drained after {:.0} and {:.0} s, three members elsewhere after {:.0} s; longest gap between writes {:.2} s",
        times[0],
        times[1],
        start.elapsed().as_secs_f64(),
        load.longest_gap().as_secs_f64()
    ))
}

/// Requests are changed in place where the kubelets support that, and never for more than one member at a time.
pub async fn resources(cluster: &Cluster, load: &Load) -> anyhow::Result<String> {
    let before = cluster.wait_settled(3, TIMEOUT).await?;
    load.reset();
    let start = Instant::now();
    cluster
        .patch(r#"{"spec":{"resources":{"requests":{"cpu":"150m","memory":"256Mi"}},"updateStrategy":{"minReadySeconds":2}}}"#)
        .await?;
    let selector = format!("quorate.dev/cluster={},quorate.dev/role=member", cluster.name);
    until(
        Duration::from_secs(240),
        "all members have the new requests",
        || async {
            let pods = cluster
                .k8s
                .list(&["-n", &cluster.namespace, "pods", "-l", &selector])
                .await?;
            let requests: Vec<String> = pods
                .iter()
                .map(|pod| pod["spec"]["containers"][0]["resources"]["requests"]["cpu"].to_string())
                .collect();
            if requests.len() == 3 && requests.iter().all(|cpu| cpu.contains("150m")) {
                Ok(())
            } else {
                bail!("{requests:?}; {}", cluster.object().await?["status"]["plan"])
            }
        },
    )
    .await?;
    let after = cluster.wait_settled(3, TIMEOUT).await?;
    load.wait_for_write(TIMEOUT).await?;
    load.check_no_failures()?;
    let is_unchanged = |pod: &&Pod| {
        let mut old = before.iter();
        old.any(|old| old.uid == pod.uid && old.restarts == pod.restarts)
    };
    Ok(format!(
        "three members in {:.1} s, {} of them without a restart",
        start.elapsed().as_secs_f64(),
        after.iter().filter(is_unchanged).count()
    ))
}

/// An image that does not exist touches no member, and can be rolled back.
pub async fn bad_image(cluster: &Cluster, load: &Load) -> anyhow::Result<String> {
    let before = cluster.wait_settled(3, TIMEOUT).await?;
    cluster.patch(r#"{"spec":{"image":"localhost/absent:2"}}"#).await?;
    let reported = wait_reported(cluster, &["ErrImagePull", "ImagePullBackOff"], TIMEOUT).await?;
    load.reset();
    let next_write = load.wait_for_write(TIMEOUT).await?;
    let pods = cluster.pods().await?;
    let is_unchanged = |pod: &&Pod| pod.ready && before.iter().any(|old| old.uid == pod.uid);
    if pods.iter().filter(is_unchanged).count() != 3 {
        bail!("a member was restarted: {before:?}, then {pods:?}");
    }
    let start = Instant::now();
    cluster.patch(r#"{"spec":{"image":null}}"#).await?;
    let after = cluster.wait_settled(3, TIMEOUT).await?;
    if names(&before) != names(&after) {
        bail!("a member was replaced because of the image: {before:?}, then {after:?}");
    }
    let reported: String = reported.chars().take(160).collect();
    Ok(format!(
        "all members kept serving (a write took {:.2} s); rolled back in {:.1} s; reported: {reported}",
        next_write.as_secs_f64(),
        start.elapsed().as_secs_f64()
    ))
}

/// The disruption budget and the network policy are deleted when they are disabled, and created again.
pub async fn optional_objects(cluster: &Cluster) -> anyhow::Result<String> {
    cluster.wait_settled(3, TIMEOUT).await?;
    let selector = format!("quorate.dev/cluster={}", cluster.name);
    for (enabled, count) in [(false, 0), (true, 1)] {
        let patch = format!(
            r#"{{"spec":{{"podDisruptionBudget":{{"enabled":{enabled}}},"networkPolicy":{{"enabled":{enabled}}}}}}}"#
        );
        cluster.patch(&patch).await?;
        for kind in ["poddisruptionbudgets", "networkpolicies"] {
            let description = format!("{count} {kind}");
            until(TIMEOUT, &description, || async {
                let objects = cluster
                    .k8s
                    .list(&["-n", &cluster.namespace, kind, "-l", &selector])
                    .await?;
                ensure!(objects.len() == count, "{objects:?}");
                Ok(())
            })
            .await?;
        }
    }
    cluster.wait_settled(3, TIMEOUT).await?;
    Ok("deleted, and created again".to_owned())
}
