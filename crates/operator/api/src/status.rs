//! `EtcdCluster.status`, converted from a plan.
//!
//! Invariant: it is made from one plan.

mod accessors;

pub use accessors::Activity;
pub use planner::status::values::*;

use kube::KubeSchema;
use planner::migration::Outcome;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::schedule::rfc3339;
use planner::Plan;

/// Observed state of an etcd cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct EtcdClusterStatus {
    /// Generation of the spec that this status is based on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// `Bootstrapping`, `Running`, `Progressing`, `Degraded`, `QuorumLost`, `AccessDenied`, `Hibernating`, `Paused`, `Deleting`,
    /// `Connecting` until an external cluster responds, or `Refused` if the spec is invalid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<String>,
    /// The most urgent problem that a condition reports, in one line. For people.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Number of voting members.
    #[serde(default)]
    pub replicas: i32,
    /// Number of healthy voting members.
    #[serde(default)]
    pub ready_replicas: i32,
    /// Label selector of the members' pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// Client URLs inside the Kubernetes cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<String>,
    /// Client URLs for external clients, from `service.client` and its load balancer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub external_endpoints: Vec<String>,
    /// Cluster id in hexadecimal.
    #[serde(default, rename = "clusterID", skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// Name of the leader. Unset without quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    /// Raft term.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub term: Option<i64>,
    /// Revision of the key space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    /// Highest revision ever observed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision_high_water: Option<i64>,
    /// Lowest version that a member runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Size of the largest database in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub db_size: Option<i64>,
    /// Bytes in use in the fullest database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub db_size_in_use: Option<i64>,
    /// Size of the largest volume in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_size: Option<i64>,
    /// Share of the quota in use, in percent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_percent: Option<i32>,
    /// All members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    pub members: Vec<MemberStatus>,
    /// The certificates of `spec.clients`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    pub clients: Vec<ClientStatus>,
    /// How much of each limit in `spec.clients` is used. Unset while no member reports it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub limits: Vec<LimitStatus>,
    /// The next action of the operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanStatus>,
    /// The current recovery plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<RecoveryStatus>,
    /// The progress of an adoption or handover. Unset when it is finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationStatus>,
    /// What the data was last restored from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<planner::backup::Provenance>,
    /// Name of the newest verified backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<String>,
    /// Time of the last defragmentation of a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub last_defrag: Option<String>,
    /// The last value of the annotation `quorate.dev/restore` that was fulfilled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_request: Option<String>,
    /// The ids of the members whose data differs, while it is undecided which of them is right. A backup counts as verified only if all
    /// of them confirm it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disputed_members: Vec<String>,
    /// Conditions of the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

/// The certificate of a client.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClientStatus {
    /// Name of the client.
    pub name: String,
    /// Expiry of the certificate in its Secret.
    #[schemars(extend("format" = "date-time"))]
    pub cert_not_after: String,
    /// When the oldest copy of its Secret that may be in use stops working. Only with `secret.copied`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub copies_not_after: Option<String>,
    /// The Secret has changed, and the copies must be replaced. Only with `secret.copied`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies_outdated: Option<bool>,
}

/// The use of one limit of a client.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct LimitStatus {
    /// Name of the client.
    pub client: String,
    /// `storage`, `writesPerSecond` or `readBytesPerSecond`; also `history` once half of it is used.
    pub limit: String,
    /// Bytes, or the rate of about the last 10 seconds.
    pub used: i64,
    /// Share of the limit, in percent.
    pub percent: i32,
}

impl From<&planner::limits::LimitUsage> for LimitStatus {
    fn from(usage: &planner::limits::LimitUsage) -> Self {
        LimitStatus {
            client: usage.client.clone(),
            limit: usage.limit.to_owned(),
            used: i64::try_from(usage.used).unwrap_or(i64::MAX),
            percent: i32::try_from(usage.percent()).unwrap_or(i32::MAX),
        }
    }
}

/// Observed state of a member.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MemberStatus {
    /// Name of the member; never reused.
    pub name: String,
    /// Member id in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// `Voter`, `Learner` or `None` (not in the member list).
    pub role: String,
    /// Whether this member is the leader.
    #[serde(default)]
    pub leader: bool,
    /// `Healthy`, `Unhealthy` or `Unknown`.
    pub health: String,
    /// Why the member is not healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// When the member became healthy or stopped being healthy.
    #[schemars(extend("format" = "date-time"))]
    pub health_since: String,
    /// Time of the observation.
    #[schemars(extend("format" = "date-time"))]
    pub observed_at: String,
    /// When its data last agreed with that of another member. For a single member, when it last verified all of its checksums.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub verified_at: Option<String>,
    /// Version of the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The server that it runs: `quorate` or `etcd`. Unset for external members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<String>,
    /// Name of the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// UID of the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// Size of the database in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub db_size: Option<i64>,
    /// Log entries behind the leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_index_lag: Option<i64>,
    /// Alarms raised for this member.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub alarms: Vec<String>,
    /// Expiry of the certificate that expires first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub cert_not_after: Option<String>,
    /// Client URL of an external member.
    #[serde(default, rename = "clientURL", skip_serializing_if = "Option::is_none")]
    pub client_url: Option<String>,
}

/// The next action of the operator.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlanStatus {
    /// A step, a wait, or `Settled`.
    pub next_action: String,
    /// What blocks the operator, with the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked_by: Option<String>,
    /// Start of the current step or wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub since: Option<String>,
    /// Whether nothing is left to do but an update that waits or is halted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub update_held: bool,
}

/// The progress of an adoption or handover.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MigrationStatus {
    /// `Adoption` or `Handover`.
    pub kind: String,
    /// `Checking`, `Joining`, `Joined`, `Replacing`, `Leaving` or `Left`.
    pub stage: String,
    /// What the stage means, and how to continue or undo it.
    pub message: String,
    /// Preconditions, until the first member joins.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<MigrationCheck>,
    /// The remaining steps.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<String>,
    /// How long these steps take, without the waits for a change of the spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_duration: Option<String>,
    /// How these steps affect clients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// A precondition of a migration.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MigrationCheck {
    /// What is checked.
    pub name: String,
    /// Whether the check ran and passed.
    pub passed: bool,
    /// Whether it could not be checked. That alone does not stop the migration.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unchecked: bool,
    /// What is wrong and the remedy, or why it could not be checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// A recovery plan.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RecoveryStatus {
    /// To approve the plan, set `spec.recovery.acknowledge` to this value.
    pub hash: String,
    /// The planned recovery with its evidence.
    pub plan: String,
    /// Potential data loss.
    pub loss_bound: String,
    /// Whether the recovery is in progress.
    #[serde(default)]
    pub acting: bool,
    /// Name of the EtcdBackup that the plan restores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    /// The value of the annotation `quorate.dev/restore` that the plan fulfils.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
}

/// A condition of the object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Condition {
    /// Type of the condition.
    #[serde(rename = "type")]
    pub kind: String,
    /// `True`, `False` or `Unknown`.
    pub status: String,
    /// Reason in CamelCase.
    pub reason: String,
    /// Human-readable message.
    #[serde(default)]
    pub message: String,
    /// Time of the last change of the status.
    #[schemars(extend("format" = "date-time"))]
    pub last_transition_time: String,
    /// Generation of the spec that the condition is based on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
}

impl From<&Plan> for EtcdClusterStatus {
    fn from(plan: &Plan) -> Self {
        let status = &plan.status;
        let positive = |n: i64| (n > 0).then_some(n);
        let size = |n: u64| positive(i64::try_from(n).unwrap_or(i64::MAX));
        let generation = Some(status.observed_generation);

        EtcdClusterStatus {
            observed_generation: generation,
            phase: Some(status.phase.to_string()),
            problem: status.problem.clone(),
            replicas: i32::try_from(status.replicas).unwrap_or(i32::MAX),
            ready_replicas: i32::try_from(status.ready_replicas).unwrap_or(i32::MAX),
            // The plan does not know these four fields. They are left to the runtime.
            selector: None,
            endpoints: Vec::new(),
            external_endpoints: Vec::new(),
            clients: Vec::new(),
            limits: status.limits.iter().map(LimitStatus::from).collect(),
            cluster_id: status.cluster_id.map(|id| id.to_string()),
            leader: status.leader.clone(),
            term: size(status.term),
            revision: positive(status.revision),
            revision_high_water: positive(status.revision_high_water),
            restored: status.restored.clone(),
            version: status.version.clone(),
            db_size: size(status.db_bytes),
            db_size_in_use: size(status.db_in_use_bytes),
            volume_size: size(status.volume_bytes),
            quota_percent: i32::try_from(status.quota_percent).ok(),
            members: status.members.iter().map(MemberStatus::from).collect(),
            plan: Some(PlanStatus {
                next_action: status.next_action.clone(),
                blocked_by: status.blocked_by.clone(),
                since: status.next_since.map(rfc3339),
                update_held: status.is_update_held,
            }),
            recovery: status.recovery.as_ref().map(|r| RecoveryStatus {
                hash: r.hash.clone(),
                plan: r.plan.clone(),
                loss_bound: r.loss_bound.clone(),
                acting: r.acting,
                backup: r.backup.clone(),
                request: r.request.clone(),
            }),
            migration: status.migration.as_ref().map(|m| MigrationStatus {
                kind: m.kind.to_string(),
                stage: m.stage.to_string(),
                message: m.message.clone(),
                checks: m
                    .checks
                    .iter()
                    .map(|check| MigrationCheck {
                        name: check.name.into(),
                        passed: check.outcome == Outcome::Passed,
                        unchecked: matches!(check.outcome, Outcome::Unchecked(_)),
                        message: match &check.outcome {
                            Outcome::Passed => None,
                            Outcome::Failed(text) | Outcome::Unchecked(text) => Some(text.clone()),
                        },
                    })
                    .collect(),
                steps: m.steps.clone(),
                expected_duration: m.expected_duration.clone(),
                notes: m.notes.clone(),
            }),
            last_backup: status.last_backup.clone(),
            last_defrag: status.last_defrag.map(rfc3339),
            conditions: status
                .conditions
                .iter()
                .map(|c| Condition {
                    kind: c.kind.to_string(),
                    status: c.status.to_string(),
                    reason: c.reason.to_string(),
                    message: c.message.clone(),
                    last_transition_time: rfc3339(c.since),
                    observed_generation: generation,
                })
                .collect(),
            restore_request: status.restore_request.clone(),
            disputed_members: status.disputed_members.iter().map(ToString::to_string).collect(),
        }
    }
}

impl From<&planner::status::MemberStatus> for MemberStatus {
    fn from(m: &planner::status::MemberStatus) -> Self {
        let text = |s: &str| (!s.is_empty()).then(|| s.to_string());
        MemberStatus {
            name: m.name.clone(),
            id: m.id.map(|id| id.to_string()),
            role: m.role.to_string(),
            leader: m.leader,
            health: m.health.to_string(),
            message: text(&m.message),
            health_since: rfc3339(m.health_since),
            observed_at: rfc3339(m.observed_at),
            verified_at: m.verified_at.map(rfc3339),
            version: m.version.clone(),
            engine: m.engine.map(|engine| format!("{engine:?}").to_lowercase()),
            node: text(&m.node),
            volume: text(&m.volume),
            db_size: i64::try_from(m.db_bytes).ok().filter(|n| *n > 0),
            raft_index_lag: m.lag.and_then(|n| i64::try_from(n).ok()),
            alarms: m.alarms.iter().map(|kind| format!("{kind:?}").to_uppercase()).collect(),
            cert_not_after: m.certificate_not_after.map(rfc3339),
            client_url: m.external_url.clone(),
        }
    }
}
