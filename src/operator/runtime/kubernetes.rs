//! One `EtcdCluster` on Kubernetes: members are bare Pods, each with a PersistentVolumeClaim of its own.
//!
//! The modules are layers, which ARCHITECTURE.md lists and `tests/tidy.rs` checks: `manifests` and `api_client` are
//! below `observation`, which is below the code that acts. No layer knows [`KubernetesRuntime`].
//!
//! In a reconciliation, `observation` reads, `coordination` grants turns, `publish` stores the plan's results, `access`
//! applies Secrets, and `members` or `jobs` execute a step after the checks of `preflight`. `backups` is the runtime of
//! an `EtcdBackup`.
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
pub mod objects;
mod observation;
mod preflight;
pub mod publish;
pub mod record;
mod settings;

use crate::api::events::EventReason;
use crate::api::summary::{BackupView, Entry};
use crate::api::{EtcdCluster, convert};
use crate::operator::reconciler::access::{self as users, AccessSync};
use crate::operator::reconciler::certificates::Rotations;
use crate::operator::reconciler::data_dir::Recovered;
use crate::operator::reconciler::runtime::{Error, Event, MemberRuntime, Runtime};
use crate::operator::reconciler::volume::{SalvageRecord, VolumeState};
use crate::operator::reconciler::{kept, passwords};
use crate::planner::backup::Request;
use crate::planner::credentials::Keeping;
use crate::planner::fleet::{MoveStatus, Turn};
use crate::planner::state::LogEnd;
use crate::planner::step::{CreateMode, StartMode, StepKind};
use crate::planner::survey::SurveyJob;
use crate::planner::update::Operator;
use crate::planner::{ClusterSpec, ClusterState, Ensure, Journal, Next, Plan};
use crate::system::environment::Environment;
use access::ordinal_names::OrdinalNames;
use access::{CredentialManager, CredentialState, adopted_services, network_policies};
use api_client::apply::Creation;
use api_client::watched::Watched;
use api_client::writer::Writer;
pub use coordination::releases::ManagedElsewhere;
use coordination::releases::Ownership;
pub use failure::{Failure, Veto};
use jobs::on_volume::VolumeJobs;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::{Client, ResourceExt};
use manifests::pod_settings::PodFields;
use members::Members;
pub use objects::pods::creation_time;
pub use observation::client_port;
pub use observation::observer::KubernetesObserver;
use preflight::successor::Preflight;
use preflight::trial_pod::ImageTrial;
use publish::events::Recorder;
use publish::finalizer;
use publish::record_store::RecordStore;
use publish::status::Published;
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

/// One cluster on Kubernetes. It owns the state of all layers, and lends each the parts that it needs.
pub struct KubernetesRuntime {
    observer: KubernetesObserver,
    writer: Writer,
    shared: Shared,

    ownership: Ownership,
    turn: Turn,
    /// See [`Operator::may_move`].
    may_move: bool,

    record_store: RecordStore,
    published: Published,
    credentials: CredentialState,
    ordinal_names: OrdinalNames,
    trial: ImageTrial,
    /// See [`Members::abandoned_resize`].
    abandoned_resize: Option<(String, ResourceRequirements)>,

    /// The last attempt to apply the client Service has succeeded.
    has_client_service: bool,
    /// Objects that could not be applied.
    ensure_errors: BTreeMap<&'static str, String>,
}

impl KubernetesRuntime {
    pub fn new(client: Client, object: Arc<EtcdCluster>, shared: Shared) -> KubernetesRuntime {
        let (settings, environment) = (Arc::clone(&shared.settings), Arc::clone(&shared.environment));
        let writer = Writer::new(client.clone(), &object, shared.watched.clone());
        let mut observer = KubernetesObserver::new(client, object, settings, environment);
        observer.watched = shared.watched.clone();

        KubernetesRuntime {
            observer,
            writer,
            ownership: Ownership::new(shared.release.clone(), shared.managed_elsewhere.clone()),
            turn: Turn::default(),
            may_move: false,
            record_store: RecordStore::new(shared.events.clone(), shared.release.clone()),
            published: Published::default(),
            credentials: CredentialState::default(),
            ordinal_names: OrdinalNames::Unknown,
            trial: ImageTrial::default(),
            abandoned_resize: None,
            has_client_service: false,
            ensure_errors: BTreeMap::new(),
            shared,
        }
    }

    /// Sets the latest object and the `EtcdBackup`s that it may use. Call it before each reconciliation.
    pub fn update(&mut self, object: Arc<EtcdCluster>, backups: Vec<Arc<Entry>>) -> Result<(), convert::Invalid> {
        if let Some(status) = &object.status {
            self.published.seen(status);
        }
        if object.resource_version() != self.observer.render.object.resource_version() {
            self.record_store.note_new_version();
        }
        self.observer.update(object, backups)
    }

    /// Call it after [`KubernetesRuntime::update`] has rejected an object. Returns whether the last accepted spec is
    /// used instead.
    pub async fn keep_accepted(
        &mut self,
        object: &EtcdCluster,
        backups: Vec<Arc<Entry>>,
        why: &str,
    ) -> Result<bool, Failure> {
        self.observer.keep_accepted(object, backups, why).await
    }

    /// Sends all further requests through this client.
    pub fn use_client(&mut self, client: Client) {
        self.observer.reader = api_client::reader::Reader::new(client.clone());
        self.writer.client = client;
    }

    /// Publishes that the cluster has no valid spec.
    pub async fn refuse_spec(&mut self, object: &EtcdCluster, why: &str) -> Result<(), kube::Error> {
        let now = self.shared.environment.timestamp();
        self.published.refuse(&self.writer.client, object, why, now).await
    }

    /// Call it after a failed reconciliation, so that a status which is no longer updated does not stay healthy.
    pub async fn expire_status(&mut self, object: &EtcdCluster, error: &str) -> Result<(), kube::Error> {
        let now = self.shared.environment.timestamp();
        self.published.expire(&self.writer.client, object, error, now).await
    }

    /// Whether the cluster is reserved for another release of the operator.
    pub async fn is_reserved_elsewhere(&self, cluster: &EtcdCluster) -> Result<bool, Failure> {
        self.ownership.is_reserved_elsewhere(&self.writer.client, cluster).await
    }

    /// Lets a cluster go whose deletion is to orphan its objects, whatever its deletion policy is. Nothing else is
    /// changed, so its members keep serving. Returns whether that is the case.
    pub async fn release_orphans(&mut self, cluster: &EtcdCluster) -> Result<bool, Failure> {
        if !self.observer.is_orphaning(cluster).await? {
            return Ok(false);
        }
        if cluster.finalizers().iter().any(|name| name == names::DATA_FINALIZER) {
            finalizer::set(&self.writer, &self.observer.render.desired, false).await?;
            let message = "the deletion orphans the pods and volumes: they stay as they are, and are no longer managed";
            let event = Event::warning(EventReason::Step(StepKind::Release), message);
            self.emit(&event).await;
        }
        Ok(true)
    }

    fn members(&mut self) -> Members<'_> {
        Members {
            observer: &mut self.observer,
            writer: &self.writer,
            events: &self.shared.events,
            abandoned_resize: &mut self.abandoned_resize,
        }
    }

    fn credentials(&mut self) -> CredentialManager<'_> {
        CredentialManager {
            observer: &mut self.observer,
            writer: &mut self.writer,
            events: &self.shared.events,
            state: &mut self.credentials,
        }
    }

    fn volume_jobs(&self) -> VolumeJobs<'_> {
        VolumeJobs {
            observer: &self.observer,
            writer: &self.writer,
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
        let Ok(service) = self.writer.api::<Service>().get_opt(name).await else {
            return false;
        };
        let selector = service.and_then(|service| service.spec?.selector).unwrap_or_default();
        let labels = render.member_labels(&member.name);
        selector.is_empty() || selector.iter().any(|(key, value)| labels.get(key) != Some(value))
    }

    /// Creates, updates or deletes the objects for one item that the plan wants ensured.
    async fn ensure_object(&mut self, what: &Ensure) -> Result<(), Failure> {
        let render = Arc::clone(&self.observer.render);
        match what {
            Ensure::Certificates {
                tls,
                members,
                may_separate_cas,
            } => {
                self.credentials()
                    .ensure_certificates(tls, members, *may_separate_cas)
                    .await
            }
            Ensure::Login(settings) => Ok(passwords::ensure_login(&mut self.credentials(), settings).await?),
            Ensure::Access {
                enabled,
                clients,
                cluster,
            } => Ok(users::ensure(&mut self.credentials(), *enabled, clients, *cluster).await?),
            Ensure::ClientSecrets(clients) => self.credentials().publish_clients(clients).await,
            Ensure::OrdinalNames => self.ordinal_names.publish(&self.observer, &mut self.writer).await,
            Ensure::NoOrdinalNames => self.ordinal_names.remove(&self.observer, &mut self.writer).await,
            Ensure::UnboundVolumes => {
                let mut members = Members {
                    observer: &mut self.observer,
                    writer: &self.writer,
                    events: &self.shared.events,
                    abandoned_resize: &mut self.abandoned_resize,
                };
                members.recreate_unusable_claims(&mut self.record_store).await
            }
            Ensure::ImageTrial(settings) => {
                self.trial
                    .ensure(&self.observer, &self.writer, settings.as_deref())
                    .await
            }
            Ensure::InitialCluster { member, members } => self.members().update_initial_cluster(member, members).await,
            Ensure::PeerService => self.writer.apply(&render.peer_service()).await,
            Ensure::ClientService(settings) => {
                let result = self.writer.apply(&render.client_service(settings)).await;
                self.has_client_service = result.is_ok();
                result
            }
            Ensure::DisruptionBudget {
                min_available,
                evicts_unready,
            } => {
                // An exclusive creation fails if the budget exists, so a late request of the previously leading
                // operator cannot overwrite a newer one. A budget that is too low even for a moment lets a drain evict
                // the quorum.
                let budget = render.disruption_budget(*min_available, *evicts_unready);
                self.writer.apply_with(&budget, Creation::Exclusive).await.map(drop)
            }
            Ensure::NoDisruptionBudget => self.writer.remove::<PodDisruptionBudget>(render.names.own()).await,
            Ensure::NetworkPolicy { external_peers } => {
                network_policies::ensure(&self.observer, &mut self.writer, *external_peers).await
            }
            Ensure::NoNetworkPolicy => network_policies::remove(&render, &mut self.writer).await,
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

    /// Stores what was observed about the members, and adds to `state` what only this runtime knows: its errors, the
    /// client certificates that may expire, and the planner's inputs for a rollout.
    async fn record_observation(&mut self, state: &mut ClusterState) -> Result<(), Error> {
        self.ownership
            .must_be_managed_here(&mut self.observer, &self.writer.client)
            .await?;
        state.problems.extend(self.members().do_chores().await?);
        state.problems.extend(self.ensure_errors.values().cloned());

        // Clients reach no member without their Service. The cluster must then be reported as unavailable, or nobody
        // would be paged.
        if self.lacks_client_service(state).await {
            for member in &mut state.members {
                member.in_service = false;
            }
        }

        let render = &self.observer.render;
        let overdue = self
            .credentials
            .clients
            .overdue(&render.desired, self.shared.environment.timestamp());
        for certificate in self.credentials.provided.values().chain(&overdue) {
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
            trial: self.trial.result(&self.observer),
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
        self.record_store
            .persist(&mut self.observer, &self.writer, journal)
            .await
    }

    async fn publish(&mut self, plan: &Plan) -> Result<(), Error> {
        Ok(self
            .published
            .publish(
                &self.writer.client,
                &self.observer.render,
                &self.observer.external_addresses(),
                self.credentials.clients.status(&self.observer.render),
                plan,
            )
            .await?)
    }

    async fn emit(&mut self, event: &Event) {
        let object = self.observer.reference();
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
        let find = |name: &str| self.observer.backups.iter().find(|backup| backup.backup_name() == name);
        let (Some(policy), None) = (find(&request.policy), find(&request.name)) else {
            return Ok(());
        };
        let is_last = self.observer.render.desired.deleting.is_some();
        Ok(jobs::backups::create(
            &self.writer.api(),
            &self.shared.events,
            &policy.settings(),
            request,
            is_last,
        )
        .await?)
    }

    async fn run_surveys(&mut self, jobs: &[SurveyJob]) -> Vec<String> {
        jobs::surveys::run(&mut self.observer, &self.writer, jobs).await
    }

    async fn release(&mut self, delete_data: bool) -> Result<(), Error> {
        self.members().delete_all(delete_data).await?;
        self.credentials().delete_for_cluster().await?;
        Ok(finalizer::set(&self.writer, &self.observer.render.desired, false).await?)
    }
}

impl MemberRuntime for KubernetesRuntime {
    fn use_spec(&mut self, spec: Arc<ClusterSpec>) {
        Arc::make_mut(&mut self.observer.render).use_spec(spec);
    }

    async fn route_clients(&mut self, service: &str, to_new_members: bool) -> Result<(), Error> {
        Ok(adopted_services::route_clients(&mut self.observer, &self.writer, service, to_new_members).await?)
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
        self.credentials.rotations.clone()
    }

    fn access(&self) -> &AccessSync {
        &self.credentials.access
    }

    async fn keep_credentials(&mut self, keeping: &Keeping) -> Result<kept::Credentials, Error> {
        kept::carry_out(&mut self.credentials(), keeping).await
    }

    async fn revoke_credentials(&mut self, token: &str) -> Result<(), Error> {
        Ok(self.credentials().revoke(token).await?)
    }

    async fn check_restart(&mut self, member: &str, start: &StartMode) -> Result<(), Error> {
        let mut preflight = Preflight {
            observer: &mut self.observer,
            writer: &self.writer,
        };
        Ok(preflight.check_successor(member, start).await?)
    }

    async fn check_volume(&mut self, member: &str) -> Result<(), Error> {
        self.members().check_volume(member).await
    }

    async fn save_volume(&mut self, member: &str, state: VolumeState) -> Result<(), Error> {
        self.members().save_volume(member, state).await
    }

    async fn is_running(&mut self, member: &str) -> Result<bool, Error> {
        let pod = self.writer.api::<Pod>().get_opt(member).await;
        Ok(pod
            .map_err(Failure::from)?
            .is_some_and(|pod| !objects::suspension::is_suspended(&pod)))
    }

    async fn create_member(&mut self, member: &str, create: &CreateMode) -> Result<(), Error> {
        self.members().create(member, create).await
    }

    async fn start_member(&mut self, member: &str, start: &StartMode, state: VolumeState) -> Result<(), Error> {
        self.members().start(member, start, state).await
    }

    async fn stop_member(&mut self, member: &str) -> Result<(), Error> {
        Ok(self.members().stop(member).await?)
    }

    async fn suspend_member(&mut self, member: &str) -> Result<(), Error> {
        Ok(self.members().suspend(member).await?)
    }

    async fn resize_in_place(&mut self, member: &str) -> Result<bool, Error> {
        self.members().resize(member).await
    }

    async fn retire_member(&mut self, member: &str) -> Result<(), Error> {
        let Some(volume) = self.observer.recorded_volume(member).cloned() else {
            return Ok(());
        };
        self.members().retire_pods(member).await?;
        self.credentials().delete_for_member(member).await?;
        Ok(self.members().retire_volume(member, volume).await?)
    }

    async fn purge_volume(&mut self, member: &str, volume: &str) -> Result<(), Error> {
        Ok(self.members().purge(member, volume).await?)
    }

    async fn expand_volume(&mut self, member: &str, bytes: u64) -> Result<(), Error> {
        Ok(self.members().expand(member, bytes).await?)
    }

    async fn inspect_data(&mut self, member: &str) -> Result<LogEnd, Error> {
        self.volume_jobs().inspect(member).await
    }

    async fn inspect_damage(&mut self, member: &str) -> Result<SalvageRecord, Error> {
        self.volume_jobs().salvage(member).await
    }

    async fn recover_data(
        &mut self,
        member: &str,
        above_revision: i64,
        hash: &str,
    ) -> Result<Option<Recovered>, Error> {
        self.volume_jobs().recover(member, above_revision, hash).await
    }
}
