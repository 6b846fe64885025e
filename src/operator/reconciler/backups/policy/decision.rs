//! Decides which backups a policy creates, replaces and prunes, and what its status reports. Pure.
//!
//! A tick is a time at which the schedule is due. A policy's children are its backups. An obstacle is a reason why no
//! job can start, such as a missing Secret.
//!
//! Invariants:
//! 1. The name of a backup is a function of policy and tick, so repeating a tick never creates a second backup.
//! 2. A backup that waits with outdated settings is replaced. Its successor is created first, so that its tick is not
//!    lost.
//! 3. A policy is not `Ready` from a failed backup until the next one has completed, nor while a backup cannot run.
//! 4. A policy does not wait for its schedule after a restore, or after a change of its destination.
//! 5. Until a backup with the current settings exists, its job is tried without being started.

use crate::api::etcd_backup::{BackupPhase, EtcdBackupStatus};
use crate::api::schedule::rfc3339;
use crate::api::status::{ConditionReason, ConditionStatus, ConditionType};
use crate::api::summary::{BackupView, Entry};
use crate::api::{EtcdBackup, convert, decode};
use crate::operator::reconciler::backups::lifecycle::set_condition;
use crate::operator::reconciler::backups::recorder::overdue_report;
use crate::operator::reconciler::backups::{
    Admission, JobInputs, Obstacle, REQUEUE_REJECTED, REQUEUE_WAITING, RESYNC, runs,
};
use crate::planner::Timestamp;
use crate::planner::backup::{self, Due, Phase, Policy, Request, ScheduleState};
use crate::planner::continuous::extra_snapshot;
use crate::planner::resources::short_hash;
use std::sync::Arc;
use std::time::Duration;

/// Only a backup shows that the store accepts the credentials.
const UNTRIED: &str = "backups are scheduled, but none has been taken with these settings yet";

/// What one reconciliation has read about a policy. The status is passed separately, because the recorder and the probe
/// add to it between the decisions.
pub(super) struct Facts<'a> {
    object: &'a EtcdBackup,
    policy: &'a Policy,
    children: &'a [Arc<Entry>],
    inputs: JobInputs,
    obstacle: Option<Obstacle>,
    due: Due,
    now: Timestamp,
}

impl<'a> Facts<'a> {
    pub fn new(
        object: &'a EtcdBackup,
        policy: &'a Policy,
        children: &'a [Arc<Entry>],
        inputs: JobInputs,
        obstacle: Option<Obstacle>,
        now: Timestamp,
    ) -> Facts<'a> {
        let due = backup::plan(policy, &runs(children), inputs.created, now);
        Facts {
            object,
            policy,
            children,
            inputs,
            obstacle,
            due,
            now,
        }
    }

    /// The phase and the scheduled time of each child that is not being pruned.
    fn progress(&self) -> impl Iterator<Item = (Phase, Timestamp)> {
        self.children.iter().filter_map(|child| child.progress())
    }

    pub fn is_deleting(&self) -> bool {
        self.object.metadata.deletion_timestamp.is_some()
    }

    /// The obstacle to report. A suspended policy reports none.
    pub fn obstacle(&self) -> Option<&Obstacle> {
        self.obstacle.as_ref().filter(|_| !self.policy.suspended)
    }

    /// The names of the backups to prune.
    pub fn expired(&self) -> &[String] {
        if self.is_deleting() { &[] } else { &self.due.prune }
    }

    /// The backup to create now, for a tick or outside the schedule.
    pub fn next_backup(&self, status: &EtcdBackupStatus) -> Option<Request> {
        if self.is_deleting() {
            return None;
        }
        self.due.create.clone().or_else(|| self.catch_up(status))
    }

    fn catch_up(&self, status: &EtcdBackupStatus) -> Option<Request> {
        let is_outdated = || lacks_current_backup(self.object, self.children, &self.inputs);
        let has_none = self.progress().all(|(phase, _)| phase != Phase::Completed);
        let is_due = match self.policy.continuous {
            None => is_outdated(),
            // A recorder requests its snapshots in its reports. Without a snapshot, its archive cannot be restored.
            Some(_) => {
                let is_recorder_silent = overdue_report(status, self.now).is_some();
                is_recorder_silent && self.obstacle.is_none() && (has_none || is_outdated())
            }
        };
        if !is_due || self.policy.suspended {
            return None;
        }
        extra_snapshot(self.policy, &runs(self.children), self.inputs.cluster_id, self.now)
    }

    /// The backup whose job should be tried without being started.
    pub fn trial(&self, status: &EtcdBackupStatus) -> Option<EtcdBackup> {
        let is_active = !self.policy.suspended && !self.is_deleting();
        let is_idle = self.progress().all(|(phase, _)| !phase.open());
        let seems_ready = self.obstacle.is_none() && self.problem(status).is_none();
        self.untried_backup().filter(|_| is_active && is_idle && seems_ready)
    }

    /// Returns a backup with the current settings, unless one exists already.
    fn untried_backup(&self) -> Option<EtcdBackup> {
        let next = convert::child(self.object, &self.policy.name, self.now);
        self.children
            .iter()
            .all(|child| *child.backup_spec() != next.spec)
            .then_some(next)
    }

    /// The longest time until the next reconciliation. `admission` is the result of the trial.
    pub fn pause(&self, admission: &Admission) -> Duration {
        let limit = match admission {
            _ if self.is_deleting() || self.obstacle().is_some() => REQUEUE_WAITING,
            Admission::Rejected(_) => REQUEUE_REJECTED,
            Admission::Accepted => RESYNC,
        };
        // Wake shortly after the tick rather than shortly before it.
        let until = |tick: Timestamp| tick.since(self.now) + Duration::from_millis(20);
        self.policy.next_tick.map_or(limit, until).min(limit)
    }

    /// Adds the schedule, the condition `Ready` and the message to `status`. With an [`Self::obstacle`], the caller
    /// sets the last two. `admission` is the result of the dry run of the next backup's job (invariant 5).
    pub fn status(&self, mut status: EtcdBackupStatus, admission: Admission) -> EtcdBackupStatus {
        self.note_schedule(&mut status);
        if self.obstacle().is_some() {
            return status;
        }

        let problem = match admission {
            Admission::Rejected(why) => Some((ConditionReason::PodBlocked.to_string(), why)),
            Admission::Accepted => self.problem(&status),
        };
        let is_untried = self.untried_backup().is_some();
        let (ready, reason, message) = match &problem {
            Some((reason, why)) => (ConditionStatus::False, reason.as_str(), why.as_str()),
            None if self.policy.suspended => (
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
        set_condition(&mut status, ConditionType::Ready, ready, reason, message, self.now);

        // Neither a blocked check or removal of a backup nor a store that cannot be restored from stops new backups. So
        // they appear in the message, and do not affect `Ready`.
        let blocked = self.children.iter().find_map(|child| child.pod_problem());
        let unrestorable =
            (status.conditions.iter()).find(|known| known.kind == ConditionType::Restorable && known.is_false());
        let remark = blocked.or(unrestorable.map(|known| known.message.as_str()));
        let remark = remark.map(str::to_owned).or_else(|| self.schedule_remark());
        let remarks = Vec::from_iter(remark.into_iter().chain(self.exceeded_limit()));
        status.message = (!remarks.is_empty()).then(|| remarks.join("; "));
        status
    }

    /// The warning if `maxAge` needs more backups than a policy keeps by default.
    pub fn exceeded_limit(&self) -> Option<String> {
        self.object
            .spec
            .retention
            .as_ref()
            .filter(|retention| retention.keep_last.is_none())?;
        let problem = convert::short_retention(self.object, self.policy.created)?;
        Some(format!(
            "{problem}: take backups less often, or add a second policy for the older ones"
        ))
    }

    fn note_schedule(&self, status: &mut EtcdBackupStatus) {
        let runs = runs(self.children);
        let newest = runs.iter().max_by_key(|run| run.scheduled);
        let completed = runs.iter().filter(|run| run.phase == Phase::Completed);
        let completed = completed.filter_map(|run| run.completed).max();
        status.last_schedule_time = newest
            .map(|run| rfc3339(run.scheduled))
            .or(status.last_schedule_time.take());
        status.last_successful_time = completed.map(rfc3339).or(status.last_successful_time.take());

        (status.phase, status.next_schedule_time) = if self.policy.suspended {
            (Some(BackupPhase::Suspended), None)
        } else {
            (Some(BackupPhase::Scheduled), self.policy.next_tick.map(rfc3339))
        };
    }

    fn schedule_remark(&self) -> Option<String> {
        let due = &self.due;
        match &due.state {
            ScheduleState::Overlapping(run) => Some(format!("the next backup is waiting for {run}")),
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
        }
    }

    /// Why the policy is not `Ready`, as a condition reason and a message.
    fn problem(&self, status: &EtcdBackupStatus) -> Option<(String, String)> {
        let recorder = status
            .conditions
            .iter()
            .find(|known| known.kind == ConditionType::Archiving && known.reason == ConditionReason::PodBlocked);
        let is_missed = matches!(self.due.state, ScheduleState::Missed(_));
        let missed = self.schedule_remark().filter(|_| is_missed);

        // The data of a hibernating cluster does not change, and the backup that waits is taken when it wakes.
        let is_expected = |reason: &str| self.inputs.is_hibernating && reason == ConditionReason::NoSource.name();
        let mut counted = self.children.to_vec();
        counted.retain(|child| {
            let ready = child.whole().and_then(|child| child.condition(ConditionType::Ready));
            !ready.is_some_and(|ready| is_expected(&ready.reason))
        });

        backup_problem(&counted)
            .map(|(reason, why)| (reason.to_owned(), why))
            .or(recorder.map(|blocked| (ConditionReason::PodBlocked.to_string(), blocked.message.clone())))
            .or(overdue_report(status, self.now).map(|why| (ConditionReason::NoReport.to_string(), why)))
            .or(missed.map(|why| (ConditionReason::Missed.to_string(), why)))
    }
}

/// Whether the backups of a policy are all from before the last restore, or in another destination.
fn lacks_current_backup(policy: &EtcdBackup, children: &[Arc<Entry>], inputs: &JobInputs) -> bool {
    if inputs.voters.is_empty() {
        return false;
    }
    let Some(cluster_id) = inputs.cluster_id else {
        return false;
    };
    let destination = convert::child(policy, "", Timestamp(0)).spec.destination;
    let stored = || {
        children
            .iter()
            .rev()
            .filter_map(|child| Some((child, child.fingerprint()?)))
    };
    let has_current = stored().any(|(child, stored)| {
        stored.cluster_id == Some(cluster_id) && child.backup_spec().destination.is_same_place(&destination)
    });
    let has_discarded_data = inputs
        .restored
        .as_ref()
        .is_some_and(|restored| restored.warning.is_some());
    !has_current && (has_discarded_data || stored().next().is_some())
}

/// The replacement of a backup that is waiting with other settings than its policy has now. The spec of a backup is
/// immutable.
pub(super) fn successor(policy: &EtcdBackup, child: &EtcdBackup) -> Option<EtcdBackup> {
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
fn backup_problem(children: &[Arc<Entry>]) -> Option<(&str, String)> {
    let runs = children.iter().filter_map(|child| {
        let (phase, scheduled) = child.progress()?;
        let ready = child.whole().and_then(|child| child.condition(ConditionType::Ready));
        let unready = ready.filter(|ready| ready.is_false() && ready.reason != ConditionReason::Queued);
        (!phase.open() || unready.is_some()).then_some((scheduled, child, unready))
    });
    let (_, child, unready) = runs.max_by_key(|(scheduled, ..)| *scheduled)?;
    let run = child.run()?;
    let reason = match unready {
        _ if run.phase == Phase::Completed => return None,
        Some(unready) if run.phase.open() && unready.reason != ConditionReason::Retrying => &unready.reason,
        _ => ConditionReason::LastBackupFailed.name(),
    };
    let why = unready.map(|unready| &unready.message).or(run.problem.as_ref());
    let why = why.map_or("see its status", String::as_str);
    Some((reason, format!("backup {}: {why}", run.name)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::planner::ClusterId;

    fn policy(bucket: &str) -> EtcdBackup {
        let spec =
            format!("{{clusterRef: {{name: db}}, schedule: '@hourly', destination: {{s3: {{bucket: {bucket}}}}}}}");
        EtcdBackup::new("p", serde_yaml::from_str(&spec).unwrap())
    }

    /// `unready` is the reason of `Ready=False`.
    fn child(tick: u64, phase: BackupPhase, unready: Option<&str>) -> Arc<Entry> {
        let mut child = convert::child(&policy("old"), "b", Timestamp(tick));
        let status = child.status.get_or_insert_default();
        status.phase = Some(phase);
        if let Some(reason) = unready {
            set_condition(status, "Ready", ConditionStatus::False, reason, "why", Timestamp(0));
        }
        Arc::new(child.into())
    }

    #[test]
    fn only_a_waiting_backup_with_other_settings_is_replaced() {
        let waiting = child(7, BackupPhase::Pending, Some("SecretMissing")).settings();
        assert_eq!(successor(&policy("old"), &waiting), None);
        let new = successor(&policy("new"), &waiting).unwrap();
        assert_eq!(new.spec.destination, policy("new").spec.destination);
        assert_eq!(convert::run(&new).unwrap().scheduled, Timestamp(7));
        for phase in [BackupPhase::Running, BackupPhase::Completed, BackupPhase::Unusable] {
            assert_eq!(
                successor(
                    &policy("new"),
                    &child(7, phase, Some(ConditionReason::Retrying.name())).settings()
                ),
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

    const MINUTE: u64 = 60_000;
    /// Half an hour after the tick at minute 600.
    const NOW: Timestamp = Timestamp(630 * MINUTE);

    /// An hourly policy of a healthy cluster, with a completed backup for its last tick.
    struct Case {
        object: EtcdBackup,
        policy: Policy,
        children: Vec<Arc<Entry>>,
        cluster_id: ClusterId,
        is_hibernating: bool,
        obstacle: Option<Obstacle>,
        status: EtcdBackupStatus,
    }

    impl Case {
        fn new() -> Case {
            let mut object = policy("old");
            object.metadata.creation_timestamp = serde_yaml::from_str("1970-01-01T01:00:00Z").unwrap();
            Case {
                policy: convert::policy(&object, NOW).unwrap(),
                object,
                children: vec![stored(600)],
                cluster_id: ClusterId(0xc1),
                is_hibernating: false,
                obstacle: None,
                status: EtcdBackupStatus::default(),
            }
        }

        fn facts(&self) -> Facts<'_> {
            let inputs = JobInputs {
                cluster_id: Some(self.cluster_id),
                voters: vec!["a".to_owned()],
                is_hibernating: self.is_hibernating,
                ..JobInputs::default()
            };
            Facts::new(
                &self.object,
                &self.policy,
                &self.children,
                inputs,
                self.obstacle.clone(),
                NOW,
            )
        }

        fn next_backup(&self) -> Option<Timestamp> {
            Some(self.facts().next_backup(&self.status)?.scheduled)
        }

        fn ready(&self, admission: Admission) -> String {
            let mut conditions = self
                .facts()
                .status(self.status.clone(), admission)
                .conditions
                .into_iter();
            let ready = conditions.find(|known| known.kind == ConditionType::Ready).unwrap();
            format!("{} {}", ready.status, ready.reason)
        }
    }

    fn stored(minute: u64) -> Arc<Entry> {
        let mut child = convert::child(&policy("old"), &format!("b{minute}"), Timestamp(minute * MINUTE));
        let status = "{phase: Completed, artifact: {uri: u, sizeBytes: 1, checksum: c, revision: 1, clusterID: c1, \
            store: {key: k}}}";
        child.status = serde_yaml::from_str(status).unwrap();
        Arc::new(child.into())
    }

    #[test]
    fn backup_that_waits_for_a_hibernating_cluster_is_no_problem() {
        let mut case = Case::new();
        let waiting = child(
            600 * MINUTE,
            BackupPhase::Pending,
            Some(ConditionReason::NoSource.name()),
        );
        case.children = vec![stored(540), waiting];
        assert_eq!(case.ready(Admission::Accepted), "False NoSource");
        case.is_hibernating = true;
        assert_eq!(case.ready(Admission::Accepted), "True Scheduled");
    }

    #[test]
    fn deleted_policy_neither_creates_nor_prunes() {
        let mut case = Case::new();
        case.children = vec![stored(480), stored(540)];
        (case.policy.retention.keep_last, case.policy.retention.min_keep) = (1, 1);
        assert_eq!(case.next_backup(), Some(Timestamp(600 * MINUTE)));
        assert_eq!(case.facts().expired(), ["b480"]);

        case.object.metadata.deletion_timestamp = case.object.metadata.creation_timestamp.clone();
        assert_eq!(case.next_backup(), None);
        assert!(case.facts().expired().is_empty());
    }

    #[test]
    fn restore_or_new_destination_does_not_wait_for_the_schedule() {
        assert_eq!(Case::new().next_backup(), None);

        let (mut restored, mut moved) = (Case::new(), Case::new());
        restored.cluster_id = ClusterId(0xc2);
        moved.object.spec = policy("new").spec;
        for mut case in [restored, moved] {
            assert_eq!(case.next_backup(), Some(NOW));
            case.policy.suspended = true;
            assert_eq!(case.next_backup(), None);
        }
    }

    #[test]
    fn continuous_policy_catches_up_only_while_its_recorder_is_silent() {
        let mut case = Case::new();
        case.object.spec.continuous = serde_yaml::from_str("{}").unwrap();
        case.policy = convert::policy(&case.object, NOW).unwrap();
        case.cluster_id = ClusterId(0xc2);
        assert_eq!(case.next_backup(), None);

        set_condition(
            &mut case.status,
            ConditionType::Archiving,
            ConditionStatus::Unknown,
            ConditionReason::NoReport,
            "why",
            Timestamp(600 * MINUTE),
        );
        assert_eq!(case.next_backup(), Some(NOW));
        assert_eq!(case.ready(Admission::Accepted), "False NoReport");

        case.obstacle = Some(Obstacle::SecretMissing("why".to_owned()));
        assert_eq!(case.next_backup(), None);
    }

    #[test]
    fn new_settings_are_tried_and_a_rejection_is_reported() {
        let mut case = Case::new();
        assert_eq!(case.facts().trial(&case.status), None);

        case.object.spec = policy("new").spec;
        assert!(case.facts().trial(&case.status).is_some());
        assert_eq!(case.ready(Admission::Accepted), "True Scheduled");

        let rejected = Admission::Rejected("why".to_owned());
        assert_eq!(case.facts().pause(&rejected), REQUEUE_REJECTED);
        assert_eq!(case.ready(rejected), "False PodBlocked");

        case.children.push(child(NOW.0, BackupPhase::Running, None));
        assert_eq!(case.facts().trial(&case.status), None);
    }

    #[test]
    fn missed_tick_is_skipped_and_reported() {
        let mut case = Case::new();
        case.children = vec![stored(540)];
        case.policy.starting_deadline = Some(Duration::from_secs(60));
        assert_eq!(case.next_backup(), None);
        assert_eq!(case.ready(Admission::Accepted), "False Missed");
    }

    #[test]
    fn obstacle_is_polled_unless_the_policy_is_suspended() {
        let mut case = Case::new();
        case.obstacle = Some(Obstacle::SecretMissing("why".to_owned()));
        assert_eq!(case.facts().pause(&Admission::Accepted), REQUEUE_WAITING);

        case.policy.suspended = true;
        assert_eq!(case.facts().pause(&Admission::Accepted), RESYNC);
        assert_eq!(case.ready(Admission::Accepted), "True Suspended");
    }
}
