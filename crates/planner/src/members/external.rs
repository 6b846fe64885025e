//! Care for an external cluster: maintenance through etcd's API, and reports of what its owner has to repair.
//!
//! Invariant: no step needs a process or a volume, whatever the spec says.

use core::time::Duration;

use super::{denied, processes};
use crate::data::{maintenance, verification};
use crate::facts::view::ClusterView;
use crate::prelude::*;
use crate::vocabulary::state::Member;
use crate::{Journal, Next, Reason, Step};

const REQUEUE: Duration = Duration::from_secs(5);

/// The next action for an external cluster.
pub(crate) fn decide(view: &ClusterView<'_>, journal: &mut Journal) -> Next {
    if view.spec.deleting.is_some() {
        return Next::Take {
            step: Step::Release {
                delete_data: false,
                retained: Vec::new(),
            },
            reason: Reason::Deleting,
        };
    }
    None.or_else(|| processes::paused(view))
        .or_else(|| denied::decide(view, journal))
        .or_else(|| unreachable(view, journal))
        .or_else(|| maintenance::while_members_differ(view, journal))
        .or_else(|| verification::wait_for_agreement(view))
        .or_else(|| match maintain(view, journal) {
            // Its owner has to repair it, and maintenance follows.
            Some(
                waiting @ Next::Wait {
                    reason: Reason::OtherUnhealthy { .. },
                    ..
                },
            ) => unhealthy(view).or(Some(waiting)),
            decided => decided.or_else(|| unhealthy(view)),
        })
        .unwrap_or(Next::Settled)
}

/// A leader transfer does not wait for maintenance that has no step.
fn maintain(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    let results = [
        maintenance::decide(view, journal),
        maintenance::requested_leader(view, journal),
    ];
    results.into_iter().flatten().min_by_key(|next| {
        let is_between_members = matches!(next.reason(), Some(Reason::Settle | Reason::SettlingDown { .. }));
        !next.is_due(view) && !is_between_members
    })
}

/// Reports what only the owner can repair: members of different clusters, even with a quorum, or a lost quorum.
fn unreachable(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    let mut found: Vec<(String, crate::ClusterId)> = Vec::new();
    for (name, report) in view
        .state
        .members
        .iter()
        .filter_map(|m| Some((&m.name, m.report.as_ref()?)))
    {
        if found.iter().all(|(_, known)| *known != report.cluster_id) {
            found.push((name.clone(), report.cluster_id));
        }
    }
    if found.len() > 1 {
        let reason = Reason::SplitBrain { found, expected: None };
        return Some(Next::Blocked { reason });
    }

    if view.quorate {
        return None;
    }

    let members = view.state.members.iter().filter(|m| !m.healthy());
    let mut details: Vec<String> = members.map(|m| format!("{}: {}", m.name, m.health.message)).collect();
    details.extend(view.state.problems.iter().cloned());
    let reason = Reason::ExternalUnreachable { details };
    // An election or a short outage needs no action from the owner.
    let lost_for = journal.quorum_lost_since.map(|since| view.now.since(since));
    Some(if lost_for.is_some_and(|time| time < view.spec.repair.after) {
        Next::Wait {
            reason,
            requeue_after: REQUEUE,
        }
    } else {
        Next::Blocked { reason }
    })
}

/// Reports a member that its owner has to repair.
fn unhealthy(view: &ClusterView<'_>) -> Option<Next> {
    let listed = view.list.iter().filter_map(|listed| view.member_for(listed));
    let member: &Member = listed.filter(|m| !m.healthy()).max_by_key(|m| m.health_for(view.now))?;
    let reason = Reason::RepairElsewhere {
        member: member.name.clone(),
        detail: member.health.message.clone(),
    };
    Some(if member.health_for(view.now) < view.spec.repair.after {
        Next::Wait {
            reason,
            requeue_after: REQUEUE,
        }
    } else {
        Next::Blocked { reason }
    })
}
