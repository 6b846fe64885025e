//! One `EtcdCluster` on Kubernetes: members are bare Pods, each with a PersistentVolumeClaim of its own.
//!
//! A reconciliation uses the modules in this order: `observation` reads, `coordination` grants turns, `publish` stores
//! the plan's results, `access` applies Secrets, and `members` or `jobs` execute a step after the checks of
//! `preflight`. All of them build objects with `manifests`, and reach the API server through `api_client`. `backups` is
//! the runtime of an `EtcdBackup`.
//!
//! Invariants:
//! 1. An object belongs to a cluster if its owner reference has the cluster's uid. Volumes have no owner reference (no
//!    deletion may cascade to data) and belong to the cluster whose record contains their uid. Foreign objects with our
//!    names are refused.
//! 2. Deletes carry the uid and the resource version that were read in the same step.
//! 3. The journal is written with the resource version that it was read at: of two operators, one gets a conflict.
//! 4. The spec of an `EtcdCluster` is never written.

mod access;
pub mod api_client;
pub mod backups;
pub mod coordination;
mod failure;
pub mod jobs;
pub mod manifests;
mod members;
pub mod names;
pub(crate) mod objects;
mod observation;
mod preflight;
pub mod publish;
pub mod record;
mod settings;

// The paths of earlier releases.
pub use api_client::{cache, watched};
pub use coordination::fleet;
pub use jobs::{surveys, volume_command as data_command};
pub use manifests::{network_policy, render};
pub use objects::containers;
pub use publish::events;

use crate::api::decode::Decoded;
use crate::api::events::EventReason;
use crate::api::{EtcdBackup, EtcdCluster, convert};
use crate::operator::reconciler::access::AccessSync;
use crate::operator::reconciler::certificates::Rotations;
use crate::operator::reconciler::data_dir::Recovered;
use crate::operator::reconciler::passwords::ClientPasswords;
use crate::operator::reconciler::runtime::{Error, Event, MemberRuntime, Runtime};
use crate::operator::reconciler::volume::{LogRecord, SalvageRecord, VolumeState};
use crate::planner::backup::Request;
use crate::planner::fleet::{MoveStatus, Turn};
use crate::planner::step::{CreateMode, StartMode};
use crate::planner::survey::SurveyJob;
use crate::planner::update::{Operator, Trial};
use crate::planner::{ClusterSpec, ClusterState, Ensure, Journal, Next, Plan};
use crate::system::clock::Instant;
use crate::system::environment::Environment;
use api_client::apply::Creation;
use api_client::watched::Watched;
pub use coordination::releases::ManagedElsewhere;
pub use failure::{Failure, Veto};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{Api, Patch};
use kube::{Client, Resource, ResourceExt};
use manifests::pod_settings::PodFields;
use names::DATA_FINALIZER;
pub use objects::pods::creation_time;
pub use observation::observer::KubernetesObserver;
use publish::events::Recorder;
use serde_json::json;
pub use settings::Settings;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// What the runtimes of all clusters share.
#[derive(Debug, Clone)]
pub struct Shared {
    pub settings: Arc<Settings>,
    pub environment: Arc<dyn Environment>,
    pub events: Recorder,
    pub watched: Watched,
    pub fleet: coordination::fleet::Fleet,
    /// See [`Operator::soak`].
    pub update_soak: Duration,
    /// Namespace and name of the Lease by which others recognize this release of the operator; `None` without leader
    /// election.
    pub release: Option<String>,
    pub managed_elsewhere: ManagedElsewhere,
}

/// One cluster on Kubernetes.
pub struct KubernetesRuntime {
    observer: KubernetesObserver,
    client: Client,
    shared: Shared,
    turn: Turn,
    /// See [`Operator::may_move`].
    may_move: bool,
    /// The hash of the settings whose trial pod the API server has rejected.
    trial_rejection: Option<(String, Trial)>,
    other_release: coordination::releases::OtherRelease,
    /// The finalizer was added, although the cached object may not show it yet.
    has_finalizer: bool,
    /// The last attempt to apply the client Service has succeeded.
    has_client_service: bool,
    clients: access::clients::PublishedClients,
    access: AccessSync,
    passwords: ClientPasswords,
    applied: api_client::apply::Applied,
    ordinal_names: access::ordinal_names::Published,
    /// Hashes of the cert-manager Certificates that were applied, and when.
    requested_certificates: BTreeMap<String, (String, Instant)>,
    published: publish::status::Published,
    /// Objects that could not be applied.
    ensure_errors: BTreeMap<&'static str, String>,
    /// The member whose pod has not taken these resources in place.
    abandoned_resize: Option<(String, ResourceRequirements)>,
}

impl KubernetesRuntime {
    pub fn new(client: Client, object: Arc<EtcdCluster>, shared: Shared) -> KubernetesRuntime {
        let (settings, environment) = (Arc::clone(&shared.settings), Arc::clone(&shared.environment));
        let applied = api_client::apply::Applied::new(shared.watched.clone(), object.namespace().unwrap_or_default());
        let mut observer = KubernetesObserver::new(client.clone(), object, settings, environment);
        observer.watched = shared.watched.clone();
        KubernetesRuntime {
            observer,
            client,
            shared,
            turn: Turn::default(),
            may_move: false,
            trial_rejection: None,
            other_release: coordination::releases::OtherRelease::default(),
            has_finalizer: false,
            has_client_service: false,
            clients: access::clients::PublishedClients::default(),
            access: AccessSync::default(),
            passwords: ClientPasswords::default(),
            applied,
            ordinal_names: access::ordinal_names::Published::Unknown,
            requested_certificates: BTreeMap::new(),
            published: publish::status::Published::default(),
            ensure_errors: BTreeMap::new(),
            abandoned_resize: None,
        }
    }

    /// Sets the latest object and the `EtcdBackup`s that it may use. Call it before each reconciliation.
    pub fn update(&mut self, object: Arc<EtcdCluster>, backups: Vec<Arc<EtcdBackup>>) -> Result<(), convert::Invalid> {
        if let Some(status) = &object.status {
            self.published.seen(status);
        }
        self.has_finalizer &= object.resource_version() == self.observer.render.object.resource_version();
        self.observer.update(object, backups)
    }

    /// Call it after [`KubernetesRuntime::update`] has rejected an object. Returns whether the last accepted spec is
    /// used instead.
    pub async fn keep_accepted(
        &mut self,
        object: &EtcdCluster,
        backups: Vec<Arc<EtcdBackup>>,
        why: &str,
    ) -> Result<bool, Failure> {
        self.observer.keep_accepted(object, backups, why).await
    }

    /// Sends all further requests through this client.
    pub fn use_client(&mut self, client: Client) {
        self.observer.reader = api_client::reader::Reader::new(client.clone());
        self.client = client;
    }

    /// Publishes that the cluster has no valid spec.
    pub async fn refuse_spec(&mut self, object: &EtcdCluster, why: &str) -> Result<(), kube::Error> {
        let now = self.shared.environment.timestamp();
        self.published.refuse(&self.client, object, why, now).await
    }

    /// Call it after a failed reconciliation, so that a status which is no longer updated does not stay healthy.
    pub async fn expire_status(&mut self, object: &EtcdCluster, error: &str) -> Result<(), kube::Error> {
        let now = self.shared.environment.timestamp();
        self.published.expire(&self.client, object, error, now).await
    }

    fn api<K>(&self) -> Api<K>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    {
        Api::namespaced(self.client.clone(), &self.observer.render.desired.namespace)
    }

    /// Creates or updates an object that this cluster owns.
    async fn apply<K: api_client::apply::Object>(&mut self, object: &K) -> Result<(), Failure> {
        let (api, owner) = (self.api(), &self.observer.render.desired.uid);
        self.applied.apply(&api, object, owner, Creation::Apply).await.map(drop)
    }

    /// Deletes the object with this name if this cluster owns it.
    async fn remove<K: api_client::apply::Object>(&mut self, name: &str) -> Result<(), Failure> {
        let api: Api<K> = self.api();
        self.applied.absent(&api, name, &self.observer.render.desired.uid).await
    }

    /// Adds or removes the finalizer, which keeps the object until its deletion policy was carried out. Not by
    /// server-side apply, which would keep a finalizer that came with an exported manifest.
    async fn set_finalizer(&self, keep: bool) -> Result<(), Failure> {
        let (api, desired) = (self.api::<Decoded<EtcdCluster>>(), &self.observer.render.desired);
        let live = api.get_metadata_opt(&desired.name).await?;
        let Some(live) = live.filter(|live| live.uid().as_ref() == Some(&desired.uid)) else {
            return Ok(());
        };
        let mut finalizers = live.finalizers().to_vec();
        finalizers.retain(|finalizer| finalizer != DATA_FINALIZER);
        if keep {
            finalizers.push(DATA_FINALIZER.to_owned());
        }
        // With the resource version, so that no other finalizer that was changed meanwhile is overwritten.
        let version = live.resource_version();
        let body = json!({ "metadata": { "resourceVersion": version, "finalizers": finalizers } });
        match api
            .patch(&desired.name, &api_client::apply::merge(), &Patch::Merge(&body))
            .await
        {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.code == 404 && !keep => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether the published endpoint is known not to lead to the members: its Service is missing, or selects other
    /// pods.
    async fn lacks_client_service(&self, state: &ClusterState) -> bool {
        let render = &self.observer.render;
        let name = render.names.client_service();
        let is_adopted = state.services.iter().any(|service| service.name == name);
        let member = state
            .members
            .iter()
            .find(|member| member.in_service && member.external_url.is_none());
        let Some(member) = member.filter(|_| !self.has_client_service && !is_adopted) else {
            return false;
        };
        let Ok(service) = self.api::<Service>().get_opt(name).await else {
            return false;
        };
        let selector = service.and_then(|service| service.spec?.selector).unwrap_or_default();
        let labels = render.member_labels(&member.name);
        selector.is_empty() || selector.iter().any(|(key, value)| labels.get(key) != Some(value))
    }

    async fn ensure_object(&mut self, what: &Ensure) -> Result<(), Failure> {
        let render = Arc::clone(&self.observer.render);
        match what {
            Ensure::Certificates { tls, members } => self.ensure_certificates(tls, members).await,
            Ensure::Login(settings) => self.ensure_login(settings).await,
            Ensure::Access {
                enabled,
                clients,
                cluster,
                is_revoking,
            } => self.ensure_access(*enabled, clients, *cluster, *is_revoking).await,
            Ensure::ClientSecrets(clients) => self.publish_clients(clients).await,
            Ensure::OrdinalNames => self.publish_ordinal_names().await,
            Ensure::NoOrdinalNames => self.remove_ordinal_names().await,
            Ensure::UnboundVolumes => self.recreate_unusable_claims().await,
            Ensure::ImageTrial(settings) => self.ensure_trial(settings.as_deref()).await,
            Ensure::InitialCluster { member, members } => self.update_initial_cluster(member, members).await,
            Ensure::PeerService => self.apply(&render.peer_service()).await,
            Ensure::ClientService(settings) => {
                let result = self.apply(&render.client_service(settings)).await;
                self.has_client_service = result.is_ok();
                result
            }
            Ensure::DisruptionBudget {
                min_available,
                evicts_unready,
            } => {
                // A budget that is too low even for a moment lets a drain evict the quorum.
                let (api, budget) = (self.api(), render.disruption_budget(*min_available, *evicts_unready));
                self.applied
                    .apply(&api, &budget, &render.desired.uid, Creation::Exclusive)
                    .await
                    .map(drop)
            }
            Ensure::NoDisruptionBudget => self.remove::<PodDisruptionBudget>(render.names.own()).await,
            Ensure::NetworkPolicy { external_peers } => self.ensure_network_policies(*external_peers).await,
            Ensure::NoNetworkPolicy => self.remove_network_policies().await,
        }
    }
}

impl Runtime for KubernetesRuntime {
    type Observer = KubernetesObserver;

    fn observer(&self) -> &KubernetesObserver {
        &self.observer
    }

    fn observer_mut(&mut self) -> &mut KubernetesObserver {
        &mut self.observer
    }

    async fn record_observation(&mut self, state: &mut ClusterState) -> Result<(), Error> {
        self.must_be_managed_here().await?;
        state.problems.extend(self.do_chores().await?);
        state.problems.extend(self.ensure_errors.values().cloned());

        // Without this, a cluster whose client Service is missing would stay available, and nobody would be paged.
        if self.lacks_client_service(state).await {
            for member in &mut state.members {
                member.in_service = false;
            }
        }

        let render = &self.observer.render;
        let overdue = self
            .clients
            .overdue(&render.desired, self.shared.environment.timestamp());
        for certificate in self.observer.secrets.provided.values().chain(&overdue) {
            state.note_client_certificate(certificate);
        }

        let working = state.journal.updates.as_ref().map(|updates| &updates.working.pod);
        state.operator = Some(Operator {
            release: render.settings.release(),
            default_image: render.default_image(),
            is_image_default: render.spec().image.is_none(),
            soak: self.shared.update_soak,
            turn: self.turn.clone(),
            may_move: self.may_move,
            needs_trial: working.is_some_and(|pod| PodFields::decode(pod).needs_trial_for(&render.pod)),
            changes_placement: working.is_some_and(|pod| !PodFields::decode(pod).is_placed_like(&render.pod)),
            trial: self.trial_result(),
        });
        Ok(())
    }

    async fn confirm(&mut self, plan: &Plan) -> Result<bool, Error> {
        let turn = self
            .shared
            .fleet
            .report(&self.observer.render.object, plan.rollout_status.clone());
        let planned_with = std::mem::replace(&mut self.turn, turn.clone().unwrap_or_default());
        let moves = plan.rollout_status.moves;
        let is_granted = moves == MoveStatus::Waiting && self.shared.fleet.grant_move(&self.observer.render.object);
        self.may_move = is_granted || moves == MoveStatus::Moving;
        if is_granted || turn.is_some_and(|turn| turn != planned_with) {
            return Ok(false);
        }
        let acts = matches!(plan.next, Next::Take { .. })
            || !plan.background.is_empty()
            || (self.observer.record.as_ref()).is_none_or(|record| record.is_changed_by(&plan.journal));
        Ok(!acts || self.observer.confirm().await?)
    }

    async fn persist(&mut self, journal: &Journal) -> Result<(), Error> {
        let render = Arc::clone(&self.observer.render);
        // The finalizer comes before anything is created, so that the deletion policy is always carried out.
        let has_finalizer = render
            .object
            .finalizers()
            .iter()
            .any(|finalizer| finalizer == DATA_FINALIZER);
        let deleting = render.object.metadata.deletion_timestamp.is_some();
        if !has_finalizer && !self.has_finalizer && !deleting {
            self.set_finalizer(true).await?;
        }
        self.has_finalizer = true;
        let api = self.api();
        let Some(record) = &mut self.observer.record else {
            return Err(Error::runtime(format!(
                "the cluster record (ConfigMap {}) must be read again first; the operator retries automatically",
                render.names.record()
            )));
        };
        record.accepted = serde_json::to_string(&convert::Accepted::of(&render.object)).ok();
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
            self.observer.record = None;
            // Nothing can be created in a namespace that is being deleted, and a deletion needs no journal.
            return if deleting { Ok(()) } else { Err(failure.into()) };
        }

        for warning in std::mem::take(&mut record.unreadable.warnings) {
            self.emit(&Event::warning(EventReason::StateUnreadable, warning)).await;
        }
        Ok(())
    }

    async fn publish(&mut self, plan: &Plan) -> Result<(), Error> {
        Ok(self
            .published
            .publish(
                &self.client,
                &self.observer.render,
                &self.observer.external_addresses(),
                self.clients.status(&self.observer.render),
                plan,
            )
            .await?)
    }

    async fn emit(&mut self, event: &Event) {
        let object = self.observer.render.object.object_ref(&());
        self.shared.events.emit(&object, event).await;
    }

    async fn check_record(&mut self) -> Result<(), Error> {
        if self.observer.stored_record_version().await?.as_deref() == self.observer.record_version() {
            return Ok(());
        }
        self.observer.record = None;
        Err(Error::refused("conflict: the cluster record was modified concurrently"))
    }

    async fn create_backup(&mut self, request: &Request) -> Result<(), Error> {
        let find = |name: &str| self.observer.backups.iter().find(|backup| backup.name_any() == name);
        let (Some(policy), None) = (find(&request.policy), find(&request.name)) else {
            return Ok(());
        };
        let is_last = self.observer.render.desired.deleting.is_some();
        Ok(jobs::backups::create(&self.api(), &self.shared.events, policy, request, is_last).await?)
    }

    async fn run_surveys(&mut self, jobs: &[SurveyJob]) -> Vec<String> {
        self.keep_surveys(jobs).await
    }

    async fn release(&mut self, delete_data: bool) -> Result<(), Error> {
        Ok(self.release_cluster(delete_data).await?)
    }
}

impl MemberRuntime for KubernetesRuntime {
    fn use_spec(&mut self, spec: Arc<ClusterSpec>) {
        Arc::make_mut(&mut self.observer.render).use_spec(spec);
    }

    async fn route_clients(&mut self, service: &str, to_new_members: bool) -> Result<(), Error> {
        Ok(self.point_service(service, to_new_members).await?)
    }

    /// The kubelet pulls the image when it starts the pod.
    async fn check_program(&mut self) -> Result<(), Error> {
        Ok(())
    }

    /// The pod's preStop hook waits for them.
    async fn drain_clients(&mut self, _member: &str) {}

    async fn ensure(&mut self, ensure: &Ensure) -> Result<(), Error> {
        let key = ensure.object();
        match self.ensure_object(ensure).await {
            Ok(()) => {
                self.ensure_errors.remove(key);
                Ok(())
            }
            Err(failure) => {
                self.ensure_errors.insert(key, format!("{key}: {failure}"));
                Err(match failure {
                    Failure::Api(error) => members::creation_error(error),
                    failure => failure.into(),
                })
            }
        }
    }

    fn rotations(&self) -> Rotations {
        self.observer.secrets.rotations
    }

    async fn revoke_credentials(&mut self, token: &str) -> Result<(), Error> {
        Ok(self.revoke(token).await?)
    }

    async fn check_restart(&mut self, member: &str) -> Result<(), Error> {
        self.check_successor(member).await
    }

    async fn check_volume(&mut self, member: &str) -> Result<(), Error> {
        let uid = self.observer.recorded_volume(member).map(|volume| volume.uid.clone());
        match self.live_claim(member, &uid.unwrap_or_default()).await? {
            None => Err(Error::refused("its PersistentVolumeClaim is gone")),
            Some(claim) if claim.metadata.deletion_timestamp.is_some() => {
                Err(Error::refused("its PersistentVolumeClaim is being deleted"))
            }
            Some(_) => Ok(()),
        }
    }

    async fn save_volume(&mut self, member: &str, state: VolumeState) -> Result<(), Error> {
        if let Some(volume) = self.observer.recorded_volume(member)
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
        self.resize(member).await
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
        self.inspect(member).await
    }

    async fn inspect_damage(&mut self, member: &str) -> Result<SalvageRecord, Error> {
        self.salvage(member).await
    }

    async fn remove_copies(&mut self, member: &str) -> Result<(), Error> {
        self.run_copy_removal(member).await
    }

    async fn recover_data(
        &mut self,
        member: &str,
        above_revision: i64,
        hash: &str,
    ) -> Result<Option<Recovered>, Error> {
        self.recover(member, above_revision, hash).await
    }
}
