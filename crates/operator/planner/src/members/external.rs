//! Reports what the owner of an external cluster has to repair.

use core::time::Duration;

use crate::prelude::*;
use crate::vocabulary::state::Member;
use crate::{ClusterView, Journal, Next, Reason};

const REQUEUE: Duration = Duration::from_secs(5);

/// Reports what only the owner can repair: members of different clusters, even with a quorum, or a lost quorum.
pub(crate) fn unreachable(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    let mut found: Vec<(String, crate::ClusterId)> = Vec::new();
    for (member, report) in view.members_with_reports() {
        if found.iter().all(|(_, known)| *known != report.cluster_id) {
            found.push((member.name.clone(), report.cluster_id));
        }
    }
    if found.len() > 1 {
        let reason = Reason::SplitBrain { found, expected: None };
        return Some(Next::blocked(reason));
    }

    if view.quorate {
        return None;
    }

    let members = view.members().filter(|m| !m.healthy());
    let mut details: Vec<String> = members.map(|m| format!("{}: {}", m.name, m.health.message)).collect();
    details.extend(view.state.problems.iter().cloned());
    let reason = Reason::ExternalUnreachable { details };
    // An election or a short outage needs no action from the owner.
    let lost_for = journal.quorum_lost_since.map(|since| view.now.since(since));
    Some(if lost_for.is_some_and(|time| time < view.spec.repair.after) {
        Next::wait(reason, REQUEUE)
    } else {
        Next::blocked(reason)
    })
}

/// Reports a member that its owner has to repair.
pub(crate) fn unhealthy(view: &ClusterView<'_>) -> Option<Next> {
    let listed = view.list.iter().filter_map(|listed| view.member_for(listed));
    let member: &Member = listed.filter(|m| !m.healthy()).max_by_key(|m| m.health_for(view.now))?;
    let reason = Reason::RepairElsewhere {
        member: member.name.clone(),
        detail: member.health.message.clone(),
    };
    Some(if member.health_for(view.now) < view.spec.repair.after {
        Next::wait(reason, REQUEUE)
    } else {
        Next::blocked(reason)
    })
}
