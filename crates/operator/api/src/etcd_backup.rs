//! The `EtcdBackup` resource: a single backup or, with `schedule`, a policy that creates them.

use super::continuous::{ArchiveStatus, Continuous};
use super::parts::SecretKeyRef;
pub use crate::keys::{CHECK, PRUNE};
use crate::status::ConditionReason;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ResourceRequirements;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::parts::{NameRef, PodTemplate, Store};
use super::quantity::Duration;
use super::schedule::{SCHEDULE_MESSAGE, SCHEDULE_RULE};
use super::status::Condition;

/// Desired state of a backup or a backup policy.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "quorate.dev",
    version = "v1alpha1",
    kind = "EtcdBackup",
    plural = "etcdbackups",
    shortname = "etcdb",
    category = "quorate",
    namespaced,
    status = "EtcdBackupStatus",
    derive = "PartialEq",
    doc = "A backup of an etcd cluster; with spec.schedule, a policy that takes backups and prunes them.",
    printcolumn(json_path = ".spec.clusterRef.name", name = "Cluster", type_ = "string"),
    printcolumn(json_path = ".spec.schedule", name = "Schedule", type_ = "string"),
    printcolumn(json_path = ".status.phase", name = "Status", type_ = "string"),
    printcolumn(json_path = ".status.artifact.revision", name = "Revision", type_ = "integer"),
    printcolumn(json_path = ".status.artifact.size", name = "Size", type_ = "string"),
    printcolumn(json_path = ".status.verified.time", name = "Verified", type_ = "date"),
    printcolumn(json_path = ".metadata.creationTimestamp", name = "Age", type_ = "date"),
    printcolumn(json_path = ".status.conditions[?(@.status==\"False\")].reason", name = "Problem", type_ = "string"),
    printcolumn(json_path = ".status.artifact.sizeBytes", name = "Bytes", type_ = "integer", priority = 1),
    printcolumn(
        json_path = ".status.conditions[?(@.status==\"False\")].message",
        name = "Message",
        type_ = "string",
        priority = 1
    ),
    validation = Rule::new("!has(self.spec.schedule) || self.metadata.name.size() <= 40")
        .message("metadata.name of a backup with a schedule may have at most 40 characters: the time is appended to \
            the names of its backups")
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.clusterRef) != has(self.endpoints)")
        .message("set exactly one of clusterRef (an EtcdCluster of this namespace) and endpoints (an etcd elsewhere): \
            add one, or remove the other"),
    validation = Rule::new("has(self.clusterRef) == has(oldSelf.clusterRef) \
        && (!has(self.clusterRef) || self.clusterRef == oldSelf.clusterRef)")
        .message("clusterRef cannot be changed: create another EtcdBackup"),
    validation = Rule::new("has(self.schedule) == has(oldSelf.schedule)")
        .message("schedule cannot be added or removed, because a backup and a policy are separate objects: create \
            another EtcdBackup, or set suspend: true"),
    // Stored objects have defaults that their manifests no longer get: `method`, and `zstd` in lower case.
    validation = Rule::new("has(self.schedule) \
        || ((self.compression in ['None', 'none']) == (oldSelf.compression in ['None', 'none']) \
        && self.destination == oldSelf.destination && self.verify == oldSelf.verify && self.source == oldSelf.source \
        && self.timeout == oldSelf.timeout && self.deletionPolicy == oldSelf.deletionPolicy \
        && has(self.endpoints) == has(oldSelf.endpoints) \
        && (!has(self.endpoints) || self.endpoints == oldSelf.endpoints) \
        && has(self.clientTLSSecretRef) == has(oldSelf.clientTLSSecretRef) \
        && (!has(self.clientTLSSecretRef) || self.clientTLSSecretRef == oldSelf.clientTLSSecretRef) \
        && has(self.passwordSecretRef) == has(oldSelf.passwordSecretRef) \
        && (!has(self.passwordSecretRef) || self.passwordSecretRef == oldSelf.passwordSecretRef) \
        && has(self.user) == has(oldSelf.user) && (!has(self.user) || self.user == oldSelf.user) \
        && has(self.continuous) == has(oldSelf.continuous) \
        && (!has(self.continuous) || self.continuous == oldSelf.continuous) \
        && has(self.resources) == has(oldSelf.resources) \
        && (!has(self.resources) || self.resources == oldSelf.resources) \
        && has(self.imagePullSecrets) == has(oldSelf.imagePullSecrets) \
        && (!has(self.imagePullSecrets) || self.imagePullSecrets == oldSelf.imagePullSecrets) \
        && has(self.podTemplate) == has(oldSelf.podTemplate) \
        && (!has(self.podTemplate) || self.podTemplate == oldSelf.podTemplate))")
        .message("a backup without a schedule cannot be changed: create another EtcdBackup"),
    validation = Rule::new("has(self.schedule) || !(has(self.timeZone) || has(self.suspend) \
        || has(self.startingDeadlineSeconds) || has(self.immediate) || has(self.retention) \
        || has(self.backupOwnerReference))")
        .message("timeZone, suspend, startingDeadlineSeconds, immediate, retention and \
            backupOwnerReference are valid only with schedule: remove them, or add schedule"),
    validation = Rule::new("!has(self.schedule) || !has(self.destination.s3) || !has(self.destination.s3.key)")
        .message("with schedule, set destination.s3.prefix instead of key: every backup is a separate object"),
    validation = Rule::new("!has(self.schedule) || !has(self.destination.gcs) || !has(self.destination.gcs.key)")
        .message("with schedule, set destination.gcs.prefix instead of key: every backup is a separate object"),
    validation = Rule::new("!has(self.schedule) || !has(self.destination.azure) || !has(self.destination.azure.key)")
        .message("with schedule, set destination.azure.prefix instead of key: every backup is a separate object"),
    validation = Rule::new("!has(self.continuous) || (has(self.schedule) && self.verify != 'None')")
        .message("continuous needs verified snapshots to start from: add schedule, and do not set verify to None"),
    validation = Rule::new("!has(self.clientTLSSecretRef) || has(self.endpoints)")
        .message("clientTLSSecretRef is valid only with endpoints: remove it, because the operator knows the \
            certificates of its clusters"),
    validation = Rule::new("!has(self.passwordSecretRef) || has(self.endpoints)")
        .message("passwordSecretRef is valid only with endpoints: remove it, because the operator knows the passwords \
            of its clusters"),
    validation = Rule::new(super::external::USER_RULE).message(super::external::USER_MESSAGE),
    validation = Rule::new("!has(self.endpoints) || self.endpoints.all(e, e.startsWith('https://') \
        || (e.startsWith('http://') && !has(self.clientTLSSecretRef)))")
        .message("endpoints must be client URLs: start each with https://, or with http:// and no clientTLSSecretRef"),
)]
pub struct EtcdBackupSpec {
    /// The `EtcdCluster` in this namespace to back up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_ref: Option<NameRef>,
    /// Client URLs of an etcd cluster that is not managed by the operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 16), inner(length(max = 2048)))]
    pub endpoints: Option<Vec<String>>,
    /// Secret with `ca.crt` for `endpoints`, and with `tls.crt` and `tls.key` if they require a client certificate.
    #[serde(default, rename = "clientTLSSecretRef", skip_serializing_if = "Option::is_none")]
    pub client_tls_secret_ref: Option<NameRef>,
    /// The password of `user`, for `endpoints` with etcd's authentication enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_secret_ref: Option<SecretKeyRef>,
    /// The user that `passwordSecretRef` belongs to. It needs the role `root`. Defaults to `root`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub user: Option<String>,
    /// Cron schedule with five fields, or `@daily` and the like. Makes this object a backup policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new(SCHEDULE_RULE).message(SCHEDULE_MESSAGE))]
    #[schemars(length(max = 128))]
    pub schedule: Option<String>,
    /// Time zone of the schedule, e.g. `Europe/Berlin`. Defaults to UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub time_zone: Option<String>,
    /// Suspends the policy: no backups are started or deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspend: Option<bool>,
    /// Backups that are later than this are skipped. If unset, the newest missed backup is always caught up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub starting_deadline_seconds: Option<i64>,
    /// Take the first backup immediately.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub immediate: Option<bool>,
    /// Also archives every write between the snapshots, for a restore to any time within `retention.maxAge` (default: 168h).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub continuous: Option<Continuous>,
    /// Has no effect: omit it. Every backup is a snapshot of the whole key space.
    // Exported manifests have this field.
    #[serde(default, skip_serializing_if = "Method::is_full")]
    pub method: Method,
    /// Where backups are stored.
    pub destination: Store,
    /// How many backups of the policy are kept; 7 if omitted. Older ones are deleted from the store, whatever their `deletionPolicy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention: Option<Retention>,
    /// `Zstd` or `None`. Upstream tools can only read uncompressed backups.
    #[serde(default)]
    pub compression: Compression,
    /// `Hash` reads the stored backup back and compares its hash; `Restore` also starts a member from it and compares its hash,
    /// revision and number of keys; `None` skips verification.
    #[serde(default)]
    pub verify: Verify,
    /// The member that the snapshot is taken from.
    #[serde(default)]
    pub source: Source,
    /// Time after which a backup has failed. For a database of more than 4 GiB, it grows in proportion to the size.
    #[serde(default = "timeout")]
    #[x_kube(validation = Rule::new("duration(self) >= duration('1s')")
        .message("timeout must be at least 1s: use e.g. 15m"))]
    pub timeout: Duration,
    /// Resource requests and limits of the backup pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
    /// Pull secrets for the operator image, which the backup pod runs. Defaults to `spec.imagePullSecrets` of the
    /// cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    #[schemars(length(max = 16))]
    pub image_pull_secrets: Vec<NameRef>,
    /// Additional settings for the backup pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_template: Option<PodTemplate>,
    /// `None` keeps the backups of a policy when it is deleted; `Self` deletes the backup objects with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_owner_reference: Option<BackupOwnerReference>,
    /// What happens to the stored backup when this object is deleted.
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,
}

/// The entry of `status.artifact.store` with the time of the last check.
pub const CHECKED_AT: &str = "checkedAt";
/// The entry of `status.artifact.store` with the inputs of the last check: the version of the encryption Secret and,
/// after a slash, the token that has requested a check.
pub const CHECKED_FOR: &str = "checkedFor";
/// The entry of `status.artifact.store` with the time at which this backup was checked together with all others of its
/// policy and destination.
pub const ALL_CHECKED_AT: &str = "allCheckedAt";
/// The entry of `status.artifact.store` with the time at which the check after that one is due.
pub const NEXT_CHECK_AT: &str = "nextCheckAt";
/// The entry of `status.artifact.store` with the end of an Object Lock.
pub const LOCKED_UNTIL: &str = "lockedUntil";
/// The entry of `status.artifact.store` with the id of the encryption key.
pub const KEY_ID: &str = "encryptionKeyID";
/// The `status.message` of an expired backup whose policy is suspended.
pub const KEPT: &str = "it has expired, and is kept until its policy is resumed";
/// The same while it waits for other backups to expire.
pub const EXPIRED: &str = "it has expired, and will be deleted within hours: to keep it, raise the retention of its \
                           policy, and then remove its annotation quorate.dev/prune";
/// The entry of `status.artifact.store` that describes the backups of an earlier cluster in the same place.
pub const PREDECESSOR: &str = "predecessor";
/// The entry of `status.artifact.store` that is present if it is unknown whether there are such backups.
pub const SEARCH_FAILED: &str = "searchFailed";
/// The entry of `status.artifact.store` that lists the members whose hash differed from the snapshot's.
pub const DISPUTED_BY: &str = "disputedBy";

impl EtcdBackup {
    /// What keeps the pod of this object from running.
    pub fn pod_problem(&self) -> Option<&str> {
        let blocked = self
            .status
            .as_ref()?
            .conditions
            .iter()
            .find(|known| known.reason == ConditionReason::PodBlocked)?;
        Some(&blocked.message)
    }

    pub fn phase(&self) -> BackupPhase {
        let default = match self.spec.schedule {
            Some(_) => BackupPhase::Scheduled,
            None => BackupPhase::Pending,
        };
        self.status.as_ref().and_then(|status| status.phase).unwrap_or(default)
    }

    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata.annotations.as_ref()?.get(key).map(String::as_str)
    }

    /// The stored backup, once it is completed.
    pub fn artifact(&self) -> Option<&Artifact> {
        self.status.as_ref()?.artifact.as_ref()
    }

    pub fn archive(&self) -> Option<&ArchiveStatus> {
        self.status.as_ref()?.archive.as_ref()
    }

    /// `kind` is a [`ConditionType`](crate::status::ConditionType) or its name.
    pub fn condition(&self, kind: impl AsRef<str>) -> Option<&Condition> {
        self.status
            .as_ref()?
            .conditions
            .iter()
            .find(|known| known.kind == kind.as_ref())
    }

    pub fn artifact_key(&self) -> Option<&str> {
        self.artifact()?.store.get("key").map(String::as_str)
    }

    /// An entry of `status.artifact.store`.
    pub fn artifact_entry(&self, name: &str) -> Option<&str> {
        self.artifact()?.store.get(name).map(String::as_str)
    }

    /// The two parts of [`CHECKED_FOR`].
    pub fn checked_for(&self) -> (&str, Option<&str>) {
        let inputs = self.artifact_entry(CHECKED_FOR).unwrap_or_default();
        (inputs.split_once('/')).map_or((inputs, None), |(version, request)| (version, Some(request)))
    }

    /// Whether the annotation [`CHECK`] requests a check that has not been made.
    pub fn awaits_check(&self) -> bool {
        self.annotation(CHECK).is_some() && self.annotation(CHECK) != self.checked_for().1
    }

    /// Whether its deletion waits for that of its stored object.
    pub fn is_protected(&self) -> bool {
        let mut finalizers = self.metadata.finalizers.iter().flatten();
        finalizers.any(|name| name == crate::keys::STORED_OBJECT_FINALIZER)
    }

    /// Whether its stored object is to be deleted, by retention or by a user. If only the finalizers of others hold a
    /// deleted backup, that has happened, or a user wants to keep the stored object.
    pub fn awaits_removal(&self) -> bool {
        let is_expired = self.annotation(PRUNE).is_some();
        match self.metadata.deletion_timestamp {
            Some(_) => self.is_protected() && (is_expired || self.spec.deletion_policy == DeletionPolicy::Delete),
            None => is_expired,
        }
    }

    /// Why an unusable backup cannot be restored, as a condition reason.
    pub fn defect(&self) -> Option<&str> {
        let ready = self.condition(crate::status::ConditionType::Ready);
        (self.phase() == BackupPhase::Unusable).then(|| ready.map_or("", |ready| &ready.reason))
    }

    /// Whether this is a backup or a policy of the named cluster.
    pub fn is_of(&self, cluster: &str) -> bool {
        self.spec.cluster_ref.as_ref().is_some_and(|of| of.name == cluster)
    }
}

fn timeout() -> Duration {
    "15m".into()
}

/// How a backup is taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Method {
    #[default]
    #[serde(alias = "full")]
    Full,
}

impl Method {
    fn is_full(&self) -> bool {
        *self == Method::Full
    }
}

/// How many backups of a policy are kept. The last verified backup is always kept.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.keepLast) ? self.minKeep <= self.keepLast : has(self.maxAge) || self.minKeep <= 7")
    .message("retention.minKeep may not exceed retention.keepLast, which is 7 by default without maxAge: lower \
        minKeep, or raise keepLast"))]
pub struct Retention {
    /// Maximum number of backups. Defaults to 7 without `maxAge`, and to 10000 with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub keep_last: Option<i32>,
    /// Maximum age of backups, e.g. `36h`, `30d` or `2w`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "super::schema::age")]
    pub max_age: Option<Duration>,
    /// Minimum number of backups, regardless of their age.
    #[serde(default = "min_keep")]
    #[schemars(range(min = 1))]
    pub min_keep: i32,
}

/// The default of `keepLast` if there is a `maxAge`. It is enough for a year of hourly backups. Each backup is an object
/// in the API server.
pub const BACKUPS_MAX: i32 = 10_000;

impl Retention {
    /// `keepLast`, or its default.
    pub fn count_max(&self) -> i32 {
        let default = if self.max_age.is_some() {
            BACKUPS_MAX.max(self.min_keep)
        } else {
            7
        };
        self.keep_last.unwrap_or(default)
    }
}

fn min_keep() -> i32 {
    1
}

impl Default for Retention {
    fn default() -> Self {
        Retention {
            keep_last: None,
            max_age: None,
            min_keep: min_keep(),
        }
    }
}

/// Compression of the stored backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Compression {
    #[default]
    #[serde(alias = "zstd")]
    Zstd,
    #[serde(alias = "none")]
    None,
}

/// How a backup is verified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Verify {
    #[default]
    Hash,
    Restore,
    None,
}

/// The member that a snapshot is taken from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Source {
    #[default]
    Follower,
    Leader,
    Any,
}

/// Whether the backups of a policy are deleted with it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum BackupOwnerReference {
    #[default]
    #[serde(alias = "none")]
    None,
    #[serde(rename = "Self", alias = "self")]
    Policy,
}

/// What happens to the stored backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum DeletionPolicy {
    #[default]
    Retain,
    Delete,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupPhase {
    Running,
    Verifying,
    Completed,
    /// Completed, but a later check found that it cannot be restored.
    Unusable,
    Failed,
    /// Of a policy.
    Scheduled,
    /// Of a policy.
    Suspended,
    /// Also stands for a phase of a later release.
    #[default]
    #[serde(other)]
    Pending,
}

impl std::fmt::Display for BackupPhase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self:?}")
    }
}

/// Observed state of a backup or a backup policy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct EtcdBackupStatus {
    /// Generation of the spec that this status is based on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// `Pending`, `Running`, `Verifying`, `Completed`, `Unusable` (it can no longer be restored) or `Failed`; for a
    /// policy `Scheduled` or `Suspended`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub phase: Option<BackupPhase>,
    /// Start time of the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub started_at: Option<String>,
    /// Completion time of the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub completed_at: Option<String>,
    /// The stored backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact: Option<Artifact>,
    /// Result of the last successful verification.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified: Option<VerificationResult>,
    /// For a policy: the last tick for which a backup was started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub last_schedule_time: Option<String>,
    /// For a policy: completion time of its last successful backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub last_successful_time: Option<String>,
    /// For a policy: the next tick.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub next_schedule_time: Option<String>,
    /// For a policy with `continuous`: what can be restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveStatus>,
    /// For a policy: the last test of its store. The result is the condition `Restorable`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<Probe>,
    /// Number of consecutive failed attempts.
    #[serde(default)]
    pub failures: i32,
    /// The last error, with the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// Conditions `Ready`, `Verified`, `Listed`, `Restorable`, `Archiving` and `Stalled`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

/// A test of whether a restore can find and read what a policy writes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Probe {
    /// Time of the test.
    #[schemars(extend("format" = "date-time"))]
    pub time: String,
    /// Hash of the settings that were tested.
    pub settings: String,
}

/// A stored backup. Its manifest is stored next to it as `<key>.manifest.json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Artifact {
    /// Location: `s3://bucket/key`, `gs://bucket/key`, `az://account/container/key` or a path.
    pub uri: String,
    /// Stored size in bytes.
    pub size_bytes: i64,
    /// The same with a unit, for people.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<String>,
    /// SHA-256 of the stored bytes, with the prefix `sha256:`.
    pub checksum: String,
    /// Revision of the key space.
    pub revision: i64,
    /// Raft term.
    #[serde(default)]
    pub raft_term: i64,
    /// Cluster id in hexadecimal.
    #[serde(default, rename = "clusterID")]
    pub cluster_id: String,
    /// Version of the server.
    #[serde(default)]
    pub etcd_version: String,
    /// Number of keys.
    #[serde(default)]
    pub keys: i64,
    /// `zstd` or `none`.
    #[serde(default)]
    pub compression: String,
    /// Additional information from the store, e.g. the version id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub store: BTreeMap<String, String>,
}

/// Result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct VerificationResult {
    /// Time of the verification.
    #[schemars(extend("format" = "date-time"))]
    pub time: String,
    /// HashKV at the revision of the backup, in hexadecimal.
    pub hash: String,
    /// Revision of the key space.
    pub revision: i64,
    /// Number of keys.
    pub keys: i64,
}
