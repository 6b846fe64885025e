//! The most urgent problem of a cluster, in one line for `kubectl get`.

use super::values::ConditionStatus::{self, False, True, Unknown};
use super::{BACKUP_WARNING, Condition, DATA_VERIFIED, UPDATE_HALTED};
use crate::cause::abridge;
use crate::prelude::*;

const LENGTH_MAX: usize = 120;

/// The conditions that show a problem if they have this status, the most urgent one first.
const PROBLEMS: [(&str, ConditionStatus); 16] = [
    ("Stalled", True),
    ("VolumeGone", True),
    ("Degraded", True),
    ("Available", Unknown),
    ("DiskFull", True),
    ("AlarmsClear", False),
    (DATA_VERIFIED, False),
    ("CertificatesValid", False),
    ("PlatformReady", False),
    ("StorageReady", False),
    ("BackupReady", False),
    (UPDATE_HALTED, True),
    (BACKUP_WARNING, True),
    ("OldQuorumKept", False),
    ("Spread", False),
    ("ClientsWithinLimits", False),
];

/// `failure` is the error of a step that is being retried. It is a problem before the deadline has passed.
pub(super) fn summarize(conditions: &[Condition], failure: Option<&str>) -> Option<String> {
    let find = |(kind, status): &(&str, ConditionStatus)| {
        let mut all = conditions.iter();
        all.find(|condition| condition.kind == *kind && condition.status == *status)
    };
    let text = match failure {
        Some(error) => format!("StepFailed: {error}"),
        None => {
            let condition = PROBLEMS.iter().find_map(find)?;
            format!("{}: {}", condition.reason, condition.message)
        }
    };
    Some(abridge(text.lines().next().unwrap_or_default(), LENGTH_MAX))
}
