//! The fields of a continuous backup: its settings, its status, and the target of a restore.

use super::quantity::Duration;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub const INTERVAL_MESSAGE: &str = "continuous.interval must be from 1s to 5m: use e.g. 5s";
pub const TARGET_MESSAGE: &str = "set exactly one of target.time and target.revision";

/// Records every write between the snapshots of a policy, so that any time can be restored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
pub struct Continuous {
    /// How often new writes are uploaded. If the whole cluster is lost, so are the writes of up to one interval and one upload.
    #[serde(default = "interval")]
    #[x_kube(validation = Rule::new("duration(self) >= duration('1s') && duration(self) <= duration('5m')")
        .message(INTERVAL_MESSAGE))]
    pub interval: Duration,
}

fn interval() -> Duration {
    "5s".into()
}

/// The state to restore from a continuous backup. Exactly one of `time` and `revision`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[x_kube(validation = Rule::new("has(self.time) != has(self.revision)").message(TARGET_MESSAGE))]
pub struct RestoreTarget {
    /// The result has the writes up to this time (RFC 3339, with a time zone).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub time: Option<String>,
    /// The result has the writes up to this revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub revision: Option<i64>,
}

/// What the continuous backup of a policy can restore. Times are in RFC 3339.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ArchiveStatus {
    /// When the operator last queried the recorder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub observed_at: Option<String>,
    /// The last archived revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    /// The last revision that the recorder holds, while it cannot upload it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queued_revision: Option<i64>,
    /// All writes up to this time are archived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub time: Option<String>,
    /// Seconds between `time` and `observedAt`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_seconds: Option<i64>,
    /// The last revision at which a replay was compared with a snapshot and had its hash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proven_revision: Option<i64>,
    /// Stored size of all segments.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<i64>,
    /// What can be restored, oldest first; at most the newest 64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub windows: Vec<ArchiveWindow>,
    /// Times between the windows that cannot be restored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<ArchiveGap>,
    /// Writes and deletions over time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub activity: Option<ArchiveActivity>,
    /// The newest deletions of a namespace or of many keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deletions: Vec<ArchiveDeletion>,
}

/// Times and revisions that can be restored.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ArchiveWindow {
    /// The earliest time that can be restored.
    #[schemars(extend("format" = "date-time"))]
    pub from: String,
    /// The latest time that can be restored.
    #[schemars(extend("format" = "date-time"))]
    pub to: String,
    /// The first revision.
    pub first_revision: i64,
    /// The last revision.
    pub last_revision: i64,
    /// The recorder was behind, so only a revision can be the target, not a time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub revisions_only: bool,
    /// The cluster id, and the start of the recording in milliseconds. Every restore and every break starts a new timeline.
    pub timeline: String,
    /// The oldest backup from which this window can be replayed.
    pub base: String,
}

/// Times that cannot be restored.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ArchiveGap {
    /// The last time before the gap.
    #[schemars(extend("format" = "date-time"))]
    pub from: String,
    /// The first time after the gap.
    #[schemars(extend("format" = "date-time"))]
    pub to: String,
    /// The cause.
    pub reason: String,
}

/// Numbers of changed keys in equal steps of time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ArchiveActivity {
    /// Start of the first step.
    #[schemars(extend("format" = "date-time"))]
    pub from: String,
    /// Length of a step.
    pub step_seconds: i64,
    /// Written keys in each step.
    pub writes: Vec<i64>,
    /// Deleted keys in each step.
    pub deletions: Vec<i64>,
}

/// Keys that were deleted in quick succession.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ArchiveDeletion {
    /// Time of the first deletion.
    #[schemars(extend("format" = "date-time"))]
    pub time: String,
    /// Number of keys.
    pub keys: i64,
    /// Their common prefix.
    pub prefix: String,
    /// Their Kubernetes namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The last revision with all of them. Unset if the namespace itself was deleted, which starts earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision_before: Option<i64>,
}
