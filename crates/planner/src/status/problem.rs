//! The most urgent problem of a cluster, in one line for `kubectl get`.

use super::Condition;
use super::values::ConditionStatus::{self, False, True, Unknown};
use crate::cause::abridge;
use crate::prelude::*;
use crate::status::values::{ConditionReason, ConditionType};

const LENGTH_MAX: usize = 120;

/// The conditions that show a problem if they have this status, the most urgent one first.
const PROBLEMS: [(ConditionType, ConditionStatus); 17] = [
    (ConditionType::Stalled, True),
    (ConditionType::VolumeGone, True),
    (ConditionType::Degraded, True),
    (ConditionType::Available, Unknown),
    (ConditionType::DiskFull, True),
    (ConditionType::AlarmsClear, False),
    (ConditionType::DataVerified, False),
    (ConditionType::CertificatesValid, False),
    (ConditionType::DrainWaiting, True),
    (ConditionType::PlatformReady, False),
    (ConditionType::StorageReady, False),
    (ConditionType::BackupReady, False),
    (ConditionType::UpdateHalted, True),
    (ConditionType::BackupWarning, True),
    (ConditionType::OldQuorumKept, False),
    (ConditionType::Spread, False),
    (ConditionType::ClientsWithinLimits, False),
];

/// `failure` is the error of a step that is being retried. It is a problem before the deadline has passed.
pub(super) fn summarize(conditions: &[Condition], failure: Option<&str>) -> Option<String> {
    let find = |(kind, status): &(ConditionType, ConditionStatus)| {
        let mut all = conditions.iter();
        all.find(|condition| condition.kind == *kind && condition.status == *status)
    };
    let text = match failure {
        Some(error) => format!("StepFailed: {error}"),
        None => {
            // `Available` is also false while a cluster starts or hibernates.
            let unreachable = conditions.iter().find(|condition| {
                condition.kind == ConditionType::Available && condition.reason == ConditionReason::NotInService
            });
            let (stalled, others) = PROBLEMS.split_first()?;
            let condition = find(stalled).or(unreachable).or_else(|| others.iter().find_map(find))?;
            format!("{}: {}", condition.reason, condition.message)
        }
    };
    Some(abridge(text.lines().next().unwrap_or_default(), LENGTH_MAX))
}
