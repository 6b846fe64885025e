//! Runs the job that proves that a policy's store can be restored from, and publishes its result as the condition
//! `Restorable`.
//!
//! Invariants:
//! 1. The result never stops or delays a backup: credentials that may only write keep working.
//! 2. A result for other settings is not shown, and an outage is `Unknown`.
//! 3. A job is deleted only after its result is in the status.

use super::lifecycle::{CHECK_INTERVAL, RECHECK_INTERVAL, set_condition};
use super::{Admission, Attempt, BackupRuntime, Job, JobState, Purpose, REQUEUE_REJECTED, REQUEUE_WAITING, RESYNC};
use crate::api::EtcdBackup;
use crate::api::etcd_backup::{CHECK, EtcdBackupStatus, Probe};
use crate::api::events::EventReason;
use crate::api::schedule::{parse_rfc3339, rfc3339};
use crate::api::status::ConditionReason;
use crate::api::status::ConditionStatus;
use crate::api::status::ConditionType;
use crate::backup::jobs::run::Outcome;
use crate::operator::reconciler::runtime::{Error, Event};
use crate::planner::Timestamp;
use crate::planner::backup::Policy;
use crate::planner::resources::short_hash;
use std::time::Duration;

/// After an upgrade of the operator, each policy starts its first probe in a window of this length, so that not all
/// start at once.
const FIRST_WINDOW: Duration = Duration::from_secs(60);

/// Starts the probe job when it is due, copies its result into `status`, and deletes it on a later call. Returns when
/// to call this again, and a warning if the probe has found a new problem.
pub(super) async fn reconcile(
    runtime: &impl BackupRuntime,
    object: &EtcdBackup,
    policy: &Policy,
    status: &mut EtcdBackupStatus,
) -> Result<(Duration, Option<Event>), Error> {
    let (now, settings) = (runtime.now(), settings(object));
    let is_outdated = status.probe.as_ref().is_none_or(|last| last.settings != settings);
    let wait = if policy.suspended {
        RESYNC
    } else {
        time_until_due(object, &settings, policy.created, now)
    };
    let is_due = wait.is_zero();

    // The hash includes the time of the last result, so a job becomes obsolete once its result is in the status.
    let last = status.probe.as_ref().map_or("", |last| &last.time);
    let attempt = Attempt::new(Purpose::Probe, 1, short_hash(&format!("{settings} {last}")));

    let mut set_unknown = |reason: ConditionReason, why: &str| {
        set_condition(
            status,
            ConditionType::Restorable,
            ConditionStatus::Unknown,
            reason,
            why,
            now,
        );
    };
    if is_outdated && policy.suspended {
        set_unknown(
            ConditionReason::Suspended,
            "the store is not tested while suspend is true",
        );
    } else if is_outdated && is_due {
        set_unknown(ConditionReason::Checking, "the store is being tested");
    }

    // A job is `Outdated` if it cannot start and its settings have changed since it was created.
    let is_obsolete = |job: &Job| job.attempt != attempt || !is_due || job.state == JobState::Outdated;
    let outcome = match runtime.probe_job(object).await? {
        Some(job) if job.terminating || is_obsolete(&job) => {
            runtime.delete_job(object, &job).await?;
            return Ok((REQUEUE_WAITING, None));
        }
        Some(job) => match job.state {
            JobState::Ended(outcome) => outcome,
            JobState::Blocked(why) => {
                set_unknown(ConditionReason::Checking, &why);
                return Ok((REQUEUE_WAITING, None));
            }
            _ => return Ok((REQUEUE_WAITING, None)),
        },
        None if !is_due => return Ok((wait, None)),
        None => {
            let (why, pause) = match runtime.obstacle(object, Purpose::Probe).await? {
                Some(obstacle) => (obstacle.describe().1.to_owned(), REQUEUE_WAITING),
                // Many policies can be due at once, so the runtime limits their probes.
                None if !runtime.admit_probe() => return Ok((REQUEUE_WAITING, None)),
                None => match runtime.start_job(object, &attempt).await? {
                    Admission::Accepted => return Ok((REQUEUE_WAITING, None)),
                    Admission::Rejected(why) => (why, REQUEUE_REJECTED),
                },
            };
            set_unknown(ConditionReason::Checking, &why);
            return Ok((pause, None));
        }
    };

    Ok((REQUEUE_WAITING, record(object, status, &outcome, settings, now)))
}

/// Changes with each edit of the spec, and with each request for a check.
fn settings(object: &EtcdBackup) -> String {
    let inputs = (&object.spec, object.annotation(CHECK));
    short_hash(&serde_json::to_string(&inputs).unwrap_or_default())
}

fn time_until_due(object: &EtcdBackup, settings: &str, created: Timestamp, now: Timestamp) -> Duration {
    let Some(condition) = object.condition(ConditionType::Restorable) else {
        let period = RECHECK_INTERVAL.as_secs();
        let phase = (now.0 / 1000 + u64::from_str_radix(&settings[..8], 16).unwrap_or(0) + created.0 / 1000) % period;
        let must_wait = now.since(created) > RECHECK_INTERVAL && phase >= FIRST_WINDOW.as_secs();
        return Duration::from_secs(if must_wait { period - phase } else { 0 });
    };
    let last = match object.status.as_ref().and_then(|status| status.probe.as_ref()) {
        Some(last) if last.settings == settings => &last.time,
        // An outdated CRD drops the field. That must not start one job after the other.
        None if !matches!(
            condition.reason(),
            Some(ConditionReason::Checking | ConditionReason::Suspended)
        ) =>
        {
            &condition.last_transition_time
        }
        Some(_) | None => return Duration::ZERO,
    };
    let interval = if condition.is_true() {
        CHECK_INTERVAL
    } else {
        RECHECK_INTERVAL
    };
    parse_rfc3339(last).unwrap_or_default().plus(interval).since(now)
}

/// Stores the outcome of a probe job in `status`. Returns a warning if `Restorable` is false for a new reason.
fn record(
    object: &EtcdBackup,
    status: &mut EtcdBackupStatus,
    outcome: &Outcome,
    settings: String,
    now: Timestamp,
) -> Option<Event> {
    let mut success = "an object was written, found in a listing, and read".to_owned();
    // For S3, the job's message describes how the bucket protects its objects.
    success.extend(
        outcome
            .status
            .message
            .iter()
            .map(|protection| format!("; {protection}")),
    );

    // A defect is a known reason why a restore would fail. Any other error counts as an outage if a retry may succeed.
    let (value, reason, message) = match (outcome.error(), outcome.defect.as_deref()) {
        (None, _) => (ConditionStatus::True, ConditionReason::Proven.name(), success.as_str()),
        (Some(why), Some(reason)) => (ConditionStatus::False, reason, why),
        (Some(why), None) if !outcome.retryable => (ConditionStatus::False, ConditionReason::Invalid.name(), why),
        (Some(why), None) => (ConditionStatus::Unknown, ConditionReason::StoreUnreachable.name(), why),
    };

    // An outdated CRD drops `status.probe`. The next probe is then scheduled from the condition's transition time, so
    // the condition is created again to reset that time.
    if status.probe.is_none() {
        status
            .conditions
            .retain(|known| known.kind != ConditionType::Restorable);
    }
    set_condition(status, ConditionType::Restorable, value, reason, message, now);
    status.probe = Some(Probe {
        time: rfc3339(now),
        settings,
    });

    let is_news = object
        .condition(ConditionType::Restorable)
        .is_none_or(|known| known.reason != reason);
    (is_news && value == ConditionStatus::False).then(|| Event::warning(EventReason::NotRestorable, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::from_seconds(1_800_000_000);

    fn policy() -> EtcdBackup {
        let spec = "{clusterRef: {name: db}, schedule: '@yearly', destination: {s3: {bucket: abc}}}";
        EtcdBackup::new("p", serde_yaml::from_str(spec).unwrap())
    }

    fn wait(object: &EtcdBackup) -> Duration {
        time_until_due(object, &settings(object), NOW, NOW)
    }

    #[test]
    fn a_probe_is_due_at_creation_after_an_edit_daily_and_sooner_after_a_failure() {
        let denied = Outcome {
            defect: Some("ListingFailed".into()),
            ..Outcome::failure("denied", false)
        };
        let mut object = policy();
        assert_eq!(wait(&object), Duration::ZERO);
        for (outcome, value, has_event, pause) in [
            (Outcome::default(), "True", false, CHECK_INTERVAL),
            (Outcome::failure("refused", true), "Unknown", false, RECHECK_INTERVAL),
            (denied.clone(), "False", true, RECHECK_INTERVAL),
            (denied, "False", false, RECHECK_INTERVAL),
        ] {
            let mut status = object.status.clone().unwrap_or_default();
            let event = record(&object, &mut status, &outcome, settings(&object), NOW);
            object.status = Some(status);
            let condition = object.condition(ConditionType::Restorable).unwrap();
            assert_eq!(
                (condition.status.as_str(), event.is_some(), wait(&object)),
                (value, has_event, pause)
            );
        }
        let mut requested = object.clone();
        requested.metadata.annotations = Some([(CHECK.into(), "1".into())].into());
        object.spec.destination.s3.as_mut().unwrap().bucket = "other".into();
        assert_eq!((wait(&object), wait(&requested)), (Duration::ZERO, Duration::ZERO));
    }

    #[test]
    fn an_existing_policy_waits_for_its_window_after_an_upgrade() {
        let (object, settings) = (policy(), settings(&policy()));
        let waits = |now| time_until_due(&object, &settings, Timestamp(0), now);
        let times = (0..RECHECK_INTERVAL.as_secs()).map(|second| NOW.plus(Duration::from_secs(second)));
        assert!(times.clone().all(|now| waits(now.plus(waits(now))).is_zero()));
        assert_eq!(
            times.filter(|now| waits(*now).is_zero()).count() as u64,
            FIRST_WINDOW.as_secs()
        );
    }
}
