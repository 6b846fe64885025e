//! The worker of an `EtcdBackup`, and what [`crate::operator::reconciler::backups`] needs from Kubernetes.
//!
//! ```text
//! pod    the manifest of a job's pod (pure)      job   what that pod shows (pure)
//! last   keeps the policy for a cluster's last backup (pure)
//! report queries the pod of a recorder           queue  spreads out and limits scheduled backups
//! origin the members that a job reads from        login  how a pod logs in to them (pure)
//! trial  whether the pod of a policy's next backup can start
//! ingress the NetworkPolicy of a recorder
//! ```
//! Invariants:
//! 1. A status is written with the resource version that it is based on.
//! 2. Between reconciliations, only a pod that is starting or running holds a slot in the queue or a permit for checks.

mod ingress;
mod job;
mod last;
pub mod login;
mod origin;
pub mod pod;
mod queue;
mod report;
mod trial;

pub use pod::BACKUP_LABEL;

use super::Context;
use super::workers::{Queued, Requeue, WakeReason, Work};
use crate::api::decode::{self, Decoded};
use crate::api::etcd_backup::{BackupPhase, EtcdBackupStatus, PRUNE};
use crate::api::events::EventReason;
use crate::api::schedule::Schedule;
use crate::api::{EtcdBackup, convert};
use crate::backup::continuous::report::{Known, NoReport, Report};
use crate::backup::jobs::mounts;
use crate::backup::storage::location::KEY_FIELD;
use crate::operator::reconciler::backups::JobInputs;
use crate::operator::reconciler::backups::lifecycle::{self, Next, STORED_OBJECT_FINALIZER};
use crate::operator::reconciler::backups::{
    self, Admission, Attempt, BackupRuntime, Job, JobState, Obstacle, Purpose, REQUEUE_WAITING, RESYNC,
};
use crate::operator::reconciler::runtime::{Error, Event};
use crate::operator::runtime::kubernetes::api_client::cache::Key;
use crate::operator::runtime::kubernetes::api_client::reader::{ReadApi, Reader, is_object_name};
use crate::operator::runtime::kubernetes::jobs::{self, Progress};
use crate::operator::runtime::kubernetes::{self, Failure};
use crate::planner::Timestamp;
use crate::planner::backup::Request;
use crate::system::backoff::Backoff;
use crate::system::clock::{self, Instant};
use k8s_openapi::api::core::v1::{Namespace, Pod, Secret};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, Client, Resource, ResourceExt};
use parking_lot::Mutex;
use pod::Origin;
use queue::{Queue, Slot};
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Users' Secrets are not watched, so the version of an encryption Secret is read this often.
const KEY_INTERVAL: Duration = Duration::from_secs(60);
/// A backup that has been queued for this long reports it in its status.
const QUEUED_REPORT_DELAY: Duration = Duration::from_secs(10);
/// A rejection may differ each time, and each new status wakes the worker. This pause prevents a hot loop.
const REJECTED_PAUSE: Duration = Duration::from_secs(5);
/// Conflicts are common and end with a retry, so only this many failures in a row are reported in the object.
const REPORTED_FAILURES: u32 = 3;
/// The first pause after a failure, and the longest.
const RETRY_BACKOFF: Backoff = Backoff {
    min: Duration::from_secs(1),
    max: Duration::from_secs(60),
};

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

/// At most this many probes start within [`REQUEUE_WAITING`].
const PROBES_MAX: usize = 10;

/// What the workers of all backups share.
#[derive(Debug)]
pub struct Shared {
    queue: Queue,
    /// Limits the pods that check stored backups: after a restart or a change of a Secret, all may be due at once.
    checks: Semaphore,
    /// When the recent probes were started.
    probes: Mutex<Vec<Instant>>,
    /// Resource versions of encryption Secrets, and when they were read. Many backups use the same Secret.
    key_versions: Mutex<BTreeMap<(String, String), (String, Instant)>>,
}

impl Shared {
    pub fn new(max_concurrent_backups: usize) -> Shared {
        Shared {
            queue: Queue::new(max_concurrent_backups),
            checks: Semaphore::new(4),
            probes: Mutex::default(),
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
        let activity = runtime.activity.get().copied();
        let is_active = |purpose, was_active: bool| {
            activity.map_or_else(
                || result.is_err() && was_active && has_pod(&context, &key, purpose),
                |known| known == Activity::Active(purpose),
            )
        };
        let is_taking = is_active(Purpose::Take, slot.is_some());
        if permit.is_some() && !is_active(Purpose::Check, true) {
            permit = None;
        }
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
                let pause = RETRY_BACKOFF.pause(failures);
                failures += 1;
                tracing::warn!(backup = %key, %error, "reconcile failed, retrying in {pause:?}");
                if failures >= REPORTED_FAILURES
                    && let Err(error) = Box::pin(backups::report_failure(&*runtime, &cached, &error)).await
                {
                    tracing::debug!(backup = %key, %error, "cannot report the failure");
                }
                pause
            }
        };

        let min_pause = if activity == Some(Activity::Rejected) || failures >= REPORTED_FAILURES {
            REJECTED_PAUSE
        } else {
            Duration::ZERO
        };
        if requeue.wait(pause, min_pause).await == WakeReason::Shutdown {
            return;
        }
    }
}

/// Whether the cache has a backup's pod for this purpose.
fn has_pod(context: &Context, backup: &Key, purpose: Purpose) -> bool {
    let key = Key::new(&backup.namespace, &pod::name(&backup.name, purpose));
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

fn owns(object: &EtcdBackup, pod: &Pod) -> bool {
    pod.owner_references()
        .iter()
        .any(|owner| Some(&owner.uid) == object.metadata.uid.as_ref())
}

/// What a reconciliation has learned about the pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Activity {
    /// It is starting or running, and counts against the limit for its purpose.
    Active(Purpose),
    /// It is blocked, has ended or is being deleted.
    Inactive,
    Rejected,
}

struct KubernetesBackups<'a> {
    context: &'a Context,
    name: &'a str,
    namespace: &'a str,
    api: Api<Decoded<EtcdBackup>>,
    pods: Api<Pod>,
    activity: OnceLock<Activity>,
}

impl<'a> KubernetesBackups<'a> {
    fn new(context: &'a Context, key: &'a Key) -> KubernetesBackups<'a> {
        KubernetesBackups {
            context,
            name: &key.name,
            namespace: &key.namespace,
            api: Api::namespaced(context.clients.backups.clone(), &key.namespace),
            pods: Api::namespaced(context.clients.backups.clone(), &key.namespace),
            activity: OnceLock::new(),
        }
    }

    /// Whether the next action is to start the pod that takes a backup.
    fn is_due(&self, cached: &EtcdBackup) -> bool {
        cached.spec.schedule.is_none()
            && matches!(
                lifecycle::decide(cached, None, "", self.now()),
                Next::Start(attempt) if attempt.purpose == Purpose::Take
            )
            && !has_pod(self.context, &Key::of(cached), Purpose::Take)
    }

    /// Whether a backup is ready to start, and was created for a tick of its policy. Others do not wait: a user, a
    /// deletion or a restore is waiting for them.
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

    /// Acquires `permit` before it starts a check.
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
        self.delete_abandoned_readers(cached).await;

        if cached.spec.schedule.is_none() {
            let next = lifecycle::decide(cached, None, &self.key_version(cached).await?, self.now());
            let is_check = matches!(&next, Next::Start(attempt) if attempt.purpose == Purpose::Check);
            let has_check_pod = has_pod(self.context, &Key::of(cached), Purpose::Check);
            if is_check && permit.is_none() {
                *permit = self.context.backup_workers.checks.try_acquire().ok();
            }
            match next {
                // An existing pod is supervised even without a permit.
                _ if has_check_pod => {}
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
        let found = self.pods.get_opt(&pod::name(self.name, purpose)).await?;
        Ok(found.filter(|pod| owns(object, pod)))
    }

    fn desired_pod(&self, object: &EtcdBackup, attempt: &Attempt) -> Result<Pod, Obstacle> {
        let job = if attempt.purpose.reads_cluster() {
            pod::for_attempt(object, attempt, &self.origin(object)?)
        } else {
            let policy = self.policy(object).map(|policy| attempt.purpose.view(&policy));
            let object = convert::effective_backup(&attempt.purpose.view(object), policy.as_ref());
            let origin = Origin {
                pull_secrets: self.pull_secrets(&object),
                ..Origin::default()
            };
            pod::for_attempt(&object, attempt, &origin)
        };
        Ok(job.render(&self.context.runtime.settings))
    }

    fn progress(&self, pod: &Pod) -> Progress {
        jobs::progress(pod, &self.context.runtime.watched.nodes, self.now())
    }

    fn job_of(&self, object: &EtcdBackup, pod: &Pod, purpose: Purpose) -> Job {
        job::job(pod, purpose, self.progress(pod), |attempt| {
            self.desired_pod(object, attempt)
                .is_ok_and(|desired| jobs::is_outdated(pod, &desired))
        })
    }

    /// Deletes the pods that an interrupted `kubectl quorate history` has left. They exit when they get no more
    /// queries.
    async fn delete_abandoned_readers(&self, object: &EtcdBackup) {
        let is_reader = |pod: &Pod| owns(object, pod) && pod.labels().contains_key(pod::READER_LABEL);
        for pod in self
            .context
            .runtime
            .watched
            .pods
            .filter(Some(self.namespace), is_reader)
        {
            let is_abandoned = match self.progress(&pod) {
                Progress::Starting | Progress::Running => false,
                Progress::Blocked(_) | Progress::Unreachable(_) => {
                    self.now().since(kubernetes::creation_time(&*pod)) > pod::READER_START_TIMEOUT * 2
                }
                Progress::Succeeded(_) | Progress::Failed(_) => true,
            };
            let delete = async {
                match self.pods.get_opt(&pod.name_any()).await? {
                    Some(live) if live.uid() == pod.uid() => jobs::delete(&self.pods, &live, self.now()).await,
                    _ => Ok(()),
                }
            };
            if is_abandoned && let Err(error) = delete.await {
                tracing::warn!(pod = pod.name_any(), %error, "cannot delete an abandoned pod");
            }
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

    fn secrets(&self) -> ReadApi<Secret> {
        Reader::new(self.context.clients.backups.clone()).namespaced(self.namespace)
    }

    /// Describes a Secret that the backup references and that does not exist. Contents are never read here.
    async fn missing_secret(&self, object: &EtcdBackup) -> Result<Option<Obstacle>, Error> {
        let named = mounts::secrets(&object.spec.destination)
            .into_iter()
            .map(|(field, name)| (format!("spec.destination.{field}"), name))
            .chain(
                object
                    .spec
                    .client_tls_secret_ref
                    .iter()
                    .map(|named| ("spec.clientTLSSecretRef".to_owned(), named.name.clone())),
            )
            .chain(
                object
                    .spec
                    .password_secret_ref
                    .iter()
                    .map(|named| ("spec.passwordSecretRef".to_owned(), named.name.clone())),
            );

        for (field, name) in named {
            if self.secrets().get_metadata_opt(&name).await?.is_none() {
                let why = if is_object_name(&name) {
                    format!("{field}: Secret {name:?} does not exist in this namespace: create it")
                } else {
                    format!("{field}: {name:?} is not a valid Secret name: use only a-z, 0-9, - and .")
                };
                return Ok(Some(if field.ends_with(KEY_FIELD) {
                    Obstacle::KeyMissing(why)
                } else {
                    Obstacle::SecretMissing(why)
                }));
            }
        }
        Ok(None)
    }

    /// Reports the fields that cannot be decoded. Returns whether the object must be left as it is: without those
    /// fields, a stored backup might be deleted or taken again. Policies and new backups report an invalid spec in
    /// their status instead.
    async fn skips_undecodable(&self, object: &EtcdBackup) -> bool {
        let Some(why) = decode::describe_errors(object) else {
            return false;
        };
        let has_bad_status = !decode::errors_in(object, "status").is_empty();
        let must_skip = object.spec.schedule.is_none() && (object.artifact().is_some() || has_bad_status);
        if must_skip || has_bad_status {
            self.emit(object, &Event::warning(EventReason::Undecodable, why)).await;
        }
        must_skip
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
    const KEEPS_BACKLOG: bool = false;

    fn now(&self) -> Timestamp {
        self.context.runtime.environment.timestamp()
    }

    fn children(&self, _: &EtcdBackup) -> Vec<Arc<EtcdBackup>> {
        let is_child = |child: &EtcdBackup| {
            child
                .labels()
                .get(convert::SCHEDULED_BY_LABEL)
                .is_some_and(|name| name == self.name)
        };
        self.context.backups.filter(Some(self.namespace), is_child)
    }

    fn inputs(&self, object: &EtcdBackup) -> Option<JobInputs> {
        Some(origin::inputs(
            self.context.clusters.get(&cluster_of(object)?)?.as_ref(),
        ))
    }

    fn volume_claimant(&self, policy: &EtcdBackup) -> Option<String> {
        let claim = &policy.spec.destination.pvc.as_ref()?.claim_name;
        let pods = &self.context.runtime.watched.pods;
        let recorder = pods.get(&Key::new(self.namespace, &pod::name(self.name, Purpose::Record)));
        let claimants = pods.filter(Some(self.namespace), |other| {
            mounts::must_yield(recorder.as_deref(), other, claim, self.now())
        });
        claimants.first().map(|pod| pod.name_any())
    }

    fn policy(&self, backup: &EtcdBackup) -> Option<Arc<EtcdBackup>> {
        self.context.backups.get(&Key::new(self.namespace, &policy_of(backup)?))
    }

    async fn key_version(&self, object: &EtcdBackup) -> Result<String, Error> {
        let Some(secret) = &object.spec.destination.encryption_secret_ref else {
            return Ok(String::new());
        };
        let key = (self.namespace.to_owned(), secret.name.clone());
        let versions = || self.context.backup_workers.key_versions.lock();
        versions().retain(|_, (_, read)| clock::since(*read) < KEY_INTERVAL);
        if let Some((version, _)) = versions().get(&key) {
            return Ok(version.clone());
        }
        let found = self.secrets().get_metadata_opt(&secret.name).await?;
        let version = found
            .and_then(|found| found.resource_version())
            .unwrap_or_else(|| "missing".to_owned());
        versions().insert(key, (version.clone(), clock::now()));
        Ok(version)
    }

    async fn create(&self, policy: &EtcdBackup, request: &Request) -> Result<(), Error> {
        Ok(kubernetes::backups::create(&self.api, &self.context.runtime.events, policy, request, false).await?)
    }

    async fn replace(&self, outdated: &EtcdBackup, successor: EtcdBackup) -> Result<(), Error> {
        tolerate(
            self.api.create(&PostParams::default(), &Decoded(successor)).await,
            &[409],
        )?;
        let mark =
            json!({ "metadata": { "resourceVersion": outdated.resource_version(), "annotations": { PRUNE: "true" } } });
        let marked = self
            .api
            .patch(&outdated.name_any(), &PatchParams::default(), &Patch::Merge(mark))
            .await;
        tolerate(marked, &[404, 409])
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
        self.put_finalizers(
            object,
            &[object.finalizers(), &[STORED_OBJECT_FINALIZER.to_owned()]].concat(),
        )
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
            .filter(|name| *name != STORED_OBJECT_FINALIZER)
            .cloned()
            .collect();
        if left.len() < object.finalizers().len() {
            self.put_finalizers(object, &left).await
        } else {
            Ok(())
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
                let job = self.job_of(object, &pod, purpose);
                self.activity.get_or_init(|| match job.state {
                    JobState::Starting | JobState::Running if !job.terminating => Activity::Active(purpose),
                    _ => Activity::Inactive,
                });
                return Ok(Some(job));
            }
        }
        Ok(None)
    }

    async fn probe_job(&self, policy: &EtcdBackup) -> Result<Option<Job>, Error> {
        if !has_pod(self.context, &Key::of(policy), Purpose::Probe) {
            return Ok(None);
        }
        let pod = self.pod(policy, Purpose::Probe).await?;
        Ok(pod.map(|pod| self.job_of(policy, &pod, Purpose::Probe)))
    }

    fn admit_probe(&self) -> bool {
        let mut started = self.context.backup_workers.probes.lock();
        started.retain(|at| clock::since(*at) < REQUEUE_WAITING);
        let is_admitted = started.len() < PROBES_MAX;
        started.extend(is_admitted.then(clock::now));
        is_admitted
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
        if missing.is_none() && purpose.reads_cluster() {
            return Ok(self.origin(object).err());
        }
        Ok(missing)
    }

    async fn start_job(&self, object: &EtcdBackup, attempt: &Attempt) -> Result<Admission, Error> {
        let pod = self
            .desired_pod(object, attempt)
            .map_err(|_| Error::refused("the cluster has changed"))?;
        let name = pod.name_any();
        let admission = match jobs::create(&self.context.clients.backups, &pod).await {
            Ok(_) => Admission::Accepted,
            Err(kube::Error::Api(status)) if status.code == 409 => match self.pods.get_opt(&name).await? {
                Some(live) if owns(object, &live) => Admission::Accepted,
                Some(_) => Admission::Rejected(format!(
                    "pod {name} already exists and is not owned by this EtcdBackup: delete it"
                )),
                // Concurrent updates of a ResourceQuota cause conflicts too.
                None => return Err(kube::Error::Api(status).into()),
            },
            // An unreachable admission webhook causes status 500.
            Err(kube::Error::Api(status)) if status.code != 429 => {
                Admission::Rejected(format!("pod {name} was rejected: {}", status.message))
            }
            Err(error) => return Err(error.into()),
        };
        self.activity.get_or_init(|| match admission {
            Admission::Accepted => Activity::Active(attempt.purpose),
            Admission::Rejected(_) => Activity::Rejected,
        });
        Ok(admission)
    }

    async fn try_job(&self, backup: &EtcdBackup) -> Result<Admission, Error> {
        self.try_pod(backup).await
    }

    fn recorder_settings(&self, policy: &EtcdBackup) -> String {
        // The id and the size of the cluster change while a recorder runs.
        let origin = self.origin(policy).map(|origin| Origin {
            cluster_id: None,
            parent: None,
            db_bytes: None,
            ..origin
        });
        let settings = &self.context.runtime.settings;
        format!(
            "{} {:?} {:?}",
            settings.operator_image,
            settings.proxy_variables,
            origin.ok()
        )
    }

    async fn report(&self, policy: &EtcdBackup, known: Known) -> Result<Report, NoReport> {
        let pod = self
            .pod(policy, Purpose::Record)
            .await
            .map_err(|error| NoReport::Lookup(error.into()))?;
        let dialer = self.context.runtime.environment.dialer();
        let pod = pod.ok_or(NoReport::NoPod)?;
        let mut report = report::query(dialer.as_ref(), &pod, &policy.uid().unwrap_or_default(), &known).await;
        // Most namespaces work without the NetworkPolicy, so its rejection must not stop the recorder.
        if let Err(failure) = self.ensure_ingress(policy, &pod, report.is_ok()).await {
            tracing::warn!(backup = self.name, %failure, "cannot write the recorder's NetworkPolicy");
            if let Err(NoReport::NoResponse { error, .. }) = &mut report {
                *error = anyhow::anyhow!("{error}; its NetworkPolicy cannot be written: {failure}");
            }
        }
        report
    }

    async fn delete_job(&self, object: &EtcdBackup, job: &Job) -> Result<(), Error> {
        let purpose = job.attempt.purpose;
        match self.pod(object, purpose).await? {
            Some(pod) if self.job_of(object, &pod, purpose) == *job => {
                match jobs::delete(&self.pods, &pod, self.now()).await {
                    Err(Failure::Api(kube::Error::Api(status))) if status.code == 409 => Ok(()),
                    result => Ok(result?),
                }
            }
            _ => Ok(()),
        }
    }
}
