//! A release like those of Bitnami's chart is taken over under load. The commands are read from docs/bitnami.md.

use super::adoption::{Stages, check};
use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use crate::harness::access::Access;
use crate::harness::load::{Load, Target};
use crate::harness::process::run;
use crate::harness::wait::until;
use crate::harness::watcher::Watcher;
use anyhow::{Context, bail, ensure};
use std::time::Duration;
use tokio::process::Command;

const NAMESPACE: &str = "e2e-bitnami";
const ETCD: &str = "app-etcd";
const PASSWORD: &str = "the-old-password";
const TIMEOUT: Duration = Duration::from_secs(600);
/// Between two writes. Each write that follows a failure logs in again, which costs a password hash.
const INTERVAL: Duration = Duration::from_millis(100);

/// A shell with the variables of the guide.
struct Shell<'a> {
    k8s: &'a Kubernetes,
    directory: tempfile::TempDir,
}

impl Shell<'_> {
    async fn run(&self, script: &str) -> anyhow::Result<String> {
        let programs = [std::env::current_exe()?, self.k8s.program("helm")?];
        let path = std::env::var_os("PATH").unwrap_or_default();
        let directories = programs.iter().filter_map(|program| Some(program.parent()?.to_owned()));
        let mut command = Command::new("bash");
        command
            .args(["-euc", script])
            .current_dir(self.directory.path())
            .env(
                "PATH",
                std::env::join_paths(directories.chain(std::env::split_paths(&path)))?,
            )
            .env("KUBECONFIG", self.k8s.kubeconfig())
            .env("CHART", self.k8s.file("e2e/kube/bitnami"))
            .envs([
                ("NAMESPACE", NAMESPACE),
                ("RELEASE", "app"),
                ("PREFIX", ""),
                ("ETCD", ETCD),
            ]);
        run(command, TIMEOUT)
            .await?
            .success()
            .with_context(|| script.to_owned())
    }
}

/// The shell commands of the guide's five steps.
fn guide(k8s: &Kubernetes) -> anyhow::Result<[String; 5]> {
    let text = std::fs::read_to_string(k8s.file("docs/bitnami.md"))?;
    let blocks = text.split("```sh\n").skip(1);
    let blocks: Vec<String> = blocks
        .filter_map(|rest| Some(rest.split_once("```")?.0.to_owned()))
        .collect();
    <[String; 5]>::try_from(blocks).map_err(|blocks| anyhow::anyhow!("the guide has {} steps", blocks.len()))
}

/// Installs the release and enables authentication. Returns the address and password that its client keeps.
async fn install(shell: &Shell<'_>) -> anyhow::Result<Access> {
    shell.k8s.create_restricted_namespace(NAMESPACE).await?;
    let install = format!(r#"helm install -n "$NAMESPACE" "$RELEASE" "$CHART" --wait --set password={PASSWORD}"#);
    shell.run(&install).await?;
    let service = shell.k8s.get(&["-n", NAMESPACE, "service", ETCD]).await?;
    let address = service["spec"]["clusterIP"].as_str().context("no address")?;
    let access = Access::plain(vec![format!("http://{address}:2379")]);
    let mut client = until(TIMEOUT, "the Service responds", || access.client()).await?;
    client.user_add("root", PASSWORD, None).await?;
    client.role_add("root").await?;
    client.user_grant_role("root", "root").await?;
    client.auth_enable().await?;
    Ok(access.with_user("root", PASSWORD))
}

/// Without the first step, an upgrade of the release removes the new members. The adoption stops and names the hook.
async fn skip_first_step(shell: &Shell<'_>, cluster: &Cluster, steps: &[String; 5]) -> anyhow::Result<()> {
    shell.run(&steps[1]).await?;
    shell.run(&steps[2]).await?;
    shell
        .run(r#"helm upgrade -n "$NAMESPACE" "$RELEASE" "$CHART" --reuse-values"#)
        .await?;
    let has_stopped = || async {
        let (object, pods) = (cluster.object().await?, cluster.pods().await?);
        let blocked = object["status"]["plan"]["blockedBy"].as_str().unwrap_or_default();
        if blocked.contains("preUpgradeJob.enabled") && pods.is_empty() {
            Ok(())
        } else {
            bail!("{} with {} pods", object["status"]["plan"], pods.len())
        }
    };
    until(Duration::from_secs(120), "the adoption stops", has_stopped).await?;
    shell
        .run("kubectl delete -f etcd-cluster.yaml --timeout=60s")
        .await
        .map(drop)
}

pub async fn take_over(k8s: &Kubernetes) -> anyhow::Result<String> {
    // The images of these versions exist only if the programs do.
    k8s.program("etcd-3.5")?;
    let (directory, steps) = (tempfile::tempdir()?, guide(k8s)?);
    let shell = Shell { k8s, directory };
    let access = install(&shell).await?;
    let target = || Target::Fixed(access.clone());
    let load = Load::start(target(), "load/", INTERVAL)?;
    load.wait_for_write(TIMEOUT).await.context("the writer cannot start")?;
    let watcher = Watcher::start(target(), "load/");
    let mut stages = Stages::start(&load, None);
    let cluster = Cluster::new(k8s, NAMESPACE, ETCD);

    skip_first_step(&shell, &cluster, &steps).await?;
    stages.finish("stopped by the hook and undone").await?;

    shell.run(&steps[0]).await?;
    let plan = shell.run(&steps[1]).await?;
    let expected = ["point Service app-etcd to the new members", "etcd 3.6.8 to quorate"];
    ensure!(expected.iter().all(|text| plan.contains(text)), "{plan}");
    shell.run(&steps[2]).await?;
    stages.finish("joined").await?;
    shell.run(&steps[3]).await?;
    let pods = cluster.pods().await?;
    let are_ours = pods.iter().all(|pod| pod.image.contains("quorate-server"));
    ensure!(pods.len() == 3 && are_ours, "the cluster is Ready with {pods:?}");
    stages.finish("replaced and upgraded").await?;
    shell.run(&steps[4]).await?;
    shell.run(r#"helm uninstall -n "$NAMESPACE" "$RELEASE""#).await?;
    cluster.wait_settled(3, TIMEOUT).await?;
    stages.finish("uninstalled").await?;

    // The writer has never had another address than that of the old Service.
    load.wait_for_write(Duration::from_secs(30)).await?;
    let text = stages.summary();
    let summary = load.stop().await;
    let members = cluster.member_access().await?.with_user("root", PASSWORD);
    let checked = check(&summary, &watcher, &members).await?;
    k8s.delete_namespace(NAMESPACE).await?;
    Ok(format!("{text}; {checked}"))
}
