//! Carries out the schedule and the retention of a policy, and publishes its status. [`decision`] decides; this module
//! only reads and writes.
//!
//! A policy is an `EtcdBackup` with a schedule. It creates a backup, its child, at each scheduled time (tick). An
//! obstacle is a reason why no backup job can start, such as a missing Secret. The recorder runs the continuous backup,
//! and the probe tests the store as a restore would use it.

mod decision;

use super::{Admission, BackupRuntime, Obstacle, Purpose, RESYNC, obstacle, probe, publish, recorder, report};
use crate::api::etcd_backup::BackupPhase;
use crate::api::events::EventReason;
use crate::api::summary::{BackupView, Entry};
use crate::api::{EtcdBackup, convert};
use crate::operator::reconciler::runtime::{Error, Event};
use decision::Facts;
use std::sync::Arc;
use std::time::Duration;

/// Prunes and creates backups, runs the recorder and the probe, and publishes the status. A policy that is being
/// deleted runs no probe, and its recorder only for a cluster that is being deleted too. Returns the requeue interval.
pub(super) async fn reconcile(runtime: &impl BackupRuntime, object: &EtcdBackup) -> Result<Duration, Error> {
    let now = runtime.now();
    let mut status = object.status.clone().unwrap_or_default();

    // Obstacles are reported before the next tick fails. Unhealthy members are not, because they may be back by then.
    let obstacle = obstacle(runtime, object, Purpose::Take).await?;
    let obstacle = obstacle.filter(|obstacle| !matches!(obstacle, Obstacle::NoMember(_)));
    if let Some(invalid @ Obstacle::Invalid(_)) = &obstacle {
        status.phase = Some(BackupPhase::Pending);
        report(runtime, object, status, invalid).await?;
        return Ok(RESYNC);
    }
    // The conversion needs a creation time and a valid schedule. An invalid spec was reported above.
    let Some(policy) = convert::policy(object, now) else {
        return Ok(RESYNC);
    };

    let children = runtime.children(object);
    replace_outdated(runtime, object, &children).await?;

    let inputs = runtime.inputs(object).unwrap_or_default();
    let saves_last_writes = inputs.is_deleting;
    let facts = Facts::new(object, &policy, &children, inputs, obstacle, now);
    for name in facts.expired() {
        runtime.prune(object, name).await?;
    }

    let (next_report, event) = if facts.is_deleting() && !saves_last_writes {
        (None, None)
    } else {
        recorder::reconcile(runtime, object, &policy, &children, &mut status).await?
    };
    // The backup is created after pruning and the recorder, so that a quota that rejects it stops neither.
    if let Some(request) = facts.next_backup(&status) {
        runtime.create(object, &request).await?;
    }
    let (next_probe, probe_event) = if facts.is_deleting() {
        (RESYNC, None)
    } else {
        probe::reconcile(runtime, object, &policy, &mut status).await?
    };

    // Until a backup with the current settings exists, a dry run of its job shows whether it would be admitted.
    let admission = match facts.trial(&status) {
        Some(backup) => runtime.try_job(&backup).await?,
        None => Admission::Accepted,
    };
    let pause = facts
        .pause(&admission)
        .min(next_report.unwrap_or(RESYNC))
        .min(next_probe);

    let status = facts.status(status, admission);
    match facts.obstacle() {
        Some(obstacle) => report(runtime, object, status, obstacle).await?,
        None => publish(runtime, object, status, None).await?,
    }
    // The events are emitted even if there is an obstacle. Each reports a status change that is now stored, so no later
    // reconciliation would produce it again.
    for event in [event, probe_event].into_iter().flatten() {
        runtime.emit(object, &event).await;
    }
    Ok(pause)
}

async fn replace_outdated(
    runtime: &impl BackupRuntime,
    object: &EtcdBackup,
    children: &[Arc<Entry>],
) -> Result<(), Error> {
    for child in children.iter().filter_map(|child| child.whole()) {
        if let Some(successor) = decision::successor(object, child) {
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
    Ok(())
}
