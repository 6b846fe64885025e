//! Tells members that the operator cannot reach from members that are down. Pure.
//!
//! A member's readiness probe makes a linearizable read, so a pod that stays ready belongs to a cluster with quorum.

use crate::planner::Timestamp;
use crate::planner::state::{Member, NodeState, Process, Rejected};
use std::time::Duration;

/// The readiness probe of a member that hangs has failed after this long.
const PROBE_TIME: Duration = Duration::from_secs(20);

/// Marks the members whose pods are ready if these are a majority, and no member responds.
pub(super) fn mark_blocked_connections(members: &mut [Member], now: Timestamp) {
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
    fn only_a_majority_that_stays_ready_is_blocked() {
        assert_eq!(
            [marked(3, 60), marked(2, 60), marked(1, 60), marked(3, 5)],
            [3, 2, 0, 0]
        );
    }
}
