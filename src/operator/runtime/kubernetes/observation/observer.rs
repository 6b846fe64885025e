//! The part of the runtime that reads. It has no client that can write: changes that an observation calls for are left
//! as [`Chore`]s, which a preview drops.

use super::adopted_services::AdoptedServices;
use super::chores::Chore;
use super::external_addresses::ObservedService;
use super::jobs::Surveys;
use super::nodes::NodeCache;
use super::secrets::Secrets;
use super::source::ObjectSource;
use crate::api::summary::{BackupView, Entry};
use crate::api::{EtcdCluster, convert};
use crate::etcd_client::Connections;
use crate::operator::reconciler::external::ExternalMembers;
use crate::operator::reconciler::member_names::FreshNames;
use crate::operator::reconciler::opening::OpeningProgress;
use crate::operator::reconciler::runtime::{Error, MemberVolume, Observer};
use crate::operator::reconciler::volume::VolumeState;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::api_client::cache::Key;
use crate::operator::runtime::kubernetes::api_client::reader::{ReadApi, Reader};
use crate::operator::runtime::kubernetes::api_client::watched::Watched;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::manifests::render::Render;
use crate::operator::runtime::kubernetes::record::{Record, VolumeRecord};
use crate::operator::runtime::kubernetes::settings::Settings;
use crate::planner::spec::DeletionPolicy;
use crate::planner::state::Health;
use crate::planner::{ClusterSpec, ClusterState, Timestamp};
use crate::system::environment::Environment;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ConfigMap, ObjectReference, Pod};
use kube::{Client, Resource, ResourceExt};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Observes one cluster on Kubernetes.
pub struct KubernetesObserver {
    pub(crate) reader: Reader,
    pub(crate) watched: Watched,
    pub(crate) source: ObjectSource,
    pub(crate) environment: Arc<dyn Environment>,
    pub(crate) render: Arc<Render>,
    /// The cluster's `EtcdBackup`s, and those of the cluster that it is restored from.
    pub(crate) backups: Vec<Arc<Entry>>,
    pub(crate) connections: Arc<Connections>,
    /// `None` before the first observation, and after another client wrote it.
    pub(crate) record: Option<Record>,
    /// The last observation found a claim that is missing, or waits for an outdated StorageClass.
    pub(crate) has_unusable_claims: bool,
    pub(crate) health: BTreeMap<String, Health>,
    pub(crate) fresh_names: FreshNames,
    /// Client URLs of the members that were running when they were last observed.
    pub(crate) endpoints: BTreeMap<String, String>,
    pub(crate) external: ExternalMembers,
    pub(crate) opening: OpeningProgress,
    pub(crate) adopted_services: AdoptedServices,
    /// Members that may be running, with the addresses of those that can be called.
    pub(crate) running: BTreeMap<String, Option<String>>,
    pub(crate) nodes: NodeCache,
    pub(crate) client_service: ObservedService,
    pub(crate) secrets: Secrets,
    pub(crate) surveys: Surveys,
    /// The namespace is being deleted, so nothing can be created in it.
    pub(crate) namespace_terminating: bool,
    /// The fence of the last plan, if the record could not be written. Its time limit must still hold.
    pub(crate) unstored_fence: Option<crate::planner::journal::Fence>,
    /// The pods of suspended members on nodes that are not being drained. They give way to a job that lacks room.
    pub(crate) dispensable_pods: Vec<Pod>,
    pub(crate) chores: Vec<Chore>,
    pub(crate) trial_pod: Option<Box<Pod>>,
}

impl KubernetesObserver {
    pub fn new(
        client: Client,
        object: Arc<EtcdCluster>,
        settings: Arc<Settings>,
        environment: Arc<dyn Environment>,
    ) -> KubernetesObserver {
        // This spec without replicas is a placeholder until `update` converts the object's.
        let mut desired = ClusterSpec::new(&object.name_any(), &object.uid().unwrap_or_default(), 0);
        desired.namespace = object.namespace().unwrap_or_default();

        KubernetesObserver {
            reader: Reader::new(client),
            watched: Watched::default(),
            source: ObjectSource::default(),
            render: Arc::new(Render::new(desired, object, settings)),
            connections: Connections::with_dialer(environment.dialer()),
            environment,
            backups: Vec::new(),
            record: None,
            has_unusable_claims: false,
            health: BTreeMap::new(),
            fresh_names: FreshNames::default(),
            endpoints: BTreeMap::new(),
            external: ExternalMembers::default(),
            opening: OpeningProgress::default(),
            adopted_services: AdoptedServices::default(),
            running: BTreeMap::new(),
            nodes: NodeCache::default(),
            client_service: ObservedService::default(),
            secrets: Secrets::default(),
            surveys: Surveys::default(),
            namespace_terminating: false,
            unstored_fence: None,
            dispensable_pods: Vec::new(),
            chores: Vec::new(),
            trial_pod: None,
        }
    }

    /// Sets the latest object and the `EtcdBackup`s that it may use.
    pub fn update(&mut self, object: Arc<EtcdCluster>, backups: Vec<Arc<Entry>>) -> Result<(), convert::Invalid> {
        let mut desired = convert::cluster_spec(&object, backups.iter().filter_map(|entry| entry.whole()), self.now())?;

        // No pod can start there for a fence or a last backup, and the namespace waits for this cluster.
        if self.namespace_terminating {
            desired.deletion_policy = DeletionPolicy::Retain;
            desired.backups.clear();
        }
        self.render = Arc::new(Render::new(desired, object, Arc::clone(&self.render.settings)));
        self.backups = backups;
        Ok(())
    }

    /// Continues with the last accepted spec of an object whose current one is rejected. Returns whether there is one.
    pub(crate) async fn keep_accepted(
        &mut self,
        object: &EtcdCluster,
        backups: Vec<Arc<Entry>>,
        why: &str,
    ) -> Result<bool, Failure> {
        if self.record.is_none() {
            self.record = Some(self.read_record().await?);
        }
        let accepted = self
            .record
            .as_ref()
            .and_then(|record| serde_json::from_str(record.accepted.as_deref()?).ok());
        let Some(accepted) = accepted.or_else(|| convert::Accepted::for_deletion(object)) else {
            return Ok(false);
        };
        let is_valid = self.update(Arc::new(accepted.apply_to(object)), backups).is_ok();
        if is_valid {
            Arc::make_mut(&mut Arc::make_mut(&mut self.render).desired).rejected = Some(why.to_owned());
        }
        Ok(is_valid)
    }

    pub(crate) fn api<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(&self) -> ReadApi<K> {
        self.reader.namespaced(&self.render.desired.namespace)
    }

    /// The cluster, as the subject of an event.
    pub(crate) fn reference(&self) -> ObjectReference {
        self.render.object.object_ref(&())
    }

    /// The key of an object in the cluster's namespace.
    pub(crate) fn key(&self, name: &str) -> Key {
        Key::new(&self.render.desired.namespace, name)
    }

    pub(crate) fn is_ours<K: Resource>(&self, object: &K) -> bool {
        apply::is_ours(object, &self.render.desired.uid)
    }

    pub(crate) fn must_be_ours<K: Resource<DynamicType = ()>>(&self, object: &K) -> Result<(), Failure> {
        apply::must_be_ours(object, &self.render.desired.uid)
    }

    /// The object with this name, if this cluster owns it.
    pub(crate) async fn find<K: apply::Object>(&self, name: &str) -> Result<Option<K>, Failure> {
        let found = self.api::<K>().get_opt(name).await?;
        Ok(found.filter(|object| self.is_ours(object)))
    }

    pub(crate) fn record_version(&self) -> Option<&str> {
        self.record.as_ref()?.resource_version()
    }

    pub(crate) async fn stored_record_version(&self) -> Result<Option<String>, Failure> {
        let api = self.api::<ConfigMap>();
        let stored = api.get_metadata_opt(&self.render.names.record()).await?;
        Ok(stored.and_then(|stored| stored.metadata.resource_version))
    }

    pub(crate) fn recorded_volume(&self, member: &str) -> Option<&VolumeRecord> {
        self.record.as_ref()?.volumes.get(member)
    }

    pub(crate) fn record_state(&mut self, member: &str, state: VolumeState) {
        let volume = self.record.as_mut().and_then(|record| record.volumes.get_mut(member));
        if let Some(volume) = volume {
            volume.state = state;
        }
    }
}

impl Observer for KubernetesObserver {
    fn now(&self) -> Timestamp {
        self.environment.timestamp()
    }

    fn desired(&self) -> Arc<ClusterSpec> {
        Arc::clone(&self.render.desired)
    }

    async fn observe(&mut self) -> Result<ClusterState, Error> {
        Ok(self.observe_cluster().await?)
    }

    fn add_backups(&self, state: &mut ClusterState) -> Result<(), Error> {
        let own = (self.backups.iter()).filter(|backup| backup.cluster_name() == Some(&self.render.desired.name));
        state.backups = own.filter_map(|backup| backup.run()).collect();
        state.stores = self.observe_stores();
        Ok(())
    }

    fn connections(&self) -> Arc<Connections> {
        Arc::clone(&self.connections)
    }

    fn endpoints(&self) -> &BTreeMap<String, String> {
        &self.endpoints
    }

    fn volume(&self, member: &str) -> Option<MemberVolume> {
        let own = self.recorded_volume(member).map(|volume| MemberVolume {
            uid: volume.uid.clone(),
            state: volume.state.clone(),
        });
        own.or_else(|| self.external.volume(member))
    }
}
