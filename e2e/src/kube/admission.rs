//! Clusters in namespaces whose admission changes or restricts pods. The policies are in e2e/kube/admission.

use super::cluster::{Cluster, count_prefix};
use super::kubernetes::Kubernetes;
use super::s3::{BUCKET, S3Server, backup, create_secrets, wait_verified};
use super::{backup as backups, quorum_loss};
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use serde_json::Value;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(180);
const SIDECAR: &str = "added-proxy";
const KEYS: i64 = 100;

/// A pod that meets the restricted Pod Security Standard, with the operator's default user.
const PROBE: &str = "{apiVersion: v1, kind: Pod, metadata: {name: probe}, spec: {securityContext: {runAsNonRoot: true, runAsUser: 65532, \
    fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}, containers: [{name: probe, image: 'localhost/pause:1', securityContext: \
    {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}}]}}";

/// Applies a policy and creates its namespace. Waits until the output of a dry run of a pod contains `effect`.
async fn enforce(k8s: &Kubernetes, policy: &str, effect: &str) -> anyhow::Result<String> {
    let namespace = format!("e2e-{policy}");
    let manifest = std::fs::read_to_string(k8s.file(&format!("e2e/kube/admission/{policy}.yaml")))?;
    k8s.apply("default", &manifest).await?;
    k8s.create_restricted_namespace(&namespace).await?;
    let probe = tempfile::NamedTempFile::with_suffix(".yaml")?;
    std::fs::write(&probe, format!("---\n{PROBE}"))?;
    let path = probe.path().to_string_lossy();
    let create = ["-n", &namespace, "create", "--dry-run=server", "-o=json", "-f", &path];
    until(Duration::from_secs(30), "the policy is in effect", || async {
        let output = k8s.run_tool("kubectl", &create, Duration::from_secs(30)).await?;
        ensure!(
            output.stdout.contains(effect) || output.stderr.contains(effect),
            "{output:?}"
        );
        Ok(())
    })
    .await?;
    Ok(namespace)
}

async fn member_pods(cluster: &Cluster) -> anyhow::Result<Vec<Value>> {
    let selector = format!("quorate.dev/cluster={},quorate.dev/role=member", cluster.name);
    cluster
        .k8s
        .list(&["-n", &cluster.namespace, "pods", "-l", &selector])
        .await
}

/// Changes the CPU request, and waits until the kubelets have applied it to the members' own containers.
async fn change_resources(cluster: &Cluster) -> anyhow::Result<String> {
    let (before, start) = (cluster.pods().await?, Instant::now());
    let patch =
        r#"{"spec":{"resources":{"requests":{"cpu":"150m","memory":"512Mi"}},"updateStrategy":{"minReadySeconds":2}}}"#;
    cluster.patch(patch).await?;
    let probe = || async {
        for pod in member_pods(cluster).await? {
            // A kubelet that cannot resize containers reports no resources, and runs those of the spec.
            let lists = [&pod["status"]["containerStatuses"], &pod["spec"]["containers"]];
            let mut containers = lists.into_iter().filter_map(Value::as_array).flatten();
            let member = containers
                .find(|container| container["name"] == "etcd" && !container["resources"].is_null())
                .context("no resources")?;
            ensure!(
                member["resources"]["requests"]["cpu"] == "150m",
                "{}",
                member["resources"]
            );
        }
        Ok(())
    };
    until(TIMEOUT, "all members have the new requests", probe).await?;
    let after = cluster.wait_settled(before.len(), TIMEOUT).await?;
    let kept = after
        .iter()
        .filter(|pod| before.iter().any(|old| old.uid == pod.uid))
        .count();
    Ok(format!(
        "resources after {:.1} s, {kept} pods kept",
        start.elapsed().as_secs_f64()
    ))
}

/// Takes a backup and restores it into a new cluster. No pod of a job may be left.
async fn back_up_and_restore(cluster: &Cluster) -> anyhow::Result<String> {
    let (k8s, namespace) = (&cluster.k8s, cluster.namespace.as_str());
    let mut client = cluster.access().await?.client().await?;
    for number in 0..KEYS {
        client.put(format!("saved/{number}"), "x", None).await?;
    }
    let s3 = S3Server::start(k8s).await?;
    create_secrets(k8s, namespace).await?;
    let start = Instant::now();
    k8s.apply(
        namespace,
        &backup("once", &cluster.name, &s3.destination(BUCKET, "s3", ""), ""),
    )
    .await?;
    wait_verified(k8s, namespace, "once", TIMEOUT).await?;
    let backed_up = start.elapsed().as_secs_f64();

    let (restored, duration) = backups::restore(cluster, "restored", "once", "sealing").await?;
    let count = || async {
        let mut client = restored.access().await?.client().await?;
        Ok(client.get("saved/", Some(count_prefix())).await?.count())
    };
    let keys = until(TIMEOUT, "the restored cluster serves", count).await?;
    ensure!(keys == KEYS, "{keys} of {KEYS} keys were restored");
    k8s.kubectl(&["-n", namespace, "delete", "etcd", "restored", "--wait=false"])
        .await?;
    wait_for_no_jobs(cluster).await?;
    s3.stop().await?;
    Ok(format!(
        "backup after {backed_up:.1} s; restore after {:.1} s",
        duration.as_secs_f64()
    ))
}

async fn wait_for_no_jobs(cluster: &Cluster) -> anyhow::Result<()> {
    let probe = || async {
        let list = [
            "-n",
            &cluster.namespace,
            "get",
            "pods",
            "-l",
            "quorate.dev/role!=member",
            "-o=name",
        ];
        let left = cluster.k8s.kubectl(&list).await?;
        ensure!(left.trim().is_empty(), "{left}");
        Ok(())
    };
    until(TIMEOUT, "the pods of all jobs are deleted", probe).await
}

/// With a sidecar at index 0 that never exits, a resource change, a backup, a restore and a quorum recovery finish.
pub async fn sidecars(k8s: &Kubernetes) -> anyhow::Result<String> {
    let namespace = enforce(k8s, "sidecars", SIDECAR).await?;
    let cluster = Cluster::quick_start(k8s, &namespace).await?;
    for pod in member_pods(&cluster).await? {
        ensure!(
            pod["spec"]["containers"][0]["name"] == SIDECAR,
            "no sidecar: {}",
            pod["spec"]
        );
    }
    let resized = change_resources(&cluster).await?;
    let restored = back_up_and_restore(&cluster).await?;
    let recovered = quorum_loss::recover_from_empty_volumes(&cluster).await?;
    wait_for_no_jobs(&cluster).await?;
    k8s.delete_namespace(&namespace).await?;
    Ok(format!("{resized}; {restored}; quorum recovery: {recovered}"))
}

/// Members, backups and restores run as the user that their namespace assigns.
pub async fn assigned_users(k8s: &Kubernetes) -> anyhow::Result<String> {
    let namespace = enforce(k8s, "assigned-users", "security context constraint").await?;
    let range = "openshift.io/sa.scc.uid-range=1000660000/10000";
    k8s.kubectl(&["annotate", "--overwrite", "namespace", &namespace, range])
        .await?;
    let manifest = "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {name: db}\nspec: {replicas: 1}\n";
    let cluster = Cluster::create(k8s, &namespace, "db", manifest, 1).await?;
    let resized = change_resources(&cluster).await?;
    let restored = back_up_and_restore(&cluster).await?;
    k8s.delete_namespace(&namespace).await?;
    Ok(format!("{resized}; {restored}"))
}
