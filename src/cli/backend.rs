//! Access to clusters from outside the reconciler, for the command line and the status page.
//!
//! ```text
//! kubernetes, local   the implementations of `Backend`      endpoints   an etcd without an EtcdCluster
//! members, fetch      connections to members                 operator    whether an operator updates the status
//! backup_plan         what a manifest does to EtcdBackups    report      the archive of `quorate report`
//! evidence            whether the members confirm a status
//! ```
//! Invariants:
//! 1. Without a name, a cluster is selected only if it is the only one.
//! 2. A backend writes only annotations, EtcdBackups and the pods that read stores. It never changes a member.

mod backup_plan;
mod endpoints;
pub mod evidence;
pub mod fetch;
mod kubernetes;
mod local;
mod members;
mod operator;
pub mod report;

pub use crate::operator::runtime::kubernetes::client_port::ClientPort;
pub use crate::operator::runtime::local::manifests::{read_stdin, read_texts};
pub use backup_plan::BackupPlan;
pub use endpoints::Endpoints;
pub use kubernetes::Kubernetes;
pub use local::{Local, read_statuses};
pub use members::{MemberConnections, MemberEndpoint};
pub use operator::Operator;

use crate::api::etcd_cluster::EtcdClusterSpec;
use crate::api::status::{EtcdClusterStatus, MemberStatus};
use crate::api::{EtcdBackup, EtcdCluster};
use crate::backup::recovery::query::{self, Query, Response};
use crate::backup::storage::location::StoreLocation;
use crate::certificates::CertificateAuthority;
use crate::operator::reconciler::backups::JobInputs;
use crate::operator::reconciler::certificates::Side;
use crate::operator::reconciler::preview::ClusterPlan;
use crate::planner::Timestamp;
use crate::planner::resolver::Identity;
use anyhow::{Context as _, bail};
use async_trait::async_trait;
use kube::ResourceExt;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Where clusters run: on Kubernetes, or in a directory of `quorate local up`.
#[async_trait]
pub trait Backend: Send + Sync {
    /// The namespaces or the directory, for messages.
    fn name(&self) -> String;
    /// What to do if there is no cluster.
    fn hint_without_clusters(&self) -> String;
    /// The command line that runs a plugin command for a cluster.
    fn command(&self, name: &str, cluster: &KnownCluster) -> String;
    /// The command line that approves a recovery plan.
    fn approval_command(&self, cluster: &KnownCluster, hash: &str) -> String;
    /// How often the database sizes in a status change.
    fn status_interval(&self) -> Duration;

    /// All clusters, or the one with this name.
    async fn clusters(&self, name: Option<&str>) -> anyhow::Result<Vec<KnownCluster>>;
    /// Of all clusters.
    async fn database_sizes(&self) -> anyhow::Result<Vec<DatabaseSize>> {
        Ok(self.clusters(None).await?.iter().map(DatabaseSize::of).collect())
    }
    /// The backups and policies of a cluster.
    async fn backups(&self, cluster: &KnownCluster) -> anyhow::Result<Vec<EtcdBackup>>;
    /// One of them, without reading the others.
    async fn backup(&self, cluster: &KnownCluster, name: &str) -> anyhow::Result<Option<EtcdBackup>>;
    /// The backups that `status` lists apart, because their cluster runs elsewhere.
    fn standalone_backups(&self) -> anyhow::Result<Vec<EtcdBackup>>;
    /// The recent events, the newest last.
    async fn events(&self, cluster: &KnownCluster) -> anyhow::Result<Vec<ClusterEvent>>;
    /// As [`Backend::backups`] for each cluster, without an API call for each.
    async fn backups_of_each(&self, clusters: &[KnownCluster]) -> anyhow::Result<Vec<Vec<EtcdBackup>>>;
    /// As [`Backend::events`] for each cluster, without an API call for each.
    async fn events_of_each(&self, clusters: &[KnownCluster]) -> anyhow::Result<Vec<Vec<ClusterEvent>>>;
    /// `None` if the cluster's data may be older than its object, as that of an external cluster is.
    fn creation(&self, cluster: &KnownCluster) -> anyhow::Result<Option<Creation>>;
    /// The spec of the object, or for a local cluster the last accepted one.
    fn spec(&self, cluster: &KnownCluster) -> anyhow::Result<Option<EtcdClusterSpec>>;
    async fn operator(&self) -> Operator;
    /// Why a running operator does not update the status.
    fn why_stale(&self, cluster: &KnownCluster) -> Option<String>;
    /// Why the current manifest is not applied. Kubernetes reports that in the status of each cluster instead.
    fn manifest_error(&self) -> Option<String>;
    /// `None` if the members do not run on this machine.
    fn processes(&self, cluster: &KnownCluster) -> Option<Processes>;
    /// The CA certificates of the Kubernetes API server, in DER.
    fn api_server_cas(&self) -> &[Vec<u8>];
    async fn alerting(&self) -> Alerting;
    /// Who can connect to the members' client port.
    async fn client_port(&self, cluster: &KnownCluster) -> ClientPort;
    /// The kept credentials beside the cluster that no cluster uses.
    async fn unused_credentials(&self, cluster: &KnownCluster) -> anyhow::Result<Option<Leftovers>>;
    /// The volumes of earlier clusters with its name, once the cluster has data of its own.
    async fn unused_volumes(&self, cluster: &KnownCluster) -> anyhow::Result<Option<Leftovers>>;
    /// Adds the objects, records and logs of the clusters and of their operator.
    async fn add_to_report(&self, archive: &mut report::Archive, clusters: &[KnownCluster]) -> anyhow::Result<()>;

    /// Connects to the running members of a cluster.
    async fn connect(&self, cluster: &KnownCluster) -> anyhow::Result<MemberConnections>;
    /// The client or peer CA with its key, if the operator has generated it.
    async fn ca(&self, cluster: &KnownCluster, side: Side) -> anyhow::Result<Option<CertificateAuthority>>;
    /// The destination of a backup. `image` replaces that of a pod that reads it.
    fn store(
        &self,
        cluster: &KnownCluster,
        backup: &EtcdBackup,
        image: Option<&str>,
    ) -> anyhow::Result<Box<dyn HistoryStore>>;

    /// All steps that the operator is going to take.
    async fn plan(&self, cluster: &KnownCluster) -> anyhow::Result<ClusterPlan>;
    /// What applying the texts, which were read from `file`, would do.
    async fn plan_manifest(&self, file: &Path, texts: Vec<(PathBuf, String)>) -> anyhow::Result<ManifestPlan>;

    /// Fails if no operator would read a request.
    fn require_operator(&self) -> anyhow::Result<()>;
    /// Describes the Secrets or directories from which clients read their credentials.
    fn published_credentials(&self, cluster: &KnownCluster) -> Vec<String>;

    /// An empty value removes the annotation.
    async fn annotate(&self, cluster: &KnownCluster, annotation: &str, value: &str) -> anyhow::Result<()>;
    /// A dry run fails whenever the creation would, and stores nothing.
    async fn create_backup(&self, cluster: &KnownCluster, backup: EtcdBackup, dry_run: bool) -> anyhow::Result<()>;
    async fn annotate_backup(
        &self,
        cluster: &KnownCluster,
        backup: &str,
        annotation: &str,
        value: &str,
    ) -> anyhow::Result<()>;

    /// The cluster with this name, or the only one.
    async fn one(&self, name: Option<&str>) -> anyhow::Result<KnownCluster> {
        let mut found = self.clusters(name).await?;
        match (found.pop(), found.is_empty()) {
            (Some(known), true) => Ok(known),
            (None, _) => bail!("there is no EtcdCluster in {}", self.name()),
            (Some(last), false) => {
                let names: Vec<String> = found.into_iter().chain([last]).map(|known| known.name).collect();
                bail!("{} has several clusters: name one of {}", self.name(), names.join(", "))
            }
        }
    }

    /// What the resolver needs to know of a cluster. `None` until it has an id.
    fn identity(&self, cluster: &KnownCluster) -> anyhow::Result<Option<Identity>> {
        let creation = self.creation(cluster)?;
        let (created, uid) = (
            creation.as_ref().map(|creation| creation.time),
            creation.and_then(|creation| creation.uid),
        );
        Ok(JobInputs::new(
            &cluster.status,
            uid.as_deref().unwrap_or_default(),
            if uid.is_some() { created } else { None },
        )
        .identity())
    }

    /// The command line that approves the pending recovery, if there is one.
    fn approval(&self, cluster: &KnownCluster) -> Option<String> {
        let recovery = cluster.status.recovery.as_ref()?;
        Some(self.approval_command(cluster, &recovery.hash))
    }
}

/// A backup destination that can be queried for history.
#[async_trait(?Send)]
pub trait HistoryStore {
    /// Appends the part of an excerpt to `out`, if the query reads one.
    async fn query(&mut self, query: &Query, out: &File) -> anyhow::Result<Response>;
    /// Releases what queries have allocated. A later query allocates it again.
    async fn close(&mut self);
}

#[async_trait(?Send)]
impl HistoryStore for StoreLocation {
    async fn query(&mut self, query: &Query, out: &File) -> anyhow::Result<Response> {
        Ok(query::run(self, query, out, &tempfile::env::temp_dir()).await?)
    }

    async fn close(&mut self) {}
}

/// A cluster and its last status.
#[derive(Debug, Clone)]
pub struct KnownCluster {
    pub name: String,
    /// `None` for local clusters.
    pub namespace: Option<String>,
    /// `None` for local clusters, except within `quorate local up`: their manifest is not in the data directory.
    pub object: Option<EtcdCluster>,
    pub status: EtcdClusterStatus,
}

impl KnownCluster {
    /// How far the cluster is known to have come.
    /// It shows the resolver that an archive which ends earlier lacks writes.
    pub fn observed(&self) -> Option<crate::planner::resolver::Survivor> {
        let revision = self.status.revision_high_water?;
        Some(crate::planner::resolver::Survivor::Observed { revision })
    }

    fn require_object(&self) -> anyhow::Result<&EtcdCluster> {
        self.object.as_ref().context("the EtcdCluster object is not available")
    }

    /// Whether all members run outside the operator.
    pub fn is_external(&self) -> bool {
        let members = &self.status.members;
        !members.is_empty() && self.external_members().count() == members.len()
    }

    /// The members that run outside the operator.
    pub fn external_members(&self) -> impl Iterator<Item = &MemberStatus> {
        self.status.members.iter().filter(|member| member.client_url.is_some())
    }

    /// When the operator last observed a member.
    pub fn observed_at(&self) -> Option<&str> {
        self.status
            .members
            .iter()
            .map(|member| member.observed_at.as_str())
            .max()
    }

    fn external_endpoints(&self) -> impl Iterator<Item = MemberEndpoint> {
        self.external_members().filter_map(|member| {
            Some(MemberEndpoint {
                name: member.name.clone(),
                url: member.client_url.clone()?,
                host: None,
            })
        })
    }
}

impl From<EtcdCluster> for KnownCluster {
    fn from(object: EtcdCluster) -> KnownCluster {
        KnownCluster {
            name: object.name_any(),
            namespace: object.namespace(),
            status: object.status.clone().unwrap_or_default(),
            object: Some(object),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterEvent {
    pub at: Option<Timestamp>,
    pub warning: bool,
    pub message: String,
    /// Everything in one line, as `explain` prints it.
    pub line: String,
}

/// The size of a cluster's largest database.
pub struct DatabaseSize {
    pub namespace: Option<String>,
    pub cluster: String,
    /// `None` if no member has reported it.
    pub file_bytes: Option<i64>,
    pub used_bytes: i64,
}

impl DatabaseSize {
    pub fn of(cluster: &KnownCluster) -> DatabaseSize {
        DatabaseSize {
            namespace: cluster.namespace.clone(),
            cluster: cluster.name.clone(),
            file_bytes: cluster.status.db_size,
            used_bytes: cluster.status.db_size_in_use.unwrap_or(0),
        }
    }
}

/// Distinguishes a cluster from earlier ones with the same name.
pub struct Creation {
    pub uid: Option<String>,
    pub time: Timestamp,
}

/// Process ids of a local cluster.
#[derive(Debug, Serialize)]
pub struct Processes {
    /// `quorate local up`, if it is running.
    pub operator: Option<i32>,
    /// The running members, by name.
    pub members: BTreeMap<String, i32>,
}

/// What applying a manifest would do.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ManifestPlan {
    pub clusters: Vec<ClusterPlan>,
    /// The EtcdBackups that are created or changed.
    pub backups: Vec<BackupPlan>,
    /// Local clusters that are not in the manifest. They keep running.
    pub not_in_manifest: Vec<String>,
}

/// Alert rules for elections and disk latency.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum Alerting {
    /// The PrometheusRule that has them.
    Rules(String),
    /// No PrometheusRule has them.
    None,
    /// Why PrometheusRules could not be read.
    Unseen(String),
    #[default]
    Unknown,
}

/// Volumes or copies of credentials that deleted clusters have left.
#[derive(Debug, Clone)]
pub struct Leftovers {
    pub names: Vec<String>,
    /// It deletes exactly these.
    pub command: String,
}

impl Leftovers {
    fn new(names: Vec<String>, command: String) -> Option<Leftovers> {
        (!names.is_empty()).then_some(Leftovers { names, command })
    }
}
