//! Members whose syncs never return, while their processes still respond.

use super::cluster::{Cluster, Pod};
use super::engine_etcd;
use super::kubernetes::Kubernetes;
use super::node_loss::wait_replaced;
use super::repair::pid_of;
use crate::harness::load::{Load, Target};
use crate::harness::process::BackgroundProcess;
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;

const MANIFEST: &str = "apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {name: ours}
spec:
  replicas: 3
  resources: {requests: {cpu: 20m, memory: 64Mi}}
";

pub async fn both_engines(k8s: &Kubernetes) -> anyhow::Result<String> {
    let manifest = engine_etcd::manifest("upstream", "3.7.3");
    let (ours, upstream) = tokio::join!(in_turn(k8s, "ours", MANIFEST), in_turn(k8s, "upstream", &manifest));
    Ok(format!(
        "Quorate: {}; etcd: {}",
        ours.context("Quorate")?,
        upstream.context("etcd")?
    ))
}

/// The syncs hang until the returned process is dropped.
fn hang_syncs(member: &Pod, log: &Path) -> anyhow::Result<BackgroundProcess> {
    let mut command = Command::new("strace");
    command.args(["-f", "-e", "trace=fsync,fdatasync", "-p", &pid_of(member)?.to_string()]);
    command.args(["-e", "inject=fsync,fdatasync:delay_enter=900s"]);
    BackgroundProcess::start(command, log)
}

async fn in_turn(k8s: &Kubernetes, name: &str, manifest: &str) -> anyhow::Result<String> {
    let cluster = Cluster::create(k8s, &format!("e2e-hung-{name}"), name, manifest, 3).await?;
    cluster.patch(r#"{"spec":{"repair":{"after":"30s"}}}"#).await?;
    let id = cluster.object().await?["status"]["clusterID"].take();
    let access = cluster.access().await?;
    let target = Target::Fixed(access.clone());
    let load = Load::start(target, "load/", Duration::from_millis(50))?;
    let logs = tempfile::tempdir()?;
    let mut durations = Vec::new();
    for member in cluster.pods().await? {
        let hang = hang_syncs(&member, &logs.path().join(&member.name))?;
        load.reset();
        let replaced = wait_replaced(&cluster, &load, &member.name).await;
        durations.push(replaced.with_context(|| format!("while {} hangs: {}", member.name, hang.log_tail(3)))?);
        // The process cannot be killed, so its pod stays. That must not delay the next repair.
        let is_retired = || async {
            let status = cluster.object().await?["status"].take();
            let mut members = status["members"].as_array().into_iter().flatten();
            ensure!(
                members.all(|listed| listed["name"] != member.name),
                "{}",
                status["plan"]
            );
            Ok(())
        };
        until(Duration::from_secs(180), "the member is retired", is_retired).await?;
        drop(hang);
        cluster.wait_settled(3, Duration::from_secs(180)).await?;
    }
    ensure!(
        cluster.object().await?["status"]["clusterID"] == id,
        "the quorum was lost and recovered"
    );
    let writes = load.stop().await.check(&access).await?;
    k8s.delete_namespace(&cluster.namespace).await?;
    Ok(format!("three healthy voters again after {durations:.0?}; {writes}"))
}
