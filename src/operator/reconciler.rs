//! Reconciles one cluster: observe, plan, persist, publish, ensure, start what is due, execute one step.
//!
//! ```text
//! runtime    what a platform provides        steps      executes a step, with its preconditions
//! etcd       calls to running members        volume     the recorded state of a member's volume
//! data_dir   work on a stopped member's data exit_log   why a process ended, from its last log lines
//! certificates   what certificates of a cluster are called, and when they expire
//! preview    all remaining steps               backups    reconciles an EtcdBackup
//! access     users and permissions in etcd   client_secret  credentials in the form that a platform reads
//! external   observation of external members
//! limits     limits of clients, and their use
//! comparison compares the data of members in the background
//! pace       how far the next reconciliation may be postponed
//! prerequisites  the Secrets that a member needs to start
//! passwords  reads and generates passwords and token keys
//! running_settings  the settings of a running member, if none are stored
//! reported_quota  the quota of external members before etcd 3.6
//! ```
//! Invariants:
//! 1. The journal is persisted before the step that it records is executed.
//! 2. One failure never hides another: due work starts and the status is published even if a step or a certificate fails.
//!    Reconciliation continues if the status update fails, except for a recovery: its data-loss bound must be published first.
//! 3. Decisions are made by the planner, not here.

pub mod access;
pub mod backups;
pub mod certificates;
pub mod client_secret;
mod commits;
mod comparison;
pub mod data_dir;
pub mod etcd;
pub mod exit_log;
pub mod external;
mod limits;
pub mod member_names;
pub mod pace;
pub mod passwords;
mod prerequisites;
pub mod preview;
mod reported_quota;
pub mod running_settings;
pub mod runtime;
pub mod steps;
pub mod volume;

use crate::api::events::EventReason;
use crate::api::status::ConditionReason;
use crate::api::status::ConditionStatus;
use crate::api::status::ConditionType;
use crate::etcd_client::usage::{self, Usage};
use crate::planner::Timestamp;
use crate::planner::journal::Shortage;
use crate::planner::state::AlarmKind;
use crate::planner::step::{CreateMode, RestoreData};
use crate::planner::{BackgroundTask, ClusterState, Next, Reason, Step, forecast, plan};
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

/// What the reconciler keeps between two reconciliations of a cluster: its background work, and the events already emitted, so that a
/// long wait produces one event, not thousands.
#[derive(Debug, Default)]
pub struct Memory {
    blocked: Option<String>,
    failed: Option<String>,
    complaints: BTreeSet<String>,
    space: SpaceReport,
    limits: limits::LimitSync,
    comparer: comparison::Comparer,
    /// Crashes of members up to this time are reported.
    crashed: Option<Timestamp>,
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
    let mut observed = observer.observe().await?;
    if observer.desired().is_external() {
        // Nothing that a previous cluster of this name has left belongs to it.
        observed.members.retain(|member| member.external_url.is_some());
        (observed.retired, observed.fresh_names, observed.predecessor) = Default::default();
    }
    Ok(observed)
}

/// Reconciles a cluster once.
pub async fn reconcile<R: MemberRuntime>(runtime: &mut R, memory: &mut Memory) -> Result<Outcome, Error> {
    let mut observed = observe(runtime.observer_mut()).await?;
    runtime.record_observation(&mut observed).await?;
    for event in memory.limits.sync(runtime.observer(), &mut observed).await {
        runtime.emit(&event).await;
    }
    memory.comparer.observe(&mut observed).await;
    let (desired, now) = (runtime.observer().desired(), runtime.observer().now());
    let mut plan = plan(&desired, &observed, now);
    if let Some(migration) = &mut plan.status.migration {
        forecast::describe_migration(migration, &desired, &observed, now);
    }
    if !runtime.confirm(&plan).await? {
        return Ok(Outcome::idle(false, Duration::ZERO));
    }
    runtime.persist(&plan.journal).await?;
    memory.comparer.note_persisted();
    if observed.journal.verification.difference.is_none()
        && plan.journal.verification.difference.is_some()
        && let Some(found) = plan
            .status
            .conditions
            .iter()
            .find(|c| c.kind == ConditionType::DataVerified && c.status == ConditionStatus::False)
    {
        runtime
            .emit(&Event::warning(EventReason::DataDiffers, found.message.clone()))
            .await;
    }
    runtime.use_spec(Arc::clone(&plan.effective));
    let mut complaints: BTreeSet<String> = observed.problems.iter().cloned().collect();
    if let Err(error) = runtime.publish(&plan).await {
        if let Next::Take {
            step: Step::RecoverQuorum { .. },
            ..
        } = &plan.next
        {
            return Err(error);
        }
        complaints.insert(format!("cannot publish the status: {error}"));
    }
    let mut secrets = prerequisites::SecretFailures::default();
    for ensure in &plan.ensure {
        if let Err(error) = runtime.ensure(ensure).await {
            complaints.insert(format!("cannot apply the {}: {error}", ensure.object()));
            secrets.note_failure(ensure, &error);
        }
    }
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
    memory.complaints(runtime, complaints).await;
    memory.crashes(runtime, &observed).await;
    memory.space(runtime, &plan.next).await;

    // No event announces the end of a comparison, or that a survey is overdue.
    let pace = if memory.comparer.is_running() || !plan.surveys.is_empty() {
        Pace::Waiting
    } else {
        Pace::of(&desired, &observed, &plan, now)
    };
    let waiting = |settled, requeue| Outcome {
        pace,
        ..Outcome::idle(settled, requeue)
    };
    match &plan.next {
        Next::Settled => {
            memory.blocked(runtime, None).await;
            Ok(waiting(true, REQUEUE_SETTLED))
        }
        Next::Wait {
            reason: why,
            requeue_after,
        } => {
            let failed = Some(why).filter(|why| why.code() == ConditionReason::StepFailed);
            memory.blocked(runtime, failed).await;
            Ok(waiting(
                false,
                (*requeue_after).clamp(REQUEUE_IN_PROGRESS, REQUEUE_SETTLED),
            ))
        }
        Next::Blocked { reason: why } => {
            memory.blocked(runtime, Some(why)).await;
            Ok(waiting(false, REQUEUE_BLOCKED))
        }
        Next::Take { step, .. } if secrets.prevents(step, &observed, now) => {
            if let Some(error) = secrets.exceeded_quota() {
                let mut journal = plan.journal.clone();
                journal.note_shortage(step, Shortage::SecretQuota, error, now);
                runtime.persist(&journal).await?;
            }
            Ok(waiting(false, REQUEUE_SETTLED))
        }
        Next::Take { step, reason: why } => {
            if *why == Reason::Bootstrap
                && matches!(step, Step::Record { .. })
                && let Some(left) = plan
                    .status
                    .conditions
                    .iter()
                    .find(|known| known.kind == ConditionType::VolumesLeft)
            {
                runtime
                    .emit(&Event::warning(EventReason::VolumesLeft, left.message.clone()))
                    .await;
            }
            runtime.use_spec(Arc::new(plan.settings.apply_to(&plan.effective)));
            let result = steps::execute(runtime, step).await;
            if let Err(Error::InProgress(_)) = &result {
                return Ok(Outcome::idle(false, REQUEUE_IN_PROGRESS));
            }
            let mut journal = plan.journal.clone();
            let now = runtime.observer().now();
            let result = match result {
                // The user has named this file, so nothing else can be restored. It may be repaired.
                Err(Error::Unusable(defect)) if journal.recovery.is_none() && restores_plain_file(step) => Err(
                    Error::refused(format!("correct this, or choose another backup: {}", defect.cause)),
                ),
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
    }
}

impl Memory {
    async fn step<R: Runtime>(&mut self, runtime: &mut R, step: &Step, why: &Reason, result: &Result<(), Error>) {
        let event = match result {
            Ok(()) => {
                (self.failed, self.blocked) = (None, None);
                Event {
                    normal: !matches!(why, Reason::ProcessDied { .. } | Reason::Replace { .. }),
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

    /// Reports what fills the database while its quota is exceeded. The remedy erases the history, so it waits briefly for the result.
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
    let mut why = match next {
        Next::Settled => return false,
        Next::Take { reason: why, .. } | Next::Wait { reason: why, .. } | Next::Blocked { reason: why } => why,
    };
    while let Reason::StepFailed { goal, .. } | Reason::LeaderFirst { goal, .. } = why {
        why = goal;
    }
    matches!(
        why,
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
