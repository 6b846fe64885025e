//! Carries out the schedule and the retention of a policy, and publishes its status.
//!
//! Invariant: the name of a backup is a function of policy and tick, so repeating a tick never creates a second backup.

use super::lifecycle::set_condition;
use super::{BackupRuntime, Obstacle, Purpose, REQUEUE_WAITING, RESYNC, obstacle, publish, recorder, report};
use crate::api::etcd_backup::BackupPhase;
use crate::api::schedule::rfc3339;
use crate::api::{EtcdBackup, convert};
use crate::planner::backup::{self, Phase, ScheduleState};
use crate::reconciler::runtime::Error;
use std::time::Duration;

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
    let runs = runtime.runs(object);
    let due = backup::plan(&policy, &runs, runtime.cluster_created(object), now);
    let is_deleting = object.metadata.deletion_timestamp.is_some();
    if !is_deleting {
        if let Some(request) = &due.create {
            runtime.create(object, request).await?;
        }
        for name in &due.prune {
            runtime.prune(object, name).await?;
        }
    }

    let (next_report, event) = match is_deleting {
        true => (None, None),
        false => recorder::reconcile(runtime, object, (&policy, &runs), &mut status).await?,
    };
    let newest = runs.iter().max_by_key(|run| run.scheduled);
    let completed = runs.iter().filter(|run| run.phase == Phase::Completed);
    let completed = completed.filter_map(|run| run.completed).max();
    status.last_schedule_time = newest.map(|run| rfc3339(run.scheduled)).or(status.last_schedule_time);
    status.last_successful_time = completed.map(rfc3339).or(status.last_successful_time);
    status.next_schedule_time = policy.next_tick.filter(|_| !policy.suspended).map(rfc3339);
    status.phase = Some(if policy.suspended {
        BackupPhase::Suspended
    } else {
        BackupPhase::Scheduled
    });
    // Shortly after the tick rather than shortly before it.
    let pause = policy
        .next_tick
        .map_or(RESYNC, |tick| tick.since(now) + Duration::from_millis(20))
        .min(next_report.unwrap_or(RESYNC));
    if let Some(obstacle) = obstacle.filter(|_| !policy.suspended) {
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
        ScheduleState::Due(_) | ScheduleState::Waiting(_) | ScheduleState::Suspended => (due.inherited > 0).then(|| format!("{} backups of an earlier cluster are exempt from retention: delete them when they are no longer needed", due.inherited)),
    };
    let (ready, reason, message) = match newest.filter(|run| run.problem.is_some() || run.phase == Phase::Failed) {
        Some(_) => ("False", "LastBackupFailed", "the newest backup failed: see its status"),
        _ if policy.suspended => ("True", "Suspended", "suspend is true"),
        _ => ("True", "Scheduled", "backups are taken on schedule"),
    };
    set_condition(&mut status, "Ready", ready, reason, message, now);
    publish(runtime, object, status, event).await?;
    Ok(pause.min(if is_deleting { REQUEUE_WAITING } else { RESYNC }))
}
