//! `helm upgrade` with bad and good default images, under three clusters with checked writes.

use super::cluster::{Cluster, find_condition};
use super::install;
use super::invalid_specs::{SMALL, wait_reported};
use super::kubernetes::Kubernetes;
use crate::harness::load::{Load, Target};
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(600);
/// Builds the images in the current directory. The crashing one passes its trial.
const BUILD_IMAGES: &str = r#"
cp "$(command -v busybox)" .
printf '%s\n' 'FROM scratch' 'COPY busybox /' 'ENTRYPOINT ["/busybox", "sh", "-c", "case $* in *--version) ;; *) exit 1;; esac"]' > Dockerfile
buildah bud --isolation chroot -q -t localhost/quorate-server:crashing . > /dev/null
buildah push -q localhost/quorate-server:crashing docker-archive:crashing.tar:localhost/quorate-server:crashing
buildah push -q localhost/quorate-server:dev docker-archive:next.tar:localhost/quorate-server:next
"#;

struct Subject {
    cluster: Cluster,
    members: usize,
    load: Load,
}

pub async fn default_images(k8s: &Kubernetes) -> anyhow::Result<String> {
    load_images(k8s).await?;
    let (a, b, c) = tokio::try_join!(create(k8s, "a", 1), create(k8s, "b", 3), create(k8s, "c", 3))?;
    let subjects = [a, b, c];
    let mut notes = Vec::new();
    for (tag, failure) in [("missing", "trial pod"), ("crashing", "has crashed")] {
        subjects.iter().for_each(|subject| subject.load.reset());
        install::upgrade(k8s, tag).await?;
        until(TIMEOUT, "all clusters report the halt", || {
            check_halted(&subjects, failure)
        })
        .await?;
        // Longer than the soak time.
        tokio::time::sleep(Duration::from_secs(45)).await;
        let reached = members_with(&subjects, tag).await?;
        ensure!(reached == 0, "{reached} members keep the image {tag}");
        subjects
            .iter()
            .try_for_each(|subject| subject.load.check_no_failures())?;
        let gap = subjects
            .iter()
            .map(|subject| subject.load.longest_gap())
            .max()
            .unwrap_or_default();
        notes.push(format!("{tag} was undone, longest gap {gap:.1?}"));
    }
    let start = Instant::now();
    install::upgrade(k8s, "next").await?;
    until(TIMEOUT, "all members run the good image", || async {
        let reached = members_with(&subjects, "next").await?;
        ensure!(reached == 7, "{reached} members do");
        Ok(())
    })
    .await?;
    notes.push(format!("the good image reached all in {:.0?}", start.elapsed()));
    notes.push(change_storage_class(&subjects[1]).await?);
    for Subject { cluster, members, load } in subjects {
        cluster.wait_settled(members, TIMEOUT).await?;
        notes.push(load.stop().await.check(&cluster.access().await?).await?);
        k8s.delete_namespace(&cluster.namespace).await?;
    }
    install::upgrade(k8s, "dev").await?;
    Ok(notes.join("; "))
}

async fn load_images(k8s: &Kubernetes) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let mut build = tokio::process::Command::new("sh");
    let status = build
        .args(["-ec", BUILD_IMAGES])
        .current_dir(&directory)
        .status()
        .await?;
    ensure!(status.success(), "cannot build the images");
    for archive in ["crashing.tar", "next.tar"] {
        k8s.script(&["load", &directory.path().join(archive).to_string_lossy()], TIMEOUT)
            .await?;
    }
    Ok(())
}

async fn create(k8s: &Kubernetes, name: &str, members: usize) -> anyhow::Result<Subject> {
    let manifest = format!(
        "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: db}}\nspec:\n  replicas: {members}\n{SMALL}"
    );
    let cluster = Cluster::create(k8s, &format!("e2e-upgrade-{name}"), "db", &manifest, members).await?;
    let load = Load::start(
        Target::Fixed(cluster.access().await?),
        "upgrade/",
        Duration::from_millis(100),
    )?;
    load.wait_for_write(TIMEOUT).await?;
    Ok(Subject { cluster, members, load })
}

async fn check_halted(subjects: &[Subject], failure: &str) -> anyhow::Result<()> {
    let mut messages = String::new();
    for subject in subjects {
        let object = subject.cluster.object().await?;
        let halt = find_condition(&object, "UpdateHalted").with_context(|| object["status"]["plan"].to_string())?;
        messages += &halt["message"].to_string();
    }
    ensure!(
        messages.contains(failure) && messages.contains("EtcdCluster e2e-upgrade-"),
        "{messages}"
    );
    Ok(())
}

async fn members_with(subjects: &[Subject], tag: &str) -> anyhow::Result<usize> {
    let mut count = 0;
    for subject in subjects {
        count += subject
            .cluster
            .pods()
            .await?
            .iter()
            .filter(|pod| pod.image.ends_with(tag))
            .count();
    }
    Ok(count)
}

async fn change_storage_class(Subject { cluster, members, .. }: &Subject) -> anyhow::Result<String> {
    let before = cluster.wait_settled(*members, TIMEOUT).await?;
    cluster
        .patch(r#"{"spec":{"storage":{"storageClassName":"mistyped"}}}"#)
        .await?;
    wait_reported(cluster, &["does not exist"], TIMEOUT).await?;
    let class = "apiVersion: storage.k8s.io/v1\nkind: StorageClass\nmetadata: {name: faster}\n\
                 provisioner: rancher.io/local-path\nvolumeBindingMode: WaitForFirstConsumer\n";
    cluster.k8s.apply("default", class).await?;
    let start = Instant::now();
    cluster
        .patch(r#"{"spec":{"storage":{"storageClassName":"faster"}}}"#)
        .await?;
    for pod in cluster.wait_settled(before.len(), TIMEOUT).await? {
        let claim = cluster.k8s.get(&["-n", &cluster.namespace, "pvc", &pod.name]).await?;
        ensure!(
            claim["spec"]["storageClassName"] == "faster",
            "{} has its previous class",
            pod.name
        );
    }
    Ok(format!("the storage class changed in {:.0?}", start.elapsed()))
}
