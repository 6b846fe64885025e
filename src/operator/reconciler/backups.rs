//! Reconciles one `EtcdBackup`, on every runtime: a policy creates and prunes backups, a backup runs its jobs.
//!
//! ```text
//! lifecycle   the next action for one backup (pure)      policy   the schedule and the status of a policy
//! recorder    keeps the recorder of a continuous policy running, and publishes its report
//! inputs      what a job is told about its cluster        probe    tests a policy's store as a restore would use it
//! stored      checks and removes stored backups, many with one job
//! ```
//! A runtime stores the objects and runs [`Job`]s: as pods, or as tasks.
//!
//! A policy is an `EtcdBackup` with a schedule. A backup's own jobs take it, and check on request that it can still be
//! restored. An obstacle is a reason why a job cannot start, such as a missing Secret. To protect an object is
//! to add its finalizer, and to release it is to let its deletion complete.
//!
//! Invariants:
//! 1. Schedules are carried out in [`policy`] and nowhere else.
//! 2. The status explains what a backup waits for, with the field and the remedy.

mod inputs;
pub mod lifecycle;
mod policy;
mod probe;
pub(crate) mod recorder;
pub mod stored;

use super::runtime::{Error, Event};
use crate::api::etcd_backup::{BackupPhase, EtcdBackupStatus};
use crate::api::events::EventReason;
use crate::api::schedule::rfc3339;
use crate::api::status::ConditionReason;
use crate::api::status::ConditionStatus;
use crate::api::status::ConditionType;
use crate::api::summary::{BackupView, Entry, Summary};
use crate::api::{EtcdBackup, convert, decode};
use crate::backup::continuous::report::{Known, NoReport, Report};
use crate::backup::jobs::batch::Batch;
use crate::backup::jobs::run::Outcome;
use crate::planner::backup::{Request, Run};
use crate::planner::{ClusterId, Timestamp};
pub use inputs::JobInputs;
use lifecycle::Next;
use std::sync::Arc;
use std::time::Duration;

/// Requeue interval while waiting for something that causes no event.
pub const REQUEUE_WAITING: Duration = Duration::from_secs(10);
/// Many stored backups can be due at once, so their rejected pods are retried less often.
const REQUEUE_REJECTED: Duration = Duration::from_secs(60);
/// The longest pause, whatever the schedule: the clock may be adjusted.
pub const RESYNC: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    Take,
    /// Check that the stored backup can still be restored.
    Check,
    /// Check a [`Batch`] of stored backups. This job runs beside those of the first backup, as does the next.
    CheckAll,
    /// Delete the artifacts of a [`Batch`].
    Remove,
    /// Archive every write, for a policy with `continuous`. This job does not end.
    Record,
    /// Test whether a restore can find and read what a policy writes. It runs beside the recorder.
    Probe,
}

impl Purpose {
    /// Whether the job connects to the members.
    pub fn reads_cluster(self) -> bool {
        matches!(self, Purpose::Take | Purpose::Record)
    }

    /// The object as a job needs it: a deletion works without the encryption key.
    pub fn view(self, object: &EtcdBackup) -> EtcdBackup {
        let mut object = object.clone();
        object
            .spec
            .destination
            .encryption_secret_ref
            .take_if(|_| self == Purpose::Remove);
        object
    }
}

/// One attempt at a purpose.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    pub purpose: Purpose,
    /// From 1.
    pub number: i32,
    /// The version of the encryption Secret and the last request for a check.
    pub input_hash: String,
    /// Empty except for [`Purpose::CheckAll`] and [`Purpose::Remove`].
    pub batch: Arc<Batch>,
}

impl Attempt {
    pub fn new(purpose: Purpose, number: i32, input_hash: String) -> Attempt {
        Attempt {
            purpose,
            number,
            input_hash,
            batch: Arc::default(),
        }
    }
}

/// A pod or task that carries out an attempt. A backup has at most one, and a policy a recorder and a probe.
#[derive(Debug, Clone, PartialEq)]
pub struct Job {
    pub attempt: Attempt,
    pub state: JobState,
    /// It is being deleted, and may still be running.
    pub terminating: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub enum JobState {
    Starting,
    /// It does not start, or its node does not respond. The runtime ends it at its deadline.
    Blocked(String),
    /// It does not start, and its settings have changed since it was created.
    Outdated,
    /// A recorder whose node has failed, and that can run on another one. It may still be running.
    Stranded,
    Running,
    Verifying,
    Ended(Box<Outcome>),
}

/// The result of starting a job.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum Admission {
    Accepted,
    /// The platform did not create the job, for this reason.
    Rejected(String),
}

/// Why a job cannot start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    Invalid(String),
    SecretMissing(String),
    /// The Secret with the encryption key is missing.
    KeyMissing(String),
    NoCluster(String),
    /// The cluster exists, but no member is healthy.
    NoMember(String),
    /// No job will ever start, because the namespace is being deleted.
    Terminating,
}

impl Obstacle {
    /// The reason and the message of the condition `Ready`.
    pub fn describe(&self) -> (ConditionReason, &str) {
        match self {
            Obstacle::Invalid(why) => (ConditionReason::Invalid, why),
            Obstacle::SecretMissing(why) | Obstacle::KeyMissing(why) => (ConditionReason::SecretMissing, why),
            Obstacle::NoCluster(why) | Obstacle::NoMember(why) => (ConditionReason::NoSource, why),
            Obstacle::Terminating => (ConditionReason::Terminating, "the namespace is being deleted"),
        }
    }

    /// A check or a removal that cannot start counts as a retryable failure. Only a missing encryption key is a defect,
    /// which means that the stored backup cannot be restored.
    fn outcome(&self) -> Outcome {
        Outcome {
            defect: matches!(self, Obstacle::KeyMissing(_)).then(|| ConditionReason::KeyMissing.to_string()),
            ..Outcome::failure(self.describe().1, true)
        }
    }

    fn event(&self) -> Event {
        let reason = match self {
            Obstacle::Invalid(_) => EventReason::Invalid,
            Obstacle::SecretMissing(_) | Obstacle::KeyMissing(_) => EventReason::SecretMissing,
            Obstacle::NoCluster(_) | Obstacle::NoMember(_) => EventReason::NoSource,
            Obstacle::Terminating => EventReason::Terminating,
        };
        Event::warning(reason, self.describe().1)
    }
}

/// Stores `EtcdBackup`s and runs their jobs.
pub trait BackupRuntime: Send + Sync {
    /// How often a recorder that works is queried.
    const REPORT_INTERVAL: Duration;
    /// Whether a new recorder finds the backlog of the one that it replaces.
    const KEEPS_BACKLOG: bool;

    fn now(&self) -> Timestamp;

    /// The backups that a policy has created.
    fn children(&self, policy: &EtcdBackup) -> Vec<Arc<Entry>>;

    /// The current object of a stored backup, not from a cache.
    fn read(&self, backup: &Summary) -> impl Future<Output = Result<Option<EtcdBackup>, Error>> + Send;

    /// What is known of the EtcdCluster that an object refers to.
    fn inputs(&self, object: &EtcdBackup) -> Option<JobInputs>;

    /// The policy that has created a backup.
    fn policy(&self, backup: &EtcdBackup) -> Option<Arc<EtcdBackup>>;

    /// Changes whenever the Secret with the encryption key does, and reveals nothing of it. Empty without encryption.
    fn key_version(&self, object: &EtcdBackup) -> impl Future<Output = Result<String, Error>> + Send;

    /// Creates a backup of a policy, unless it exists, or was requested without knowing all of the policy's backups.
    fn create(&self, policy: &EtcdBackup, request: &Request) -> impl Future<Output = Result<(), Error>> + Send;

    /// Creates `successor` unless it exists, and then prunes `outdated` unless it has changed since it was read.
    fn replace(&self, outdated: &EtcdBackup, successor: EtcdBackup) -> impl Future<Output = Result<(), Error>> + Send;

    /// Sets the annotation [`crate::api::etcd_backup::PRUNE`] on a backup of a policy.
    fn prune(&self, policy: &EtcdBackup, name: &str) -> impl Future<Output = Result<(), Error>> + Send;

    /// Fails if the status has changed since `object` was read.
    fn put_status(
        &self,
        object: &EtcdBackup,
        status: EtcdBackupStatus,
    ) -> impl Future<Output = Result<(), Error>> + Send;

    /// Adds [`lifecycle::STORED_OBJECT_FINALIZER`].
    fn protect(&self, object: &EtcdBackup) -> impl Future<Output = Result<(), Error>> + Send;

    /// Deletes the object, whose artifact is deleted or is to be retained.
    fn release(&self, object: &EtcdBackup) -> impl Future<Output = Result<(), Error>> + Send;

    fn emit(&self, object: &EtcdBackup, event: &Event) -> impl Future<Output = ()> + Send;

    /// Counts an attempt to take a backup: `completed`, `retried` or `failed`.
    fn count(&self, result: &'static str);

    fn job(&self, object: &EtcdBackup) -> impl Future<Output = Result<Option<Job>, Error>> + Send;

    /// The job of a policy with [`Purpose::Probe`]. It is called for every reconciliation, so it must be cheap if there
    /// is none.
    fn probe_job(&self, policy: &EtcdBackup) -> impl Future<Output = Result<Option<Job>, Error>> + Send;

    /// Whether a probe may start now, which then counts against the runtime's limit. Many policies can be due at once.
    fn admit_probe(&self) -> bool {
        true
    }

    /// The jobs with a batch of the backups in a directory, each with the backup for which it was started.
    fn batch_jobs(&self, directory: &str) -> impl Future<Output = Result<Vec<(EtcdBackup, Job)>, Error>> + Send;

    /// Whether a job with a batch may start now for this backup, which then counts against the runtime's limit.
    fn admit_batch(&self, _first: &Summary, _: Purpose) -> bool {
        true
    }

    /// What prevents a job with this purpose now.
    fn obstacle(
        &self,
        object: &EtcdBackup,
        purpose: Purpose,
    ) -> impl Future<Output = Result<Option<Obstacle>, Error>> + Send;

    fn start_job(
        &self,
        object: &EtcdBackup,
        attempt: &Attempt,
    ) -> impl Future<Output = Result<Admission, Error>> + Send;

    /// Whether the job that takes this backup would start. Nothing is started.
    fn try_job(&self, backup: &EtcdBackup) -> impl Future<Output = Result<Admission, Error>> + Send;

    /// Is called until the job is gone.
    fn delete_job(&self, object: &EtcdBackup, job: &Job) -> impl Future<Output = Result<(), Error>> + Send;
    /// What the recorder of a policy gets from the runtime at its start. It is restarted when this changes.
    fn recorder_settings(&self, policy: &EtcdBackup) -> String;
    /// The job of a restore that needs the volume of a policy's recorder, and cannot have it while the recorder runs.
    fn volume_claimant(&self, policy: &EtcdBackup) -> Option<String>;
    /// Queries the running recorder of a policy. The error names the remedy.
    fn report(&self, policy: &EtcdBackup, known: Known) -> impl Future<Output = Result<Report, NoReport>> + Send;
}

/// Takes one action for a backup or a policy. Returns when to call it again at the latest, or `None` if nothing is left
/// to do.
pub async fn reconcile(runtime: &impl BackupRuntime, object: &EtcdBackup) -> Result<Option<Duration>, Error> {
    if object.spec.schedule.is_some() {
        return policy::reconcile(runtime, object).await.map(Some);
    }
    let (job, now) = (runtime.job(object).await?, runtime.now());

    let mut status = object.status.clone().unwrap_or_default();
    let key_version = runtime.key_version(object).await?;
    match lifecycle::decide(object, job.as_ref(), &key_version, now) {
        Next::Done => return Ok(None),
        Next::Wait(pause) => return Ok(Some(pause)),
        Next::Protect => runtime.protect(object).await?,
        Next::Start(attempt) => return start(runtime, object, &attempt).await.map(Some),
        Next::SetPhase(phase) => {
            status.phase = Some(phase);
            // The job is running, so a `Ready` condition that explains a wait is removed with its message. `Retrying`
            // reports the previous attempt's failure, and stays until this attempt has ended.
            let waits = status.conditions.extract_if(.., |known| {
                known.kind == ConditionType::Ready && known.reason != ConditionReason::Retrying
            });
            if waits.count() > 0 {
                status.message = None;
            }
            status.started_at.get_or_insert_with(|| rfc3339(now));
            publish(runtime, object, status, None).await?;
        }
        Next::Record(attempt, outcome) => record(runtime, object, &attempt, &outcome).await?,
        Next::ReportBlocked(purpose, why) => report_blocked(runtime, object, purpose, &why).await?,
        Next::DeleteJob(job) => {
            runtime.delete_job(object, &job).await?;
            // The job was already being deleted. Requeuing at once would spin until it is gone.
            if job.terminating {
                return Ok(Some(REQUEUE_WAITING));
            }
        }
        Next::Release => {
            runtime.release(object).await?;
            return Ok(Some(REQUEUE_WAITING));
        }
    }
    Ok(Some(Duration::ZERO))
}

/// Starts the job for `attempt`, or reports why it cannot start. Returns the pause until the next reconciliation.
async fn start(runtime: &impl BackupRuntime, object: &EtcdBackup, attempt: &Attempt) -> Result<Duration, Error> {
    // A check uses the policy's current credentials and pod settings. Those in the backup's immutable spec may be gone
    // by now.
    let policy = if attempt.purpose.reads_cluster() {
        None
    } else {
        runtime.policy(object)
    };
    let current = convert::effective_backup(object, policy.as_deref());

    match (obstacle(runtime, &current, attempt.purpose).await?, attempt.purpose) {
        (None, purpose) => {
            if let Admission::Rejected(why) = runtime.start_job(&purpose.view(&current), attempt).await? {
                report_blocked(runtime, object, purpose, &why).await?;
                // Many stored backups can be due at once, so checks are retried less often.
                return Ok(if purpose == Purpose::Take {
                    REQUEUE_WAITING
                } else {
                    REQUEUE_REJECTED
                });
            }
        }
        (Some(obstacle), Purpose::Take) => {
            let mut status = object.status.clone().unwrap_or_default();
            status.phase = Some(BackupPhase::Pending);
            report(runtime, object, status, &obstacle).await?;
            return Ok(REQUEUE_WAITING);
        }
        (Some(obstacle), _) => record(runtime, object, attempt, &obstacle.outcome()).await?,
    }
    Ok(Duration::ZERO)
}

async fn obstacle(
    runtime: &impl BackupRuntime,
    object: &EtcdBackup,
    purpose: Purpose,
) -> Result<Option<Obstacle>, Error> {
    let problems: Vec<String> = convert::check_backup(object).iter().map(ToString::to_string).collect();
    if purpose == Purpose::Take && !problems.is_empty() {
        Ok(Some(Obstacle::Invalid(problems.join("; "))))
    } else {
        runtime.obstacle(&purpose.view(object), purpose).await
    }
}

async fn record(
    runtime: &impl BackupRuntime,
    object: &EtcdBackup,
    attempt: &Attempt,
    outcome: &Outcome,
) -> Result<(), Error> {
    let (status, event) = lifecycle::record(object, attempt, outcome, runtime.now());
    let result = match status.phase {
        Some(BackupPhase::Completed) => "completed",
        Some(BackupPhase::Failed) => "failed",
        _ => "retried",
    };
    publish(runtime, object, status, event).await?;
    if attempt.purpose == Purpose::Take {
        runtime.count(result);
    }
    Ok(())
}

/// See [`SourceCluster::earlier_search`](crate::backup::jobs::run::SourceCluster::earlier_search). The first backup of
/// each day searches again, so that the result follows the store. So does the one after a search that has failed.
pub fn earlier_search(runtime: &impl BackupRuntime, backup: &EtcdBackup, cluster_id: ClusterId) -> Option<String> {
    let day = |time: Timestamp| time.0 / 86_400_000;
    let siblings = runtime.children(runtime.policy(backup)?.as_ref());
    let stored = siblings.iter().filter_map(|sibling| sibling.summary());
    let newest = stored.max_by_key(|sibling| sibling.completed)?;
    let is_comparable = day(newest.completed?) == day(runtime.now())
        && !newest.rare().has_failed_search
        && newest.series.cluster_id == Some(cluster_id)
        && newest.series.spec.destination.is_same_place(&backup.spec.destination);
    is_comparable.then(|| newest.series.predecessor.clone().unwrap_or_default())
}

/// The backups that are not being pruned, in the planner's form, which is as large as the cache. Don't keep it during
/// a request: all policies are reconciled together at the operator's start.
fn runs(children: &[Arc<Entry>]) -> Vec<Run> {
    children.iter().filter_map(|child| child.run()).collect()
}

/// Publishes that a backup waits for others, unless its status already reports a problem.
pub async fn report_queued(runtime: &impl BackupRuntime, object: &EtcdBackup, why: &str) -> Result<(), Error> {
    let mut status = object.status.clone().unwrap_or_default();
    if status.message.is_some() {
        return Ok(());
    }
    (status.phase, status.message) = (Some(BackupPhase::Pending), Some(why.to_owned()));
    lifecycle::set_condition(
        &mut status,
        ConditionType::Ready,
        ConditionStatus::False,
        ConditionReason::Queued,
        why,
        runtime.now(),
    );
    publish(runtime, object, status, None).await
}

/// Publishes an error that keeps recurring, such as a ResourceQuota that rejects the backups of a policy. A backup that
/// has started gets only an event, because its condition describes its result.
pub async fn report_failure(runtime: &impl BackupRuntime, object: &EtcdBackup, error: &Error) -> Result<(), Error> {
    let why = format!("the operator cannot proceed, and keeps retrying: {error}");
    let event = Event::warning(EventReason::ReconcileFailed, &why);
    let is_waiting = object.phase() == BackupPhase::Pending && decode::describe_errors(object).is_none();
    if object.spec.schedule.is_none() && !is_waiting {
        runtime.emit(object, &event).await;
        return Ok(());
    }

    let mut status = object.status.clone().unwrap_or_default();
    lifecycle::set_condition(
        &mut status,
        ConditionType::Ready,
        ConditionStatus::False,
        ConditionReason::ReconcileFailed,
        &why,
        runtime.now(),
    );
    status.message = Some(why);
    publish(runtime, object, status, Some(event)).await
}

/// Publishes what keeps a job from running. That is not a failed attempt, and proves nothing about a stored backup.
async fn report_blocked(
    runtime: &impl BackupRuntime,
    object: &EtcdBackup,
    purpose: Purpose,
    why: &str,
) -> Result<(), Error> {
    let mut status = object.status.clone().unwrap_or_default();
    let (kind, value) = match purpose {
        Purpose::Check | Purpose::CheckAll | Purpose::Probe => (ConditionType::Restorable, ConditionStatus::Unknown),
        Purpose::Take | Purpose::Remove | Purpose::Record => (ConditionType::Ready, ConditionStatus::False),
    };

    // `pod_problem` reads the first `PodBlocked` condition, so one left by a job with another purpose would hide this
    // one.
    status
        .conditions
        .retain(|known| known.kind == kind || known.reason != ConditionReason::PodBlocked);
    lifecycle::set_condition(
        &mut status,
        kind,
        value,
        ConditionReason::PodBlocked,
        why,
        runtime.now(),
    );
    (status.phase, status.message) = (Some(object.phase()), Some(why.to_owned()));

    let is_newly_blocked = object.pod_problem().is_none();
    let event = is_newly_blocked.then(|| Event::warning(EventReason::PodBlocked, why));
    publish(runtime, object, status, event).await
}

/// Publishes why no backup can be taken.
async fn report(
    runtime: &impl BackupRuntime,
    object: &EtcdBackup,
    mut status: EtcdBackupStatus,
    obstacle: &Obstacle,
) -> Result<(), Error> {
    let (reason, why) = obstacle.describe();
    let event = (status.message.as_deref() != Some(why)).then(|| obstacle.event());
    status.message = Some(why.to_owned());
    lifecycle::set_condition(
        &mut status,
        ConditionType::Ready,
        ConditionStatus::False,
        reason,
        why,
        runtime.now(),
    );
    publish(runtime, object, status, event).await
}

/// Updates the status and emits the event, if the status has changed.
async fn publish(
    runtime: &impl BackupRuntime,
    object: &EtcdBackup,
    mut status: EtcdBackupStatus,
    event: Option<Event>,
) -> Result<(), Error> {
    status.observed_generation = object.metadata.generation;
    if object.status.as_ref() != Some(&status) {
        runtime.put_status(object, status).await?;
        if let Some(event) = event {
            runtime.emit(object, &event).await;
        }
    }
    Ok(())
}
