//! The one list of a cluster's problems, and which of them the user has to solve. `status`, `explain`, `doctor` and the
//! status page show it, beside what a blocked plan asks for.
//!
//! Invariant: every problem is a task unless the operator is known to solve it, so a new kind of problem cannot be missed.

use super::conditions::{problem, problems_beside_plan};
use super::windows;
use crate::api::EtcdBackup;
use crate::api::etcd_backup::BackupPhase;
use crate::api::status::{Condition, ConditionReason, ConditionType, EtcdClusterStatus};
use crate::planner::Timestamp;
use crate::planner::cause::truncate;
use kube::ResourceExt;

#[derive(Debug, Clone)]
pub struct Problem {
    pub text: String,
    pub source: Source,
    /// The user has to solve it. The operator works on the others. If it cannot, its plan is blocked, and says what to do.
    pub is_task: bool,
}

#[derive(Debug, Clone)]
pub enum Source {
    /// A condition of the cluster.
    Condition(Condition),
    /// The newest backup has failed.
    Backup,
    /// The archive of a continuous backup is not known to be current.
    Recorder,
}

impl Problem {
    pub fn of(found: &Condition) -> Problem {
        use ConditionType::{AlarmsClear, Available, Degraded, VolumeGone};
        Problem {
            text: problem(found),
            source: Source::Condition(found.clone()),
            is_task: !matches!(found.kind(), Some(Available | Degraded | AlarmsClear | VolumeGone)),
        }
    }

    /// The type of the cluster's condition that reports it.
    pub fn kind(&self) -> Option<ConditionType> {
        match &self.source {
            Source::Condition(found) => found.kind(),
            Source::Backup | Source::Recorder => None,
        }
    }
}

/// The problems that the plan does not state: those of the conditions, the most urgent one first, and then those of
/// the backups.
pub fn of_status(status: &EtcdClusterStatus, backups: &[EtcdBackup], now: Timestamp) -> Vec<Problem> {
    let mut problems = Vec::from_iter(problems_beside_plan(status).map(Problem::of));
    let failure = failed_backup(backups, &problems);
    problems.extend(failure);
    problems.extend(backups.iter().filter_map(|policy| recorder(policy, now)));
    problems
}

/// The texts of the problems that the user has to solve.
pub fn texts(problems: &[Problem]) -> Vec<String> {
    let tasks = problems.iter().filter(|problem| problem.is_task);
    tasks.map(|task| task.text.clone()).collect()
}

/// Whether one of the problems already says this.
pub fn is_listed(problems: &[Problem], text: &str) -> bool {
    !text.is_empty() && problems.iter().any(|problem| problem.text.contains(text))
}

fn recorder(policy: &EtcdBackup, now: Timestamp) -> Option<Problem> {
    policy.spec.continuous.as_ref()?;
    let archiving = policy.condition(ConditionType::Archiving);
    Some(Problem {
        text: format!(
            "continuous backup {}: {}",
            policy.name_any(),
            windows::problem(policy, now)?
        ),
        source: Source::Recorder,
        is_task: archiving.is_none_or(|found| found.reason != ConditionReason::SnapshotNeeded),
    })
}

fn failed_backup(backups: &[EtcdBackup], known: &[Problem]) -> Option<Problem> {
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
    // `BackupReady` reports it too, but only if the cluster has a policy.
    (!is_listed(known, why)).then(|| Problem {
        text: format!("backup {} failed: {}", newest.name_any(), truncate(why)),
        source: Source::Backup,
        is_task: true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn status(kind: &str, reason: &str, message: &str) -> EtcdClusterStatus {
        let found =
            json!({"type": kind, "status": "False", "reason": reason, "message": message, "lastTransitionTime": ""});
        serde_json::from_value(json!({"conditions": [found]})).unwrap()
    }

    #[test]
    fn what_only_the_user_can_solve_is_a_task() {
        for (kind, reason, is_task) in [
            ("ClientsWithinLimits", "LimitNearlyUsed", true),
            ("StorageReady", "ResourceRefused", true),
            ("PlatformReady", "ClientNotPublished", true),
            ("MembersWell", "MemberSick", true),
            ("Available", "NoQuorum", false),
        ] {
            let [found] = of_status(&status(kind, reason, "m"), &[], Timestamp(0))
                .try_into()
                .unwrap();
            assert_eq!((found.text.as_str(), found.is_task), ("m", is_task), "{kind}");
        }
    }

    #[test]
    fn recorder_is_a_task_unless_it_waits_for_a_snapshot() {
        let problems = |reason: &str| {
            let policy = "{metadata: {name: log}, \
                spec: {clusterRef: {name: db}, schedule: '@daily', continuous: {}, destination: {directory: {path: b}}}, \
                status: {conditions: [{type: Archiving, status: 'False', reason: WHY, message: m, lastTransitionTime: ''}]}}";
            let policy = serde_yaml::from_str(&policy.replace("WHY", reason)).unwrap();
            of_status(&EtcdClusterStatus::default(), &[policy], Timestamp(0))
        };
        assert_eq!(texts(&problems("NotRecording")), ["continuous backup log: m"]);
        assert!(matches!(&problems("SnapshotNeeded")[..], [found] if !found.is_task));
    }

    #[test]
    fn failed_backup_is_listed_once() {
        let backup = "{metadata: {name: one}, spec: {destination: {}}, \
            status: {phase: Failed, completedAt: '2027-01-01T00:00:00Z', message: no room}}";
        let backups = [serde_yaml::from_str(backup).unwrap()];
        let tasks = |status| texts(&of_status(&status, &backups, Timestamp(0)));
        assert_eq!(tasks(EtcdClusterStatus::default()), ["backup one failed: no room"]);
        let reported = "backup one: no room";
        assert_eq!(tasks(status("BackupReady", "Failing", reported)), [reported]);
    }
}
