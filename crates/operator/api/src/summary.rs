//! Stored backups in a few hundred bytes each, for a process that holds hundreds of thousands of them.
//!
//! Invariants:
//! 1. [`BackupView`] gives the same answers for an object and for its [`Entry`].
//! 2. A summary cannot be written back. Whoever changes a backup reads its object first.

use crate::etcd_backup::{
    ALL_CHECKED_AT, BackupPhase, EXPIRED, KEPT, KEY_ID, LOCKED_UNTIL, NEXT_CHECK_AT, PRUNE, SEARCH_FAILED,
};
use crate::keys::SCHEDULED_BY_LABEL;
use crate::schedule::parse_rfc3339;
use crate::status::{ConditionReason, ConditionStatus, ConditionType};
use crate::{EtcdBackup, EtcdBackupSpec, convert, decode};
use kube::ResourceExt;
use planner::backup::{Fingerprint, Phase, Run};
use planner::{ClusterId, Timestamp};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// What is known of every `EtcdBackup`, whether it is kept whole or summarized.
pub trait BackupView {
    fn backup_name(&self) -> &str;
    fn backup_spec(&self) -> &EtcdBackupSpec;
    /// The policy that has created it.
    fn policy_name(&self) -> Option<&str>;
    fn created(&self) -> Option<Timestamp>;
    /// See [`convert::run`].
    fn run(&self) -> Option<Run>;
    /// See [`convert::fingerprint`].
    fn fingerprint(&self) -> Option<Fingerprint>;
    /// The key of its stored object.
    fn stored_key(&self) -> Option<String>;
    /// The id of the key that has encrypted it.
    fn key_id(&self) -> Option<&str>;
    /// `None` for a summary. A policy is always whole.
    fn whole(&self) -> Option<&EtcdBackup>;
    /// An object with at least its name, namespace, policy and spec.
    fn settings(&self) -> EtcdBackup;

    fn cluster_name(&self) -> Option<&str> {
        Some(&self.backup_spec().cluster_ref.as_ref()?.name)
    }

    /// The name under which its backups are stored.
    fn directory(&self) -> &str {
        let name = self.cluster_name().or_else(|| self.policy_name());
        name.unwrap_or_else(|| self.backup_name())
    }
}

impl BackupView for EtcdBackup {
    fn backup_name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    fn backup_spec(&self) -> &EtcdBackupSpec {
        &self.spec
    }

    fn policy_name(&self) -> Option<&str> {
        self.labels().get(SCHEDULED_BY_LABEL).map(String::as_str)
    }

    fn created(&self) -> Option<Timestamp> {
        convert::created(self)
    }

    fn run(&self) -> Option<Run> {
        convert::run(self)
    }

    fn fingerprint(&self) -> Option<Fingerprint> {
        convert::fingerprint(self)
    }

    fn stored_key(&self) -> Option<String> {
        self.artifact_key().map(str::to_owned)
    }

    fn key_id(&self) -> Option<&str> {
        self.artifact_entry(KEY_ID)
    }

    fn whole(&self) -> Option<&EtcdBackup> {
        Some(self)
    }

    fn settings(&self) -> EtcdBackup {
        self.clone()
    }
}

/// An `EtcdBackup` in a cache.
#[derive(Debug, PartialEq)]
pub enum Entry {
    /// A policy, a backup that has stored nothing, or an object that cannot be decoded.
    Whole(Arc<EtcdBackup>),
    Stored(Summary),
}

/// A backup with an object in a store.
#[derive(Debug, PartialEq)]
pub struct Summary {
    pub name: Box<str>,
    pub series: Arc<Series>,
    /// Its key, after [`Series::key_prefix`].
    file: Box<str>,
    checksum: Checksum,
    pub phase: BackupPhase,
    created: Option<Timestamp>,
    pub scheduled: Timestamp,
    pub completed: Option<Timestamp>,
    pub verified: Option<Timestamp>,
    pub checked: Option<Timestamp>,
    pub revision: i64,
    pub size_bytes: u64,
    keys: u64,
    /// `None` if all of them have their defaults.
    rare: Option<Box<Rare>>,
}

/// What many backups of a policy have in common.
#[derive(Debug, PartialEq)]
pub struct Series {
    pub namespace: Option<String>,
    pub policy: Option<String>,
    pub spec: EtcdBackupSpec,
    key_prefix: String,
    pub cluster_id: Option<ClusterId>,
    pub key_id: Option<String>,
    /// The version of the encryption Secret at the last check.
    pub key_version: String,
    /// See [`Run::predecessor`].
    pub predecessor: Option<String>,
}

/// The facts that most backups lack.
#[derive(Debug, Default, PartialEq)]
pub struct Rare {
    /// Retention no longer keeps it.
    pub is_expired: bool,
    /// Its object is being deleted.
    pub is_deleted: bool,
    awaits_removal: bool,
    /// It awaits a requested check, or a deletion that leaves its stored object.
    pub has_request: bool,
    /// The message of its status, if that is [`KEPT`] or [`EXPIRED`].
    pub notice: Option<&'static str>,
    /// Its last check had no result.
    pub is_unchecked: bool,
    /// See [`SEARCH_FAILED`].
    pub has_failed_search: bool,
    members_differed: bool,
    /// The failed attempts at its removal, and the time of the last one.
    pub failures: u32,
    pub failed_at: Option<Timestamp>,
    pub locked_until: Option<Timestamp>,
    /// See [`ALL_CHECKED_AT`] and [`NEXT_CHECK_AT`].
    pub check_of_all: Option<(Timestamp, Timestamp)>,
    /// See [`EtcdBackup::defect`].
    pub defect: Option<Box<str>>,
    problem: Option<Box<str>>,
    pod_problem: Option<Box<str>>,
}

static ORDINARY: std::sync::LazyLock<Rare> = std::sync::LazyLock::new(Rare::default);

#[derive(Debug, PartialEq)]
enum Checksum {
    Sha256([[u8; 16]; 2]),
    Other(Box<str>),
}

impl Checksum {
    fn new(text: &str) -> Checksum {
        let half = |range| Some(u128::from_str_radix(text.get(range)?, 16).ok()?.to_be_bytes());
        let packed = half(0..32)
            .zip(half(32..64))
            .map(|halves| Checksum::Sha256(halves.into()));
        let exact = packed.filter(|packed| packed.text() == text);
        exact.unwrap_or_else(|| Checksum::Other(text.into()))
    }

    fn text(&self) -> String {
        match self {
            Checksum::Sha256(halves) => {
                let [high, low] = halves.map(u128::from_be_bytes);
                format!("{high:032x}{low:032x}")
            }
            Checksum::Other(text) => text.to_string(),
        }
    }
}

/// Makes entries that share their [`Series`].
#[derive(Debug, Default)]
pub struct Summarizer {
    series: Mutex<BTreeMap<SeriesKey, Vec<Weak<Series>>>>,
}

/// The namespace, the policy and the key prefix.
type SeriesKey = (Option<String>, Option<String>, String);

impl Summarizer {
    pub fn entry(&self, object: EtcdBackup) -> Entry {
        match self.summary(&object) {
            Some(summary) => Entry::Stored(summary),
            None => Entry::Whole(Arc::new(object)),
        }
    }

    /// `None` for the objects that are kept whole.
    pub fn summary(&self, object: &EtcdBackup) -> Option<Summary> {
        let is_finished = matches!(object.phase(), BackupPhase::Completed | BackupPhase::Unusable);
        let is_readable = decode::errors(object).is_empty();
        if object.spec.schedule.is_some() || !is_readable || !(is_finished || object.awaits_removal()) {
            return None;
        }
        let (status, key) = (object.status.as_ref()?, object.artifact_key()?);
        let (key_prefix, file) = key.split_at(key.rfind('/').map_or(0, |slash| slash + 1));
        let run = convert::run_even_if_expired(object);

        let rare = Rare::of(object, &run);
        let series = Series {
            namespace: object.namespace(),
            policy: run.policy,
            spec: object.spec.clone(),
            key_prefix: key_prefix.to_owned(),
            cluster_id: run.stored.cluster_id,
            key_id: object.key_id().map(str::to_owned),
            key_version: object.checked_for().0.to_owned(),
            predecessor: run.predecessor,
        };
        Some(Summary {
            name: run.name.into(),
            series: self.shared(series),
            file: file.into(),
            checksum: Checksum::new(&run.stored.checksum),
            phase: object.phase(),
            created: convert::created(object),
            scheduled: run.scheduled,
            completed: run.completed,
            verified: (status.verified.as_ref()).map(|verified| parse_rfc3339(&verified.time).unwrap_or_default()),
            checked: run.checked,
            revision: run.stored.revision,
            size_bytes: object.artifact()?.size_bytes.unsigned_abs(),
            keys: run.keys,
            rare: (rare != *ORDINARY).then(|| Box::new(rare)),
        })
    }

    fn shared(&self, series: Series) -> Arc<Series> {
        let mut all = self.series.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (
            series.namespace.clone(),
            series.policy.clone(),
            series.key_prefix.clone(),
        );
        let similar = all.entry(key).or_default();
        if let Some(known) = similar.iter().filter_map(Weak::upgrade).find(|known| **known == series) {
            return known;
        }

        let series = Arc::new(series);
        similar.push(Arc::downgrade(&series));
        all.retain(|_, similar| {
            similar.retain(|known| known.strong_count() > 0);
            !similar.is_empty()
        });
        series
    }
}

/// An entry that shares nothing with others.
impl From<EtcdBackup> for Entry {
    fn from(object: EtcdBackup) -> Entry {
        Summarizer::default().entry(object)
    }
}

impl Rare {
    fn of(object: &EtcdBackup, run: &Run) -> Rare {
        let time = |entry| parse_rfc3339(object.artifact_entry(entry)?);
        let retry = object.condition(ConditionType::Ready);
        let retry = retry.filter(|ready| ready.reason == ConditionReason::Retrying);
        let message = object.status.as_ref().and_then(|status| status.message.as_deref());
        let is_expired = object.annotation(PRUNE).is_some();
        let (is_deleted, awaits_removal) = (object.metadata.deletion_timestamp.is_some(), object.awaits_removal());
        Rare {
            is_expired,
            is_deleted,
            awaits_removal,
            has_request: !awaits_removal && (is_deleted || object.awaits_check()),
            notice: [KEPT, EXPIRED].into_iter().find(|notice| message == Some(notice)),
            is_unchecked: object
                .condition(ConditionType::Restorable)
                .is_some_and(|check| check.status() == ConditionStatus::Unknown),
            has_failed_search: object.artifact_entry(SEARCH_FAILED).is_some(),
            members_differed: run.members_differed,
            failures: run.failures,
            failed_at: retry.and_then(|retry| parse_rfc3339(&retry.last_transition_time)),
            locked_until: time(LOCKED_UNTIL),
            check_of_all: time(ALL_CHECKED_AT).zip(time(NEXT_CHECK_AT)),
            defect: object.defect().map(Box::from),
            problem: run.problem.as_deref().filter(|_| !is_expired).map(Box::from),
            pod_problem: object.pod_problem().map(Box::from),
        }
    }
}

impl Summary {
    pub fn rare(&self) -> &Rare {
        self.rare.as_deref().unwrap_or(&ORDINARY)
    }

    /// The key of its stored object.
    pub fn key(&self) -> String {
        [&self.series.key_prefix, &*self.file].concat()
    }

    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint {
            cluster_id: self.series.cluster_id,
            revision: self.revision,
            checksum: self.checksum.text(),
        }
    }

    /// See [`EtcdBackup::awaits_removal`].
    pub fn awaits_removal(&self) -> bool {
        self.rare().awaits_removal
    }

    /// See [`BackupView::settings`].
    pub fn settings(&self) -> EtcdBackup {
        let mut object = EtcdBackup::new(&self.name, self.series.spec.clone());
        object.metadata.namespace.clone_from(&self.series.namespace);
        if let Some(policy) = &self.series.policy {
            object.labels_mut().insert(SCHEDULED_BY_LABEL.into(), policy.clone());
        }
        object
    }

    fn run(&self) -> Run {
        let (series, rare) = (&self.series, self.rare());
        Run {
            name: self.name.to_string(),
            policy: series.policy.clone(),
            scheduled: self.scheduled,
            phase: convert::phase(self.phase),
            completed: self.completed,
            wait: None,
            failures: rare.failures,
            reached_no_member: false,
            verifies: series.spec.verify != crate::etcd_backup::Verify::None,
            verified: self.verified.is_some(),
            members_differed: rare.members_differed,
            stored: self.fingerprint(),
            keys: self.keys,
            checked: self.checked,
            problem: rare.problem.as_deref().map(str::to_owned),
            predecessor: series.predecessor.clone(),
        }
    }
}

impl Entry {
    pub fn summary(&self) -> Option<&Summary> {
        match self {
            Entry::Whole(_) => None,
            Entry::Stored(summary) => Some(summary),
        }
    }

    /// The object, if it is a policy.
    pub fn as_policy(&self) -> Option<&Arc<EtcdBackup>> {
        match self {
            Entry::Whole(object) if object.spec.schedule.is_some() => Some(object),
            Entry::Whole(_) | Entry::Stored(_) => None,
        }
    }

    pub fn namespace(&self) -> &str {
        let namespace = match self {
            Entry::Whole(object) => &object.metadata.namespace,
            Entry::Stored(summary) => &summary.series.namespace,
        };
        namespace.as_deref().unwrap_or_default()
    }

    pub fn phase(&self) -> BackupPhase {
        match self {
            Entry::Whole(object) => object.phase(),
            Entry::Stored(summary) => summary.phase,
        }
    }

    /// The phase and the scheduled time of [`BackupView::run`], which cost less than all of it.
    pub fn progress(&self) -> Option<(Phase, Timestamp)> {
        match self {
            Entry::Whole(object) => convert::run(object).map(|run| (run.phase, run.scheduled)),
            Entry::Stored(summary) if summary.rare().is_expired => None,
            Entry::Stored(summary) => Some((convert::phase(summary.phase), summary.scheduled)),
        }
    }

    /// When it was verified, unless it has become unusable since.
    pub fn verified(&self) -> Option<Timestamp> {
        match self {
            _ if self.phase() == BackupPhase::Unusable => None,
            Entry::Whole(object) => parse_rfc3339(&object.status.as_ref()?.verified.as_ref()?.time),
            Entry::Stored(summary) => summary.verified,
        }
    }

    /// See [`EtcdBackup::pod_problem`].
    pub fn pod_problem(&self) -> Option<&str> {
        match self {
            Entry::Whole(object) => object.pod_problem(),
            Entry::Stored(summary) => summary.rare().pod_problem.as_deref(),
        }
    }
}

impl BackupView for Entry {
    fn backup_name(&self) -> &str {
        match self {
            Entry::Whole(object) => object.backup_name(),
            Entry::Stored(summary) => &summary.name,
        }
    }

    fn backup_spec(&self) -> &EtcdBackupSpec {
        match self {
            Entry::Whole(object) => &object.spec,
            Entry::Stored(summary) => &summary.series.spec,
        }
    }

    fn policy_name(&self) -> Option<&str> {
        match self {
            Entry::Whole(object) => object.policy_name(),
            Entry::Stored(summary) => summary.series.policy.as_deref(),
        }
    }

    fn created(&self) -> Option<Timestamp> {
        match self {
            Entry::Whole(object) => convert::created(object),
            Entry::Stored(summary) => summary.created,
        }
    }

    fn run(&self) -> Option<Run> {
        match self {
            Entry::Whole(object) => convert::run(object),
            Entry::Stored(summary) => (!summary.rare().is_expired).then(|| summary.run()),
        }
    }

    fn fingerprint(&self) -> Option<Fingerprint> {
        match self {
            Entry::Whole(object) => convert::fingerprint(object),
            Entry::Stored(summary) => Some(summary.fingerprint()),
        }
    }

    fn stored_key(&self) -> Option<String> {
        match self {
            Entry::Whole(object) => object.stored_key(),
            Entry::Stored(summary) => Some(summary.key()),
        }
    }

    fn key_id(&self) -> Option<&str> {
        match self {
            Entry::Whole(object) => object.key_id(),
            Entry::Stored(summary) => summary.series.key_id.as_deref(),
        }
    }

    fn whole(&self) -> Option<&EtcdBackup> {
        match self {
            Entry::Whole(object) => Some(object),
            Entry::Stored(_) => None,
        }
    }

    fn settings(&self) -> EtcdBackup {
        match self {
            Entry::Whole(object) => EtcdBackup::clone(object),
            Entry::Stored(summary) => summary.settings(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn object(name: &str, changes: &[(&str, Value)]) -> EtcdBackup {
        let time = "2026-03-01T06:00:09Z";
        let mut object = json!({
            "metadata": {
                "name": name, "namespace": "n", "creationTimestamp": "2026-03-01T06:00:01Z", "deletionTimestamp": null,
                "labels": {SCHEDULED_BY_LABEL: "p"}, "annotations": {convert::SCHEDULED_AT_ANNOTATION: "1772344800000"},
            },
            "spec": {"clusterRef": {"name": "db"}, "destination": {"s3": {"bucket": "abc"}}, "deletionPolicy": "Delete"},
            "status": {
                "phase": "Completed", "completedAt": time, "message": null, "failures": 0, "conditions": [],
                "verified": {"time": time, "hash": "1", "revision": 7, "keys": 9},
                "artifact": {
                    "uri": "u", "sizeBytes": 5, "checksum": format!("sha256:00{}", "c1".repeat(31)), "revision": 7,
                    "clusterID": "a1", "keys": 9,
                    "store": {"key": format!("db/{name}.db"), "liveKeys": "4", KEY_ID: "k1", "checkedAt": time},
                },
            },
        });
        for (path, value) in changes {
            *object.pointer_mut(path).unwrap() = value.clone();
        }
        serde_json::from_value(object).unwrap()
    }

    fn answers(view: &impl BackupView) -> String {
        let identity = (view.backup_name(), view.policy_name(), view.directory(), view.created());
        let stored = (view.run(), view.fingerprint(), view.stored_key(), view.key_id());
        format!(
            "{identity:?} {stored:?} {:?}",
            (view.backup_spec(), view.settings().spec)
        )
    }

    #[test]
    fn summary_answers_like_its_object() {
        let dispute = json!([{"type": "Verified", "status": "False", "reason": "r", "message": "two", "lastTransitionTime": "x"}]);
        let entries = json!({"key": "mine", "disputedBy": "a", "predecessor": "an earlier one"});
        for changes in [
            vec![],
            vec![("/status/phase", json!("Unusable")), ("/status/message", json!("gone"))],
            vec![("/status/verified", Value::Null), ("/status/conditions", dispute)],
            vec![("/status/artifact/store", entries), ("/metadata/labels", json!({}))],
            vec![(
                "/status/artifact/checksum",
                json!(format!("sha256:{}", "C1".repeat(32))),
            )],
            vec![
                ("/status/artifact/checksum", json!("short")),
                ("/status/artifact/clusterID", json!("")),
            ],
            vec![("/metadata/annotations", json!({PRUNE: "true"}))],
            vec![
                ("/metadata/deletionTimestamp", json!("2026-03-02T00:00:00Z")),
                ("/status/failures", json!(2)),
                ("/status/message", json!("denied")),
            ],
        ] {
            let object = object("p-1", &changes);
            let entry = Entry::from(object.clone());
            assert!(entry.whole().is_none(), "{changes:?}");
            assert_eq!(answers(&entry), answers(&object));
        }
    }

    #[test]
    fn only_what_has_no_stored_object_is_kept_whole() {
        for change in [("/status/phase", json!("Running")), ("/status/artifact", Value::Null)] {
            assert!(Entry::from(object("p-1", &[change])).whole().is_some());
        }
    }

    #[test]
    fn backups_of_a_policy_share_their_settings() {
        let summarizer = Summarizer::default();
        let summary = |name, changes: &[_]| summarizer.summary(&object(name, changes)).unwrap();
        let (first, second) = (summary("p-1", &[]), summary("p-2", &[]));
        let moved = summary("p-3", &[("/spec/destination/s3/bucket", json!("other"))]);
        assert!(Arc::ptr_eq(&first.series, &second.series) && !Arc::ptr_eq(&first.series, &moved.series));
        assert!(first.rare.is_none() && size_of::<Entry>() <= 200);
    }
}
