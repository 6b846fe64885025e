//! Reconciles one cluster: observe, plan, persist, publish, ensure, start what is due, execute one step.
//!
//! Invariants:
//! 1. The journal is persisted before the step that it records is executed.
//! 2. One failure never hides another: due work starts and the status is published even if a step or a certificate
//!    fails. Reconciliation continues if the status update fails, except for a recovery: its data-loss bound must be
//!    published first.
//! 3. Decisions are made by the planner, not here.

pub mod access;
pub mod arguments;
pub mod backups;
pub mod certificates;
mod client_http;
pub mod client_secret;
mod commits;
mod comparison;
pub mod credential_store;
pub mod credentials;
pub mod data_dir;
pub mod etcd;
pub mod exit_log;
pub mod external;
pub mod kept;
mod limits;
pub mod member_names;
mod objects;
pub mod opening;
pub mod pace;
pub mod passwords;
mod prerequisites;
pub mod preview;
mod remedies;
mod reported_quota;
pub mod running_settings;
pub mod runtime;
pub mod steps;
mod v2_keys;
pub mod volume;

use crate::api::events::EventReason;
use crate::api::status::ConditionReason;
use crate::api::status::ConditionStatus;
use crate::api::status::ConditionType;
use crate::etcd_client::usage::{self, Usage};
use crate::planner::Timestamp;
use crate::planner::credentials::RevocationList;
use crate::planner::state::AlarmKind;
use crate::planner::step::{CreateMode, RestoreData};
use crate::planner::{BackgroundTask, ClusterState, Next, Plan, Reason, Step, forecast, plan};
use pace::Pace;
use std::sync::Arc;

use runtime::{Error, Event, MemberRuntime, Observer, Runtime};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::JoinHandle;

pub use crate::planner::resolver::REVISION_MARGIN;

/// Requeue interval while something is in progress or was just done.
const REQUEUE_IN_PROGRESS: Duration = Duration::from_millis(300);
/// Requeue interval of a healthy cluster: an observation costs a few small requests.
const REQUEUE_SETTLED: Duration = Duration::from_secs(1);
/// Requeue interval of a cluster that needs manual action: it may be an edit, or members may come back.
const REQUEUE_BLOCKED: Duration = Duration::from_secs(5);
const SPACE_REPORT_WAIT: Duration = Duration::from_secs(2);

/// The result of one reconciliation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The step that was executed.
    pub step: Option<ExecutedStep>,
    /// The cluster is up to date.
    pub settled: bool,
    /// The cluster was released on its deletion: there is nothing more to do.
    pub released: bool,
    pub pace: Pace,
    /// Reconcile again after this long, or as late as the pace allows.
    pub requeue: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecutedStep {
    pub kind: &'static str,
    pub succeeded: bool,
}

impl Outcome {
    fn idle(settled: bool, requeue: Duration) -> Outcome {
        Outcome {
            step: None,
            settled,
            released: false,
            pace: Pace::Active,
            requeue,
        }
    }
}

/// What the reconciler keeps between two reconciliations of a cluster: its background work, and the events already
/// emitted, so that a long wait produces one event, not thousands.
#[derive(Debug, Default)]
pub struct Memory {
    blocked: Option<String>,
    failed: Option<String>,
    complaints: BTreeSet<String>,
    space: SpaceReport,
    remedies: remedies::Reported,
    limits: limits::LimitSync,
    comparer: comparison::Comparer,
    credentials: credentials::CredentialTracker,
    /// Crashes of members up to this time are reported.
    crashed: Option<Timestamp>,
    secrets_fail_since: Option<Timestamp>,
    keeping: objects::KeepingProblem,
    /// The last generation whose objects were applied.
    generation: i64,
}

/// The report of what fills a database, emitted once each time it is full.
#[derive(Debug, Default)]
enum SpaceReport {
    #[default]
    NotNeeded,
    Measuring(JoinHandle<Option<Usage>>),
    Emitted,
}

/// Observes a cluster.
pub async fn observe(observer: &mut impl Observer) -> Result<ClusterState, Error> {
    let mut observed = observe_without_backups(observer).await?;
    observer.add_backups(&mut observed)?;
    Ok(observed)
}

async fn observe_without_backups(observer: &mut impl Observer) -> Result<ClusterState, Error> {
    let mut observed = observer.observe().await?;
    if observer.desired().is_external() {
        // Nothing that a previous cluster of this name has left belongs to it.
        observed.members.retain(|member| member.external_url.is_some());
        (observed.retired, observed.fresh_names, observed.predecessor) = Default::default();
    }
    Ok(observed)
}

/// Reconciles a cluster once. `memory` lasts between calls: it has the running data comparison, and what was already
/// reported, so that events are not repeated.
pub async fn reconcile<R: MemberRuntime>(runtime: &mut R, memory: &mut Memory) -> Result<Outcome, Error> {
    let mut observed = observe_with_memory(runtime, memory).await?;
    let (desired, now) = (runtime.observer().desired(), runtime.observer().now());
    let plan = plan_with_backups(runtime.observer(), &mut observed, now)?;
    // The plan is discarded if it is based on a stale cache, or if the cluster's turn to update or move members has
    // changed since. The cluster is then observed again at once.
    if !runtime.confirm(&plan).await? {
        return Ok(Outcome::idle(false, Duration::ZERO));
    }
    runtime.persist(&plan.journal).await?;
    memory.comparer.note_persisted();
    runtime.use_spec(Arc::clone(&plan.effective));
    warn_of_new_difference(runtime, &observed, &plan).await;

    // Complaints are failures that do not stop the reconciliation. Each new one becomes a warning event.
    let mut complaints: BTreeSet<String> = observed.problems.iter().cloned().collect();
    // The data of a new or restored cluster may admit only root, and whoever waits for the status expects their user.
    let creates_users = objects::writes_users(&plan) && !memory.credentials.are_applied;
    // An edit may have added a client that cannot get its Secret.
    let adds_clients = !desired.clients.is_empty() && memory.generation != desired.generation;
    if !creates_users && !adds_clients {
        complaints.extend(publish(runtime, &plan).await?);
    }
    let applied = objects::apply(runtime, &plan, &mut memory.keeping, &mut complaints).await;
    let secrets = applied.secrets;
    memory.credentials.knows_withdrawals |= applied.has_withdrawals;
    (memory.credentials.are_applied, memory.generation) = (applied.has_credentials, desired.generation);
    if has_learned_of_access(runtime, &observed, &plan) {
        return Ok(Outcome::idle(false, Duration::ZERO));
    }
    if creates_users || adds_clients {
        complaints.extend(publish(runtime, &plan).await?);
    }
    memory.secrets_fail_since = secrets.has_failed().then(|| memory.secrets_fail_since.unwrap_or(now));
    complaints.extend(start_background_tasks(runtime, memory, &plan).await);
    memory.complaints(runtime, complaints).await;
    memory.crashes(runtime, &observed).await;
    memory.space(runtime, &plan.next).await;
    for event in memory.remedies.new_events(&observed.members) {
        runtime.emit(&event).await;
    }

    let requeue = match &plan.next {
        // A Secret could not be applied, so the step would start a member without its certificates or its token key.
        Next::Take { step, .. } if secrets.prevents(step, &observed, now) => {
            let since = memory.secrets_fail_since.unwrap_or(now);
            if let Some(journal) = secrets.journal_after(step, &plan.journal, since, now) {
                runtime.persist(&journal).await?;
            }
            REQUEUE_SETTLED
        }
        // This plan was made before the list turned out to be missing. The next one starts the member without it.
        Next::Take {
            step: Step::StartMember { .. } | Step::RestartMember { .. },
            ..
        } if plan.settings.checks_revocations && runtime.rotations().revocation_list == RevocationList::Missing => {
            REQUEUE_SETTLED
        }
        Next::Take { step, reason } => return take_step(runtime, memory, &plan, step, reason).await,
        Next::Settled => {
            memory.blocked(runtime, None).await;
            REQUEUE_SETTLED
        }
        Next::Wait { reason, requeue_after } => {
            // `blocked` emits one warning for each new reason. A wait deserves one only if a step has failed.
            let failed = Some(reason).filter(|reason| reason.code() == ConditionReason::StepFailed);
            memory.blocked(runtime, failed).await;
            (*requeue_after).clamp(REQUEUE_IN_PROGRESS, REQUEUE_SETTLED)
        }
        Next::Blocked { reason } => {
            memory.blocked(runtime, Some(reason)).await;
            REQUEUE_BLOCKED
        }
    };
    // No event announces the end of a comparison, or that a survey is overdue.
    let pace = if memory.comparer.is_running() || !plan.surveys.is_empty() {
        Pace::Waiting
    } else {
        Pace::of(&desired, &observed, &plan, now)
    };
    Ok(Outcome {
        pace,
        ..Outcome::idle(plan.next == Next::Settled, requeue)
    })
}

/// Only the planner needs the backups, which take much memory in its form. They are dropped before the next request,
/// because all clusters may wait for requests at the same time, as after the loss of a zone.
fn plan_with_backups(observer: &impl Observer, observed: &mut ClusterState, now: Timestamp) -> Result<Plan, Error> {
    let desired = observer.desired();
    observer.add_backups(observed)?;
    let mut plan = plan(&desired, observed, now);
    if let Some(migration) = &mut plan.status.migration {
        forecast::describe_migration(migration, &desired, observed, now);
    }
    (observed.backups, observed.stores) = Default::default();
    Ok(plan)
}

/// Adds to an observation what only the running operator knows.
async fn observe_with_memory<R: MemberRuntime>(runtime: &mut R, memory: &mut Memory) -> Result<ClusterState, Error> {
    let mut observed = observe_without_backups(runtime.observer_mut()).await?;
    runtime.record_observation(&mut observed).await?;
    for event in memory.limits.sync(runtime.observer(), &mut observed).await {
        runtime.emit(&event).await;
    }
    memory.comparer.observe(&mut observed).await;
    let rotations = runtime.rotations();
    memory
        .credentials
        .observe(runtime.observer(), rotations, runtime.access(), &mut observed)
        .await;
    observed.problems.extend(memory.keeping.message.clone());
    Ok(observed)
}

/// Publishes the status. A failure usually does not stop the reconciliation, and is returned as a complaint.
async fn publish<R: Runtime>(runtime: &mut R, plan: &Plan) -> Result<Option<String>, Error> {
    let Err(error) = runtime.publish(plan).await else {
        return Ok(None);
    };

    // This step cannot be undone, so users must be able to read first which writes it may lose.
    if matches!(&plan.next, Next::Take { step, .. } if matches!(step, Step::RecoverQuorum { .. })) {
        return Err(error);
    }
    Ok(Some(format!("cannot publish the status: {error}")))
}

/// Emits a warning when the members are first found to have different data.
async fn warn_of_new_difference<R: Runtime>(runtime: &mut R, observed: &ClusterState, plan: &Plan) {
    if observed.journal.verification.difference.is_none() && plan.journal.verification.difference.is_some() {
        warn_of(runtime, plan, ConditionType::DataVerified, EventReason::DataDiffers).await;
    }
}

/// Emits the message of a condition, if it reports a problem.
async fn warn_of<R: Runtime>(runtime: &mut R, plan: &Plan, kind: ConditionType, reason: EventReason) {
    if let Some(found) = plan.status.conditions.iter().find(|condition| condition.kind == kind)
        && ![kind.normal_status(), ConditionStatus::Unknown].contains(&found.status)
    {
        runtime.emit(&Event::warning(reason, found.message.clone())).await;
    }
}

/// Whether applying the objects has shown that the plan admits the wrong clients, or reports the wrong ones as served.
/// The next plan knows it.
fn has_learned_of_access<R: MemberRuntime>(runtime: &R, observed: &ClusterState, plan: &Plan) -> bool {
    let (rotations, planned) = (runtime.rotations(), &plan.journal.access);
    let has_other_peer_port = rotations.peer_port.is_some_and(|port| port != planned.peer_port);

    let mut unpublished = runtime.access().unpublished.iter().flatten();
    let has_refused_client = planned.refused_clients.is_empty() && unpublished.any(|client| client.is_refused);

    // A cluster that has taken over a list needs it even if its spec has no clients.
    let has_found_list = observed.credentials.revocation_list == RevocationList::Unknown
        && rotations.revocation_list != RevocationList::Unknown
        && !plan.settings.checks_revocations;
    has_other_peer_port || has_refused_client || has_found_list
}

/// Returns the complaints about tasks that could not be started.
async fn start_background_tasks<R: MemberRuntime>(
    runtime: &mut R,
    memory: &mut Memory,
    plan: &Plan,
) -> BTreeSet<String> {
    let mut complaints = BTreeSet::new();
    for due in &plan.background {
        let started = match due {
            BackgroundTask::Backup(request) => runtime.create_backup(request).await,
            BackgroundTask::Compare { members } => {
                memory.comparer.start(runtime.observer(), members);
                Ok(())
            }
            BackgroundTask::PurgeVolume { name, volume } => runtime.purge_volume(name, volume).await,
        };
        if let Err(error) = started {
            complaints.insert(format!("cannot {}: {error}", describe_due(due)));
        }
    }
    complaints.extend(runtime.run_surveys(&plan.surveys).await);
    complaints
}

/// Executes the step, and records its result in the journal.
async fn take_step<R: MemberRuntime>(
    runtime: &mut R,
    memory: &mut Memory,
    plan: &Plan,
    step: &Step,
    why: &Reason,
) -> Result<Outcome, Error> {
    // A new cluster does not use the volumes of an earlier one with its name. The user is warned of them when the
    // bootstrap is recorded, not at each of its steps.
    if *why == Reason::Bootstrap && matches!(step, Step::Record { .. }) {
        warn_of(runtime, plan, ConditionType::VolumesLeft, EventReason::VolumesLeft).await;
    }

    // The step's own event comes too late for a local cluster, whose log is deleted with its data.
    if matches!((step, why), (Step::Release { .. }, Reason::DeletingUnsaved { .. })) {
        let event = Event::warning(EventReason::LastWritesUnsaved, why.to_string());
        runtime.emit(&event).await;
    }

    // `effective` has the last settings that worked, but this step may start a member with other ones.
    runtime.use_spec(Arc::new(plan.settings.apply_to(&plan.effective)));
    let result = steps::execute(runtime, step).await;
    // The work continues in the background. The step is executed again to get its result.
    if let Err(Error::InProgress(_)) = &result {
        return Ok(Outcome::idle(false, REQUEUE_IN_PROGRESS));
    }

    let mut journal = plan.journal.clone();
    let now = runtime.observer().now();
    let result = match result {
        // Unusable data is normally rejected, so that the next plan chooses other data. Outside a recovery, the user
        // has named this file and there is no alternative. The step fails and is retried, as the file may be repaired.
        Err(Error::Unusable(defect)) if journal.recovery.is_none() && restores_plain_file(step) => {
            Err(Error::refused(format!(
                "the cluster cannot be restored from this file. Correct this, or choose another backup: {}",
                defect.cause
            )))
        }
        result => result,
    };
    match (&result, step) {
        (Ok(()), _) => journal.note_done(step, now),
        (
            Err(Error::Unusable(defect)),
            Step::CreateMember {
                create: CreateMode::Restored { data, .. },
                ..
            },
        ) => {
            journal.note_unusable(data, defect, now);
        }
        (Err(Error::QuotaExceeded(error)), _) => journal.note_exceeded_quota(step, error, now),
        (Err(error), _) => journal.note_failed(step, &error.to_string(), now),
    }

    memory.step(runtime, step, why, &result).await;
    // A release ends the deletion of the cluster, so no later plan needs the journal.
    let released = matches!(step, Step::Release { .. }) && result.is_ok();
    if !released {
        runtime.persist(&journal).await?;
    }

    Ok(Outcome {
        step: Some(ExecutedStep {
            kind: step.kind().name(),
            succeeded: result.is_ok(),
        }),
        released,
        // After a success, plan again at once from the new state.
        ..Outcome::idle(
            false,
            if result.is_ok() {
                Duration::ZERO
            } else {
                REQUEUE_IN_PROGRESS
            },
        )
    })
}

impl Memory {
    async fn step<R: Runtime>(&mut self, runtime: &mut R, step: &Step, why: &Reason, result: &Result<(), Error>) {
        let event = match result {
            Ok(()) => {
                (self.failed, self.blocked) = (None, None);
                Event {
                    normal: !matches!(
                        why,
                        Reason::ProcessDied { .. }
                            | Reason::Replace { .. }
                            | Reason::DeletingUnsaved { .. }
                            | Reason::FinalBackupUnfenced { .. }
                    ),
                    ..Event::normal(EventReason::Step(step.kind()), format!("{step}: {why}"))
                }
            }
            Err(error) => {
                let message = format!("could not {step}: {error}");
                if self.failed.replace(message.clone()).as_ref() == Some(&message) {
                    return;
                }
                Event::warning(EventReason::Step(step.kind()), message)
            }
        };
        runtime.emit(&event).await;
    }

    async fn blocked<R: Runtime>(&mut self, runtime: &mut R, why: Option<&Reason>) {
        let identity = why.map(Reason::identity);
        if self.blocked != identity
            && let Some(why) = why
        {
            let event = Event::warning(EventReason::Blocked, format!("{}: {why}", why.name()));
            runtime.emit(&event).await;
        }
        self.blocked = identity;
    }

    /// Reports what fills the database while its quota is exceeded. The remedy erases the history, so it waits briefly
    /// for the result.
    async fn space<R: Runtime>(&mut self, runtime: &mut R, next: &Next) {
        let mut patience = Duration::ZERO;
        if !out_of_space(next) {
            // A running measurement is still reported: the remedy may be faster.
            if matches!(self.space, SpaceReport::Emitted) {
                self.space = SpaceReport::NotNeeded;
            }
        } else if matches!(self.space, SpaceReport::NotNeeded) {
            let endpoints: Vec<String> = runtime.observer().endpoints().values().cloned().collect();
            patience = SPACE_REPORT_WAIT;
            self.space = if endpoints.is_empty() {
                SpaceReport::Emitted
            } else {
                SpaceReport::Measuring(usage::measure(runtime.observer().connections(), endpoints))
            };
        }
        if let SpaceReport::Measuring(task) = &mut self.space
            && let Ok(usage) = crate::system::clock::timeout(patience, task).await
        {
            self.space = SpaceReport::Emitted;
            if let Some(usage) = usage.ok().flatten() {
                runtime
                    .emit(&Event::warning(EventReason::SpaceUsed, usage.summary()))
                    .await;
            }
        }
    }

    /// Reports crashes from which the runtime has recovered without the planner.
    async fn crashes<R: Runtime>(&mut self, runtime: &mut R, observed: &ClusterState) {
        let reported = *self.crashed.get_or_insert(runtime.observer().now());
        for member in &observed.members {
            if let Some(crash) = member.last_crash.as_ref().filter(|crash| crash.at > reported) {
                self.crashed = self.crashed.max(Some(crash.at));
                let message = format!(
                    "{} was restarted after crash {}: {}",
                    member.name, crash.count, crash.message
                );
                runtime.emit(&Event::warning(EventReason::MemberCrashed, message)).await;
            }
        }
    }

    async fn complaints<R: Runtime>(&mut self, runtime: &mut R, complaints: BTreeSet<String>) {
        for message in complaints.difference(&self.complaints) {
            runtime
                .emit(&Event::warning(EventReason::Platform, message.clone()))
                .await;
        }
        self.complaints = complaints;
    }
}

fn restores_plain_file(step: &Step) -> bool {
    let Step::CreateMember {
        create: CreateMode::Restored { data, .. },
        ..
    } = step
    else {
        return false;
    };
    matches!(data, RestoreData::Backup(plan) if plan.cluster_id.is_none())
}

fn out_of_space(next: &Next) -> bool {
    let why = match next {
        Next::Settled => return false,
        Next::Take { reason, .. } | Next::Wait { reason, .. } | Next::Blocked { reason } => reason,
    };
    matches!(
        why.goal(),
        Reason::NoSpace
            | Reason::NearlyFull { .. }
            | Reason::NoSpaceStillFull { .. }
            | Reason::AlarmReported {
                kind: AlarmKind::NoSpace,
                ..
            }
    )
}

fn describe_due(due: &BackgroundTask) -> String {
    match due {
        BackgroundTask::Backup(request) => format!("create backup {}", request.name),
        BackgroundTask::Compare { .. } => "compare the members".to_owned(),
        BackgroundTask::PurgeVolume { name, .. } => format!("delete the retired volume of {name}"),
    }
}
