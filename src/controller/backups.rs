//! The worker of an `EtcdBackup`, and what [`crate::reconciler::backups`] needs from Kubernetes.
//!
//! ```text
//! pod    the manifest of a job's pod (pure)      job   what that pod shows (pure)
//! last   keeps the policy for a cluster's last backup (pure)
//! report queries the pod of a recorder           queue  spreads out and limits scheduled backups
//! ```
//! Invariant: a status is written with the resource version that it is based on.

mod job;
mod last;
pub mod login;
pub mod pod;
mod queue;
mod report;

pub use pod::BACKUP_LABEL;

use super::Context;
use super::workers::{Queued, Requeue, WakeReason, Work};
use crate::address;
use crate::api::decode::{self, Decoded};
use crate::api::etcd_backup::{BackupPhase, EtcdBackupStatus, PRUNE};
use crate::api::parts::NameRef;
use crate::api::schedule::{Schedule, parse_rfc3339};
use crate::api::{EtcdBackup, convert};
use crate::backup::continuous::report::{Known, Report};
use crate::backup::location::KEY_FIELD;
use crate::backup::mounts;
use crate::clock::{self, Instant};
use crate::planner::backup::{Request, Run};
use crate::planner::{ClusterSpec, Timestamp};
use crate::reconciler::backups::lifecycle::{self, FINALIZER, Next};
use crate::reconciler::backups::{
    self, Attempt, BackupRuntime, Job, JobState, Obstacle, Purpose, REQUEUE_WAITING, RESYNC,
};
use crate::reconciler::runtime::{Error, Event};
use crate::runtime::kubernetes::cache::Key;
use crate::runtime::kubernetes::names::Names;
use crate::runtime::kubernetes::{self, account};
use k8s_openapi::api::core::v1::{Namespace, Pod, Secret};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::PartialObjectMeta;
use kube::{Api, Client, Resource, ResourceExt};
use login::LoginSource;
use pod::Origin;
use queue::{Queue, Slot};
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Users' Secrets are not watched, so the version of an encryption Secret is read this often.
const KEY_INTERVAL: Duration = Duration::from_secs(60);
/// A backup that has been queued for this long reports it in its status.
const QUEUED_REPORT_DELAY: Duration = Duration::from_secs(10);
/// A pod that has not started after this long no longer counts against the limit, so that it cannot hold up other clusters' backups.
const POD_START_MAX: Duration = Duration::from_secs(60);
/// The first pause after a failure, and the longest.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// The policy that a backup belongs to.
pub fn policy_of(object: &EtcdBackup) -> Option<String> {
    object.labels().get(convert::SCHEDULED_BY_LABEL).cloned()
}

/// The name in `spec.clusterRef`.
pub fn cluster_name(object: &EtcdBackup) -> Option<&String> {
    object.spec.cluster_ref.as_ref().map(|cluster| &cluster.name)
}

/// The cluster that a backup or policy names.
pub fn cluster_of(object: &EtcdBackup) -> Option<Key> {
    Some(Key::new(&object.namespace().unwrap_or_default(), cluster_name(object)?))
}

/// What the workers of all backups share.
#[derive(Debug)]
pub struct Shared {
    queue: Queue,
    /// Limits the pods that check stored backups: after a restart or a change of a Secret, all may be due at once.
    checks: Semaphore,
    /// Resource versions of encryption Secrets, and when they were read. Many backups use the same Secret.
    key_versions: Mutex<BTreeMap<(String, String), (String, Instant)>>,
}

impl Shared {
    pub fn new(max_concurrent_backups: usize) -> Shared {
        Shared {
            queue: Queue::new(max_concurrent_backups),
            checks: Semaphore::new(4),
            key_versions: Mutex::default(),
        }
    }
}

/// The worker of a backup or policy, if it needs one.
pub fn work(context: Arc<Context>, key: Key, requeue: Requeue) -> Option<Work> {
    let object = context.backups.get(&key)?;
    let now = context.runtime.environment.timestamp();
    let is_done = lifecycle::decide(&object, None, "", now) == Next::Done && !may_have_pod(&object, now);
    let is_running = matches!(object.phase(), BackupPhase::Running | BackupPhase::Verifying);
    let slot = is_running.then(|| context.backup_workers.queue.occupy());
    (!is_done).then(|| Box::pin(run_worker(context, key, requeue, slot)) as Work)
}

/// Whether a job has ended recently, so that its pod may be left.
fn may_have_pod(object: &EtcdBackup, now: Timestamp) -> bool {
    let ended = convert::run(object).and_then(|run| run.checked.max(run.completed));
    ended.is_none_or(|ended| now.since(ended) < Duration::from_secs(600))
}

async fn run_worker(context: Arc<Context>, key: Key, mut requeue: Requeue, mut slot: Option<Slot>) {
    let (mut failures, mut permit) = (0u32, None);
    loop {
        let runtime = Box::new(KubernetesBackups::new(&context, &key));
        let must_wait =
            || slot.is_none() && (context.backups.get(&key)).is_some_and(|cached| runtime.must_queue(&cached));
        // Boxed, so that the workers of thousands of completed backups do not hold the memory of these futures.
        match requeue.queue(Box::pin(runtime.enter_queue()), must_wait).await {
            Queued::Admitted(admitted) => slot = Some(admitted),
            Queued::Exempt => {}
            Queued::Shutdown => return,
        }
        let Some(cached) = context.backups.get(&key) else {
            return;
        };
        let result = Box::pin(runtime.reconcile(&cached, &mut permit)).await;
        // After an error, a job that was running is assumed to continue.
        let is_taking =
            runtime.is_taking.into_inner() || (result.is_err() && slot.is_some() && has_pod(&context, &key));
        slot = is_taking.then(|| slot.unwrap_or_else(|| context.backup_workers.queue.occupy()));
        let pause = match result {
            Ok(Some(pause)) => {
                failures = 0;
                pause.min(match cached.spec.destination.encryption_secret_ref {
                    Some(_) => KEY_INTERVAL,
                    None => RESYNC,
                })
            }
            Ok(None) => return,
            Err(error) => {
                let pause = (RETRY_BACKOFF.0 * 2u32.saturating_pow(failures.min(6))).min(RETRY_BACKOFF.1);
                failures += 1;
                tracing::warn!(backup = %key, %error, "reconcile failed, retrying in {pause:?}");
                pause
            }
        };
        if requeue.wait(pause, Duration::ZERO).await == WakeReason::Shutdown {
            return;
        }
    }
}

/// Whether the cache has the pod that takes a backup.
fn has_pod(context: &Context, backup: &Key) -> bool {
    let key = Key::new(&backup.namespace, &pod::name(&backup.name, Purpose::Take));
    context.runtime.watched.pods.get(&key).is_some()
}

/// Whether another release of the operator manages the cluster, and so its backups too.
fn is_managed_elsewhere(context: &Context, backup: &EtcdBackup) -> bool {
    let Some(key) = cluster_of(backup) else {
        return false;
    };
    let elsewhere = &context.runtime.managed_elsewhere;
    elsewhere.contains(&key.namespace, &key.name) && context.clusters.get(&key).is_some()
}

/// Whether a namespace is being deleted, so that no pod can be created in it to delete a stored backup.
async fn is_namespace_terminating(client: &Client, namespace: &str) -> Result<bool, kube::Error> {
    let found = Api::<Namespace>::all(client.clone())
        .get_metadata_opt(namespace)
        .await?;
    Ok(found.is_none_or(|found| found.metadata.deletion_timestamp.is_some()))
}

/// Succeeds also if the API server refuses a call with one of these codes.
fn tolerate<T>(result: kube::Result<T>, codes: &[u16]) -> Result<(), Error> {
    match result {
        Err(kube::Error::Api(status)) if codes.contains(&status.code) => Ok(()),
        result => Ok(result.map(drop)?),
    }
}

/// Deletes this version of an object, and no later object with its name.
fn pinned(object: &impl ResourceExt) -> DeleteParams {
    DeleteParams::default().preconditions(Preconditions {
        uid: object.uid(),
        resource_version: object.resource_version(),
    })
}

struct KubernetesBackups<'a> {
    context: &'a Context,
    name: &'a str,
    namespace: &'a str,
    api: Api<Decoded<EtcdBackup>>,
    pods: Api<Pod>,
    /// This reconciliation has found or started a pod that counts against the limit on concurrent backups.
    is_taking: AtomicBool,
}

impl<'a> KubernetesBackups<'a> {
    fn new(context: &'a Context, key: &'a Key) -> KubernetesBackups<'a> {
        KubernetesBackups {
            context,
            name: &key.name,
            namespace: &key.namespace,
            api: Api::namespaced(context.clients.backups.clone(), &key.namespace),
            pods: Api::namespaced(context.clients.backups.clone(), &key.namespace),
            is_taking: AtomicBool::new(false),
        }
    }

    /// Whether the next action is to start the pod that takes a backup.
    fn is_due(&self, cached: &EtcdBackup) -> bool {
        cached.spec.schedule.is_none()
            && matches!(lifecycle::decide(cached, None, "", self.now()), Next::Start(attempt) if attempt.purpose == Purpose::Take)
            && !has_pod(self.context, &Key::of(cached))
    }

    /// Whether a backup is ready to start, and was created for a tick of its policy. Others do not wait: a user, a deletion or a
    /// restore is waiting for them.
    fn must_queue(&self, cached: &EtcdBackup) -> bool {
        let is_scheduled = || {
            let policy = self
                .context
                .backups
                .get(&Key::new(self.namespace, &policy_of(cached)?))?;
            let schedule = Schedule::parse(policy.spec.schedule.as_deref()?, policy.spec.time_zone.as_deref()).ok()?;
            let tick = convert::run(cached)?.scheduled;
            Some(schedule.last(tick) == Some(tick))
        };
        self.is_due(cached)
            && is_scheduled() == Some(true)
            && self.origin(cached).is_ok()
            && !is_managed_elsewhere(self.context, cached)
    }

    async fn enter_queue(&self) -> Slot {
        let queue = &self.context.backup_workers.queue;
        let report = async {
            clock::sleep(QUEUED_REPORT_DELAY).await;
            let limit =
                (queue.limit > 0).then(|| format!(": at most {} run at once (--max-concurrent-backups)", queue.limit));
            let why = format!("waiting for other backups{}", limit.unwrap_or_default());
            if let Some(cached) = self.context.backups.get(&Key::new(self.namespace, self.name))
                && let Err(error) = backups::report_queued(self, &cached, &why).await
            {
                tracing::debug!(backup = self.name, %error, "cannot report that the backup is queued");
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            slot = queue.enter() => slot,
            never = report => never,
        }
    }

    /// Whether a due backup has no healthy member, for example during hibernation, and has already reported that.
    fn waits_for_member(&self, cached: &EtcdBackup) -> bool {
        let reported = cached.status.as_ref().and_then(|status| status.message.as_ref());
        self.is_due(cached) && matches!(self.origin(cached), Err(Obstacle::NoMember(why)) if reported == Some(&why))
    }

    /// `permit` is held from the start of a check to its result.
    async fn reconcile(
        &self,
        cached: &EtcdBackup,
        permit: &mut Option<SemaphorePermit<'a>>,
    ) -> Result<Option<Duration>, Error> {
        if is_managed_elsewhere(self.context, cached)
            || self.skips_undecodable(cached).await
            || self.waits_for_member(cached)
        {
            return Ok(Some(RESYNC));
        }
        if cached.spec.schedule.is_none() {
            let next = lifecycle::decide(cached, None, &self.key_version(cached).await?, self.now());
            let is_check = matches!(&next, Next::Start(attempt) if attempt.purpose == Purpose::Check);
            *permit = permit
                .take()
                .or_else(|| self.context.backup_workers.checks.try_acquire().ok())
                .filter(|_| is_check);
            match next {
                _ if is_check && permit.is_none() => return Ok(Some(REQUEUE_WAITING)),
                Next::Wait(pause) if !may_have_pod(cached, self.now()) => return Ok(Some(pause)),
                _ => {}
            }
            // Read from the API server, not from the cache: the decision creates and deletes objects.
            return match self.api.get_opt(self.name).await? {
                Some(Decoded(live)) if self.skips_undecodable(&live).await => Ok(Some(RESYNC)),
                Some(Decoded(live)) => backups::reconcile(self, &live).await,
                None => Ok(None),
            };
        }
        let Some(finalizers) = last::change(cached, self.must_stay(cached).await?) else {
            return backups::reconcile(self, cached).await;
        };
        self.put_finalizers(cached, &finalizers).await?;
        Ok(Some(
            cached
                .metadata
                .deletion_timestamp
                .as_ref()
                .map_or(Duration::ZERO, |_| REQUEUE_WAITING),
        ))
    }

    /// The existing pod for a purpose.
    async fn pod(&self, object: &EtcdBackup, purpose: Purpose) -> Result<Option<Pod>, Error> {
        let name = pod::name(self.name, purpose);
        let is_ours = |pod: &Pod| {
            pod.owner_references()
                .iter()
                .any(|owner| Some(&owner.uid) == object.metadata.uid.as_ref())
        };
        match self.pods.get_opt(&name).await? {
            Some(pod) if !is_ours(&pod) => Err(Error::refused(format!(
                "pod {name} already exists and is not owned by this EtcdBackup: delete or rename it"
            ))),
            found => Ok(found),
        }
    }

    /// Whether a policy is still needed for the last backup of its cluster.
    async fn must_stay(&self, policy: &EtcdBackup) -> Result<bool, Error> {
        let cluster = cluster_of(policy).and_then(|key| self.context.clusters.get(&key));
        let must_stay = last::must_stay(policy, cluster.as_deref(), self.now());
        let is_deleting = policy.metadata.deletion_timestamp.is_some();
        // No backup can be taken in a namespace that is being deleted.
        Ok(must_stay
            && !(is_deleting && is_namespace_terminating(&self.context.clients.backups, self.namespace).await?))
    }

    /// Describes a Secret that the backup references and that does not exist. Contents are never read here.
    async fn missing_secret(&self, object: &EtcdBackup) -> Result<Option<Obstacle>, Error> {
        let api: Api<PartialObjectMeta<Secret>> = Api::namespaced(self.context.clients.backups.clone(), self.namespace);
        let named = mounts::secrets(&object.spec.destination)
            .into_iter()
            .map(|(field, name)| (format!("spec.destination.{field}"), name))
            .chain(
                object
                    .spec
                    .client_tls_secret_ref
                    .iter()
                    .map(|named| ("spec.clientTLSSecretRef".to_owned(), named.name.clone())),
            );
        for (field, name) in named {
            if api.get_opt(&name).await?.is_none() {
                let why = format!("{field}: Secret {name:?} does not exist in this namespace: create it");
                return Ok(Some(if field.ends_with(KEY_FIELD) {
                    Obstacle::KeyMissing(why)
                } else {
                    Obstacle::SecretMissing(why)
                }));
            }
        }
        Ok(None)
    }

    /// The members to read from, or the reason why there are none. A recorder outlives members, so it uses their Service.
    fn origin(&self, object: &EtcdBackup) -> Result<Origin, Obstacle> {
        if let Some(endpoints) = &object.spec.endpoints {
            for endpoint in endpoints {
                address::check_host(address::host(endpoint))
                    .map_err(|why| Obstacle::Invalid(format!("spec.endpoints: {why}")))?;
            }
            return Ok(Origin {
                cluster: policy_of(object).unwrap_or_else(|| self.name.to_owned()),
                endpoints: endpoints.clone(),
                cluster_id: None,
                cluster_uid: None,
                tls_secret: object
                    .spec
                    .client_tls_secret_ref
                    .as_ref()
                    .map(|named| named.name.clone()),
                login: LoginSource::of_user(object.spec.user.as_ref(), object.spec.password_secret_ref.as_ref()),
                db_bytes: None,
                pull_secrets: self.pull_secrets(object),
            });
        }
        let name = object
            .spec
            .cluster_ref
            .as_ref()
            .map(|to| to.name.clone())
            .unwrap_or_default();
        let key = Key {
            namespace: self.namespace.to_owned(),
            name: name.clone(),
        };
        let cluster = self.context.clusters.get(&key).ok_or_else(|| {
            Obstacle::NoCluster(format!(
                "spec.clusterRef: EtcdCluster {name:?} does not exist in this namespace"
            ))
        })?;
        // Only fields that cannot change are used, so that a rejected spec does not stop backups.
        let mut desired = ClusterSpec::new(&name, &cluster.uid().unwrap_or_default(), 0);
        self.namespace.clone_into(&mut desired.namespace);
        let (spec, cluster_uid) = (&cluster.spec, convert::lineage_start(&cluster).and(cluster.uid()));
        let adopted = spec
            .bootstrap
            .as_ref()
            .and_then(|bootstrap| bootstrap.adopt.as_ref())
            .map(|adopt| &adopt.client_tls_secret_ref);
        let source = spec
            .external
            .as_ref()
            .map(|external| &external.client_tls_secret_ref)
            .or(adopted);
        let status = cluster.status.clone().unwrap_or_default();
        let serving = status.members.iter();
        let is_recorder = object.spec.continuous.is_some();
        let serving = serving.filter(|member| member.role == "Voter" && member.health == "Healthy");
        let (external, own): (Vec<_>, Vec<_>) = serving.partition(|member| member.client_url.is_some());
        let external = match is_recorder {
            true => status
                .members
                .iter()
                .filter(|member| member.client_url.is_some())
                .collect(),
            false => external,
        };
        let has_service = is_recorder && spec.external.is_none();
        if own.is_empty() && external.is_empty() && !has_service {
            return Err(Obstacle::NoMember(format!(
                "waiting for a healthy member of EtcdCluster {name}"
            )));
        }
        let login = LoginSource::of_cluster(spec, &Names::new(&desired, ""));
        if let (true, Some(source)) = (own.is_empty() && !external.is_empty(), source) {
            return Ok(Origin {
                login,
                db_bytes: status.db_size,
                pull_secrets: self.pull_secrets(object),
                cluster: name,
                endpoints: external.iter().filter_map(|member| member.client_url.clone()).collect(),
                cluster_id: status.cluster_id.clone(),
                cluster_uid,
                tls_secret: source.as_ref().map(|secret| secret.name.clone()),
            });
        }
        let names = Names::new(
            &desired,
            cluster
                .spec
                .cluster_domain
                .as_deref()
                .unwrap_or(&self.context.runtime.settings.cluster_domain),
        );
        let scheme = if spec.tls.insecure { "http" } else { "https" };
        let hosts: Vec<String> = match is_recorder {
            true => vec![names.client_host()],
            false => own.iter().map(|member| names.member_host(&member.name)).collect(),
        };
        let endpoints = hosts.iter().map(|host| format!("{scheme}://{host}:2379")).collect();
        Ok(Origin {
            db_bytes: status.db_size,
            pull_secrets: self.pull_secrets(object),
            cluster: name,
            endpoints,
            cluster_id: status.cluster_id,
            cluster_uid,
            login,
            // The certificate of root: with etcd's auth enabled, only root may read all keys.
            tls_secret: (!spec.tls.insecure).then(|| names.operator_secret()),
        })
    }

    /// Pull secrets for the operator's image.
    fn pull_secrets(&self, object: &EtcdBackup) -> Vec<NameRef> {
        let own = &object.spec.image_pull_secrets;
        let of_cluster = cluster_of(object).filter(|_| own.is_empty());
        let cluster = of_cluster.and_then(|key| self.context.clusters.get(&key));
        cluster.map_or_else(|| own.clone(), |cluster| cluster.spec.image_pull_secrets.clone())
    }

    /// Reports the fields that cannot be decoded. Returns whether the object must be left as it is: without those fields, a stored backup
    /// might be deleted or taken again. Policies and new backups report an invalid spec in their status instead.
    async fn skips_undecodable(&self, object: &EtcdBackup) -> bool {
        let Some(why) = decode::describe_errors(object) else {
            return false;
        };
        self.emit(object, &Event::warning("Undecodable", why)).await;
        let may_be_stored = object.artifact().is_some() || !decode::errors_in(object, "status").is_empty();
        object.spec.schedule.is_none() && may_be_stored
    }

    async fn put_finalizers(&self, object: &EtcdBackup, finalizers: &[String]) -> Result<(), Error> {
        let patch = json!({ "metadata": {
            "resourceVersion": object.resource_version(),
            "finalizers": finalizers,
        }});
        self.api
            .patch(self.name, &PatchParams::default(), &Patch::Merge(patch))
            .await?;
        Ok(())
    }
}

impl BackupRuntime for KubernetesBackups<'_> {
    const REPORT_INTERVAL: Duration = Duration::from_secs(12);

    fn now(&self) -> Timestamp {
        self.context.runtime.environment.timestamp()
    }

    fn runs(&self, _: &EtcdBackup) -> Vec<Run> {
        let is_child = |child: &EtcdBackup| {
            child
                .labels()
                .get(convert::SCHEDULED_BY_LABEL)
                .is_some_and(|name| name == self.name)
        };
        let own = self.context.backups.filter(Some(self.namespace), is_child);
        own.iter().filter_map(|child| convert::run(child)).collect()
    }

    fn cluster_created(&self, policy: &EtcdBackup) -> Option<Timestamp> {
        convert::lineage_start(self.context.clusters.get(&cluster_of(policy)?)?.as_ref())
    }

    async fn key_version(&self, object: &EtcdBackup) -> Result<String, Error> {
        let Some(secret) = &object.spec.destination.encryption_secret_ref else {
            return Ok(String::new());
        };
        let key = (self.namespace.to_owned(), secret.name.clone());
        let versions = || {
            self.context
                .backup_workers
                .key_versions
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
        };
        versions().retain(|_, (_, read)| clock::since(*read) < KEY_INTERVAL);
        if let Some((version, _)) = versions().get(&key) {
            return Ok(version.clone());
        }
        let api: Api<Secret> = Api::namespaced(self.context.clients.backups.clone(), self.namespace);
        let found = api.get_metadata_opt(&secret.name).await?;
        let version = found
            .and_then(|found| found.resource_version())
            .unwrap_or_else(|| "missing".to_owned());
        versions().insert(key, (version.clone(), clock::now()));
        Ok(version)
    }

    async fn create(&self, policy: &EtcdBackup, request: &Request) -> Result<(), Error> {
        Ok(kubernetes::backups::create(&self.api, &self.context.runtime.events, policy, request, false).await?)
    }

    async fn prune(&self, _: &EtcdBackup, name: &str) -> Result<(), Error> {
        let mark = json!({ "metadata": { "annotations": { PRUNE: "true" } } });
        tolerate(
            self.api.patch(name, &PatchParams::default(), &Patch::Merge(mark)).await,
            &[404],
        )
    }

    async fn put_status(&self, object: &EtcdBackup, status: EtcdBackupStatus) -> Result<(), Error> {
        let mut written = object.clone();
        written.status = Some(status);
        written.metadata.managed_fields = None;
        self.api
            .replace_status(self.name, &PostParams::default(), &Decoded(written))
            .await?;
        Ok(())
    }

    async fn protect(&self, object: &EtcdBackup) -> Result<(), Error> {
        self.put_finalizers(object, &[object.finalizers(), &[FINALIZER.to_owned()]].concat())
            .await
    }

    async fn release(&self, object: &EtcdBackup) -> Result<(), Error> {
        // An object with the finalizer stays, and is released once more.
        if object.metadata.deletion_timestamp.is_none() {
            return tolerate(self.api.delete(self.name, &pinned(object)).await, &[404, 409]);
        }
        let left: Vec<String> = object
            .finalizers()
            .iter()
            .filter(|name| *name != FINALIZER)
            .cloned()
            .collect();
        match left.len() < object.finalizers().len() {
            true => self.put_finalizers(object, &left).await,
            false => Ok(()),
        }
    }

    async fn emit(&self, object: &EtcdBackup, event: &Event) {
        self.context.runtime.events.emit(&object.object_ref(&()), event).await;
    }

    fn count(&self, result: &'static str) {
        self.context.metrics.backup(result);
    }

    async fn job(&self, object: &EtcdBackup) -> Result<Option<Job>, Error> {
        let purposes: &[Purpose] = match object.spec.schedule {
            Some(_) => &[Purpose::Record],
            None => &[Purpose::Take, Purpose::Check, Purpose::Remove],
        };
        for &purpose in purposes {
            if let Some(pod) = self.pod(object, purpose).await? {
                let job = job::job(&pod, purpose);
                let is_active = match job.state {
                    JobState::Starting(_) => self.now().since(job.created) < POD_START_MAX,
                    JobState::Running | JobState::Verifying => true,
                    JobState::Ended(_) => false,
                };
                self.is_taking.store(
                    purpose == Purpose::Take && is_active && !job.terminating,
                    Ordering::Relaxed,
                );
                return Ok(Some(job));
            }
        }
        Ok(None)
    }

    async fn obstacle(&self, object: &EtcdBackup, purpose: Purpose) -> Result<Option<Obstacle>, Error> {
        if object.spec.destination.directory.is_some() {
            let why = "spec.destination.directory: is for `quorate local`; use s3, gcs, azure or pvc";
            return Ok(Some(Obstacle::Invalid(why.to_owned())));
        }
        if purpose != Purpose::Take && is_namespace_terminating(&self.context.clients.backups, self.namespace).await? {
            return Ok(Some(Obstacle::Terminating));
        }
        let missing = self.missing_secret(object).await?;
        Ok(missing.or_else(|| self.origin(object).err().filter(|_| purpose.reads_cluster())))
    }

    async fn start_job(&self, object: &EtcdBackup, attempt: &Attempt) -> Result<(), Error> {
        let origin = match attempt.purpose {
            Purpose::Take | Purpose::Record => self
                .origin(object)
                .map_err(|_| Error::refused("the cluster has changed"))?,
            Purpose::Check | Purpose::Remove => Origin {
                pull_secrets: self.pull_secrets(object),
                ..Origin::default()
            },
        };
        let pod = pod::render(object, attempt, &origin, &self.context.runtime.settings.operator_image);
        account::ensure(
            &Api::namespaced(self.context.clients.backups.clone(), self.namespace),
            &pod,
        )
        .await?;
        let created =
            kubernetes::pod_security::create(&self.context.clients.backups, &PostParams::default(), &pod).await;
        self.is_taking
            .store(attempt.purpose == Purpose::Take && created.is_ok(), Ordering::Relaxed);
        tolerate(created, &[409])
    }

    fn recorder_settings(&self, policy: &EtcdBackup) -> String {
        // The id and the size of the cluster change while a recorder runs.
        let origin = self.origin(policy).map(|origin| Origin {
            cluster_id: None,
            db_bytes: None,
            ..origin
        });
        format!("{} {:?}", self.context.runtime.settings.operator_image, origin.ok())
    }

    async fn report(&self, policy: &EtcdBackup, known: Known) -> Result<Report, String> {
        let pod = self
            .pod(policy, Purpose::Record)
            .await
            .map_err(|error| error.to_string())?;
        let dialer = self.context.runtime.environment.dialer();
        report::query(
            dialer.as_ref(),
            &pod.ok_or("the recorder has no pod")?,
            &policy.uid().unwrap_or_default(),
            &known,
        )
        .await
    }

    async fn delete_job(&self, object: &EtcdBackup, job: &Job) -> Result<(), Error> {
        let purpose = job.attempt.purpose;
        match self.pod(object, purpose).await? {
            Some(pod) if job::job(&pod, purpose) == *job => {
                let mut parameters = pinned(&pod);
                // The pod of a failed node never ends. Two recorders can overlap, so the next one need not wait for it.
                let end = pod
                    .metadata
                    .deletion_timestamp
                    .as_ref()
                    .and_then(|end| parse_rfc3339(&end.0.to_string()));
                if purpose == Purpose::Record && end.is_some_and(|end| end < self.now()) {
                    parameters.grace_period_seconds = Some(0);
                }
                tolerate(self.pods.delete(&pod.name_any(), &parameters).await, &[404, 409])
            }
            _ => Ok(()),
        }
    }
}
