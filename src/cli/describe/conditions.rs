//! Describes a cluster's status in the same way for every view.

use crate::api::EtcdCluster;
use crate::api::quantity::Quantity;
use crate::api::status::{ClusterPhase, Condition, ConditionReason, ConditionType, EtcdClusterStatus};
use crate::planner::reason::{Occasion, approval_reason};
pub use crate::planner::status::problem::describe as problem;

/// The problems in their order. Of several conditions with one message, only the first is returned.
pub fn problems(status: &EtcdClusterStatus) -> impl Iterator<Item = &Condition> {
    let mut seen: Vec<String> = Vec::new();
    status.problems().filter(move |condition| {
        let text = problem(*condition);
        let is_new = !seen.contains(&text);
        seen.push(text);
        is_new
    })
}

/// Whether the plan states a problem as the reason for a wait.
fn is_in_plan(status: &EtcdClusterStatus, condition: &Condition) -> bool {
    let plan = status
        .plan
        .as_ref()
        .map(|plan| plan.blocked_by.as_ref().unwrap_or(&plan.next_action));
    let text = problem(condition);
    plan.is_some_and(|plan| plan.ends_with(&text))
        || stalled_restore(status).is_some_and(|stall| stall.message.contains(&text))
}

/// The problems that the plan states, for a view that does not show the plan.
pub fn problems_of_plan(status: &EtcdClusterStatus) -> impl Iterator<Item = &Condition> {
    problems(status).filter(move |condition| is_in_plan(status, condition))
}

/// The problems that the plan does not state.
pub fn problems_beside_plan(status: &EtcdClusterStatus) -> impl Iterator<Item = &Condition> {
    problems(status).filter(move |condition| !is_in_plan(status, condition))
}

/// The condition `Stalled`, if the operator keeps retrying a recovery or a bootstrap. It takes the place of the plan.
pub fn stalled_restore(status: &EtcdClusterStatus) -> Option<&Condition> {
    let is_recovering = status.recovery.as_ref().is_some_and(|recovery| recovery.acting);
    let is_restoring = is_recovering || status.phase() == Some(ClusterPhase::Bootstrapping);
    let is_retrying = status.plan.as_ref().is_some_and(|plan| plan.blocked_by.is_none());
    let stalled = status.condition(ConditionType::Stalled).filter(|found| found.is_true());
    // The condition also reports an edit that has failed, whatever the operator does meanwhile.
    let of_edits = [ConditionReason::SpecRefused, ConditionReason::UpdateFailed];
    stalled.filter(|found| is_restoring && is_retrying && of_edits.iter().all(|reason| found.reason != *reason))
}

/// Why a plan to restore data waits for an approval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Approval<'a> {
    QuorumLoss,
    /// The user has requested an in-place restore.
    Rollback,
    /// A new cluster is to get its first data.
    Bootstrap {
        reason: &'a str,
    },
}

/// `None` unless a plan waits for an approval.
pub fn pending_approval(status: &EtcdClusterStatus) -> Option<Approval<'_>> {
    status.recovery.as_ref().filter(|recovery| !recovery.acting)?;
    let message = status.plan.as_ref().and_then(|plan| plan.blocked_by.as_deref());
    let message = message.unwrap_or_default();
    let is = |occasion: Occasion| message.starts_with(&occasion.to_string());
    Some(if is(Occasion::Bootstrap) {
        let reason = approval_reason(message);
        Approval::Bootstrap { reason }
    } else if is(Occasion::QuorumLoss) || status.phase() == Some(ClusterPhase::QuorumLost) {
        Approval::QuorumLoss
    } else {
        Approval::Rollback
    })
}

/// What may be no problem: a change that will become one for clients, an edit that is not in effect, and certificates
/// that clients with their own accounts do not need.
pub fn notices(status: &EtcdClusterStatus) -> impl Iterator<Item = &Condition> {
    let reasons = [
        ConditionReason::ChangeIsScheduled,
        ConditionReason::EditNotInEffect,
        ConditionReason::CertificatesRefused,
    ];
    let is_listed = |notice: &Condition| status.problems().any(|problem| problem.message == notice.message);
    let all = status.conditions.iter();
    all.filter(move |found| reasons.iter().any(|reason| found.reason == *reason) && !is_listed(found))
}

/// The notices that the plan does not state as the reason for a wait.
pub fn notices_beside_plan(status: &EtcdClusterStatus) -> impl Iterator<Item = &Condition> {
    notices(status).filter(|notice| {
        !status
            .plan
            .as_ref()
            .is_some_and(|plan| plan.next_action.ends_with(&notice.message))
    })
}

/// The quota of the spec, unless the members may have another one.
pub fn effective_quota(object: &EtcdCluster, status: &EtcdClusterStatus) -> Option<Quantity> {
    let quota = object.spec.quota();
    let used = u128::from(status.db_size.unwrap_or(0).unsigned_abs());
    let percent = (used * 100).checked_div(quota.bytes().ok()?.into())?;
    let is_consistent = percent == u128::from(status.quota_percent.unwrap_or(0).unsigned_abs());
    let is_changing = status
        .condition(ConditionType::Upgrading)
        .is_some_and(Condition::is_true);
    (object.spec.external.is_none() && is_consistent && !is_changing).then_some(quota)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn listed(conditions: &[[&str; 3]]) -> Vec<String> {
        let condition = |[kind, status, message]: &[&str; 3]| {
            json!({
                "type": kind, "status": status, "reason": "R", "message": message, "lastTransitionTime": ""
            })
        };
        let conditions: Vec<_> = conditions.iter().map(condition).collect();
        let status: EtcdClusterStatus = serde_json::from_value(json!({ "conditions": conditions })).unwrap();
        problems(&status).map(problem).collect()
    }

    #[test]
    fn an_outage_comes_first_and_a_start_is_no_problem() {
        let unavailable = ["Available", "False", "no quorum"];
        let conditions = [
            ["Spread", "False", "one zone"],
            ["Degraded", "True", "no quorum"],
            unavailable,
        ];
        assert_eq!(listed(&conditions), ["no quorum", "one zone"]);
        assert!(listed(&[unavailable, ["Started", "False", ""]]).is_empty());
    }

    #[test]
    fn failed_edit_does_not_stall_a_recovery() {
        let is_stalled = |reason: &str| {
            let status = json!({
                "recovery": {"hash": "h", "plan": "p", "lossBound": "", "acting": true},
                "plan": {"nextAction": "start db-a"},
                "conditions": [{"type": "Stalled", "status": "True", "reason": reason, "lastTransitionTime": ""}],
            });
            stalled_restore(&serde_json::from_value(status).unwrap()).is_some()
        };
        assert!(is_stalled("ProgressDeadlineExceeded") && !is_stalled("UpdateFailed"));
    }

    #[test]
    fn approval_has_the_occasion_that_the_planner_gave() {
        let reason = "of the other site";
        for (occasion, expected) in [
            (Occasion::Bootstrap, Approval::Bootstrap { reason }),
            (Occasion::QuorumLoss, Approval::QuorumLoss),
            (Occasion::Rollback, Approval::Rollback),
        ] {
            let blocked = crate::planner::Reason::RecoveryRequired {
                hash: "h".into(),
                plan: "p".into(),
                loss_bound: String::new(),
                approval_reason: reason.into(),
                occasion,
                backup: None,
            };
            // This phase does not show the occasion.
            let status = json!({
                "phase": "Refused",
                "recovery": {"hash": "h", "plan": "p", "lossBound": ""},
                "plan": {"nextAction": "nothing", "blockedBy": blocked.to_string()},
            });
            let status = serde_json::from_value(status).unwrap();
            assert_eq!(pending_approval(&status), Some(expected));
        }
    }

    #[test]
    fn requested_quota_is_not_shown_beside_the_share_of_another() {
        let object = EtcdCluster::new("db", serde_yaml::from_str("options: {quotaBackendBytes: 1Gi}").unwrap());
        let status = |percent| serde_json::from_value(json!({"dbSize": 16 << 20, "quotaPercent": percent})).unwrap();
        assert!(effective_quota(&object, &status(1)).is_some());
        assert!(effective_quota(&object, &status(100)).is_none());
    }
}
