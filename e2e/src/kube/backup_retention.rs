//! What stays in the store: retention, deletion, interrupted and failed backups, and backups of other clusters.

use super::backup::scheduled_backups;
use super::cluster::Cluster;
use super::s3::{BUCKET, S3Server, backup, create_secrets, wait_failed, wait_verified};
use crate::harness::tmpfs::Tmpfs;
use crate::harness::wait::until;
use anyhow::{Context, bail};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Suffix of the manifest of an artifact, without which there is no backup.
const MANIFEST: &str = ".manifest.json";

/// A cluster, and the store of its backups.
struct BackupTest<'a> {
    cluster: &'a Cluster,
    s3: S3Server,
}

/// A schedule keeps the last two backups. The other tests run while it creates them.
pub async fn retention(cluster: &Cluster) -> anyhow::Result<String> {
    let (k8s, namespace) = (&cluster.k8s, cluster.namespace.as_str());
    let s3 = S3Server::start(k8s).await?;
    create_secrets(k8s, namespace).await?;
    let test = BackupTest { cluster, s3 };
    let schedule = "  schedule: '* * * * *'\n  retention: {keepLast: 2, minKeep: 1}\n";
    test.apply("scheduled", ", prefix: scheduled", schedule).await?;
    let first = until(TIMEOUT, "the schedule creates a backup", || async {
        let runs = scheduled_backups(k8s, namespace, "scheduled").await?;
        let first = runs.into_iter().next().context("there is none")?;
        Ok(first["metadata"]["name"].clone())
    })
    .await?;
    let mut results = vec![
        test.deletion().await.context("deletionPolicy: Delete")?,
        test.interruption().await.context("an interrupted backup")?,
        test.full_bucket().await.context("a full bucket")?,
        test.foreign_manifest().await.context("a manifest of another cluster")?,
    ];
    until(Duration::from_secs(300), "the oldest backup is deleted", || async {
        let runs = scheduled_backups(k8s, namespace, "scheduled").await?;
        if runs.iter().any(|run| run["metadata"]["name"] == first) {
            bail!("{first} still exists")
        } else {
            Ok(())
        }
    })
    .await?;
    // A suspended policy would not delete the third backup, so it gets a schedule that is not due instead.
    let patch = r#"{"spec":{"schedule":"0 3 29 2 *"}}"#;
    k8s.kubectl(&[
        "-n",
        namespace,
        "patch",
        "etcdbackup",
        "scheduled",
        "--type=merge",
        "-p",
        patch,
    ])
    .await?;
    until(TIMEOUT, "the store has exactly the last two backups", || async {
        let runs = scheduled_backups(k8s, namespace, "scheduled").await?;
        let keys_of = |run: &Value| ["key", "manifest"].map(|key| run["status"]["artifact"]["store"][key].clone());
        let expected: BTreeSet<String> = runs
            .iter()
            .flat_map(keys_of)
            .filter_map(|key| key.as_str().map(str::to_owned))
            .collect();
        let stored = test.s3.keys("scheduled");
        if runs.len() != 2 || expected.len() != 4 || stored != expected {
            bail!("{} backups with the keys {expected:?}; stored: {stored:?}", runs.len());
        }
        Ok(())
    })
    .await?;
    results.push("the schedule's last two backups are kept".to_owned());
    for selection in [
        &["scheduled", "interrupted", "full", "own", "foreign"][..],
        &["-l", "quorate.dev/scheduled-by=scheduled"][..],
    ] {
        let mut delete = vec!["-n", namespace, "delete", "etcdbackups", "--wait=false"];
        delete.extend(selection);
        k8s.kubectl(&delete).await?;
    }
    test.s3.stop().await?;
    Ok(results.join("; "))
}

impl BackupTest<'_> {
    /// Creates an `EtcdBackup`; `fields` are further fields of `destination.s3`, `spec` further lines of the spec.
    async fn apply(&self, name: &str, fields: &str, spec: &str) -> anyhow::Result<()> {
        let destination = self.s3.destination(BUCKET, "s3", fields);
        let manifest = backup(name, &self.cluster.name, &destination, spec);
        let namespace = &self.cluster.namespace;
        self.cluster.k8s.apply(namespace, &manifest).await.map(drop)
    }

    async fn wait_verified(&self, name: &str) -> anyhow::Result<Value> {
        wait_verified(&self.cluster.k8s, &self.cluster.namespace, name, TIMEOUT).await
    }

    /// With deletionPolicy Delete the artifact is deleted with its object.
    async fn deletion(&self) -> anyhow::Result<String> {
        self.apply("deleted", ", prefix: deleted", "  deletionPolicy: Delete\n")
            .await?;
        self.wait_verified("deleted").await?;
        let before = self.s3.keys("deleted").len();
        let delete = [
            "-n",
            &self.cluster.namespace,
            "delete",
            "etcdbackup/deleted",
            "--timeout=110s",
        ];
        self.cluster
            .k8s
            .run_tool("kubectl", &delete, TIMEOUT)
            .await?
            .success()?;
        let left = self.s3.keys("deleted");
        if before != 2 || !left.is_empty() {
            bail!("{before} objects were stored; left: {left:?}");
        }
        Ok("an artifact is deleted with its object".to_owned())
    }

    /// If the pod is killed when the artifact is stored, but not its manifest, there is no backup. The next try succeeds.
    async fn interruption(&self) -> anyhow::Result<String> {
        let k8s = &self.cluster.k8s;
        self.apply("interrupted", ", prefix: interrupted", "").await?;
        let end = Instant::now() + TIMEOUT;
        while self.s3.keys("interrupted").is_empty() {
            if Instant::now() > end {
                let object = ["-n", &self.cluster.namespace, "etcdbackup", "interrupted"];
                bail!("nothing was stored: {}", k8s.get(&object).await?["status"]);
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        // The store must not receive the manifest.
        self.s3.process.signal(Signal::SIGSTOP);
        let delete = [
            "-n",
            &self.cluster.namespace,
            "delete",
            "pod/interrupted-backup",
            "--timeout=60s",
        ];
        let deleted = k8s.run_tool("kubectl", &delete, TIMEOUT).await;
        let stored = self.s3.keys("interrupted");
        self.s3.process.signal(Signal::SIGCONT);
        deleted?.success()?;
        if stored.iter().any(|key| key.ends_with(MANIFEST)) {
            bail!("the backup was already complete: {stored:?}");
        }
        self.wait_verified("interrupted").await.context("the next try")?;
        let stored = self.s3.keys("interrupted");
        if stored.len() != 2 || !stored.iter().any(|key| key.ends_with(MANIFEST)) {
            bail!("the next try stored {stored:?}");
        }
        Ok("an interrupted backup is repeated".to_owned())
    }

    async fn full_bucket(&self) -> anyhow::Result<String> {
        let disk = Tmpfs::mount(&self.s3.root.join("full"), 1).await?;
        disk.fill()?;
        let (k8s, namespace) = (&self.cluster.k8s, &self.cluster.namespace);
        let destination = self.s3.destination("full", "s3", "");
        k8s.apply(namespace, &backup("full", &self.cluster.name, &destination, ""))
            .await?;
        wait_failed(k8s, namespace, "full", "the bucket is full").await
    }

    /// A backup fails if its key has the backup of another cluster, which must not be changed.
    async fn foreign_manifest(&self) -> anyhow::Result<String> {
        self.apply("own", ", key: shared/one", "").await?;
        self.wait_verified("own").await?;
        let path = self.s3.root.join(BUCKET).join(format!("shared/one{MANIFEST}"));
        let mut manifest: Value = serde_json::from_slice(&std::fs::read(&path)?)?;
        manifest["cluster"] = "other".into();
        manifest["clusterID"] = "cafe".into();
        let foreign = manifest.to_string();
        // In place, because the server stores metadata in attributes of the file.
        std::fs::write(&path, &foreign)?;
        self.apply("foreign", ", key: shared/one", "").await?;
        let (k8s, namespace) = (&self.cluster.k8s, &self.cluster.namespace);
        let message = wait_failed(k8s, namespace, "foreign", "never overwritten").await?;
        if std::fs::read_to_string(&path)? != foreign {
            bail!("the manifest of the other cluster was overwritten");
        }
        Ok(message)
    }
}
