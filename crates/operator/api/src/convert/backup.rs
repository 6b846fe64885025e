//! Validation and conversion of `EtcdBackup`.

use crate::continuous::INTERVAL_MESSAGE;
use crate::etcd_backup::{BackupPhase, CHECKED_AT, DISPUTED_BY, PREDECESSOR, PRUNE};
pub use crate::keys::{SCHEDULED_AT_ANNOTATION, SCHEDULED_BY_LABEL};
use crate::status::ConditionType;
use kube::ResourceExt;
use planner::ClusterId;

use super::{Checker, FieldError, pod_template, store::store};
use crate::etcd_backup::{EtcdBackup, EtcdBackupSpec, EtcdBackupStatus, Verify};
use crate::schedule::{Schedule, parse_rfc3339};
use planner::{Timestamp, backup};

/// Returns all errors in a backup.
pub fn check_backup(backup: &EtcdBackup) -> Vec<FieldError> {
    let mut check = Checker::of(backup);
    let spec = &backup.spec;

    check.require(
        spec.cluster_ref.is_some() != spec.endpoints.is_some(),
        "spec",
        "set exactly one of clusterRef (an EtcdCluster of this namespace) and endpoints (an etcd elsewhere)",
    );
    check.require(
        spec.client_tls_secret_ref.is_none() || spec.endpoints.is_some(),
        "spec.clientTLSSecretRef",
        "is valid only with endpoints",
    );
    check.require(
        spec.password_secret_ref.is_none() || spec.endpoints.is_some(),
        "spec.passwordSecretRef",
        "is valid only with endpoints: remove it",
    );
    check.require(
        spec.user.is_none() || spec.password_secret_ref.is_some(),
        "spec.user",
        crate::external::USER_MESSAGE,
    );

    store(&mut check, "spec.destination", &spec.destination);
    let timeout = check.duration("spec.timeout", &spec.timeout);
    check.require(
        timeout.as_secs() >= 1,
        "spec.timeout",
        "must be at least 1s: use e.g. 15m",
    );

    for endpoint in spec.endpoints.iter().flatten() {
        let secure = endpoint.starts_with("https://");
        check.require(
            secure || (endpoint.starts_with("http://") && spec.client_tls_secret_ref.is_none()),
            "spec.endpoints",
            "endpoints must be client URLs: start each with https://, or with http:// and no clientTLSSecretRef",
        );
    }

    pod_template(&mut check, spec.pod_template.as_ref());
    if let Some(continuous) = &spec.continuous {
        check.require(
            spec.schedule.is_some() && spec.verify != Verify::None,
            "spec.continuous",
            "continuous needs verified snapshots to start from: add schedule, and do not set verify to None",
        );
        let interval = check.duration("spec.continuous.interval", &continuous.interval);
        check.require(
            (1000..=planner::continuous::SEGMENT_PAUSE_MAX.as_millis()).contains(&interval.as_millis()),
            "spec.continuous.interval",
            INTERVAL_MESSAGE,
        );
    }

    check_schedule(&mut check, backup);

    if let Some(retention) = &spec.retention {
        check.require(retention.min_keep >= 1, "spec.retention.minKeep", "must be at least 1");
        check.require(
            retention.min_keep <= retention.count_max(),
            "spec.retention.minKeep",
            "may not exceed retention.keepLast, which is 7 by default without maxAge",
        );
        if let Some(Err(error)) = retention.max_age.as_ref().map(|age| age.with_days()) {
            check.reject("spec.retention.maxAge", error.to_string());
        }
    }
    check.errors
}

/// Checks the schedule of a policy, and that a single backup has none of a policy's fields.
fn check_schedule(check: &mut Checker, backup: &EtcdBackup) {
    let (spec, name) = (&backup.spec, backup.name_any());
    match &spec.schedule {
        Some(schedule) => {
            check.schedule("spec", schedule, spec.time_zone.as_deref());
            check.require(
                name.len() <= 40,
                "metadata.name",
                "of a backup with a schedule may have at most 40 characters: the time is appended to the names of \
                 its backups",
            );
            if let Some(names) = spec.destination.object_names() {
                check.require(
                    names.key.is_none(),
                    &format!("spec.destination.{}.key", names.field),
                    "with schedule, set prefix instead of key: every backup is a separate object",
                );
            }
        }
        None => {
            for (field, given) in [
                ("timeZone", spec.time_zone.is_some()),
                ("suspend", spec.suspend.is_some()),
                ("startingDeadlineSeconds", spec.starting_deadline_seconds.is_some()),
                ("immediate", spec.immediate.is_some()),
                ("retention", spec.retention.is_some()),
                ("backupOwnerReference", spec.backup_owner_reference.is_some()),
            ] {
                check.require(
                    !given,
                    &format!("spec.{field}"),
                    "is valid only with schedule: remove it, or add schedule",
                );
            }
        }
    }
}

/// Converts a backup policy; `None` for a single backup or an invalid schedule.
pub fn policy(object: &EtcdBackup, now: Timestamp) -> Option<backup::Policy> {
    let spec = &object.spec;
    let schedule = Schedule::parse(spec.schedule.as_deref()?, spec.time_zone.as_deref()).ok()?;
    let created = created(object)?;
    let retention = spec.retention.clone().unwrap_or_default();

    // The planner needs two past ticks: it catches up on the last one, and a backup is overdue if the newest was
    // completed before both.
    let last = schedule.last(now);
    let before = last.and_then(|last| schedule.last(Timestamp(last.0.saturating_sub(1))));
    let ticks = before.into_iter().chain(last).filter(|tick| *tick >= created).collect();

    Some(backup::Policy {
        name: object.name_any(),
        created,
        ticks,
        next_tick: schedule.next(now),
        starting_deadline: spec
            .starting_deadline_seconds
            .and_then(|n| u64::try_from(n).ok())
            .map(std::time::Duration::from_secs),
        immediate: spec.immediate.unwrap_or(false),
        suspended: spec.suspend.unwrap_or(false),
        verifies: spec.verify != Verify::None,
        continuous: super::continuous(object),
        // `Restorable` has the result of the last test of the store. The planner's surveys read only names and
        // manifests, so they would not notice that the snapshots are unreadable.
        read_failure: object
            .condition(ConditionType::Restorable)
            .filter(|test| test.reason == crate::status::ConditionReason::ReadFailed)
            .map(|test| test.message.clone()),
        retention: backup::Retention {
            keep_last: u32::try_from(retention.count_max()).unwrap_or(1).max(1),
            max_age: retention.max_age.and_then(|age| age.with_days().ok()),
            min_keep: u32::try_from(retention.min_keep).unwrap_or(1).max(1),
        },
    })
}

/// Describes how the limit on the number of a policy's backups deletes them before they reach `maxAge`.
pub fn short_retention(policy: &EtcdBackup, now: Timestamp) -> Option<String> {
    let (spec, retention) = (&policy.spec, policy.spec.retention.as_ref()?);
    let schedule = Schedule::parse(spec.schedule.as_deref()?, spec.time_zone.as_deref()).ok()?;
    let (max_age, count) = (retention.max_age.as_ref()?, retention.count_max());
    let span = schedule.mean_interval(now)?.saturating_mul(u32::try_from(count).ok()?);

    (span < max_age.with_days().ok()?).then(|| {
        format!(
            "retention keeps at most {count} backups, which cover {} instead of maxAge ({max_age})",
            planner::reason::rounded(span)
        )
    })
}

/// Converts a single backup; `None` for a policy, and for a backup that retention is deleting.
pub fn run(object: &EtcdBackup) -> Option<backup::Run> {
    (object.spec.schedule.is_none() && object.annotation(PRUNE).is_none()).then(|| run_even_if_expired(object))
}

pub(crate) fn run_even_if_expired(object: &EtcdBackup) -> backup::Run {
    let status = object.status.clone().unwrap_or_default();
    let entry = |key: &str| object.artifact()?.store.get(key);
    let tick = object
        .annotations()
        .get(SCHEDULED_AT_ANNOTATION)
        .and_then(|t| t.parse().ok())
        .map(Timestamp);

    // A pod problem blocks a backup only until its snapshot is stored.
    let is_blocked = object.artifact().is_none() && object.pod_problem().is_some();
    let dispute = object
        .condition(ConditionType::Verified)
        .filter(|verified| verified.is_false());
    let dispute = dispute.map(|verified| format!("the members disagree on its data: {}", verified.message));

    backup::Run {
        name: object.name_any(),
        wait: wait(object, &status),
        failures: status.failures.unsigned_abs(),
        reached_no_member: object
            .condition(ConditionType::Available)
            .is_some_and(|one| one.is_false()),
        verifies: object.spec.verify != Verify::None,
        policy: object.labels().get(SCHEDULED_BY_LABEL).cloned(),
        scheduled: tick.or(created(object)).unwrap_or_default(),
        phase: phase(object.phase()),
        completed: status.completed_at.as_deref().and_then(parse_rfc3339),
        verified: status.verified.is_some(),
        members_differed: entry(DISPUTED_BY).is_some(),
        stored: fingerprint(object).unwrap_or_default(),
        // The artifact's own count includes old revisions, so the number of keys that clients see is preferred.
        keys: entry("liveKeys")
            .and_then(|keys| keys.parse().ok())
            .or(object.artifact().map(|stored| stored.keys.unsigned_abs()))
            .unwrap_or(0),
        predecessor: entry(PREDECESSOR).cloned(),
        checked: entry(CHECKED_AT).and_then(|time| parse_rfc3339(time)),
        problem: if status.failures > 0 || is_blocked || object.phase() == BackupPhase::Unusable {
            status.message.or(dispute)
        } else {
            dispute
        },
    }
}

pub(crate) fn phase(phase: BackupPhase) -> backup::Phase {
    match phase {
        BackupPhase::Running => backup::Phase::Running,
        BackupPhase::Verifying => backup::Phase::Verifying,
        BackupPhase::Completed => backup::Phase::Completed,
        BackupPhase::Unusable => backup::Phase::Unusable,
        BackupPhase::Failed => backup::Phase::Failed,
        BackupPhase::Pending | BackupPhase::Scheduled | BackupPhase::Suspended => backup::Phase::Pending,
    }
}

/// A pending backup has waited since it was created, or since its last attempt has failed.
fn wait(object: &EtcdBackup, status: &EtcdBackupStatus) -> Option<backup::Wait> {
    if object.phase() != BackupPhase::Pending {
        return None;
    }
    let retry = object.condition(ConditionType::Ready).filter(|_| status.failures > 0);
    let failed = retry.and_then(|retry| parse_rfc3339(&retry.last_transition_time));
    Some(backup::Wait {
        since: failed.or(created(object))?,
        cause: status.message.as_deref().unwrap_or("its job is starting").to_owned(),
    })
}

/// Identifies the content of a completed backup.
pub fn fingerprint(object: &EtcdBackup) -> Option<backup::Fingerprint> {
    let artifact = object.artifact()?;
    Some(backup::Fingerprint {
        cluster_id: ClusterId::parse(&artifact.cluster_id),
        revision: artifact.revision,
        checksum: artifact.checksum.trim_start_matches("sha256:").to_owned(),
    })
}

/// The backup of a policy for one tick. With a single backup as `policy`: another one with its settings, which no
/// retention deletes.
pub fn child(policy: &EtcdBackup, name: &str, scheduled: Timestamp) -> EtcdBackup {
    let spec = EtcdBackupSpec {
        schedule: None,
        time_zone: None,
        suspend: None,
        starting_deadline_seconds: None,
        immediate: None,
        retention: None,
        continuous: None,
        backup_owner_reference: None,
        ..policy.spec.clone()
    };
    let mut child = EtcdBackup::new(name, spec);
    child.metadata.namespace = policy.metadata.namespace.clone();
    if let Some(names) = child.spec.destination.object_names_mut()
        && let Some(key) = names.key.take()
    {
        *names.prefix = key.rsplit_once('/').map(|(directory, _)| directory.to_owned());
    }
    if policy.spec.schedule.is_some() {
        child.labels_mut().insert(SCHEDULED_BY_LABEL.into(), policy.name_any());
    }
    child
        .annotations_mut()
        .insert(SCHEDULED_AT_ANNOTATION.into(), scheduled.0.to_string());
    child
}

/// The backup that a request asks for. Only one with the name of a tick belongs to the policy, and expires with its
/// others.
pub fn requested(settings: &EtcdBackup, request: &backup::Request) -> EtcdBackup {
    let mut backup = child(settings, &request.name, request.scheduled);
    if !backup::is_created_by(&request.name, &settings.name_any()) {
        backup.labels_mut().remove(SCHEDULED_BY_LABEL);
    }
    backup
}

/// A backup with the current credentials and pod settings of its policy, as long as both store in the same place. The
/// spec of a backup is immutable, but its Secret, ServiceAccount or node pool may be gone by the time it is checked,
/// restored or deleted.
pub fn effective_backup(backup: &EtcdBackup, policy: Option<&EtcdBackup>) -> EtcdBackup {
    let mut backup = backup.clone();
    let current = policy.map(|policy| child(policy, "", Timestamp(0)).spec);
    if let Some(current) = current.filter(|current| current.destination.is_same_place(&backup.spec.destination)) {
        let key = backup.spec.destination.encryption_secret_ref.take();
        backup.spec.destination = current.destination;
        backup.spec.destination.encryption_secret_ref = key;
        (backup.spec.pod_template, backup.spec.resources) = (current.pod_template, current.resources);
        backup.spec.image_pull_secrets = current.image_pull_secrets;
    }
    backup
}

pub(crate) fn created(object: &EtcdBackup) -> Option<Timestamp> {
    object
        .metadata
        .creation_timestamp
        .as_ref()
        .and_then(|t| parse_rfc3339(&t.0.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn max_age_is_cut_short_only_by_a_stated_limit() {
        let retention = |schedule: &str, retention: &str| {
            let spec = format!(
                "{{clusterRef: {{name: db}}, schedule: '{schedule}', retention: {{{retention}}}, destination: {{s3: {{bucket: bkt}}}}}}"
            );
            let object = EtcdBackup::new("p", serde_yaml::from_str(&spec).unwrap());
            assert_eq!(check_backup(&object), []);
            let count = object.spec.retention.as_ref().unwrap().count_max();
            (count, short_retention(&object, Timestamp(0)).is_some())
        };

        assert_eq!(retention("@hourly", "minKeep: 2"), (7, false));
        assert_eq!(retention("@hourly", "maxAge: 365d, minKeep: 20"), (10_000, false));
        assert_eq!(retention("@hourly", "maxAge: 30d, keepLast: 7"), (7, true));
        assert_eq!(retention("@daily", "maxAge: 7d, keepLast: 7"), (7, false));
        assert_eq!(retention("* * * * *", "maxAge: 30d"), (10_000, true));
    }
}
