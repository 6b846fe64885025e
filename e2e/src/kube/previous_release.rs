//! The previous release is upgraded, rolled back and upgraded again, under checked writes.
//!
//! Each phase ends once the operator, the members and the recorder run its release, and have backed up its writes.

use super::cluster::Cluster;
use super::continuous::{start_recording, wait_for_archive};
use super::install::{self, NAMESPACE};
use super::kubernetes::Kubernetes;
use super::s3::{BUCKET, S3Server, backup, wait_verified};
use crate::harness::load::{Load, Target};
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(600);
const PREFIX: &str = "app/";
const AUTH: &str = "auth: {enabled: true}";
/// The image tags of both releases.
const PREVIOUS: &str = "previous";
const CURRENT: &str = "dev";

struct Subject {
    cluster: Cluster,
    load: Load,
    s3: S3Server,
}

struct Phase {
    /// Also the name of its snapshot.
    name: &'static str,
    /// An archived revision that the phase's release has written.
    revision: i64,
}

pub async fn upgrade_and_roll_back(k8s: &Kubernetes) -> anyhow::Result<String> {
    install_previous(k8s).await?;
    let subject = Subject::create(k8s).await?;
    let installed = subject.finish_phase("installed", PREVIOUS).await?;

    install::upgrade(k8s, CURRENT).await?;
    let upgraded = subject.finish_phase("upgraded", CURRENT).await?;

    let rollback = ["rollback", "quorate", "-n", NAMESPACE, "--wait"];
    k8s.run_tool("helm", &rollback, TIMEOUT).await?.success()?;
    let rolled_back = subject.finish_phase("rolled-back", PREVIOUS).await?;
    restore_phase(&subject.cluster, &upgraded, PREVIOUS).await?;

    install::upgrade(k8s, CURRENT).await?;
    let upgraded_again = subject.finish_phase("upgraded-again", CURRENT).await?;

    let Subject { cluster, load, s3 } = subject;
    let summary = load.stop().await;
    let writes = summary.check(&cluster.access().await?).await?;
    cluster.member_access().await?.check_equal_hashes().await?;
    for phase in [installed, upgraded, rolled_back, upgraded_again] {
        restore_phase(&cluster, &phase, CURRENT).await?;
    }

    k8s.delete_namespace(&cluster.namespace).await?;
    s3.stop().await?;
    Ok(format!(
        "{writes}; longest gap {:.1?}, {} calls failed twice; every phase was restored",
        summary.longest_gap,
        summary.failed.len()
    ))
}

async fn install_previous(k8s: &Kubernetes) -> anyhow::Result<()> {
    let release = std::env::var("QUORATE_KUBE_PREVIOUS_RELEASE")
        .context("set QUORATE_KUBE_PREVIOUS_RELEASE to the output of e2e/tools/previous-release.sh")?;
    let path = |name| format!("{release}/{name}");
    let images = [path("previous-quorate.tar"), path("previous-quorate-server.tar")];
    k8s.script(&["load", &images[0], &images[1]], TIMEOUT).await?;

    k8s.create_restricted_namespace(NAMESPACE).await?;
    let chart = path("source/charts/quorate");
    let mut arguments = vec!["install", "quorate", &chart, "-n", NAMESPACE, "--wait"];
    arguments.extend(install::VALUES);
    arguments.push("--set=updateSoakSeconds=20");
    k8s.run_tool("helm", &arguments, TIMEOUT).await?.success().map(drop)
}

fn manifest(name: &str, spec: &str) -> String {
    format!("apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n")
}

impl Subject {
    async fn create(k8s: &Kubernetes) -> anyhow::Result<Subject> {
        let s3 = S3Server::start(k8s).await?;
        let spec = format!("replicas: 3, {AUTH}, clients: [{{name: app, permissions: [{{prefix: {PREFIX}}}]}}]");
        let cluster = Cluster::create(k8s, "e2e-previous", "db", &manifest("db", &spec), 3).await?;
        start_recording(&cluster, &s3).await?;

        let target = Target::Fixed(cluster.access().await?);
        let load = Load::start(target, PREFIX, Duration::from_millis(100))?;
        Ok(Subject { cluster, load, s3 })
    }

    async fn finish_phase(&self, name: &'static str, tag: &str) -> anyhow::Result<Phase> {
        let Cluster { k8s, namespace, .. } = &self.cluster;
        let description = format!("{name}: all pods run the tag {tag}");
        until(TIMEOUT, &description, || self.check_images(tag)).await?;
        self.cluster.wait_settled(3, TIMEOUT).await.context(name)?;
        self.check_permissions().await.context(name)?;

        self.load.reset();
        self.load.wait_for_write(TIMEOUT).await?;
        let revision = self.cluster.access().await?.revision().await?;
        wait_for_archive(&self.cluster, revision).await.context(name)?;

        let destination = self.s3.destination(BUCKET, "s3", "");
        k8s.apply(namespace, &backup(name, "db", &destination, "")).await?;
        wait_verified(k8s, namespace, name, TIMEOUT).await?;
        println!("    {name}: revision {revision} is backed up");
        Ok(Phase { name, revision })
    }

    async fn check_images(&self, tag: &str) -> anyhow::Result<()> {
        for namespace in [NAMESPACE, &self.cluster.namespace] {
            let running = ["-n", namespace, "pods", "--field-selector=status.phase=Running"];
            for pod in self.cluster.k8s.list(&running).await? {
                let image = pod["spec"]["containers"][0]["image"].as_str().unwrap_or_default();
                ensure!(image.ends_with(tag), "{} runs {image}", pod["metadata"]["name"]);
            }
        }
        Ok(())
    }

    async fn check_permissions(&self) -> anyhow::Result<()> {
        let access = self.cluster.access_as("app").await?;
        let mut client = access.client_at(&access.endpoints[0]).await?;
        client.get(PREFIX, None).await?;
        let outside = client.get("other", None).await;
        let is_denied = matches!(&outside, Err(error) if error.to_string().contains("permission denied"));
        ensure!(is_denied, "a read outside the client's prefix returned {outside:?}");
        Ok(())
    }
}

/// Lets the installed release restore a phase from its snapshot, and from the archive.
async fn restore_phase(source: &Cluster, Phase { name, revision }: &Phase, tag: &str) -> anyhow::Result<()> {
    let snapshot = format!("backupRef: {{name: {name}}}");
    let archive = format!("backupRef: {{name: log}}, target: {{revision: {revision}}}");
    let (from_snapshot, from_archive) = tokio::try_join!(
        restore(source, format!("{tag}-{name}"), &snapshot),
        restore(source, format!("{tag}-{name}-log"), &archive),
    )?;

    ensure!(
        from_snapshot >= *revision && from_archive == *revision,
        "{name} has revision {revision}, but its snapshot has {from_snapshot} and its archive {from_archive}"
    );
    println!("    {name}: restored by the tag {tag}");
    Ok(())
}

/// Restores a new cluster, and compares it with the source's history. Returns the restored revision.
async fn restore(source: &Cluster, name: String, from: &str) -> anyhow::Result<i64> {
    let Cluster { k8s, namespace, .. } = source;
    let spec = format!("replicas: 1, {AUTH}, deletionPolicy: Delete, bootstrap: {{restore: {{{from}}}}}");
    let copy = Cluster::create(k8s, namespace, &name, &manifest(&name, &spec), 1).await?;
    let revision = copy.object().await?["status"]["restored"]["revision"].as_i64();
    let revision = revision.with_context(|| format!("{name} does not report a restore"))?;

    let written = source.access().await?.contents(PREFIX, revision).await?;
    let restored = copy.access().await?.contents(PREFIX, 0).await?;
    ensure!(
        restored == written,
        "{name} differs from revision {revision} of its source"
    );

    k8s.kubectl(&["-n", namespace, "delete", "etcd", &name, "--wait=false"])
        .await?;
    Ok(revision)
}
