//! Edits that pass validation and cannot work. The operator has no code for any of them.

use super::cluster::{Cluster, find_condition};
use super::invalid_specs::SMALL;
use super::kubernetes::Kubernetes;
use crate::harness::load::{Load, Target};
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(300);

fn edits() -> [(&'static str, Value); 10] {
    let pod = |spec: Value| json!({"podTemplate": {"spec": spec}});
    let flag = |name: &str, value: &str| json!({"extraArgs": {name: value}});
    let user = json!({"runAsUser": 1234, "runAsGroup": 1234, "runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}});
    let beside_nothing =
        json!([{"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "absent"}}}]);
    let mut profile = json!({"runAsUser": 65532, "runAsGroup": 65532, "fsGroup": 65532, "runAsNonRoot": true});
    profile["seccompProfile"] = json!({"type": "Localhost", "localhostProfile": "absent.json"});
    [
        ("another user", pod(json!({"securityContext": user}))),
        (
            "an impossible pod affinity",
            pod(
                json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": beside_nothing}}}),
            ),
        ),
        (
            "too little memory",
            json!({"resources": {"requests": {"memory": "4Mi"}, "limits": {"memory": "4Mi"}}}),
        ),
        ("a flag without its unit", flag("watch-progress-notify-interval", "5")),
        ("an unknown cipher suite", flag("cipher-suites", "TLS_NONE")),
        ("a log file on the read-only root", flag("log-outputs", "/etcd.log")),
        (
            "a seccomp profile that no node has",
            pod(json!({"securityContext": profile})),
        ),
        ("an unknown feature gate", flag("feature-gates", "Absent=true")),
        (
            "contradictory TLS versions",
            json!({"extraArgs": {"tls-min-version": "TLS1.3", "tls-max-version": "TLS1.2"}}),
        ),
        (
            "a node pool that does not exist",
            pod(json!({"nodeSelector": {"pool": "absent"}})),
        ),
    ]
}

pub async fn fall_back(k8s: &Kubernetes) -> anyhow::Result<String> {
    let (one, three) = tokio::try_join!(try_edits(k8s, 1), try_edits(k8s, 3))?;
    Ok(format!("one member: {one}; three members: {three}"))
}

async fn try_edits(k8s: &Kubernetes, members: usize) -> anyhow::Result<String> {
    let manifest = format!(
        "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: db}}\nspec:\n  replicas: {members}\n  \
         repair: {{after: 30s}}\n{SMALL}"
    );
    let cluster = Cluster::create(k8s, &format!("e2e-edits-{members}"), "db", &manifest, members).await?;
    fill_index(&cluster).await?;
    let load = Load::start(
        Target::Fixed(cluster.access().await?),
        "edits/",
        Duration::from_millis(100),
    )?;
    let before = ready_members(&cluster).await?;
    for (what, edit) in edits() {
        load.wait_for_write(TIMEOUT).await?;
        load.reset();
        cluster.patch(&json!({"spec": edit}).to_string()).await?;
        let message = until(TIMEOUT, what, || check_undone(&cluster, &before)).await?;
        ensure!(!message.contains("is invalid"), "{what} fails validation: {message}");
        load.wait_for_write(TIMEOUT).await?;
        if members > 1 {
            load.check_no_failures().context(what)?;
        }
        println!(
            "    replicas {members}, {what}: longest gap {:.1?}; {message}",
            load.longest_gap()
        );
        let revert = json!({"podTemplate": null, "extraArgs": null, "resources": {"requests": {"memory": "64Mi"}, "limits": null}});
        cluster.patch(&json!({"spec": revert}).to_string()).await?;
        cluster.wait_settled(members, TIMEOUT).await?;
    }
    let writes = load.stop().await.check(&cluster.access().await?).await?;
    k8s.delete_namespace(&cluster.namespace).await?;
    Ok(writes)
}

/// An empty member can run within the smallest valid memory limit. Keys are kept in memory, so these need twice that limit.
async fn fill_index(cluster: &Cluster) -> anyhow::Result<()> {
    let mut client = cluster.access().await?.client().await?;
    for number in 0..128 {
        let key = format!("long/{number}/{}", "k".repeat(64 << 10));
        client.put(key, "", None).await?;
    }
    Ok(())
}

async fn ready_members(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    Ok(cluster
        .pods()
        .await?
        .into_iter()
        .filter(|pod| pod.ready)
        .map(|pod| pod.name)
        .collect())
}

/// The same members serve, and the status reports the failure. Returns its message.
async fn check_undone(cluster: &Cluster, members: &[String]) -> anyhow::Result<String> {
    let object = cluster.object().await?;
    let status = &object["status"];
    let condition = |kind| find_condition(&object, kind).unwrap_or(&Value::Null);
    let is_reported = status["observedGeneration"] == object["metadata"]["generation"]
        && condition("Stalled")["status"] == "True"
        && condition("Available")["status"] == "True"
        && condition("Ready")["status"] == "False";
    ensure!(
        is_reported && ready_members(cluster).await? == members,
        "{}",
        status["plan"]
    );
    Ok(condition("Stalled")["message"].to_string())
}
