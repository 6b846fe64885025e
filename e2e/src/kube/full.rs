//! The operator's procedures on a cluster at 95% of its quota, with the smallest volumes that docs/production.md allows,
//! a memory limit, and the default resources for jobs.
//!
//! Invariant: after each procedure, every member has exactly the keys and values of the suite's own record.

mod procedures;
mod record;

use super::cluster::Cluster;
use super::kubernetes::Kubernetes;
use super::rebuild::stream;
use super::s3::S3Server;
use crate::harness::wait::until;
use anyhow::Context;
use procedures::Procedure;
use record::Record;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const NAMESPACE: &str = "e2e-full";
const TIMEOUT: Duration = Duration::from_secs(900);
/// What the manual allows for the log, whatever the quota is.
const LOG_MIB: usize = 512;
/// The smallest quota with which two databases do not fit on a volume even without a log.
const QUOTA_MIB: usize = 512;

struct Full {
    cluster: Cluster,
    manifest: Value,
    record: Record,
    s3: S3Server,
}

/// The short case for CI. The log has most of its final size, and leaves no room for a second data directory.
pub async fn quorum_recovery(k8s: &Kubernetes) -> anyhow::Result<String> {
    let quota_mib = QUOTA_MIB / 2;
    let manifest = manifest(quota_mib, quota_mib + LOG_MIB);
    run(k8s, manifest, quota_mib, &[Procedure::QuorumRecovery]).await
}

pub async fn every_procedure(k8s: &Kubernetes) -> anyhow::Result<String> {
    let procedures = [
        Procedure::Replacement,
        Procedure::CatchUp,
        Procedure::Scaling,
        Procedure::Defragmentation,
        Procedure::NoSpaceCure,
        Procedure::EngineChange,
        Procedure::Backup,
        Procedure::QuorumRecovery,
        Procedure::Rollback,
        Procedure::Salvage,
        Procedure::Rebuild,
    ];
    run(k8s, manifest(QUOTA_MIB, QUOTA_MIB + LOG_MIB), QUOTA_MIB, &procedures).await
}

pub async fn with_etcd(k8s: &Kubernetes) -> anyhow::Result<String> {
    let mut manifest = manifest(QUOTA_MIB, 2 * QUOTA_MIB + LOG_MIB);
    for (field, value) in procedures::ENGINE_ETCD {
        manifest["spec"][field] = value.into();
    }
    let procedures = [Procedure::Backup, Procedure::QuorumRecovery, Procedure::Rebuild];
    run(k8s, manifest, QUOTA_MIB, &procedures).await
}

fn manifest(quota_mib: usize, volume_mib: usize) -> Value {
    json!({
        "apiVersion": "quorate.dev/v1alpha1",
        "kind": "EtcdCluster",
        "metadata": {"name": "db"},
        "spec": {
            "replicas": 3,
            "storage": {"size": format!("{volume_mib}Mi"), "storageClassName": "limited"},
            "options": {"quotaBackendBytes": format!("{quota_mib}Mi")},
            "resources": {"requests": {"cpu": "50m", "memory": "64Mi"}, "limits": {"memory": "1Gi"}},
            "maintenance": {"defrag": {"settle": "2s"}},
            "updateStrategy": {"minReadySeconds": 2},
        },
    })
}

async fn run(k8s: &Kubernetes, manifest: Value, quota_mib: usize, procedures: &[Procedure]) -> anyhow::Result<String> {
    let mut full = Full {
        cluster: Cluster::create(k8s, NAMESPACE, "db", &stream(std::slice::from_ref(&manifest)), 3).await?,
        manifest,
        record: Record::new(quota_mib << 20),
        s3: S3Server::start(k8s).await?,
    };

    for procedure in procedures {
        // The previous procedure may have made the database smaller.
        let percent = full.record.fill(&full.cluster).await.context("filling the database")?;
        let start = Instant::now();
        let checked = async {
            full.run(*procedure).await?;
            full.check(3).await
        };
        checked.await.with_context(|| format!("{procedure:?}"))?;
        println!("    {procedure:?} at {percent}%: {:.0?}", start.elapsed());
    }

    k8s.delete_namespace(NAMESPACE).await?;
    full.s3.stop().await?;
    Ok(format!("every member has the {} recorded keys", full.record.len()))
}

impl Full {
    /// Waits until the cluster has settled, compares each member with the record, and checks that a write commits.
    async fn check(&mut self, members: usize) -> anyhow::Result<()> {
        // A member may still be moved to another node, so a failed call is retried. A difference is not.
        let compare = || async {
            self.cluster.wait_settled(members, TIMEOUT).await?;
            self.record.difference(&self.cluster.member_access().await?).await
        };
        if let Some(difference) = until(TIMEOUT, "the members are read", compare).await? {
            anyhow::bail!(difference);
        }
        self.record.rewrite(&self.cluster, 1).await.map(drop)
    }
}
