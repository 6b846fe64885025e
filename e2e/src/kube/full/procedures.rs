//! Causes each procedure, and waits for evidence that it has run.

use super::record::connect;
use super::{Full, NAMESPACE, TIMEOUT};
use crate::harness::wait::until;
use crate::kube::cluster::Pod;
use crate::kube::continuous::wait_for_archive;
use crate::kube::plugin::Plugin;
use crate::kube::rebuild::stream;
use crate::kube::s3::{BUCKET, create_secrets};
use anyhow::{bail, ensure};
use serde_json::{Value, json};
use std::os::unix::fs::FileExt;
use std::path::Path;

pub(super) const ENGINE_ETCD: [(&str, &str); 3] = [
    ("engine", "etcd"),
    ("version", "3.7.3"),
    ("image", "localhost/etcd:3.7.3"),
];

#[derive(Debug, Clone, Copy)]
pub(super) enum Procedure {
    Replacement,
    CatchUp,
    Scaling,
    Defragmentation,
    NoSpaceCure,
    EngineChange,
    Backup,
    QuorumRecovery,
    Rollback,
    Salvage,
    Rebuild,
}

impl Full {
    pub(super) async fn run(&mut self, procedure: Procedure) -> anyhow::Result<()> {
        let pods = self.cluster.wait_settled(3, TIMEOUT).await?;
        match procedure {
            Procedure::Replacement => self.lose(&pods[..1]).await,
            Procedure::CatchUp => self.fall_behind(&pods[..1]).await,
            Procedure::Scaling => {
                self.edit(json!({"replicas": 5})).await?;
                self.check(5).await?;
                self.edit(json!({"replicas": 3})).await
            }
            Procedure::Defragmentation => self.plugin(&["defrag", "db"]).await,
            Procedure::NoSpaceCure => self.exceed_quota().await,
            Procedure::EngineChange => self.change_engine().await,
            Procedure::Backup => {
                create_secrets(&self.cluster.k8s, NAMESPACE).await?;
                self.cluster.k8s.apply(NAMESPACE, &stream(&[self.policy()?])).await?;
                self.archive_writes().await.map(drop)
            }
            Procedure::QuorumRecovery => {
                self.lose(&pods[..2]).await?;
                self.wait_for_source(&format!("the surviving member {}", pods[2].name))
                    .await
            }
            Procedure::Rollback => self.roll_back().await,
            Procedure::Salvage => self.salvage(&pods).await,
            Procedure::Rebuild => self.rebuild().await,
        }
    }

    async fn edit(&self, spec: Value) -> anyhow::Result<()> {
        self.cluster.patch(&json!({"spec": spec}).to_string()).await
    }

    async fn plugin(&self, arguments: &[&str]) -> anyhow::Result<()> {
        Plugin::new(&self.cluster)?.run(arguments).await?.success().map(drop)
    }

    async fn wait_for_status(&self, what: &str, holds: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        let probe = || async {
            let status = self.cluster.object().await?["status"].take();
            ensure!(holds(&status), "{}; restored: {}", status["plan"], status["restored"]);
            Ok(status)
        };
        until(TIMEOUT, what, probe).await
    }

    async fn wait_for_source(&self, source: &str) -> anyhow::Result<()> {
        let is_restored = |status: &Value| status["restored"].to_string().contains(source);
        self.wait_for_status(source, is_restored).await.map(drop)
    }

    /// Deletes the data of members, and waits until they have left the cluster.
    async fn lose(&self, pods: &[Pod]) -> anyhow::Result<()> {
        // A member that still lags would lack writes of the record.
        let members = self.cluster.member_access().await?;
        let catch_up = || async {
            for endpoint in &members.endpoints {
                members.client_at(endpoint).await?.get("any", None).await?;
            }
            Ok(())
        };
        until(TIMEOUT, "all members have caught up", catch_up).await?;

        self.cluster
            .change_data(pods, |data| Ok(std::fs::remove_dir_all(data)?))
            .await?;
        let have_left = |status: &Value| !pods.iter().any(|pod| status["members"].to_string().contains(&pod.name));
        self.wait_for_status("the lost members leave", have_left)
            .await
            .map(drop)
    }

    /// A member misses more entries than the leader keeps. The snapshot does not fit beside its database, so a new
    /// member has to receive it.
    async fn fall_behind(&mut self, pods: &[Pod]) -> anyhow::Result<()> {
        self.cluster.pause_and_stop(pods).await?;
        self.record.rewrite(&self.cluster, 20).await?;

        // These entries take no room in the database.
        let client = connect(&self.cluster).await?;
        for _ in 0..120 {
            let deletions = (0..50).map(async |_| client.clone().delete("absent", None).await);
            futures_util::future::try_join_all(deletions).await?;
        }

        self.cluster.resume().await
    }

    /// Adds keys until the alarm is raised. It is disarmed only below 90%, so some of the others are deleted too.
    async fn exceed_quota(&mut self) -> anyhow::Result<()> {
        let mut client = connect(&self.cluster).await?;
        for number in 0..5000 {
            let written = client.put(format!("excess/{number}"), vec![0; 100_000], None).await;
            if written.is_err_and(|error| error.to_string().contains("database space exceeded")) {
                client
                    .delete("excess/", Some(etcd_client::DeleteOptions::new().with_prefix()))
                    .await?;
                self.record.shrink(&self.cluster).await?;
                self.record.rewrite(&self.cluster, 1).await?;
                let has_shrunk =
                    |status: &Value| status["dbSize"].as_u64() < Some((super::QUOTA_MIB as u64 * 9 / 10) << 20);
                return self.wait_for_status("the databases shrink", has_shrunk).await.map(drop);
            }
        }
        bail!("the quota was never exceeded")
    }

    async fn change_engine(&mut self) -> anyhow::Result<()> {
        self.edit(Value::from_iter(ENGINE_ETCD)).await?;
        self.check(3).await?;
        let pods = self.cluster.pods().await?;
        ensure!(pods.iter().all(|pod| pod.image.contains("/etcd:")), "{pods:?}");
        self.edit(json!({"engine": "quorate", "version": null, "image": null}))
            .await
    }

    fn policy(&self) -> anyhow::Result<Value> {
        Ok(json!({
            "apiVersion": "quorate.dev/v1alpha1",
            "kind": "EtcdBackup",
            "metadata": {"name": "log"},
            "spec": {
                "clusterRef": {"name": "db"},
                "schedule": "0 3 29 2 *",
                "continuous": {},
                "verify": "Restore",
                "destination": serde_yaml::from_str::<Value>(&self.s3.destination(BUCKET, "s3", ""))?,
            },
        }))
    }

    /// Waits for a verified snapshot, and adds writes that only the archive has. Returns their revision.
    async fn archive_writes(&mut self) -> anyhow::Result<i64> {
        wait_for_archive(&self.cluster, self.record.rewrite(&self.cluster, 1).await?).await?;
        let revision = self.record.rewrite(&self.cluster, 20).await?;
        wait_for_archive(&self.cluster, revision).await?;
        Ok(revision)
    }

    async fn roll_back(&mut self) -> anyhow::Result<()> {
        let revision = self.archive_writes().await?.to_string();
        connect(&self.cluster).await?.put("discarded", "", None).await?;
        self.plugin(&["restore", "db", "--in-place", "--yes", "--no-wait", "--at", &revision])
            .await?;
        self.wait_for_source(&format!("revision {revision} from")).await
    }

    /// All members lose both meta pages of their databases.
    async fn salvage(&self, pods: &[Pod]) -> anyhow::Result<()> {
        let damage = |data: &Path| {
            let database = std::fs::File::options().write(true).open(data.join("member/snap/db"))?;
            Ok(database.write_all_at(&[0xff; 8192], 0)?)
        };
        self.edit(json!({"recovery": {"from": "Salvage"}})).await?;
        self.cluster.change_data(pods, damage).await?;

        // The plan changes until the damage of all members is known.
        let approve = || async {
            let status = self.cluster.object().await?["status"].take();
            let offer = &status["recovery"];
            if offer["plan"].as_str().is_some_and(|plan| plan.starts_with("salvage")) && offer["acting"] == false {
                self.edit(json!({"recovery": {"acknowledge": offer["hash"]}})).await?;
            }
            ensure!(
                status["restored"].to_string().contains("damaged data"),
                "{}",
                status["plan"]
            );
            Ok(())
        };
        until(TIMEOUT, "the data is salvaged", approve).await?;
        self.edit(json!({"recovery": null})).await
    }

    /// Only the bucket and the manifests are left.
    async fn rebuild(&mut self) -> anyhow::Result<()> {
        let revision = self.archive_writes().await?;
        let k8s = &self.cluster.k8s;
        k8s.delete_namespace(NAMESPACE).await?;
        k8s.create_restricted_namespace(NAMESPACE).await?;
        create_secrets(k8s, NAMESPACE).await?;

        self.manifest["spec"]["bootstrap"] = json!({"restore": {"backupRef": {"name": "log"}}});
        k8s.apply(NAMESPACE, &stream(&[self.policy()?, self.manifest.clone()]))
            .await?;
        self.wait_for_source(&format!("revision {revision} from")).await
    }
}
