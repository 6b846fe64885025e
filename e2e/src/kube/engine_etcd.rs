//! Clusters with members of real etcd.

use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use super::repair::Repair;
use super::rollout::roll_out;
use crate::harness::load::{Load, Target};
use crate::harness::wait::until;
use anyhow::{Context, bail};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);

/// A small cluster of an etcd version whose image cluster.sh made.
pub fn manifest(name: &str, version: &str) -> String {
    format!(
        "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: {name}}}\nspec:\n  replicas: 3\n  \
         engine: etcd\n  version: {version}\n  image: localhost/etcd:{version}\n  imagePullPolicy: Never\n  \
         storage: {{size: 1Gi}}\n  options: {{quotaBackendBytes: 512Mi}}\n  \
         resources: {{requests: {{cpu: 20m, memory: 64Mi}}}}\n  deletionPolicy: Delete\n"
    )
}

/// A lost volume, a changed flag, and three to five to three members.
pub async fn repair_and_scale(k8s: &Kubernetes) -> anyhow::Result<String> {
    let namespace = "e2e-etcd";
    let cluster = Cluster::create(k8s, namespace, "upstream", &manifest("upstream", "3.7.3"), 3).await?;
    let mut client = cluster.access().await?.client().await?;
    let version = client.status().await?.version().to_owned();
    for n in 0..100 {
        client
            .put(format!("key-{n:03}"), "value", None)
            .await
            .context("a write")?;
    }
    let victim = cluster.pods().await?.first().context("no pods")?.clone();
    let mut start = Instant::now();
    for kind in ["pvc", "pod"] {
        k8s.kubectl(&["-n", namespace, "delete", kind, &victim.name, "--wait=false"])
            .await?;
    }
    until(TIMEOUT, "the member is replaced", || async {
        let pods = cluster.pods().await?;
        if pods.len() != 3 || pods.iter().any(|pod| pod.name == victim.name || !pod.ready) {
            bail!("{pods:?}")
        }
        Ok(())
    })
    .await?;
    cluster.wait_settled(3, TIMEOUT).await?;
    let mut steps = vec![format!("volume replaced in {:.1} s", start.elapsed().as_secs_f64())];
    for (step, patch, members) in [
        (
            "flag changed",
            r#"{"spec":{"options":{"snapshotCount":5000},"updateStrategy":{"minReadySeconds":2}}}"#,
            3,
        ),
        ("3 -> 5", r#"{"spec":{"replicas":5}}"#, 5),
        ("5 -> 3", r#"{"spec":{"replicas":3}}"#, 3),
    ] {
        start = Instant::now();
        cluster.patch(patch).await?;
        let pods = cluster.wait_settled(members, Duration::from_secs(240)).await?;
        let has_flag = |arguments: &[String]| arguments.iter().any(|argument| argument == "--snapshot-count=5000");
        if !pods.iter().all(|pod| has_flag(&pod.arguments)) {
            bail!("a member does not have the new flag: {pods:?}");
        }
        steps.push(format!("{step} in {:.1} s", start.elapsed().as_secs_f64()));
    }
    let hash = cluster.member_access().await?.check_equal_hashes().await?;
    k8s.delete_namespace(namespace).await?;
    let available = cluster.time_to_available.unwrap_or_default().as_secs_f64();
    Ok(format!(
        "etcd {version}, Available in {available:.1} s, {}; hash {hash}",
        steps.join(", ")
    ))
}

/// An upgrade by one minor version under load.
pub async fn upgrade(k8s: &Kubernetes, n: usize) -> anyhow::Result<Repair> {
    // The image of the old version exists only if this program does.
    k8s.program("etcd-3.6")?;
    let namespace = &format!("e2e-version-{n}");
    let cluster = Cluster::create(k8s, namespace, "older", &manifest("older", "3.6.8"), 3).await?;
    let target = Target::Fixed(cluster.access().await?);
    let load = Load::start(target, "version/", Duration::from_millis(10))?;
    load.wait_for_write(TIMEOUT).await.context("the writer cannot start")?;
    let patch = r#"{"spec":{"version":"3.7.3","image":"localhost/etcd:3.7.3","updateStrategy":{"minReadySeconds":2}}}"#;
    let rollout = roll_out(&cluster, &load, patch, |pod| pod.image == "localhost/etcd:3.7.3").await?;
    until(TIMEOUT, "the status has the new version", || async {
        match cluster.object().await?["status"]["version"].as_str() {
            Some("3.7.3") => Ok(()),
            version => bail!("{version:?}"),
        }
    })
    .await?;
    let writes = load.stop().await.check(&cluster.access().await?).await?;
    let hash = cluster.member_access().await?.check_equal_hashes().await?;
    k8s.delete_namespace(namespace).await?;
    Ok(Repair {
        description: format!("3.6.8 -> 3.7.3: {writes}; hash {hash}; {}", rollout.description),
        ..rollout
    })
}

/// From etcd to our server on the same volumes, and to etcd's previous minor version, under load.
pub async fn change(k8s: &Kubernetes) -> anyhow::Result<String> {
    k8s.program("etcd-3.6")?;
    let namespace = "e2e-engine";
    let cluster = Cluster::create(k8s, namespace, "changing", &manifest("changing", "3.7.3"), 3).await?;
    let target = Target::Fixed(cluster.access().await?);
    let load = Load::start(target, "engine/", Duration::from_millis(10))?;
    load.wait_for_write(TIMEOUT).await.context("the writer cannot start")?;
    let mut steps = Vec::new();
    for (server, image, patch) in [
        (
            "quorate",
            "quorate-server",
            r#"{"spec":{"engine":"quorate","version":null,"image":null,"updateStrategy":{"minReadySeconds":2}}}"#,
        ),
        (
            "etcd 3.6.8",
            "localhost/etcd:3.6.8",
            r#"{"spec":{"engine":"etcd","version":"3.6.8","image":"localhost/etcd:3.6.8"}}"#,
        ),
    ] {
        let rollout = roll_out(&cluster, &load, patch, |pod| pod.image.contains(image)).await;
        let rollout = rollout.with_context(|| format!("change to {server}"))?;
        steps.push(format!("{server}: {}", rollout.description));
    }
    let writes = load.stop().await.check(&cluster.access().await?).await?;
    let hash = cluster.member_access().await?.check_equal_hashes().await?;
    k8s.delete_namespace(namespace).await?;
    Ok(format!("{}; {writes}; hash {hash}", steps.join("; ")))
}
