//! Carries out the schedule and the retention of a policy, and publishes its status.
//!
//! Invariants:
//! 1. The name of a backup is a function of policy and tick, so repeating a tick never creates a second backup.
//! 2. A backup that waits with outdated settings is replaced. Its successor is created first, so that its tick is not
//!    lost.
//! 3. A policy is not `Ready` from a failed backup until the next one has completed, nor while a backup cannot run.
//! 4. A policy does not wait for its schedule after a restore, or after a change of its destination.
//! 5. Until a backup with the current settings exists, its job is tried without being started.

use super::lifecycle::set_condition;
use super::{
    Admission, BackupRuntime, JobInputs, Obstacle, Purpose, REQUEUE_REJECTED, REQUEUE_WAITING, RESYNC, obstacle, probe,
    publish, recorder, report,
};
use crate::api::etcd_backup::BackupPhase;
use crate::api::events::EventReason;
use crate::api::schedule::rfc3339;
use crate::api::status::ConditionReason;
use crate::api::status::ConditionStatus;
use crate::api::status::ConditionType;
use crate::api::{EtcdBackup, convert, decode};
use crate::operator::reconciler::runtime::{Error, Event};
use crate::planner::Timestamp;
use crate::planner::backup::{self, Phase, Run, ScheduleState};
use crate::planner::continuous::extra_snapshot;
use crate::planner::resources::short_hash;
use std::sync::Arc;
use std::time::Duration;

/// Only a backup shows that the store accepts the credentials.
const UNTRIED: &str = "backups are scheduled, but none has been taken with these settings yet";

/// Returns the requeue interval.
pub(super) async fn reconcile(runtime: &impl BackupRuntime, object: &EtcdBackup) -> Result<Duration, Error> {
    let now = runtime.now();
    let mut status = object.status.clone().unwrap_or_default();
    // It is reported now, not at the next tick. Members that are down may be back by then.
    let obstacle = obstacle(runtime, object, Purpose::Take).await?;
    let obstacle = obstacle.filter(|obstacle| !matches!(obstacle, Obstacle::NoMember(_)));
    if let Some(invalid @ Obstacle::Invalid(_)) = &obstacle {
        status.phase = Some(BackupPhase::Pending);
        report(runtime, object, status, invalid).await?;
        return Ok(RESYNC);
    }
    let Some(policy) = convert::policy(object, now) else {
        return Ok(RESYNC);
    };
    let children = runtime.children(object);
    for child in &children {
        if let Some(successor) = successor(object, child) {
            let name = |backup: &EtcdBackup| backup.metadata.name.clone().unwrap_or_default();
            let message = format!(
                "the spec has changed, so backup {} replaces {}",
                name(&successor),
                name(child)
            );
            runtime.replace(child, successor).await?;
            runtime
                .emit(object, &Event::normal(EventReason::BackupReplaced, message))
                .await;
        }
    }
    let runs: Vec<Run> = children.iter().filter_map(|child| convert::run(child)).collect();
    let inputs = runtime.inputs(object).unwrap_or_default();
    let due = backup::plan(&policy, &runs, inputs.created, now);
    let is_deleting = object.metadata.deletion_timestamp.is_some();
    if !is_deleting {
        for name in &due.prune {
            runtime.prune(object, name).await?;
        }
    }

    let (next_report, event) = if is_deleting {
        (None, None)
    } else {
        recorder::reconcile(runtime, object, &policy, &runs, &mut status).await?
    };
    let overdue_report = recorder::overdue_report(&status, now);
    let catch_up = || {
        let is_outdated = || lacks_current_backup(object, &children, &inputs);
        let has_none = runs.iter().all(|run| run.phase != Phase::Completed);
        let is_due = match policy.continuous {
            None => is_outdated(),
            // A recorder requests its snapshots in its reports. Without a snapshot, its archive cannot be restored.
            Some(_) => overdue_report.is_some() && obstacle.is_none() && (has_none || is_outdated()),
        };
        if is_due && !policy.suspended {
            extra_snapshot(&policy, &runs, inputs.cluster_id, now)
        } else {
            None
        }
    };
    // This comes late: a quota that rejects the backup must not stop retention or the recorder.
    if let Some(request) = due.create.clone().or_else(catch_up)
        && !is_deleting
    {
        runtime.create(object, &request).await?;
    }
    let (next_probe, probe_event) = if is_deleting {
        (RESYNC, None)
    } else {
        probe::reconcile(runtime, object, &policy, &mut status).await?
    };
    let newest = runs.iter().max_by_key(|run| run.scheduled);
    let completed = runs.iter().filter(|run| run.phase == Phase::Completed);
    let completed = completed.filter_map(|run| run.completed).max();
    status.last_schedule_time = newest.map(|run| rfc3339(run.scheduled)).or(status.last_schedule_time);
    status.last_successful_time = completed.map(rfc3339).or(status.last_successful_time);
    status.next_schedule_time = if policy.suspended {
        None
    } else {
        policy.next_tick.map(rfc3339)
    };
    status.phase = Some(if policy.suspended {
        BackupPhase::Suspended
    } else {
        BackupPhase::Scheduled
    });
    // Shortly after the tick rather than shortly before it.
    let mut pause = policy
        .next_tick
        .map_or(RESYNC, |tick| tick.since(now) + Duration::from_millis(20))
        .min(next_report.unwrap_or(RESYNC))
        .min(next_probe);
    if let Some(obstacle) = obstacle
        && !policy.suspended
    {
        report(runtime, object, status, &obstacle).await?;
        return Ok(pause.min(REQUEUE_WAITING));
    }
    status.message = match &due.state {
        ScheduleState::Overlapping(run) => Some(format!(
            "the next backup is waiting for {run} (concurrencyPolicy: Forbid)"
        )),
        ScheduleState::Missed(tick) => Some(format!(
            "the backup of {} was skipped: startingDeadlineSeconds has passed",
            rfc3339(*tick)
        )),
        ScheduleState::Due(_) | ScheduleState::Waiting(_) | ScheduleState::Suspended => {
            (due.inherited > 0).then(|| {
                format!(
                    "{} backups of an earlier cluster are exempt from retention: delete them when they are no \
                 longer needed",
                    due.inherited
                )
            })
        }
    };
    let recorder = status
        .conditions
        .iter()
        .find(|known| known.kind == ConditionType::Archiving && known.reason == ConditionReason::PodBlocked);
    let missed = if matches!(due.state, ScheduleState::Missed(_)) {
        status.message.clone()
    } else {
        None
    };
    let mut problem = backup_problem(&children)
        .or(recorder.map(|blocked| (ConditionReason::PodBlocked.name(), blocked.message.clone())))
        .or(overdue_report.map(|why| (ConditionReason::NoReport.name(), why)))
        .or(missed.map(|why| (ConditionReason::Missed.name(), why)));
    let next = convert::child(object, &policy.name, now);
    let is_untried = children.iter().all(|child| child.spec != next.spec);
    let is_active = !policy.suspended && !is_deleting && runs.iter().all(|run| !run.phase.open());
    if is_untried
        && is_active
        && problem.is_none()
        && let Admission::Rejected(why) = runtime.try_job(&next).await?
    {
        (problem, pause) = (
            Some((ConditionReason::PodBlocked.name(), why)),
            pause.min(REQUEUE_REJECTED),
        );
    }
    let (ready, reason, message) = match &problem {
        Some((reason, why)) => (ConditionStatus::False, *reason, why.as_str()),
        None if policy.suspended => (
            ConditionStatus::True,
            ConditionReason::Suspended.name(),
            "suspend is true",
        ),
        None if is_untried => (ConditionStatus::True, ConditionReason::Scheduled.name(), UNTRIED),
        None => (
            ConditionStatus::True,
            ConditionReason::Scheduled.name(),
            "backups are taken on schedule",
        ),
    };
    set_condition(&mut status, ConditionType::Ready, ready, reason, message, now);
    // A blocked check or removal does not stop new backups, so only the message reports it.
    let blocked = children.iter().find_map(|child| child.pod_problem());
    let unrestorable =
        (status.conditions.iter()).find(|known| known.kind == ConditionType::Restorable && known.is_false());
    let remark = blocked.or(unrestorable.map(|known| known.message.as_str()));
    status.message = remark.map(str::to_owned).or(status.message);
    publish(runtime, object, status, event).await?;
    if let Some(event) = probe_event {
        runtime.emit(object, &event).await;
    }
    Ok(pause.min(if is_deleting { REQUEUE_WAITING } else { RESYNC }))
}

/// Whether the backups of a policy are all from before the last restore, or in another destination.
fn lacks_current_backup(policy: &EtcdBackup, children: &[Arc<EtcdBackup>], inputs: &JobInputs) -> bool {
    if inputs.voters.is_empty() {
        return false;
    }
    let Some(cluster_id) = inputs.cluster_id else {
        return false;
    };
    let destination = convert::child(policy, "", Timestamp(0)).spec.destination;
    let stored: Vec<_> = children
        .iter()
        .filter_map(|child| Some((child, convert::fingerprint(child)?)))
        .collect();
    let has_current = stored.iter().any(|(child, stored)| {
        stored.cluster_id == Some(cluster_id) && child.spec.destination.is_same_place(&destination)
    });
    let has_discarded_data = inputs
        .restored
        .as_ref()
        .is_some_and(|restored| restored.warning.is_some());
    !has_current && (has_discarded_data || !stored.is_empty())
}

/// The replacement of a backup that is waiting with other settings than its policy has now. The spec of a backup is
/// immutable.
fn successor(policy: &EtcdBackup, child: &EtcdBackup) -> Option<EtcdBackup> {
    let is_waiting = child.phase() == BackupPhase::Pending && child.condition(ConditionType::Ready).is_some();
    // A phase that is unknown or cannot be decoded also appears as `Pending`.
    let may_be_stored = child.artifact().is_some() || !decode::errors_in(child, "status").is_empty();
    if !is_waiting || may_be_stored || child.metadata.deletion_timestamp.is_some() {
        return None;
    }
    let run = convert::run(child)?;
    let tick_name = backup::child_name(policy.metadata.name.as_deref()?, run.scheduled);
    let name = format!("{tick_name}-{}", &short_hash(&run.name)[10..]);
    let mut successor = convert::child(policy, &name, run.scheduled);
    // The last backup of a cluster has no owner, whatever the policy specifies.
    successor
        .metadata
        .owner_references
        .clone_from(&child.metadata.owner_references);
    (successor.spec != child.spec).then_some(successor)
}

/// The condition reason and the message if the newest backup that has a result or an obstacle did not succeed.
fn backup_problem(children: &[Arc<EtcdBackup>]) -> Option<(&str, String)> {
    let runs = children.iter().filter_map(|child| {
        let run = convert::run(child)?;
        let unready = child
            .condition(ConditionType::Ready)
            .filter(|ready| ready.is_false() && ready.reason != ConditionReason::Queued);
        (!run.phase.open() || unready.is_some()).then_some((run, unready))
    });
    let (run, unready) = runs.max_by_key(|(run, _)| run.scheduled)?;
    let reason = match unready {
        _ if run.phase == Phase::Completed => return None,
        Some(unready) if run.phase.open() && unready.reason != ConditionReason::Retrying => &unready.reason,
        _ => ConditionReason::LastBackupFailed.name(),
    };
    let why = unready.map_or("see its status", |unready| &unready.message);
    Some((reason, format!("backup {}: {why}", run.name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(bucket: &str) -> EtcdBackup {
        let spec =
            format!("{{clusterRef: {{name: db}}, schedule: '@hourly', destination: {{s3: {{bucket: {bucket}}}}}}}");
        EtcdBackup::new("p", serde_yaml::from_str(&spec).unwrap())
    }

    /// `unready` is the reason of `Ready=False`.
    fn child(tick: u64, phase: BackupPhase, unready: Option<&str>) -> Arc<EtcdBackup> {
        let mut child = convert::child(&policy("old"), "b", Timestamp(tick));
        let status = child.status.get_or_insert_default();
        status.phase = Some(phase);
        if let Some(reason) = unready {
            set_condition(status, "Ready", ConditionStatus::False, reason, "why", Timestamp(0));
        }
        Arc::new(child)
    }

    #[test]
    fn only_a_waiting_backup_with_other_settings_is_replaced() {
        let waiting = child(7, BackupPhase::Pending, Some("SecretMissing"));
        assert_eq!(successor(&policy("old"), &waiting), None);
        let new = successor(&policy("new"), &waiting).unwrap();
        assert_eq!(new.spec.destination, policy("new").spec.destination);
        assert_eq!(convert::run(&new).unwrap().scheduled, Timestamp(7));
        for phase in [BackupPhase::Running, BackupPhase::Completed, BackupPhase::Unusable] {
            assert_eq!(
                successor(&policy("new"), &child(7, phase, Some(ConditionReason::Retrying.name()))),
                None
            );
        }
    }

    #[test]
    fn a_failure_is_reported_until_a_later_backup_completes() {
        let after_failure = |phase, unready| {
            let children = [child(1, BackupPhase::Failed, Some("Failed")), child(2, phase, unready)];
            backup_problem(&children).map(|(reason, _)| reason.to_owned())
        };
        assert_eq!(after_failure(BackupPhase::Running, None).unwrap(), "LastBackupFailed");
        assert_eq!(
            after_failure(BackupPhase::Pending, Some(ConditionReason::Queued.name())).unwrap(),
            "LastBackupFailed"
        );
        assert_eq!(
            after_failure(BackupPhase::Pending, Some(ConditionReason::PodBlocked.name())).unwrap(),
            ConditionReason::PodBlocked
        );
        assert_eq!(after_failure(BackupPhase::Completed, None), None);
    }
}
