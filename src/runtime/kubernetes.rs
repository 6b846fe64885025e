//! One `EtcdCluster` on Kubernetes: members are bare Pods, each with a PersistentVolumeClaim of its own.
//!
//! ```text
//! names     names, labels, annotations            observe        volumes, pods, nodes and members
//! render    manifests (pure)                      pods           what a pod shows (pure)
//! apply     server-side apply, owned objects only nodes          nodes, PersistentVolumes, StorageClasses
//! record    journal and volumes in a ConfigMap    members        create, start, resize, stop
//! volumes   PersistentVolumeClaims                claims         claims that were never bound
//! data_jobs pods that work on a member's data     data_command   what runs in those pods
//! events    events.k8s.io                         status         the status subresource
//! certificates  TLS Secrets and their rotation    backup_search  finds the backup to restore
//! account   ServiceAccount of backup pods         external       external members
//! backups   creates and prunes EtcdBackups          predecessor    what is left of an earlier cluster
//! releases  other releases of the operator           resources      requests and limits as admitted
//! read_only previews of a plan
//! clients   Secrets for clients in the spec        reach          addresses for clients outside
//! network_policy  who may connect (pure)
//! ```
//! Invariants:
//! 1. An object belongs to a cluster if its owner reference has the cluster's uid. Volumes have no owner reference (no deletion
//!    may cascade to data) and belong to the cluster whose record contains their uid. Foreign objects with our names are refused.
//! 2. Deletes carry the uid and the resource version that were read in the same step.
//! 3. The journal is written with the resource version that it was read at: of two operators, one gets a conflict.
//! 4. The spec of an `EtcdCluster` is never written.

pub mod account;
mod apply;
mod backup_search;
pub mod backups;
mod certificates;
mod claims;
mod clients;
pub mod data_command;
mod data_jobs;
pub mod events;
mod external;
mod members;
pub mod names;
mod network_policy;
mod nodes;
mod observe;
mod pods;
mod predecessor;
mod reach;
mod read_only;
mod record;
mod releases;
pub mod render;
mod resources;
mod stale_pods;
pub mod status;
mod volumes;

use self::apply::Creation;
use crate::api::{EtcdBackup, EtcdCluster, convert};
use crate::clock::{self, Instant};
use crate::environment::Environment;
use crate::etcd_client::Connections;
use crate::planner::backup::Action;
use crate::planner::resources::template;
use crate::planner::spec::DeletionPolicy;
use crate::planner::state::{Health, Member};
use crate::planner::step::{CreateMode, StartMode};
use crate::planner::{ClusterId, ClusterSpec, ClusterState, Ensure, Journal, Plan, Program, Timestamp};
use crate::reconciler::access::AccessSync;
use crate::reconciler::external::members::ExternalMembers;
use crate::reconciler::member_names::FreshNames;
use crate::reconciler::runtime::{Error, Event, FoundBackup, MemberVolume, Runtime};
use crate::reconciler::volume::{LogRecord, VolumeState};
use events::Recorder;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{Api, Patch};
use kube::{Client, Resource, ResourceExt};
use names::FINALIZER;
pub use releases::ManagedElsewhere;
use render::Render;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A restarting member counts against the global limit for this long. It is usually back by then.
const RESTART_TIME: Duration = Duration::from_secs(30);

/// Settings of the operator that apply to every cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Image of the operator, which also runs the jobs on volumes of stopped members.
    pub operator_image: String,
    /// Image of members with engine `quorate`, unless `spec.image` names another.
    pub server_image: String,
    /// Repository of upstream's image, for engine `etcd` without `spec.image`; the tag is `v` and the version.
    pub etcd_repository: String,
    /// DNS domain of the Kubernetes cluster, unless `spec.clusterDomain` names another.
    pub cluster_domain: String,
    /// Namespace of the operator, which network policies admit; `None` outside of Kubernetes.
    pub operator_namespace: Option<String>,
    /// Other namespaces in which credentials of clients may be published; `*` for all.
    pub client_namespaces: Vec<String>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            operator_image: "localhost/quorate:dev".to_owned(),
            server_image: "localhost/quorate-server:dev".to_owned(),
            etcd_repository: "registry.k8s.io/etcd".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            operator_namespace: None,
            client_namespaces: Vec::new(),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The API server returned an error, or cannot be reached.
    #[error("{}", describe(.0))]
    Api(#[from] kube::Error),
    #[error("{kind} {name} exists and does not belong to this cluster: delete or rename it, or rename the cluster")]
    Taken { kind: String, name: String },
    #[error(transparent)]
    Certificate(#[from] crate::certificates::Error),
    #[error("{0}")]
    Other(String),
}

impl Failure {
    fn taken(kind: &str, name: &str) -> Failure {
        Failure::Taken {
            kind: kind.to_owned(),
            name: name.to_owned(),
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        Error::runtime(failure)
    }
}

fn describe(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => format!("the API server refused: {} ({})", status.message, status.reason),
        other => other.to_string(),
    }
}

/// What the runtimes of all clusters share.
#[derive(Debug, Clone)]
pub struct Shared {
    pub settings: Arc<Settings>,
    pub environment: Arc<dyn Environment>,
    pub events: Recorder,
    /// The global limit on members that are restarted to update them. A new release of the operator changes the default image of
    /// every cluster, which would overload nodes and registries.
    pub restarts: Arc<Semaphore>,
    /// Namespace and name of the Lease by which others recognize this release of the operator; `None` without leader election.
    pub release: Option<String>,
    pub managed_elsewhere: ManagedElsewhere,
}

/// One cluster on Kubernetes.
pub struct KubernetesRuntime {
    client: Client,
    shared: Shared,
    restart_permit: Option<OwnedSemaphorePermit>,
    render: Arc<Render>,
    /// All `EtcdBackup`s of the namespace.
    backups: Vec<Arc<EtcdBackup>>,
    connections: Arc<Connections>,
    /// `None` before the first observation, and after another client wrote it.
    record: Option<record::Record>,
    /// The stored record may have changed, for example by a late write of the previous leader.
    record_may_differ: bool,
    other_release: releases::OtherRelease,
    has_finalizer: bool,
    /// Names of the PersistentVolumeClaims that were last listed.
    claims: BTreeSet<String>,
    health: BTreeMap<String, Health>,
    fresh_names: FreshNames,
    /// Client URLs of the members that were running when they were last observed.
    endpoints: BTreeMap<String, String>,
    external: ExternalMembers,
    /// Members that may be running, with the addresses of those that can be called.
    running: BTreeMap<String, Option<String>>,
    nodes: nodes::NodeCache,
    client_service: reach::ObservedService,
    secrets: certificates::Secrets,
    clients: clients::PublishedClients,
    access: AccessSync,
    applied: apply::Applied,
    /// Hashes of the cert-manager Certificates that were applied, and when.
    requested_certificates: BTreeMap<String, (String, Instant)>,
    published: status::Published,
    /// Objects that could not be applied.
    ensure_errors: BTreeMap<&'static str, String>,
    /// Results of the pods that searched for backups, by pod.
    searches: BTreeMap<String, backup_search::Search>,
    /// Whether the last observation led to a search.
    is_searching: bool,
    /// The namespace is being deleted, so nothing can be created in it.
    namespace_terminating: bool,
    /// Nothing is written.
    read_only: bool,
}

impl std::fmt::Debug for KubernetesRuntime {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KubernetesRuntime")
            .field("namespace", &self.render.wanted.namespace)
            .field("name", &self.render.wanted.name)
            .finish_non_exhaustive()
    }
}

impl KubernetesRuntime {
    pub fn new(client: Client, object: Arc<EtcdCluster>, shared: Shared) -> KubernetesRuntime {
        let mut wanted = ClusterSpec::new(&object.name_any(), &object.uid().unwrap_or_default(), 0);
        wanted.namespace = object.namespace().unwrap_or_default();
        KubernetesRuntime {
            client,
            render: Arc::new(Render::new(wanted, object, Arc::clone(&shared.settings))),
            connections: Connections::with_dialer(shared.environment.dialer()),
            shared,
            restart_permit: None,
            backups: Vec::new(),
            record: None,
            record_may_differ: false,
            other_release: releases::OtherRelease::default(),
            has_finalizer: false,
            claims: BTreeSet::new(),
            health: BTreeMap::new(),
            fresh_names: FreshNames::default(),
            endpoints: BTreeMap::new(),
            external: ExternalMembers::default(),
            running: BTreeMap::new(),
            nodes: nodes::NodeCache::default(),
            client_service: reach::ObservedService::default(),
            secrets: certificates::Secrets::default(),
            clients: clients::PublishedClients::default(),
            access: AccessSync::default(),
            applied: apply::Applied::default(),
            requested_certificates: BTreeMap::new(),
            published: status::Published::default(),
            ensure_errors: BTreeMap::new(),
            searches: BTreeMap::new(),
            is_searching: false,
            namespace_terminating: false,
            read_only: false,
        }
    }

    /// Sets the latest object and the `EtcdBackup`s of its namespace. Call it before each reconciliation.
    pub fn update(&mut self, object: Arc<EtcdCluster>, backups: Vec<Arc<EtcdBackup>>) -> Result<(), convert::Invalid> {
        let mut wanted = convert::cluster_spec(&object, backups.iter().map(Arc::as_ref), self.now())?;
        // The workers of the EtcdBackups take them.
        wanted.plans_backups = self.read_only;
        // No last backup can be taken there any more, and the deletion of the namespace waits for this cluster.
        if self.namespace_terminating {
            wanted.deletion_policy = DeletionPolicy::Retain;
        }
        if let Some(status) = &object.status {
            self.published.seen(status);
        }
        self.render = Arc::new(Render::new(wanted, object, Arc::clone(&self.shared.settings)));
        self.backups = backups;
        Ok(())
    }

    /// Objects of this cluster may have changed: read them again in the next reconciliation.
    pub fn invalidate(&mut self) {
        self.applied.invalidate();
        self.secrets.invalidate();
        self.client_service.invalidate();
        self.record_may_differ = true;
        self.has_finalizer = false;
    }

    fn api<K>(&self) -> Api<K>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    {
        Api::namespaced(self.client.clone(), &self.render.wanted.namespace)
    }

    fn is_ours<K: Resource>(&self, object: &K) -> bool {
        apply::is_ours(object, &self.render.wanted.uid)
    }

    fn must_be_ours<K: Resource<DynamicType = ()>>(&self, object: &K) -> Result<(), Failure> {
        apply::must_be_ours(object, &self.render.wanted.uid)
    }

    /// The object with this name, if this cluster owns it.
    async fn find<K: apply::Object>(&self, name: &str) -> Result<Option<K>, Failure> {
        let found = self.api::<K>().get_opt(name).await?;
        Ok(found.filter(|object| self.is_ours(object)))
    }

    fn record_version(&self) -> Option<&str> {
        self.record.as_ref()?.resource_version()
    }

    async fn stored_record_version(&self) -> Result<Option<String>, Failure> {
        let api = self.api::<ConfigMap>();
        let stored = api.get_metadata_opt(&self.render.names.record()).await?;
        Ok(stored.and_then(|stored| stored.metadata.resource_version))
    }

    /// Creates or updates an object that this cluster owns.
    async fn apply<K: apply::Object>(&mut self, object: &K) -> Result<(), Failure> {
        let (api, owner) = (self.api(), &self.render.wanted.uid);
        self.applied.apply(&api, object, owner, Creation::Apply).await
    }

    /// Deletes the object with this name if this cluster owns it.
    async fn remove<K: apply::Object>(&mut self, name: &str) -> Result<(), Failure> {
        let api: Api<K> = self.api();
        self.applied.absent(&api, name, &self.render.wanted.uid).await
    }

    /// Adds or removes the finalizer, which keeps the object until its deletion policy was carried out. Not by server-side apply,
    /// which would keep a finalizer that came with an exported manifest.
    async fn set_finalizer(&self, keep: bool) -> Result<(), Failure> {
        let (api, wanted) = (self.api::<EtcdCluster>(), &self.render.wanted);
        let live = api.get_metadata_opt(&wanted.name).await?;
        let Some(live) = live.filter(|live| live.uid().as_ref() == Some(&wanted.uid)) else {
            return Ok(());
        };
        let mut finalizers = live.finalizers().to_vec();
        finalizers.retain(|finalizer| finalizer != FINALIZER);
        if keep {
            finalizers.push(FINALIZER.to_owned());
        }
        // With the resource version, so that no other finalizer that was changed meanwhile is overwritten.
        let version = live.resource_version();
        let body = json!({ "metadata": { "resourceVersion": version, "finalizers": finalizers } });
        match api.patch(&wanted.name, &apply::merge(), &Patch::Merge(&body)).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.code == 404 && !keep => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Call it after a reconciliation: other clusters may restart their members now.
    pub fn release_restart_permit(&mut self) {
        self.restart_permit = None;
    }

    /// Reserves one of the concurrent restarts if a member is out of date. Returns whether the limit is reached.
    fn reserve_restart(&mut self, members: &[Member]) -> bool {
        self.restart_permit = None;
        let template = template(&self.render.wanted);
        let is_outdated =
            |member: &Member| member.healthy() && member.template.as_ref().is_some_and(|used| *used != template);
        if !self.render.wanted.update.rolling || !members.iter().any(is_outdated) {
            return false;
        }
        self.restart_permit = Arc::clone(&self.shared.restarts).try_acquire_owned().ok();
        self.restart_permit.is_none()
    }

    async fn ensure_object(&mut self, what: &Ensure) -> Result<(), Failure> {
        let render = Arc::clone(&self.render);
        match what {
            Ensure::Certificates { tls, members } => self.ensure_certificates(tls, members).await,
            Ensure::Access {
                enabled,
                clients,
                cluster,
            } => {
                let (connections, endpoints) = (Arc::clone(&self.connections), self.endpoints.values());
                let synced = self.access.ensure(&connections, endpoints, *enabled, clients, *cluster);
                synced.await.map_err(|error| Failure::Other(error.to_string()))
            }
            Ensure::ClientSecrets(clients) => self.publish_clients(clients).await,
            Ensure::UnboundVolumes => self.recreate_unusable_claims().await,
            Ensure::PeerService => self.apply(&render.peer_service()).await,
            Ensure::ClientService(settings) => self.apply(&render.client_service(settings)).await,
            Ensure::DisruptionBudget { min_available, .. } => {
                // A budget that is too low even for a moment lets a drain evict the quorum.
                let (api, budget) = (self.api(), render.disruption_budget(*min_available));
                self.applied
                    .apply(&api, &budget, &render.wanted.uid, Creation::Exclusive)
                    .await
            }
            Ensure::NoDisruptionBudget => self.remove::<PodDisruptionBudget>(render.names.own()).await,
            Ensure::NetworkPolicy { external_peers } => self.apply(&render.network_policy(*external_peers)).await,
            Ensure::NoNetworkPolicy => self.remove::<NetworkPolicy>(render.names.own()).await,
        }
    }
}

impl Runtime for KubernetesRuntime {
    fn now(&self) -> Timestamp {
        self.shared.environment.timestamp()
    }

    fn wanted(&self) -> Arc<ClusterSpec> {
        Arc::clone(&self.render.wanted)
    }

    fn run_program(&mut self, program: &Program) {
        if self.render.wanted.program() != *program {
            let mut render = Render::clone(&self.render);
            render.wanted = Arc::new(render.wanted.with_program(program));
            self.render = Arc::new(render);
        }
    }

    async fn observe(&mut self) -> Result<ClusterState, Error> {
        let mut observed = self.observe_cluster().await?;
        observed.restart_limit_reached = self.reserve_restart(&observed.members);
        Ok(observed)
    }

    async fn ensure(&mut self, ensure: &Ensure) -> Result<(), Error> {
        let key = ensure.object();
        match self.ensure_object(ensure).await {
            Ok(()) => {
                self.ensure_errors.remove(key);
                Ok(())
            }
            Err(failure) => {
                self.ensure_errors.insert(key, format!("{key}: {failure}"));
                Err(failure.into())
            }
        }
    }

    async fn persist(&mut self, journal: &Journal) -> Result<(), Error> {
        let render = Arc::clone(&self.render);
        // The finalizer comes before anything is created, so that the deletion policy is always carried out.
        let has_finalizer = render
            .object
            .finalizers()
            .iter()
            .any(|finalizer| finalizer == FINALIZER);
        let deleting = render.object.metadata.deletion_timestamp.is_some();
        if !has_finalizer && !self.has_finalizer && !deleting {
            self.set_finalizer(true).await?;
        }
        self.has_finalizer = true;
        let api = self.api();
        let Some(record) = &mut self.record else {
            return Err(Error::runtime(format!(
                "ConfigMap {} with the state of the cluster must be read again first; the operator does so by itself",
                render.names.record()
            )));
        };
        if let Err(failure) = record
            .write(
                &api,
                render.meta(&render.names.record()),
                journal,
                self.shared.release.as_ref(),
            )
            .await
        {
            // The stored record may differ from this one: read it again.
            self.record = None;
            // Nothing can be created in a namespace that is being deleted, and a deletion needs no journal.
            if !deleting {
                return Err(failure.into());
            }
        }
        Ok(())
    }

    async fn publish(&mut self, plan: &Plan) -> Result<(), Error> {
        Ok(self
            .published
            .publish(&self.client, &self.render, &self.reach(), plan)
            .await?)
    }

    async fn emit(&mut self, event: &Event) {
        let object = self.render.object.object_ref(&());
        self.shared.events.emit(&object, event).await;
    }

    fn connections(&self) -> Arc<Connections> {
        Arc::clone(&self.connections)
    }

    fn endpoints(&self) -> &BTreeMap<String, String> {
        &self.endpoints
    }

    async fn check_record(&mut self) -> Result<(), Error> {
        if self.stored_record_version().await?.as_deref() == self.record_version() {
            return Ok(());
        }
        self.record = None;
        Err(Error::refused("conflict: the cluster record was modified concurrently"))
    }

    async fn apply_backup(&mut self, action: &Action) -> Result<(), Error> {
        let is_last = self.render.wanted.deleting.is_some();
        let applied = backups::apply(&self.api(), &self.shared.events, &self.backups, action, is_last).await;
        Ok(applied.map_err(Failure::from)?)
    }

    async fn search_backups(&mut self, id: ClusterId) -> Result<Vec<FoundBackup>, Error> {
        // A pod would have to search.
        if self.read_only {
            return Ok(Vec::new());
        }
        Ok(self.search_stores(id).await?)
    }

    fn volume(&self, member: &str) -> Option<MemberVolume> {
        let own = self.recorded_volume(member).map(|volume| MemberVolume {
            uid: volume.uid.clone(),
            state: volume.state.clone(),
        });
        own.or_else(|| self.external.volume(member))
    }

    async fn check_volume(&mut self, member: &str) -> Result<(), Error> {
        let uid = self.recorded_volume(member).map(|volume| volume.uid.clone());
        match self.live_claim(member, &uid.unwrap_or_default()).await? {
            None => Err(Error::refused("its PersistentVolumeClaim is gone")),
            Some(claim) if claim.metadata.deletion_timestamp.is_some() => {
                Err(Error::refused("its PersistentVolumeClaim is being deleted"))
            }
            Some(_) => Ok(()),
        }
    }

    async fn save_volume(&mut self, member: &str, state: VolumeState) -> Result<(), Error> {
        if let Some(volume) = self.recorded_volume(member)
            && volume.state != state
        {
            let uid = volume.uid.clone();
            self.write_state(member, &uid, state).await?;
        }
        Ok(())
    }

    async fn is_running(&mut self, member: &str) -> Result<bool, Error> {
        let pod = self.api::<Pod>().get_opt(member).await;
        Ok(pod.map_err(Failure::from)?.is_some())
    }

    async fn create_member(&mut self, member: &str, create: &CreateMode) -> Result<(), Error> {
        self.create(member, create).await
    }

    async fn start_member(&mut self, member: &str, start: &StartMode, state: VolumeState) -> Result<(), Error> {
        self.start(member, start, state).await
    }

    async fn stop_member(&mut self, member: &str) -> Result<(), Error> {
        Ok(self.stop(member).await?)
    }

    async fn resize_in_place(&mut self, member: &str) -> Result<bool, Error> {
        if let Some(permit) = self.restart_permit.take() {
            tokio::spawn(async move {
                clock::sleep(RESTART_TIME).await;
                drop(permit);
            });
        }
        Ok(self.resize(member).await?)
    }

    async fn retire_member(&mut self, member: &str) -> Result<(), Error> {
        Ok(self.retire(member).await?)
    }

    async fn purge_volume(&mut self, member: &str, volume: &str) -> Result<(), Error> {
        Ok(self.purge(member, volume).await?)
    }

    async fn expand_volume(&mut self, member: &str, bytes: u64) -> Result<(), Error> {
        Ok(self.expand(member, bytes).await?)
    }

    async fn inspect_data(&mut self, member: &str) -> Result<LogRecord, Error> {
        Ok(self.inspect(member).await?)
    }

    async fn copy_data(&mut self, member: &str) -> Result<(), Error> {
        Ok(self.run_job(member, "copy", Vec::new(), None).await.map(drop)?)
    }

    async fn recover_data(&mut self, member: &str, above_revision: i64, hash: &str) -> Result<(), Error> {
        Ok(self.recover(member, above_revision, hash).await?)
    }

    async fn release(&mut self, delete_data: bool) -> Result<(), Error> {
        Ok(self.release_cluster(delete_data).await?)
    }
}
