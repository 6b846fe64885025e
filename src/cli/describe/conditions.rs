//! Selects and describes the conditions that report a problem.

use crate::api::status::{Condition, ConditionStatus, EtcdClusterStatus};

/// Conditions that describe a problem of a cluster that works, by the status that they have then.
const PROBLEMS: [(&str, ConditionStatus); 15] = [
    ("OldQuorumKept", ConditionStatus::False),
    ("UpdateHalted", ConditionStatus::True),
    ("DataVerified", ConditionStatus::False),
    ("MembersCrashed", ConditionStatus::True),
    ("StorageReady", ConditionStatus::False),
    ("DiskFull", ConditionStatus::True),
    ("CertificatesValid", ConditionStatus::False),
    ("BackupReady", ConditionStatus::False),
    ("PlatformReady", ConditionStatus::False),
    ("Spread", ConditionStatus::False),
    ("VolumesLeft", ConditionStatus::True),
    ("BackupsLeft", ConditionStatus::True),
    ("BackupWarning", ConditionStatus::True),
    ("RestoreRecorded", ConditionStatus::False),
    ("ClientsWithinLimits", ConditionStatus::False),
];

/// Conditions that report a problem.
pub fn problems(status: &EtcdClusterStatus) -> impl Iterator<Item = &Condition> {
    status.conditions.iter().filter(|condition| {
        // A new cluster has no backup yet.
        let is_listed = PROBLEMS.contains(&(condition.kind.as_str(), condition.status()));
        (is_listed && condition.reason != "NoneVerified") || condition.reason == "ComparisonFailed"
    })
}

/// The message of such a condition as a sentence of its own.
pub fn problem(condition: &Condition) -> String {
    match condition.kind.as_str() {
        "CertificatesValid" => format!(
            "expired certificates: {}; new connections fail until their issuer renews them",
            condition.message
        ),
        _ => condition.message.clone(),
    }
}
