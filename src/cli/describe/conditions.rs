//! Selects and describes the conditions that report a problem.

use crate::api::status::{Condition, EtcdClusterStatus};

/// Conditions that describe a problem of a cluster that works, by the status that they have then.
const PROBLEMS: [(&str, &str); 13] = [
    ("OldQuorumKept", "False"),
    ("UpdateHalted", "True"),
    ("DataVerified", "False"),
    ("MembersCrashed", "True"),
    ("StorageReady", "False"),
    ("DiskFull", "True"),
    ("CertificatesValid", "False"),
    ("BackupReady", "False"),
    ("PlatformReady", "False"),
    ("Spread", "False"),
    ("VolumesLeft", "True"),
    ("BackupsLeft", "True"),
    ("ClientsWithinLimits", "False"),
];

/// Conditions that report a problem.
pub fn problems(status: &EtcdClusterStatus) -> impl Iterator<Item = &Condition> {
    status.conditions.iter().filter(|condition| {
        // A new cluster has no backup yet.
        let is_listed = PROBLEMS.contains(&(condition.kind.as_str(), condition.status.as_str()));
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
