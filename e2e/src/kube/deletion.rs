//! Deletion of clusters and namespaces, and objects that the operator must not touch.

use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use crate::harness::wait::until;
use anyhow::{Context, bail, ensure};
use serde_json::Value;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);

fn manifest(name: &str, deletion_policy: &str) -> String {
    format!(
        "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata:\n  name: {name}\nspec:\n  replicas: 1\n  \
         storage: {{size: 1Gi}}\n  options: {{quotaBackendBytes: 512Mi}}\n  deletionPolicy: {deletion_policy}\n  \
         resources: {{requests: {{cpu: 20m, memory: 64Mi}}}}\n"
    )
}

async fn put(cluster: &Cluster, value: &str) -> anyhow::Result<()> {
    let mut client = cluster.access().await?.client().await?;
    client.put("mark", value, None).await.map(drop).context("a write")
}

async fn count_volumes(cluster: &Cluster) -> anyhow::Result<usize> {
    let selector = format!("quorate.dev/cluster={}", cluster.name);
    let list = cluster
        .k8s
        .list(&["-n", &cluster.namespace, "pvc", "-l", &selector])
        .await?;
    Ok(list
        .iter()
        .filter(|claim| claim["metadata"]["deletionTimestamp"].is_null())
        .count())
}

async fn delete(cluster: &Cluster) -> anyhow::Result<()> {
    let name = format!("etcd/{}", cluster.name);
    let arguments = ["-n", &cluster.namespace, "delete", &name, "--timeout=110s"];
    let output = cluster.k8s.run_tool("kubectl", &arguments, TIMEOUT).await?;
    output.success().map(drop)
}

/// Objects of another owner with the labels of ours are neither changed nor deleted, nor taken for members.
pub async fn foreign_objects(cluster: &Cluster) -> anyhow::Result<String> {
    let labels = format!(
        "{{app.kubernetes.io/name: etcd, app.kubernetes.io/managed-by: quorate, app.kubernetes.io/instance: {0}, \
         quorate.dev/cluster: {0}, quorate.dev/role: member, quorate.dev/member: foreign}}",
        cluster.name
    );
    let text = format!(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: foreign, labels: {labels}}}\ndata: {{a: b}}\n---\n\
         apiVersion: v1\nkind: Secret\nmetadata: {{name: foreign-tls, labels: {labels}}}\nstringData: {{a: b}}\n---\n\
         apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {{name: foreign, labels: {labels}}}\n\
         spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}\n---\n\
         apiVersion: v1\nkind: Pod\nmetadata: {{name: foreign, labels: {labels}}}\nspec:\n  \
         securityContext: {{runAsNonRoot: true, runAsUser: 1000, seccompProfile: {{type: RuntimeDefault}}}}\n  \
         containers: [{{name: sleep, image: 'localhost/busybox:1', imagePullPolicy: Never, command: [sleep, '3600'], \
         securityContext: {{allowPrivilegeEscalation: false, capabilities: {{drop: [ALL]}}}}}}]\n"
    );
    cluster.k8s.apply(&cluster.namespace, &text).await?;
    let kinds = ["configmap/foreign", "secret/foreign-tls", "pvc/foreign", "pod/foreign"];
    let read_metadata = || async {
        let mut objects = Vec::new();
        for kind in kinds {
            let object = cluster.k8s.get(&["-n", &cluster.namespace, kind]).await?;
            let metadata = &object["metadata"];
            let fields: Vec<&Value> = vec![
                &metadata["uid"],
                &metadata["labels"],
                &metadata["annotations"],
                &metadata["ownerReferences"],
                &metadata["deletionTimestamp"],
            ];
            objects.push(serde_json::to_string(&fields)?);
        }
        anyhow::Ok(objects)
    };
    let before = read_metadata().await?;
    // Make the operator reconcile.
    cluster
        .patch(r#"{"spec":{"service":{"client":{"annotations":{"example.org/touched":"yes"}}}}}"#)
        .await?;
    tokio::time::sleep(Duration::from_secs(20)).await;
    let after = read_metadata().await?;
    let object = cluster.object().await?;
    let members = object["status"]["members"].as_array().cloned().unwrap_or_default();
    for kind in kinds {
        cluster
            .k8s
            .kubectl(&["-n", &cluster.namespace, "delete", kind, "--wait=false"])
            .await?;
    }
    ensure!(before == after, "before {before:?}, after {after:?}");
    if members.iter().any(|member| member["name"] == "foreign") || members.len() != 3 {
        bail!("a foreign pod is taken for a member: {members:?}");
    }
    Ok(format!("{} objects are unchanged", kinds.len()))
}

/// A cluster that is created again after its namespace was deleted has a new id and no keys.
pub async fn namespace_deleted(k8s: &Kubernetes) -> anyhow::Result<String> {
    let namespace = "e2e-again";
    let manifest = manifest("again", "Retain");
    let cluster = Cluster::create(k8s, namespace, "again", &manifest, 1).await?;
    put(&cluster, "first").await?;
    let old = cluster.object().await?["status"]["clusterID"].clone();
    let start = Instant::now();
    let arguments = ["delete", "namespace", namespace, "--timeout=110s"];
    k8s.run_tool("kubectl", &arguments, TIMEOUT).await?.success()?;
    let deleted = start.elapsed().as_secs_f64();
    let cluster = Cluster::create(k8s, namespace, "again", &manifest, 1).await?;
    let new = cluster.object().await?["status"]["clusterID"].clone();
    let mut client = cluster.access().await?.client().await?;
    let keys = client.get("mark", None).await?.count();
    if old == new || keys != 0 {
        bail!("cluster id {old}, then {new}; {keys} keys of the old cluster");
    }
    put(&cluster, "second").await?;
    k8s.delete_namespace(namespace).await?;
    Ok(format!(
        "deleted in {deleted:.1} s; a new cluster id and an empty key space"
    ))
}

/// Retain keeps volumes, Delete deletes them, and SnapshotThenDelete waits for a backup.
pub async fn deletion_policies(k8s: &Kubernetes) -> anyhow::Result<String> {
    let namespace = "e2e-deleted";
    let kept = Cluster::create(k8s, namespace, "kept", &manifest("kept", "Retain"), 1).await?;
    put(&kept, "kept").await?;
    delete(&kept).await?;
    let left = count_volumes(&kept).await?;
    ensure!(left == 1, "deletionPolicy Retain left {left} volumes");
    let gone = Cluster::create(k8s, namespace, "gone", &manifest("gone", "Delete"), 1).await?;
    put(&gone, "gone").await?;
    delete(&gone).await?;
    until(TIMEOUT, "deletionPolicy Delete deletes the volume", || async {
        match count_volumes(&gone).await? {
            0 => Ok(()),
            n => bail!("{n} volumes are left"),
        }
    })
    .await?;
    // Without an EtcdBackup the final backup has no destination. The deletion waits, and reports that.
    let last = Cluster::create(k8s, namespace, "last", &manifest("last", "SnapshotThenDelete"), 1).await?;
    put(&last, "last").await?;
    k8s.kubectl(&["-n", namespace, "delete", "etcd/last", "--wait=false"])
        .await?;
    let blocked = until(TIMEOUT, "the deletion reports what it waits for", || async {
        let object = last.object().await.context("it was deleted without a snapshot")?;
        let plan = &object["status"]["plan"];
        let text = format!("{} {}", plan["nextAction"], plan["blockedBy"]).to_lowercase();
        ensure!(text.contains("backup") || text.contains("snapshot"), "{plan}");
        Ok(text)
    })
    .await?;
    if count_volumes(&last).await? != 1 {
        bail!("the volume was deleted before there was a backup");
    }
    put(&last, "meanwhile").await?;
    last.patch(r#"{"spec":{"deletionPolicy":"Delete"}}"#).await?;
    until(TIMEOUT, "the cluster is deleted", || async {
        match last.object().await {
            Err(_) => Ok(()),
            Ok(object) => bail!("{}", object["status"]["plan"]),
        }
    })
    .await?;
    k8s.delete_namespace(namespace).await?;
    Ok(format!(
        "Retain, Delete, and SnapshotThenDelete, which waits: {blocked}"
    ))
}
