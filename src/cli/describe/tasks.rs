//! What the user has to do, beside what a blocked plan asks for. `status`, `explain` and the status page show these lists,
//! and `doctor` makes findings of the same problems.
//!
//! Invariant: every problem is a task unless the operator is known to solve it, so a new kind of problem cannot be missed.

use super::conditions::{problem, problems_beside_plan};
use super::windows;
use crate::api::EtcdBackup;
use crate::api::etcd_backup::BackupPhase;
use crate::api::status::{Condition, ConditionType, EtcdClusterStatus};
use crate::planner::Timestamp;
use crate::planner::cause::truncate;
use kube::ResourceExt;

/// Whether the operator works on it. If it cannot, its plan is blocked, and says what to do.
fn is_left_to_operator(found: &Condition) -> bool {
    use ConditionType::{AlarmsClear, Available, Degraded, VolumeGone};
    matches!(found.kind(), Some(Available | Degraded | AlarmsClear | VolumeGone))
}

pub fn of_status(status: &EtcdClusterStatus) -> impl Iterator<Item = String> {
    problems_beside_plan(status)
        .filter(|found| !is_left_to_operator(found))
        .map(problem)
}

/// The problems that a cluster's status does not report: its newest backup has failed, or a recorder is down.
pub fn of_backups(backups: &[EtcdBackup], now: Timestamp) -> Vec<String> {
    let policies = backups.iter().filter(|policy| policy.spec.continuous.is_some());
    let recorders = policies.filter_map(|policy| {
        let problem = windows::problem(policy, now)?;
        Some(format!("continuous backup {}: {problem}", policy.name_any()))
    });
    failed_backup(backups).into_iter().chain(recorders).collect()
}

fn failed_backup(backups: &[EtcdBackup]) -> Option<String> {
    let ended = |backup: &&EtcdBackup| backup.status.as_ref().and_then(|status| status.completed_at.clone());
    let newest = backups
        .iter()
        .filter(|backup| ended(backup).is_some())
        .max_by_key(ended)?;
    let status = newest
        .status
        .as_ref()
        .filter(|status| matches!(status.phase, Some(BackupPhase::Failed | BackupPhase::Unusable)))?;
    let why = status.message.as_deref().unwrap_or("unknown reason");
    Some(format!("backup {} failed: {}", newest.name_any(), truncate(why)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_only_the_user_can_solve_is_a_task() {
        for (kind, reason, is_task) in [
            ("ClientsWithinLimits", "LimitNearlyUsed", true),
            ("StorageReady", "ResourceRefused", true),
            ("PlatformReady", "ClientNotPublished", true),
            ("MembersWell", "MemberSick", true),
            ("Available", "NoQuorum", false),
        ] {
            let found =
                json!({"type": kind, "status": "False", "reason": reason, "message": "m", "lastTransitionTime": ""});
            let status = serde_json::from_value(json!({"conditions": [found]})).unwrap();
            assert_eq!(of_status(&status).next().as_deref(), is_task.then_some("m"), "{kind}");
        }
    }

    #[test]
    fn recorder_that_is_down_is_a_task() {
        let policy = "{metadata: {name: log}, \
            spec: {clusterRef: {name: db}, schedule: '@daily', continuous: {}, destination: {directory: {path: b}}}, \
            status: {conditions: [{type: Archiving, status: 'False', reason: R, message: down, lastTransitionTime: ''}]}}";
        let tasks = of_backups(&[serde_yaml::from_str(policy).unwrap()], Timestamp(0));
        assert_eq!(tasks, ["continuous backup log: down"]);
    }
}
