//! Describes a lost quorum: who is missing, and how long the operator waits for them.

use crate::api::etcd_cluster::EtcdClusterSpec;
use crate::api::schedule::{parse_rfc3339, rfc3339};
use crate::api::status::{ClusterPhase, ConditionType, EtcdClusterStatus, MemberStatus};
use crate::planner::Timestamp;

pub const HOW_TO_BRING_BACK: &str = "to bring members back, check their nodes, disks and network, and restart those that \
    hang. Their peers log \"cannot reach a peer\" with the error. Once a majority is back, nothing is lost. A member with \
    damaged data cannot come back";

/// Whether the quorum is lost, and no recovery has started.
pub fn is_waiting(status: &EtcdClusterStatus) -> bool {
    status.phase() == Some(ClusterPhase::QuorumLost) && status.recovery.as_ref().is_none_or(|plan| !plan.acting)
}

/// The voters that do not respond, apart from those whose data the recovery plan uses.
pub fn missing_members(status: &EtcdClusterStatus) -> impl Iterator<Item = &MemberStatus> {
    let action = status.recovery.as_ref().map_or("", |plan| plan.action());
    let is_used = move |name: &str| action.split([' ', ',', ';']).any(|word| word == name);
    let members = status.members.iter();
    members.filter(move |member| member.is_missing() && !is_used(&member.name))
}

pub fn name_and_node(member: &MemberStatus) -> String {
    match &member.node {
        Some(node) => format!("{} on node {node}", member.name),
        None => member.name.clone(),
    }
}

/// Until when the operator may wait without a plan. `None` once it has a plan, is blocked, or that time has passed.
pub fn deadline(status: &EtcdClusterStatus, spec: Option<&EtcdClusterSpec>, now: Timestamp) -> Option<String> {
    let is_blocked = status.plan.as_ref().is_some_and(|plan| plan.blocked_by.is_some());
    let spec = spec.filter(|spec| spec.external.is_none())?;
    if !is_waiting(status) || status.recovery.is_some() || is_blocked {
        return None;
    }

    let lost = status.condition(ConditionType::Available)?;
    let end = parse_rfc3339(&lost.last_transition_time)?.plus(spec.repair.after.get().ok()?);
    (end > now).then(|| {
        format!(
            "the operator waits for the members until {} at most (spec.repair.after). Then it has a recovery plan, or \
             says what is left to do",
            rfc3339(end)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::planner::status::AWAITS_QUORUM;
    use serde_json::json;

    fn lost() -> EtcdClusterStatus {
        let member = |name: &str, version: Option<&str>, message: &str| {
            json!({
                "name": name, "role": "Voter", "health": "Unknown", "healthSince": "", "observedAt": "",
                "version": version, "message": message
            })
        };
        let status = json!({
            "phase": "QuorumLost",
            "members": [
                member("responds", Some("3.7.0"), "it has no leader"),
                member("restarted", None, AWAITS_QUORUM),
                member("db-1", None, "not running"),
                member("db-10", None, "not running"),
            ],
            "conditions": [
                {"type": "Available", "status": "False", "reason": "R", "lastTransitionTime": "2027-01-01T10:00:00Z"}
            ],
        });
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn survivors_are_not_missing() {
        let names = |status: &EtcdClusterStatus| Vec::from_iter(missing_members(status).map(name_and_node));
        let mut status = lost();
        assert_eq!(names(&status), ["db-1", "db-10"]);

        let plan = "continue with db-10, then replace the others; evidence: db-1: unreachable";
        status.recovery = serde_json::from_value(json!({"hash": "h", "plan": plan, "lossBound": ""})).unwrap();
        assert_eq!(names(&status), ["db-1"]);
    }

    #[test]
    fn a_deadline_in_the_past_is_not_promised() {
        let spec = EtcdClusterSpec::default();
        let at = |time| deadline(&lost(), Some(&spec), parse_rfc3339(time).unwrap());
        assert!(at("2027-01-01T10:01:00Z").unwrap().contains("2027-01-01T10:05:00Z"));
        assert_eq!(at("2027-01-01T10:06:00Z"), None);
    }
}
