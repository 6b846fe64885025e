//! Keeps the recorder of a continuous policy running, copies its report into the status, and creates the snapshots that
//! it needs.
//!
//! The recorder is the job that archives every write. Its backlog is the segments that it has not uploaded yet. "The
//! condition" is `Archiving`.
//!
//! Invariants:
//! - The condition exists before a recorder is started, so a policy without it has no recorder to stop.
//! - While the recorder does not report, the last known windows stay and the condition is `Unknown`.
//! - A recorder whose backlog would be lost with it is replaced only for an edit that may be needed to reach the store,
//!   or because its node has failed.

use super::lifecycle::set_condition;
use super::{Admission, Attempt, BackupRuntime, JobState, Purpose, runs};
use crate::api::continuous::ArchiveStatus;
use crate::api::etcd_backup::{CHECK, EtcdBackupStatus};
use crate::api::events::EventReason;
use crate::api::schedule::parse_rfc3339;
use crate::api::status::ConditionReason;
use crate::api::status::ConditionStatus;
use crate::api::status::ConditionType;
use crate::api::summary::{BackupView, Entry};
use crate::api::{EtcdBackup, convert};
use crate::backup::continuous::report::{Known, Report};
use crate::operator::reconciler::runtime::{Error, Event};
use crate::planner::Timestamp;
use crate::planner::backup::{Phase, Policy};
use crate::planner::continuous::extra_snapshot;
use crate::planner::resources::short_hash;
use std::sync::Arc;
use std::time::Duration;

/// A recorder with a new problem is queried this many times as often, for this long.
const URGENCY: u32 = 4;
const URGENT_FOR: Duration = Duration::from_secs(120);

const RESTARTING: &str = "the recorder is restarting";

/// The result of querying a recorder.
enum Response {
    Report(Box<Report>),
    /// The recorder is starting, or does not respond.
    Missing(String),
    /// Its pod cannot run.
    Blocked(String),
}

/// Runs or stops the recorder as `policy` requires, and copies its report into `status`. `children` are the policy's
/// backups. Returns when to call this again, and the event for a new gap in the archive or a new failure.
pub(super) async fn reconcile<R: BackupRuntime>(
    runtime: &R,
    object: &EtcdBackup,
    policy: &Policy,
    children: &[Arc<Entry>],
    status: &mut EtcdBackupStatus,
) -> Result<(Option<Duration>, Option<Event>), Error> {
    let (before, now) = (object.condition(ConditionType::Archiving), runtime.now());
    let is_desired = policy.continuous.is_some() && !policy.suspended;

    if !is_desired {
        return Ok((stop(runtime, object, policy, status, now).await?, None));
    }

    // The condition is published before a recorder starts, because only a policy that has it is checked for a recorder
    // to stop.
    let Some(before) = before.filter(|before| before.reason != ConditionReason::Suspended) else {
        set_condition(
            status,
            ConditionType::Archiving,
            ConditionStatus::Unknown,
            ConditionReason::Starting,
            "the recorder is starting",
            now,
        );
        return Ok((Some(R::REPORT_INTERVAL / URGENCY), None));
    };

    // The recorder is queried more often while its problem is new, or a deletion waits for it.
    let is_new = parse_rfc3339(&before.last_transition_time).is_some_and(|since| now.since(since) < URGENT_FOR);
    let is_urgent = (!before.is_true() && is_new) || is_cluster_deleting(runtime, object);
    let interval = R::REPORT_INTERVAL / if is_urgent { URGENCY } else { 1 };
    let observed = object
        .archive()
        .and_then(|archive| parse_rfc3339(archive.observed_at.as_ref()?));
    let age = observed
        .filter(|observed| *observed <= now)
        .map(|observed| now.since(observed));
    let is_spec_observed = status.observed_generation == object.metadata.generation;
    // Each query changes the status, which starts another reconciliation. Without this wait, that would be a busy loop.
    // An edit of the spec is applied at once.
    if let Some(age) = age.filter(|age| *age < interval && is_spec_observed) {
        return Ok((Some(interval - age), None));
    }

    let (value, (reason, message)) = match query(runtime, object, children).await? {
        Response::Blocked(why) => (ConditionStatus::Unknown, (ConditionReason::PodBlocked.to_string(), why)),
        Response::Missing(why) => (ConditionStatus::Unknown, (ConditionReason::NoReport.to_string(), why)),
        Response::Report(report) => {
            // `extra_snapshot` backs off after recent snapshots. Given the ID of a restored cluster, it ignores those
            // from before the restore.
            let restored = runtime
                .inputs(object)
                .filter(|inputs| inputs.restored.is_some())
                .and_then(|inputs| inputs.cluster_id);
            let request = report
                .needs_snapshot
                .then(|| extra_snapshot(policy, &runs(children), restored, now));
            if let Some(request) = request.flatten() {
                runtime.create(object, &request).await?;
            }

            status.archive = report.archive.or(status.archive.take());
            let difference = report.time.and_then(|time| clock_difference(time, now, runtime.now()));
            let reason = if difference.is_some() {
                ConditionReason::ClockDiffers
            } else {
                ConditionReason::Recording
            };
            let mut message = "every write is archived".to_owned();
            message.extend(
                difference
                    .or(convert::verify_interval(object).err())
                    .or(report.caveat)
                    .map(|caveat| format!(", but {caveat}")),
            );
            match report.problem {
                Some(problem) => (ConditionStatus::False, problem),
                None => (ConditionStatus::True, (reason.to_string(), message)),
            }
        }
    };

    let archive = status.archive.get_or_insert_default();
    archive.observed_at = Some(now.exact());
    let recorded = archive.time.as_deref().and_then(parse_rfc3339);
    archive.lag_seconds = recorded.and_then(|recorded| i64::try_from(now.since(recorded).as_secs()).ok());

    // The warning reports that archiving has stopped, which cannot happen before the first revision is archived.
    let has_stopped = archive.revision.is_some() && is_failure(value, &reason);
    let failure = (has_stopped && reason != before.reason)
        .then(|| Event::warning(EventReason::ArchivingFailed, message.as_str()));
    let event = new_gap(object.archive(), archive).or(failure);
    set_condition(status, ConditionType::Archiving, value, &reason, &message, now);
    Ok((Some(interval), event))
}

fn is_cluster_deleting(runtime: &impl BackupRuntime, policy: &EtcdBackup) -> bool {
    runtime.inputs(policy).is_some_and(|inputs| inputs.is_deleting)
}

/// Whether the condition reports a failure, as opposed to a caveat or a wait.
fn is_failure(value: ConditionStatus, reason: &str) -> bool {
    let is_waiting = matches!(
        reason.parse(),
        Ok(ConditionReason::Starting | ConditionReason::SnapshotNeeded | ConditionReason::NoReport)
    );
    value != ConditionStatus::True && !is_waiting
}

/// Stops the recorder of a policy that is suspended or not continuous. Returns when to check that it is gone.
async fn stop<R: BackupRuntime>(
    runtime: &R,
    object: &EtcdBackup,
    policy: &Policy,
    status: &mut EtcdBackupStatus,
    now: Timestamp,
) -> Result<Option<Duration>, Error> {
    let archiving = object.condition(ConditionType::Archiving);
    // The reason `Suspended` is set below, only after the recorder is gone.
    let may_be_running = archiving.is_some_and(|known| known.reason != ConditionReason::Suspended);
    if may_be_running && let Some(job) = runtime.job(object).await? {
        runtime.delete_job(object, &job).await?;
        return Ok(Some(R::REPORT_INTERVAL));
    }

    match policy.continuous {
        Some(_) => set_condition(
            status,
            ConditionType::Archiving,
            ConditionStatus::False,
            ConditionReason::Suspended,
            "nothing is archived while spec.suspend is true",
            now,
        ),
        None => {
            status.archive = None;
            status.conditions.retain(|known| known.kind != ConditionType::Archiving);
        }
    }
    Ok(None)
}

/// Compares the time in a report with the operator's times before and after the query.
fn clock_difference(time: Timestamp, before: Timestamp, after: Timestamp) -> Option<String> {
    let (difference, side) = (time.since(after), "ahead of").max((before.since(time), "behind"));
    (difference > Duration::from_millis(archive::recorder::TOLERANCE)).then(|| {
        format!(
            "the recorder's clock is {} s {side} the operator's, so a restore to a time may be off by as much: \
             synchronize the clocks of the nodes",
            difference.as_secs()
        )
    })
}

/// Why the recorder has not reported, if that has lasted longer than a restart takes.
pub(super) fn overdue_report(status: &EtcdBackupStatus, now: Timestamp) -> Option<String> {
    let archiving = status
        .conditions
        .iter()
        .find(|known| known.kind == ConditionType::Archiving)?;
    let is_overdue = now.since(parse_rfc3339(&archiving.last_transition_time)?) >= URGENT_FOR;
    (archiving.reason == ConditionReason::NoReport && is_overdue).then(|| archiving.message.clone())
}

fn new_gap(before: Option<&ArchiveStatus>, now: &ArchiveStatus) -> Option<Event> {
    let known = &before?.gaps;
    let gap = now
        .gaps
        .iter()
        .rfind(|gap| known.iter().all(|old| old.from != gap.from && old.to != gap.to))?;
    let message = format!(
        "times from {} to {} cannot be restored: {}",
        gap.from, gap.to, gap.reason
    );
    Some(Event::warning(EventReason::ArchiveGap, message))
}

/// The part of a recorder's input hash that determines whether it reaches its store.
fn access(input_hash: &str) -> Option<&str> {
    input_hash.split_once('-').map(|(access, _)| access)
}

/// Starts or replaces the recorder if necessary. Returns its report, or why there is none.
async fn query<R: BackupRuntime>(runtime: &R, object: &EtcdBackup, children: &[Arc<Entry>]) -> Result<Response, Error> {
    let spec = &object.spec;
    let store = serde_json::to_string(&(&spec.destination, &spec.pod_template)).unwrap_or_default();
    let settings = format!(
        "{} {} {:?} {}",
        serde_json::to_string(spec).unwrap_or_default(),
        runtime.key_version(object).await?,
        object.annotation(CHECK),
        runtime.recorder_settings(object),
    );
    // Any change of this hash replaces the recorder. The settings for reaching the store are a separate part, which
    // `access` returns, because a change to them must not wait for the backlog to be uploaded.
    let input_hash = format!("{}-{}", short_hash(&store), short_hash(&settings));

    let job = runtime.job(object).await?;
    // A restore cannot mount the store's volume while the recorder holds it.
    if let Some(claimant) = runtime.volume_claimant(object) {
        if let Some(job) = job {
            runtime.delete_job(object, &job).await?;
        }
        return Ok(Response::Missing(format!(
            "the recorder is stopped until pod {claimant} has read its volume"
        )));
    }

    let Some(job) = job else {
        if let Some(obstacle) = runtime.obstacle(object, Purpose::Record).await? {
            return Ok(Response::Missing(obstacle.describe().1.to_owned()));
        }
        let attempt = Attempt::new(Purpose::Record, 1, input_hash);
        return Ok(match runtime.start_job(object, &attempt).await? {
            Admission::Accepted => Response::Missing("the recorder is starting".to_owned()),
            Admission::Rejected(why) => Response::Blocked(why),
        });
    };

    let is_current = !job.terminating && job.attempt.input_hash == input_hash;
    let why = match &job.state {
        JobState::Ended(outcome) => format!(
            "the recorder has exited: {}",
            outcome.error().unwrap_or("the recorder was stopped")
        ),
        JobState::Running | JobState::Verifying if !job.terminating => {
            let report = runtime.report(object, known(runtime, object, children)).await;
            // The Secrets may be deleted together with the cluster, so that no other recorder could start.
            if job.attempt.input_hash == input_hash || is_cluster_deleting(runtime, object) {
                return Ok(report
                    .map(Box::new)
                    .map_or_else(|why| Response::Missing(why.to_string()), Response::Report));
            }

            // The recorder's settings are outdated. Unless the runtime keeps the backlog for the next recorder, the
            // restart waits for its upload. An edit of the store's settings cannot wait: the upload may depend on it.
            let can_wait = !R::KEEPS_BACKLOG && access(&job.attempt.input_hash) == access(&input_hash);
            let had_backlog = object
                .condition(ConditionType::Archiving)
                .is_some_and(|last| last.reason == ConditionReason::StoreUnreachable);
            match report {
                Ok(report) if can_wait && report.backlog > 0 => return Ok(postponed(report)),
                // The store was unreachable at the last report, so segments may still be queued. One missed report must
                // not discard them.
                Err(why) if can_wait && had_backlog => return Ok(Response::Missing(why.to_string())),
                Ok(report) if !R::KEEPS_BACKLOG && report.backlog > 0 => {
                    let message = format!(
                        "the recorder is replaced while {} segments wait for the store; the next one reads those \
                         writes from the cluster again, unless they were compacted",
                        report.backlog
                    );
                    runtime
                        .emit(object, &Event::warning(EventReason::BacklogDiscarded, message))
                        .await;
                }
                _ => {}
            }
            RESTARTING.to_owned()
        }
        JobState::Stranded => "the recorder's node is not ready, so it moves to another one".to_owned(),
        JobState::Starting if is_current => return Ok(Response::Missing("the recorder is starting".to_owned())),
        JobState::Blocked(why) if is_current => return Ok(Response::Blocked(why.clone())),
        _ => RESTARTING.to_owned(),
    };

    runtime.delete_job(object, &job).await?;
    Ok(Response::Missing(why))
}

/// The report of a recorder that keeps its old settings until it has uploaded its backlog.
fn postponed(mut report: Report) -> Response {
    let lagging = || {
        (
            ConditionReason::Lagging.to_string(),
            "segments wait for the store".to_owned(),
        )
    };
    let (_, message) = report.problem.get_or_insert_with(lagging);
    message
        .push_str(". New settings apply once the recorder has uploaded its backlog; to discard that, delete its pod");
    Response::Report(Box::new(report))
}

/// What the operator tells a recorder, which cannot read Kubernetes itself.
fn known(runtime: &impl BackupRuntime, object: &EtcdBackup, children: &[Arc<Entry>]) -> Known {
    let inputs = runtime.inputs(object).unwrap_or_default();
    let identity = inputs.identity().filter(|identity| identity.uid.is_some());
    // While any member is open to clients, the Service leads to it.
    let are_all_fenced = inputs.fenced == inputs.voters;
    Known {
        fenced: if are_all_fenced { inputs.fenced } else { Vec::new() },
        verify_interval: convert::verify_interval(object).unwrap_or_default(),
        time: Some(runtime.now()),
        identity,
        version: hash_of_completed(children),
        unusable: unusable_in_destination(runtime, object),
    }
}

/// Changes whenever a backup is completed or deleted.
fn hash_of_completed(children: &[Arc<Entry>]) -> String {
    let completed = (children.iter()).filter(|child| matches!(child.progress(), Some((Phase::Completed, _))));
    short_hash(&Vec::from_iter(completed.map(|child| child.backup_name())).join(","))
}

/// The names of the unusable backups in the policy's current destination. If a backup in a previous destination is
/// unusable, its copy in the current one may be intact.
fn unusable_in_destination(runtime: &impl BackupRuntime, policy: &EtcdBackup) -> Vec<String> {
    let destination = convert::child(policy, "", runtime.now()).spec.destination;
    let mut unusable = runtime.children(policy);
    unusable.retain(|child| {
        matches!(child.progress(), Some((Phase::Unusable, _)))
            && child.backup_spec().destination.is_same_place(&destination)
    });
    unusable.iter().map(|child| child.backup_name().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caveats_and_waits_are_not_failures() {
        for (value, reason, expected) in [
            (ConditionStatus::True, ConditionReason::Recording, false),
            (ConditionStatus::True, ConditionReason::ClockDiffers, false),
            (ConditionStatus::False, ConditionReason::SnapshotNeeded, false),
            (ConditionStatus::Unknown, ConditionReason::NoReport, false),
            (ConditionStatus::Unknown, ConditionReason::PodBlocked, true),
        ] {
            assert_eq!(is_failure(value, reason.as_ref()), expected, "{reason}");
        }
    }
}
