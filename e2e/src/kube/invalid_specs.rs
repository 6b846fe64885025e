//! Specs that are accepted but cannot be carried out: the status reports the cause, and a corrected spec fixes the cluster.

use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use super::maintenance::events;
use crate::harness::wait::until;
use anyhow::{Context, bail, ensure};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);
const IMAGE_ERRORS: &[&str] = &["ErrImagePull", "ImagePullBackOff"];

/// A cluster with one member; `spec` has further lines, indented by two spaces.
pub fn small_cluster(name: &str, spec: &str) -> String {
    format!(
        "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: {name}}}\nspec:\n  replicas: 1\n  \
         options: {{quotaBackendBytes: 512Mi}}\n  deletionPolicy: Delete\n{spec}"
    )
}

pub const SMALL: &str = "  storage: {size: 1Gi}\n  resources: {requests: {cpu: 20m, memory: 64Mi}}\n";

/// Waits until the plan, a member or a condition contains one of the texts.
pub async fn wait_reported(cluster: &Cluster, texts: &[&str], timeout: Duration) -> anyhow::Result<String> {
    let description = format!("the status of {} contains one of {texts:?}", cluster.name);
    until(timeout, &description, || async {
        let status = cluster.object().await?["status"].clone();
        let mut lines = vec![
            format!("{} {}", status["plan"]["nextAction"], status["plan"]["blockedBy"]),
            format!("{}", status["members"]),
        ];
        let conditions = status["conditions"].as_array().cloned().unwrap_or_default();
        lines.extend(conditions.iter().map(|condition| condition["message"].to_string()));
        let mut matching = lines
            .into_iter()
            .filter(|line| texts.iter().any(|text| line.contains(text)));
        matching.next().with_context(|| format!("{status}"))
    })
    .await
}

/// An image, a storage class and a size that do not exist, in a new cluster and in one with data.
pub async fn bad_specs(k8s: &Kubernetes) -> anyhow::Result<String> {
    struct BadSpec {
        name: &'static str,
        bad: String,
        good: String,
        errors: &'static [&'static str],
    }
    let namespace = "e2e-bad";
    k8s.create_restricted_namespace(namespace).await?;
    let missing_image = format!("{SMALL}  image: localhost/absent:1\n");
    let specs = [
        BadSpec {
            name: "no-image",
            bad: missing_image.clone(),
            good: SMALL.to_owned(),
            errors: IMAGE_ERRORS,
        },
        BadSpec {
            name: "no-class",
            bad: SMALL.replace("1Gi}", "1Gi, storageClassName: absent}"),
            good: SMALL.replace("1Gi}", "1Gi, storageClassName: standard}"),
            errors: &["StorageClass \\\"absent\\\" does not exist"],
        },
        BadSpec {
            name: "too-big",
            bad: SMALL.replace("20m", "'1000'"),
            good: SMALL.to_owned(),
            errors: &["Insufficient cpu"],
        },
    ];
    for spec in &specs {
        k8s.apply(namespace, &small_cluster(spec.name, &spec.bad)).await?;
    }
    until(TIMEOUT, "an event names the missing StorageClass", || async {
        let events = events(&Cluster::new(k8s, namespace, "no-class")).await?;
        let warning = events.iter().position(|(_, note)| note.starts_with("StorageClass"));
        warning.with_context(|| format!("{events:?}"))
    })
    .await?;
    let mut fixed = Vec::new();
    for spec in &specs {
        let cluster = Cluster::new(k8s, namespace, spec.name);
        wait_reported(&cluster, spec.errors, TIMEOUT).await?;
        let start = Instant::now();
        k8s.apply(namespace, &small_cluster(spec.name, &spec.good)).await?;
        cluster.wait_settled(1, TIMEOUT).await?;
        fixed.push(format!("{} in {:.1} s", spec.name, start.elapsed().as_secs_f64()));
    }
    // In a running cluster the trial of the image fails.
    let cluster = Cluster::new(k8s, namespace, "no-image");
    let mut client = cluster.access().await?.client().await?;
    client.put("kept", "yes", None).await?;
    k8s.apply(namespace, &small_cluster("no-image", &missing_image)).await?;
    wait_reported(&cluster, IMAGE_ERRORS, TIMEOUT).await?;
    let start = Instant::now();
    k8s.apply(namespace, &small_cluster("no-image", SMALL)).await?;
    cluster.wait_settled(1, TIMEOUT).await?;
    let mut client = cluster.access().await?.client().await?;
    ensure!(client.get("kept", None).await?.count() == 1, "a key was lost");
    fixed.push(format!("a running cluster in {:.1} s", start.elapsed().as_secs_f64()));
    k8s.delete_namespace(namespace).await?;
    Ok(format!("fixed: {}", fixed.join(", ")))
}

/// A cluster without an image, and one without a quorum and with manual recovery, do not keep a new cluster from becoming
/// Available.
pub async fn unhealthy_neighbors(k8s: &Kubernetes) -> anyhow::Result<String> {
    let seconds = |cluster: &Cluster| cluster.time_to_available.unwrap_or_default().as_secs_f64();
    let alone = Cluster::quick_start(k8s, "e2e-alone").await?;
    let arguments = ["delete", "namespace", &alone.namespace, "--timeout=110s"];
    k8s.run_tool("kubectl", &arguments, TIMEOUT).await?.success()?;
    let namespace = "e2e-unhealthy";
    let three_members =
        |name: &str, spec: &str| small_cluster(name, &format!("{SMALL}{spec}")).replace("replicas: 1", "replicas: 3");
    let manual = three_members("lost", "  repair: {mode: Manual}\n  recovery: {mode: Manual}\n");
    let lost = Cluster::create(k8s, namespace, "lost", &manual, 3).await?;
    let pods = lost.pods().await?;
    for kind in ["pvc", "pods"] {
        let (first, second) = (&pods[0].name, &pods[1].name);
        k8s.kubectl(&["-n", namespace, "delete", kind, first, second, "--wait=false"])
            .await?;
    }
    k8s.apply(namespace, &three_members("absent", "  image: localhost/absent:1\n"))
        .await?;
    wait_reported(&lost, &["because recovery.mode is Manual"], TIMEOUT).await?;
    let absent = Cluster::new(k8s, namespace, "absent");
    wait_reported(&absent, IMAGE_ERRORS, TIMEOUT).await?;
    let neighbor = Cluster::quick_start(k8s, "e2e-neighbor").await?;
    for cluster in [&lost, &absent] {
        let object = cluster.object().await?;
        if Cluster::condition(&object, "Available").as_deref() == Some("True") {
            bail!("{} is Available: {}", cluster.name, object["status"]);
        }
    }
    k8s.kubectl(&["delete", "namespace", namespace, &neighbor.namespace, "--wait=false"])
        .await?;
    let (before, after) = (seconds(&alone), seconds(&neighbor));
    Ok(format!(
        "Available after {after:.1} s, {before:.1} s without neighbors: ratio {:.2}",
        after / before
    ))
}

/// Volumes are expanded without a restart if their class allows that. Otherwise the status reports the remedy.
pub async fn volumes_grow(k8s: &Kubernetes) -> anyhow::Result<String> {
    let namespace = "e2e-grow";
    let class = "apiVersion: storage.k8s.io/v1\nkind: StorageClass\nmetadata: {name: growing}\n\
                 provisioner: rancher.io/local-path\nvolumeBindingMode: WaitForFirstConsumer\nallowVolumeExpansion: true\n";
    k8s.apply("default", class).await?;
    // Otherwise the quota follows the size, and the members restart with it.
    let small = format!("{SMALL}  options: {{quotaBackendBytes: 512Mi}}\n");
    let specs = [
        ("expandable", small.replace("1Gi}", "1Gi, storageClassName: growing}")),
        ("fixed", small),
    ];
    k8s.create_restricted_namespace(namespace).await?;
    for (name, spec) in &specs {
        k8s.apply(namespace, &small_cluster(name, spec)).await?;
    }
    let mut pods = Vec::new();
    for (name, _) in &specs {
        pods.extend(Cluster::new(k8s, namespace, name).wait_settled(1, TIMEOUT).await?);
    }
    let start = Instant::now();
    for (name, spec) in &specs {
        k8s.apply(namespace, &small_cluster(name, &spec.replace("1Gi", "2Gi")))
            .await?;
    }
    let requested_size = async |claim: &str| {
        let claim = k8s.get(&["-n", namespace, "pvc", claim]).await?;
        anyhow::Ok(claim["spec"]["resources"]["requests"]["storage"].clone())
    };
    until(TIMEOUT, "the volume is expanded", || async {
        let size = requested_size(&pods[0].name).await?;
        if size == "2Gi" { Ok(()) } else { bail!("{size}") }
    })
    .await?;
    let expanded = start.elapsed().as_secs_f64();
    let fixed = Cluster::new(k8s, namespace, "fixed");
    wait_reported(&fixed, &["allowVolumeExpansion: true"], TIMEOUT).await?;
    // It keeps serving, and is expanded once its class allows that.
    fixed.access().await?.revision().await?;
    let allow_expansion = async |allow: bool| {
        let patch = format!(r#"{{"allowVolumeExpansion":{allow}}}"#);
        k8s.kubectl(&["patch", "storageclass", "standard", "-p", &patch]).await
    };
    allow_expansion(true).await?;
    let after = fixed.wait_settled(1, TIMEOUT).await;
    allow_expansion(false).await?;
    let after = after?;
    let size = requested_size(&pods[1].name).await?;
    if size != "2Gi" || after[0].uid != pods[1].uid || after[0].restarts != 0 {
        bail!("{size}; {pods:?}, then {after:?}");
    }
    // This provisioner accepts a larger size, but no volume grows: like a driver that waits until it is detached.
    fixed.access().await?.client().await?.put("kept", "value", None).await?;
    let replace = specs[1].1.replace("1Gi}", "2Gi, expansion: Replace}");
    let start = Instant::now();
    k8s.apply(namespace, &small_cluster("fixed", &replace)).await?;
    until(TIMEOUT, "the member has a new volume", || async {
        let member = &fixed.wait_settled(1, TIMEOUT).await?[0].name;
        let claim = k8s.get(&["-n", namespace, "pvc", member]).await?;
        let size = &claim["status"]["capacity"]["storage"];
        let keys = fixed.access().await?.client().await?.get("kept", None).await?.count();
        if size != "2Gi" || keys != 1 {
            bail!("{member} has {size} and {keys} keys");
        }
        Ok(())
    })
    .await?;
    let replaced = start.elapsed().as_secs_f64();
    k8s.delete_namespace(namespace).await?;
    k8s.kubectl(&["delete", "storageclass", "growing"]).await?;
    Ok(format!(
        "expanded after {expanded:.1} s without a restart; the other one after its class was changed; replaced in {replaced:.0} s"
    ))
}

/// A member is not stopped for a rollout while a ResourceQuota would refuse its new pod.
pub async fn resource_quota(k8s: &Kubernetes) -> anyhow::Result<String> {
    let namespace = "e2e-quota";
    let cluster = Cluster::create(k8s, namespace, "db", &small_cluster("db", SMALL), 1).await?;
    let before = cluster.wait_settled(1, TIMEOUT).await?;
    k8s.kubectl(&["-n", namespace, "create", "quota", "cpu", "--hard=limits.cpu=10"])
        .await?;
    // It is enforced once it has a status.
    k8s.kubectl(&[
        "-n",
        namespace,
        "wait",
        "quota/cpu",
        "--for=jsonpath={.status.hard.limits\\.cpu}=10",
    ])
    .await?;
    cluster
        .patch(r#"{"spec":{"options":{"heartbeatInterval":"150ms"}}}"#)
        .await?;
    wait_reported(&cluster, &["limits.cpu"], TIMEOUT).await?;
    let during = cluster.pods().await?;
    ensure!(during == before, "{before:?}, then {during:?}");
    k8s.kubectl(&["-n", namespace, "delete", "quota", "cpu"]).await?;
    if cluster.wait_settled(1, TIMEOUT).await?[0].uid == before[0].uid {
        bail!("the member was not restarted after the quota was deleted");
    }
    k8s.delete_namespace(namespace).await?;
    Ok("the member kept running, and the status named the quota".to_owned())
}
