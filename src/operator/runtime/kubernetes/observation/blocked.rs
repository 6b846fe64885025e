//! Distinguishes members whose connections are blocked from members that are down. Pure.
//!
//! A member's readiness probe makes a linearizable read, so a pod that stays ready belongs to a cluster with quorum.

use crate::operator::reconciler::exit_log;
use crate::planner::Timestamp;
use crate::planner::state::{Data, Member, NodeState, Process, Rejected};
use std::time::Duration;

/// The readiness probe of a member that hangs has failed after this long.
const PROBE_TIME: Duration = Duration::from_secs(20);

/// Marks the members whose pods are ready if these are a majority, and no member responds.
pub(crate) fn mark_blocked_connections(members: &mut [Member], now: Timestamp) {
    let serves = |member: &Member| {
        member.in_service
            && matches!(member.process, Process::Running { .. })
            && member.node.state == NodeState::Ready
            && member.health_for(now) >= PROBE_TIME
    };
    let responds = |member: &Member| member.report.is_some() || member.access_denied.is_some();
    if members.iter().any(responds) || members.iter().filter(|member| serves(member)).count() <= members.len() / 2 {
        return;
    }
    for member in members.iter_mut().filter(|member| serves(member)) {
        member.access_denied = Some(Rejected::Connection);
    }
}

/// Running members that reach each other have a leader well before this.
const ELECTION_TIME: Duration = Duration::from_secs(60);

const REMEDY: &str = "If the namespace denies egress, set spec.networkPolicy.egress.enabled: see docs/network.md";

/// The problem to report if enough members for a quorum have been running, and none of them has a leader.
pub(crate) fn isolated_members(members: &[Member], now: Timestamp) -> Option<String> {
    let has_leader = |member: &Member| member.report.as_ref().is_some_and(|report| report.leader.is_some());
    if members
        .iter()
        .any(|member| has_leader(member) || member.access_denied.is_some())
    {
        return None;
    }
    let waits = |member: &&Member| {
        matches!(member.process, Process::Running { since } if now.since(since) >= ELECTION_TIME)
            && member.external_url.is_none()
            && member.node.state == NodeState::Ready
            && member.health_for(now) >= ELECTION_TIME
    };
    let count = members.iter().filter(waits).count();
    (count > 1 && count > members.len() / 2).then(|| {
        format!("{count} members are running without a leader, so they may not reach DNS or each other. {REMEDY}")
    })
}

/// The problem to report if a new member keeps exiting because no peer responds, although the operator reaches one.
pub(crate) fn isolated_joiner(members: &[Member]) -> Option<String> {
    let finds_no_peer = |member: &&Member| {
        matches!(member.data, Data::Fresh | Data::Unknown)
            && matches!(
                &member.process,
                Process::Exited { restarts: 1.., message, .. } if exit_log::reached_no_peer(message)
            )
    };
    let joiner = members.iter().find(finds_no_peer)?;
    let problem = || format!("{} does not reach DNS or the other members. {REMEDY}", joiner.name);
    members.iter().any(Member::healthy).then(problem)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::planner::state::Origin;

    /// How many of three silent members are marked after `seconds`, if `ready` pods are ready.
    fn marked(ready: usize, seconds: u64) -> usize {
        let member = |number| Member {
            in_service: number < ready,
            process: Process::Running { since: Timestamp(0) },
            ..Member::new("m", "", "", Origin::Joiner, Timestamp(0))
        };
        let mut members = [0, 1, 2].map(member);
        mark_blocked_connections(&mut members, Timestamp::from_seconds(seconds));
        members.iter().filter(|member| member.access_denied.is_some()).count()
    }

    #[test]
    fn joiner_is_isolated_only_beside_a_healthy_member() {
        let mut members = vec![Member::new("m", "", "", Origin::Joiner, Timestamp(0)); 2];
        members[0].process = Process::Exited {
            at: Timestamp(0),
            restarts: 2,
            message: "cannot fetch cluster info from peer urls: timed out".into(),
            restarts_automatically: true,
            was_killed: false,
        };
        assert_eq!(isolated_joiner(&members), None);
        members[1].process = Process::Running { since: Timestamp(0) };
        members[1].health.status = crate::planner::state::HealthStatus::Healthy;
        assert!(isolated_joiner(&members).unwrap().ends_with("docs/network.md"));
    }

    #[test]
    fn only_a_majority_that_keeps_running_without_a_leader_is_isolated() {
        let is_isolated = |(running, size, seconds)| {
            let mut members = vec![Member::new("m", "", "", Origin::Joiner, Timestamp(0)); size];
            for member in members.iter_mut().take(running) {
                member.process = Process::Running { since: Timestamp(0) };
            }
            isolated_members(&members, Timestamp::from_seconds(seconds)).is_some()
        };
        assert_eq!([(3, 3, 60), (2, 3, 60)].map(is_isolated), [true; 2]);
        assert_eq!([(3, 3, 30), (2, 5, 60), (1, 1, 60)].map(is_isolated), [false; 3]);
    }

    #[test]
    fn only_a_majority_that_stays_ready_is_blocked() {
        assert_eq!(
            [marked(3, 60), marked(2, 60), marked(1, 60), marked(3, 5)],
            [3, 2, 0, 0]
        );
    }
}
