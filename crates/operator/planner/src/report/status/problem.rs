//! The problems of a cluster, in the order of their urgency.
//!
//! Invariant: `kubectl get`, the command line, the status page and the metrics all take their problems from [`select`].

use crate::prelude::*;
use crate::vocabulary::values::ConditionStatus::{False, True, Unknown};
use crate::vocabulary::values::{ConditionReason, ConditionStatus, ConditionType};

/// A condition, whether it was just planned or read from an object.
pub trait Reported {
    fn is(&self, kind: ConditionType, status: ConditionStatus) -> bool;
    fn has_reason(&self, reason: ConditionReason) -> bool;
    fn message(&self) -> &str;
}

/// Conditions that are problems if they have this status, and this reason if one is given.
const PROBLEMS: &[(ConditionType, ConditionStatus, Option<ConditionReason>)] = &[
    (ConditionType::Available, False, None),
    (ConditionType::Available, Unknown, None),
    (ConditionType::Stalled, True, None),
    (ConditionType::DiskFull, True, None),
    (ConditionType::AlarmsClear, False, None),
    (ConditionType::DataVerified, False, None),
    (ConditionType::Progressing, True, Some(ConditionReason::StepFailed)),
    (ConditionType::VolumeGone, True, None),
    (ConditionType::Degraded, True, None),
    (ConditionType::CertificatesValid, False, None),
    (ConditionType::CredentialsRevoked, False, None),
    (ConditionType::AuthenticationEnabled, False, None),
    (
        ConditionType::SpecApplied,
        False,
        Some(ConditionReason::AdmitsOtherClients),
    ),
    (ConditionType::DrainWaiting, True, None),
    (ConditionType::PlatformReady, False, None),
    (ConditionType::StorageReady, False, None),
    (ConditionType::MembersWell, False, None),
    (ConditionType::BackupReady, False, None),
    (
        ConditionType::CertificatesValid,
        True,
        Some(ConditionReason::ExpiresSoon),
    ),
    (ConditionType::BackupsLeft, True, None),
    (ConditionType::VolumesLeft, True, None),
    (ConditionType::RestoreRecorded, False, None),
    (ConditionType::UpdateHalted, True, None),
    (ConditionType::BackupWarning, True, None),
    (ConditionType::OldQuorumKept, False, None),
    (ConditionType::VolumesProtected, False, None),
    (ConditionType::Spread, False, None),
    (ConditionType::ClientsWithinLimits, False, None),
    (
        ConditionType::DataVerified,
        Unknown,
        Some(ConditionReason::ComparisonFailed),
    ),
    (ConditionType::MembersCrashed, True, None),
    (
        ConditionType::ClientsMustReload,
        True,
        Some(ConditionReason::ChangeIsNear),
    ),
];

/// The conditions that report a problem, the most urgent one first.
pub fn select<C: Reported>(conditions: &[C]) -> impl Iterator<Item = &C> {
    let should_serve = !conditions
        .iter()
        .any(|condition| condition.is(ConditionType::Started, False));
    // The members of a deleted cluster are taken out of service on purpose.
    let is_deleting = conditions.iter().any(|condition| {
        condition.is(ConditionType::Started, False) && condition.has_reason(ConditionReason::Deleting)
    });
    let is_expected = move |condition: &C| {
        let is_stopped = condition.is(ConditionType::Available, False)
            && (!should_serve || condition.has_reason(ConditionReason::Hibernating))
            && (is_deleting || !condition.has_reason(ConditionReason::NotInService));
        // A new cluster has no backup yet.
        is_stopped || condition.has_reason(ConditionReason::NoneVerified)
    };
    PROBLEMS.iter().filter_map(move |&(kind, status, reason)| {
        let found = conditions.iter().find(|condition| condition.is(kind, status))?;
        (reason.is_none_or(|reason| found.has_reason(reason)) && !is_expected(found)).then_some(found)
    })
}

/// The message of a problem as a sentence that needs no context.
pub fn describe(problem: &impl Reported) -> String {
    let message = problem.message();
    if problem.is(ConditionType::AlarmsClear, False) {
        format!("alarm {message}: writes are refused")
    } else if problem.is(ConditionType::VolumeGone, True) {
        format!("deleted volumes: {message}")
    } else if message.is_empty() && problem.is(ConditionType::Available, False) {
        "the cluster does not serve".to_owned()
    } else {
        message.to_owned()
    }
}

impl Reported for super::Condition {
    fn is(&self, kind: ConditionType, status: ConditionStatus) -> bool {
        self.kind == kind && self.status == status
    }

    fn has_reason(&self, reason: ConditionReason) -> bool {
        self.reason == reason
    }

    fn message(&self) -> &str {
        &self.message
    }
}

/// The most urgent problem, in one line for `kubectl get`.
pub(super) fn summarize(conditions: &[super::Condition]) -> Option<String> {
    let first = select(conditions).next()?;
    Some(format!(
        "{}: {}",
        first.reason,
        crate::cause::truncate(&describe(first))
    ))
}
