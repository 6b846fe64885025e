//! Selects and describes the conditions that report a problem.

use crate::api::status::ConditionReason;
use crate::api::status::ConditionType;
use crate::api::status::{Condition, ConditionStatus, EtcdClusterStatus};

/// Conditions that describe a problem of a cluster that works, if they have the opposite of their normal status.
const PROBLEMS: [ConditionType; 17] = [
    ConditionType::AlarmsClear,
    ConditionType::OldQuorumKept,
    ConditionType::UpdateHalted,
    ConditionType::DataVerified,
    ConditionType::MembersCrashed,
    ConditionType::StorageReady,
    ConditionType::DiskFull,
    ConditionType::CertificatesValid,
    ConditionType::BackupReady,
    ConditionType::PlatformReady,
    ConditionType::DrainWaiting,
    ConditionType::Spread,
    ConditionType::VolumesLeft,
    ConditionType::BackupsLeft,
    ConditionType::BackupWarning,
    ConditionType::RestoreRecorded,
    ConditionType::ClientsWithinLimits,
];

/// Conditions that report a problem.
pub fn problems(status: &EtcdClusterStatus) -> impl Iterator<Item = &Condition> {
    status.conditions.iter().filter(|condition| {
        let is_abnormal =
            |kind: &ConditionType| ![kind.normal_status(), ConditionStatus::Unknown].contains(&condition.status());
        let is_listed = PROBLEMS.iter().any(|kind| condition.kind == *kind && is_abnormal(kind));
        // A new cluster has no backup yet.
        (is_listed && condition.reason != ConditionReason::NoneVerified)
            || condition.reason == ConditionReason::ComparisonFailed
    })
}

/// The message of such a condition as a sentence of its own.
pub fn problem(condition: &Condition) -> String {
    match condition.kind() {
        Some(ConditionType::CertificatesValid) => format!(
            "expired certificates: {}; new connections fail until their issuer renews them",
            condition.message
        ),
        Some(ConditionType::AlarmsClear) => format!("alarm {}: writes are refused", condition.message),
        _ => condition.message.clone(),
    }
}
