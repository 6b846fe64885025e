//! Decides the next action for one backup from its object and its job. Pure.
//!
//! Each job is one attempt to take the backup, or to check on request that the stored file (the artifact) can still be
//! restored. A defect is a finding that it cannot. [`stored`](super::stored) runs the routine checks and the removals,
//! whose results are recorded here too.
//!
//! Invariants:
//! 1. No second job starts while the first may be running: two writers of one key could store an artifact that does not
//!    match its manifest.
//! 2. An attempt counts once: its job is deleted only after its result is in the status.
//! 3. A backup that has completed or failed is never taken again.

use super::{Attempt, Job, JobState, Purpose, REQUEUE_WAITING};
use crate::api::EtcdBackup;
use crate::api::etcd_backup::{
    BackupPhase, CHECK, CHECKED_AT, CHECKED_FOR, DeletionPolicy, EtcdBackupStatus, LOCKED_UNTIL,
};
use crate::api::events::EventReason;
pub use crate::api::keys::STORED_OBJECT_FINALIZER;
use crate::api::schedule::{parse_rfc3339, rfc3339};
use crate::api::status::ConditionReason;
use crate::api::status::ConditionType;
use crate::api::status::{Condition, ConditionStatus};
use crate::backup::jobs::run::Outcome;
use crate::operator::reconciler::runtime::Event;
use crate::planner::Timestamp;
use crate::system::backoff::Backoff;
use std::time::Duration;

/// Attempts before a backup has failed.
const ATTEMPTS_MAX: i32 = 6;
/// The pause after the first failed attempt. It doubles with each.
const BACKOFF: Backoff = Backoff {
    min: Duration::from_secs(10),
    max: Duration::from_secs(300),
};
/// Stored backups are checked this often, ...
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// ... and this often while their store cannot be read.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(900);

#[derive(Debug, Clone, PartialEq)]
pub enum Next {
    /// The backup needs no job of its own.
    Done,
    /// Wait for an event, or for this long.
    Wait(Duration),
    /// Add the finalizer, before anything is stored.
    Protect,
    Start(Attempt),
    SetPhase(BackupPhase),
    /// Record the result of an attempt.
    Record(Attempt, Box<Outcome>),
    /// Publish what keeps the job from running.
    ReportBlocked(Purpose, String),
    DeleteJob(Job),
    /// The artifact is deleted or retained: delete the object.
    Release,
}

/// Determines which attempt the backup needs now, if any, and returns the next action towards it. `job` is the backup's
/// existing job. `Next::Release` lets the object be deleted.
pub fn decide(object: &EtcdBackup, job: Option<&Job>, key_version: &str, now: Timestamp) -> Next {
    let input_hash = format!("{key_version}{}", request_suffix(object.annotation(CHECK)));
    let status = object.status.clone().unwrap_or_default();
    let is_deleted = object.metadata.deletion_timestamp.is_some();
    let deletes_artifact = object.spec.deletion_policy == DeletionPolicy::Delete;

    let purpose = match object.phase() {
        _ if object.awaits_removal() => None,
        // The artifact is retained. A running job needs no cleanup, because it is deleted with the object.
        _ if is_deleted => return Next::Release,
        BackupPhase::Completed | BackupPhase::Unusable => {
            (object.artifact().is_some() && object.awaits_check()).then_some(Purpose::Check)
        }
        BackupPhase::Failed => None,
        _ => Some(Purpose::Take),
    };
    let attempt = purpose.map(|purpose| Attempt::new(purpose, status.failures + 1, input_hash));

    // No job starts beside an existing one: two writers of one key could store an artifact that does not match its
    // manifest.
    if let Some(job) = job {
        // Only a check is outdated by another input hash.
        let is_current = |attempt: &Attempt| {
            (attempt.purpose, attempt.number) == (job.attempt.purpose, job.attempt.number)
                && (attempt.purpose != Purpose::Check || attempt.input_hash == job.attempt.input_hash)
        };
        return if attempt.as_ref().is_some_and(is_current) {
            follow(object, job)
        } else {
            Next::DeleteJob(job.clone())
        };
    }

    let Some(attempt) = attempt else {
        let has_nothing_to_remove = object.awaits_removal() && object.artifact_key().is_none();
        return if has_nothing_to_remove {
            Next::Release
        } else {
            Next::Done
        };
    };

    match attempt.purpose {
        // The finalizer is added before anything is stored, so that a deletion cannot leave the artifact behind.
        Purpose::Take if deletes_artifact && !object.is_protected() => Next::Protect,
        // The phase shows that a job has started, but that job is gone.
        Purpose::Take if object.phase() != BackupPhase::Pending => Next::Record(
            attempt,
            Box::new(Outcome::failure(
                "it was interrupted: its pod was deleted, or its process ended",
                true,
            )),
        ),
        Purpose::Take => match retry_time(&status).map(|at| at.since(now)) {
            Some(left) if !left.is_zero() => Next::Wait(left),
            _ => Next::Start(attempt),
        },
        // Only a check gets here. It is made once for each request, so it needs no backoff.
        Purpose::Check | Purpose::CheckAll | Purpose::Remove | Purpose::Record | Purpose::Probe => Next::Start(attempt),
    }
}

pub(super) fn request_suffix(request: Option<&str>) -> String {
    request.map_or(String::new(), |request| format!("/{request}"))
}

/// Records the result of a check. A store that cannot be read changes nothing that is known about the backup.
fn record_check(status: &mut EtcdBackupStatus, outcome: &Outcome, now: Timestamp) -> Option<Event> {
    let before = status.message.take();
    let (value, reason, message) = match (outcome.error(), &outcome.defect) {
        (None, _) => (
            ConditionStatus::True,
            ConditionReason::Stored.name(),
            "the backup is in its store".to_owned(),
        ),
        (Some(why), Some(defect)) => (
            ConditionStatus::False,
            defect.as_str(),
            format!("cannot be restored: {why}"),
        ),
        (Some(why), None) => (
            ConditionStatus::Unknown,
            ConditionReason::StoreUnreachable.name(),
            format!("could not be checked: {why}"),
        ),
    };
    set_condition(status, ConditionType::Restorable, value, reason, &message, now);
    // The job also reports whether a restore of the latest state would find this backup.
    for found in &outcome.status.conditions {
        set_condition(status, &found.kind, found.status(), &found.reason, &found.message, now);
    }

    if value != ConditionStatus::Unknown {
        status.phase = Some(if value == ConditionStatus::True {
            BackupPhase::Completed
        } else {
            BackupPhase::Unusable
        });
        set_condition(status, ConditionType::Ready, value, reason, &message, now);
    }

    status.message = if value == ConditionStatus::True {
        None
    } else {
        Some(message)
    };

    // Checks recur, so only a new problem gets a warning.
    if status.message == before {
        return None;
    }
    let news = status.message.as_ref()?;
    Some(Event::warning(
        if value == ConditionStatus::False {
            EventReason::BackupUnusable
        } else {
            EventReason::BackupUnchecked
        },
        news,
    ))
}

/// The next action while the current attempt has a job.
fn follow(object: &EtcdBackup, job: &Job) -> Next {
    let attempt = job.attempt.clone();
    let phase = match &job.state {
        JobState::Ended(outcome) => return Next::Record(attempt, outcome.clone()),
        JobState::Outdated | JobState::Stranded => return Next::DeleteJob(job.clone()),
        JobState::Blocked(why) if object.pod_problem() != Some(why) => {
            return Next::ReportBlocked(attempt.purpose, why.clone());
        }
        JobState::Starting | JobState::Blocked(_) => return Next::Wait(REQUEUE_WAITING),
        JobState::Running => BackupPhase::Running,
        JobState::Verifying => BackupPhase::Verifying,
    };
    if attempt.purpose == Purpose::Take && (object.phase() != phase || object.pod_problem().is_some()) {
        Next::SetPhase(phase)
    } else {
        // The end of a pod is an event, but its deadline and the failure of its node are not.
        Next::Wait(REQUEUE_WAITING)
    }
}

pub(super) fn backoff(failures: i32) -> Duration {
    BACKOFF.pause(failures.max(1).unsigned_abs() - 1)
}

/// The end of the pause after a failed attempt.
fn retry_time(status: &EtcdBackupStatus) -> Option<Timestamp> {
    let retrying = status
        .conditions
        .iter()
        .find(|known| known.reason == ConditionReason::Retrying)?;
    Some(parse_rfc3339(&retrying.last_transition_time)?.plus(backoff(status.failures)))
}

/// The status after an attempt, and the event that reports it.
pub fn record(
    object: &EtcdBackup,
    attempt: &Attempt,
    outcome: &Outcome,
    now: Timestamp,
) -> (EtcdBackupStatus, Option<Event>) {
    let mut status = object.status.clone().unwrap_or_default();
    let note_check = |status: &mut EtcdBackupStatus| {
        if let Some(artifact) = &mut status.artifact {
            artifact.store.insert(CHECKED_AT.to_owned(), rfc3339(now));
            artifact
                .store
                .insert(CHECKED_FOR.to_owned(), attempt.input_hash.clone());
        }
    };

    if attempt.purpose == Purpose::Check {
        note_check(&mut status);
        // The return of a key makes a backup usable without a read, so its absence must not hide another defect.
        let key_missing = ConditionReason::KeyMissing.name();
        if outcome.defect.as_deref() == Some(key_missing) && object.defect().is_some_and(|known| known != key_missing) {
            return (status, None);
        }
        let event = record_check(&mut status, outcome, now);
        return (status, event);
    }

    let Some(why) = outcome.error() else {
        let event = completion_event(outcome);

        let started_at = outcome.status.started_at.clone().or(status.started_at);
        status = EtcdBackupStatus {
            started_at,
            ..outcome.status.clone()
        };
        // Storing the backup counts as its first check. Otherwise the input hash could make one due at once.
        note_check(&mut status);
        return (status, Some(event));
    };

    status.failures = attempt.number;
    // The backoff starts at the transition time of `Ready`. The condition is removed first, because `set_condition`
    // would keep the time of the previous failure.
    status.conditions.retain(|known| known.kind != ConditionType::Ready);
    let event = record_failure(&mut status, attempt, outcome, why, now);
    note_connection(&mut status, outcome, now);

    status.message = Some(event.message.clone());
    if status.phase == Some(BackupPhase::Failed) {
        set_condition(
            &mut status,
            ConditionType::Ready,
            ConditionStatus::False,
            ConditionReason::Failed,
            why,
            now,
        );
        // Without `Stalled`, tools that follow the kstatus conventions would wait for a success that never comes.
        set_condition(
            &mut status,
            ConditionType::Stalled,
            ConditionStatus::True,
            ConditionReason::Failed,
            why,
            now,
        );
    } else {
        set_condition(
            &mut status,
            ConditionType::Ready,
            ConditionStatus::False,
            ConditionReason::Retrying,
            &event.message,
            now,
        );
    }
    (status, Some(event))
}

/// A deletion opens its fenced members again if its final backup cannot connect to them.
fn note_connection(status: &mut EtcdBackupStatus, outcome: &Outcome, now: Timestamp) {
    let kind = ConditionType::Available;
    if outcome.reached_no_member {
        let message = "the last attempt could not connect to any member";
        set_condition(
            status,
            kind,
            ConditionStatus::False,
            ConditionReason::NoSource,
            message,
            now,
        );
    } else {
        status.conditions.retain(|known| known.kind != kind);
    }
}

fn completion_event(outcome: &Outcome) -> Event {
    let (uri, revision) = (outcome.status.artifact.as_ref()).map_or(("", 0), |stored| (&stored.uri, stored.revision));
    let stored = format!("stored as {uri}, revision {revision}");
    let verified = outcome
        .status
        .conditions
        .iter()
        .find(|known| known.kind == ConditionType::Verified);
    let unlisted =
        (outcome.status.conditions.iter()).find(|known| known.kind == ConditionType::Listed && known.is_false());

    match verified.filter(|verified| verified.is_false()) {
        None if let Some(unlisted) = unlisted => Event::warning(
            EventReason::BackupCompleted,
            format!("{stored}, but {}", unlisted.message),
        ),
        Some(dispute) => Event::warning(
            EventReason::BackupCompleted,
            format!("{stored}, but not verified: {}", dispute.message),
        ),
        None if outcome.status.verified.is_some() => {
            Event::normal(EventReason::BackupCompleted, stored + ", read back and verified")
        }
        None => Event::normal(EventReason::BackupCompleted, stored),
    }
}

/// Decides whether a failed attempt is retried, and returns the event that reports it.
fn record_failure(
    status: &mut EtcdBackupStatus,
    attempt: &Attempt,
    outcome: &Outcome,
    why: &str,
    now: Timestamp,
) -> Event {
    let pause = backoff(status.failures).as_secs();
    // If a Secret lacks an entry that the job needs, attempts are not limited, because the entry may be added later.
    let may_retry = outcome.waits_for_secret || (outcome.retryable && status.failures < ATTEMPTS_MAX);

    match (attempt.purpose, outcome.locked_until) {
        // The store's Object Lock forbids the deletion until then.
        (Purpose::Remove, Some(until)) => {
            if let Some(artifact) = &mut status.artifact {
                artifact.store.insert(LOCKED_UNTIL.to_owned(), until.to_string());
            }
            let remedy = format!(
                "To leave it in the store and delete this object now, remove its finalizer {STORED_OBJECT_FINALIZER}"
            );
            Event::normal(
                EventReason::RemoveDelayed,
                format!("{why}: its deletion is retried later. {remedy}"),
            )
        }
        (Purpose::Remove, None) => Event::warning(
            EventReason::RemoveFailed,
            format!("cannot delete the stored backup, retrying in {pause} s: {why}"),
        ),
        (Purpose::Take, _) if may_retry => {
            status.phase = Some(BackupPhase::Pending);
            Event::warning(
                EventReason::BackupRetried,
                format!("attempt {} failed, retrying in {pause} s: {why}", attempt.number),
            )
        }
        // Only `Take` gets here: `record_check` handles checks, and recorders and probes belong to policies.
        (Purpose::Take | Purpose::Check | Purpose::CheckAll | Purpose::Record | Purpose::Probe, _) => {
            (status.phase, status.completed_at) = (Some(BackupPhase::Failed), Some(rfc3339(now)));
            Event::warning(EventReason::BackupFailed, why)
        }
    }
}

/// Sets a condition. Its time stays unless its status or its reason changes. Text is accepted for the types and reasons
/// that a job has reported, because it may run another release.
pub(crate) fn set_condition(
    status: &mut EtcdBackupStatus,
    kind: impl AsRef<str>,
    value: ConditionStatus,
    reason: impl AsRef<str>,
    message: &str,
    now: Timestamp,
) {
    let (kind, reason) = (kind.as_ref(), reason.as_ref());
    let mut condition = Condition {
        kind: kind.into(),
        status: value.to_string(),
        reason: reason.into(),
        message: message.into(),
        last_transition_time: rfc3339(now),
        observed_generation: None,
    };
    let Some(known) = status.conditions.iter_mut().find(|known| known.kind == kind) else {
        return status.conditions.push(condition);
    };
    if known.status() == value && known.reason == reason {
        condition.last_transition_time.clone_from(&known.last_transition_time);
    }
    *known = condition;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::etcd_backup::PRUNE;

    fn decide(object: &EtcdBackup, job: Option<&Job>, now: Timestamp) -> Next {
        super::decide(object, job, "", now)
    }

    const NOW: Timestamp = Timestamp::from_seconds(1_800_000_000);
    const STORED: &str = "{phase: Completed, completedAt: '2027-01-15T08:00:00Z', artifact: {uri: u, sizeBytes: 1, \
        checksum: c, revision: 1, store: {key: k}}}";

    fn backup(more: &str, status: &str) -> EtcdBackup {
        let spec = format!("{{clusterRef: {{name: db}}, destination: {{s3: {{bucket: abc}}}}{more}}}");
        let mut object = EtcdBackup::new("b", serde_yaml::from_str(&spec).unwrap());
        object.status = Some(serde_yaml::from_str(status).unwrap());
        object
    }

    fn attempt(purpose: Purpose, number: i32) -> Attempt {
        Attempt::new(purpose, number, String::new())
    }

    fn job(purpose: Purpose, number: i32, state: JobState) -> Job {
        Job {
            attempt: attempt(purpose, number),
            state,
            terminating: false,
        }
    }

    /// Records the result that the lifecycle finds, and returns the reason of its event.
    fn finish(object: &mut EtcdBackup, job: Option<&Job>, now: Timestamp) -> String {
        let Next::Record(attempt, outcome) = decide(object, job, now) else {
            panic!("no result is recorded");
        };
        let (status, event) = record(object, &attempt, &outcome, now);
        object.status = Some(status);
        event.map_or("", |event| event.reason.name()).to_owned()
    }

    fn ended(outcome: Outcome) -> JobState {
        JobState::Ended(Box::new(outcome))
    }

    fn annotate(object: &mut EtcdBackup, key: &str) {
        object.metadata.annotations = Some([(key.to_owned(), "true".to_owned())].into());
    }

    #[test]
    fn a_successful_backup_runs_once() {
        let mut object = backup("", "{}");
        assert_eq!(decide(&object, None, NOW), Next::Start(attempt(Purpose::Take, 1)));
        let running = job(Purpose::Take, 1, JobState::Running);
        assert_eq!(
            decide(&object, Some(&running), NOW),
            Next::SetPhase(BackupPhase::Running)
        );
        let status = serde_yaml::from_str(STORED).unwrap();
        let done = job(
            Purpose::Take,
            1,
            ended(Outcome {
                status,
                ..Outcome::default()
            }),
        );
        assert_eq!(finish(&mut object, Some(&done), NOW), "BackupCompleted");
        assert_eq!(decide(&object, Some(&done), NOW), Next::DeleteJob(done));
        assert_eq!(decide(&object, None, NOW), Next::Done);
    }

    #[test]
    fn an_interrupted_attempt_is_retried_after_a_pause() {
        let mut object = backup("", "{phase: Running}");
        assert_eq!(finish(&mut object, None, NOW), "BackupRetried");
        assert_eq!(decide(&object, None, NOW), Next::Wait(BACKOFF.min));
        let later = NOW.plus(BACKOFF.min);
        assert_eq!(decide(&object, None, later), Next::Start(attempt(Purpose::Take, 2)));
        // The previous job is deleted first.
        let mut old = job(Purpose::Take, 1, JobState::Running);
        assert_eq!(decide(&object, Some(&old), later), Next::DeleteJob(old.clone()));
        old.terminating = true;
        assert_eq!(decide(&object, Some(&old), later), Next::DeleteJob(old));
    }

    #[test]
    fn permanent_errors_fail_at_once_and_others_after_all_attempts() {
        let results = |outcome: Outcome| {
            let (mut object, mut reasons) = (backup("", "{}"), Vec::new());
            while object.phase() != BackupPhase::Failed && reasons.len() < 10 {
                let number = i32::try_from(reasons.len()).unwrap() + 1;
                reasons.push(finish(
                    &mut object,
                    Some(&job(Purpose::Take, number, ended(outcome.clone()))),
                    NOW,
                ));
            }
            let is_stalled = object
                .status
                .unwrap()
                .conditions
                .iter()
                .any(|known| known.kind == "Stalled");
            (reasons.len(), is_stalled)
        };
        assert_eq!(results(Outcome::failure("no bucket", false)), (1, true));
        assert_eq!(results(Outcome::failure("refused", true)), (6, true));
        let incomplete = Outcome {
            waits_for_secret: true,
            ..Outcome::failure("no entry", true)
        };
        assert_eq!(
            results(incomplete),
            (10, false),
            "the Secret may be completed at any time"
        );
    }

    #[test]
    fn a_blocked_job_is_reported_once_and_until_it_runs() {
        let blocked = job(Purpose::Take, 1, JobState::Blocked("no image".into()));
        assert_eq!(
            decide(&backup("", "{}"), Some(&blocked), NOW),
            Next::ReportBlocked(Purpose::Take, "no image".into())
        );
        let mut object = backup("", "{phase: Running}");
        set_condition(
            object.status.as_mut().unwrap(),
            "Ready",
            ConditionStatus::False,
            "PodBlocked",
            "no image",
            NOW,
        );
        assert_eq!(decide(&object, Some(&blocked), NOW), Next::Wait(REQUEUE_WAITING));
        let running = job(Purpose::Take, 1, JobState::Running);
        assert_eq!(
            decide(&object, Some(&running), NOW),
            Next::SetPhase(BackupPhase::Running)
        );
        let outdated = job(Purpose::Take, 1, JobState::Outdated);
        assert_eq!(decide(&object, Some(&outdated), NOW), Next::DeleteJob(outdated));
    }

    #[test]
    fn deletion_policy_delete_removes_the_artifact_before_the_object() {
        assert_eq!(
            decide(&backup(", deletionPolicy: Delete", "{}"), None, NOW),
            Next::Protect
        );
        let deleted = |more| {
            let mut object = backup(more, STORED);
            object.metadata.deletion_timestamp = serde_json::from_value(rfc3339(NOW).into()).unwrap();
            object
        };
        assert_eq!(decide(&deleted(""), None, NOW), Next::Release);
        let mut held = deleted(", deletionPolicy: Delete");
        held.metadata.finalizers = Some(vec!["example.com/hold".to_owned()]);
        assert_eq!(decide(&held, None, NOW), Next::Release);
        held.metadata.finalizers = Some(vec![STORED_OBJECT_FINALIZER.to_owned()]);
        assert_eq!(decide(&held, None, NOW), Next::Done);

        let mut failed = backup("", "{phase: Failed}");
        annotate(&mut failed, PRUNE);
        assert_eq!(decide(&failed, None, NOW), Next::Release);
    }

    #[test]
    fn a_check_marks_a_backup_unusable_only_with_proof() {
        let mut object = backup("", STORED);
        let with_defect = |defect: &str| Outcome {
            defect: Some(defect.into()),
            ..Outcome::failure("why", true)
        };
        let refused = || Outcome::failure("refused", true);
        for (outcome, event, defect) in [
            (refused(), "BackupUnchecked", None),
            (with_defect("Missing"), "BackupUnusable", Some("Missing")),
            (refused(), "BackupUnchecked", Some("Missing")),
            (with_defect("KeyMissing"), "", Some("Missing")),
            (Outcome::default(), "", None),
        ] {
            let (status, emitted) = record(&object, &attempt(Purpose::Check, 1), &outcome, NOW);
            object.status = Some(status);
            let emitted = emitted.map_or("", |event| event.reason.name());
            assert_eq!((emitted, object.defect()), (event, defect));
        }
    }

    #[test]
    fn a_request_starts_one_check() {
        let mut object = backup("", STORED);
        annotate(&mut object, CHECK);
        let Next::Start(attempt) = super::decide(&object, None, "v1", NOW) else {
            panic!("no check starts")
        };
        assert_eq!(attempt.purpose, Purpose::Check);
        object.status = Some(record(&object, &attempt, &Outcome::default(), NOW).0);
        assert_eq!(object.checked_for(), ("v1", Some("true")));
        assert_eq!(super::decide(&object, None, "v2", NOW), Next::Done);
    }
}
