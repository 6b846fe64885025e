//! `replicas: 0`: no process runs, and all data stays. Nothing replaces a lost volume meanwhile, so each is reported.

use super::processes;
use crate::prelude::*;
use crate::vocabulary::state::{ListedMember, Member, NodeState};
use crate::{ClusterView, Next, Reason};

pub(crate) fn decide(view: &ClusterView<'_>) -> Option<Next> {
    if view.spec.replicas > 0 {
        return None;
    }

    // A deleted volume exists only until its pod stops.
    let voters = view.voters().count();
    let last_users = view
        .voter_members()
        .filter(|member| member.volume.deleted && member.may_run());
    let members: Vec<String> = last_users.map(|member| member.name.clone()).collect();
    if !members.is_empty() && voters - members.len() < view.quorum() {
        let reason = Reason::VolumeDeleted { members };
        return Some(Next::blocked(reason));
    }

    let losses = losses(view);
    let stopped = if losses.is_empty() {
        Next::Settled
    } else {
        Next::blocked(Reason::HibernatedDataLost { losses, voters })
    };
    Some(processes::stop_next(view, Reason::Hibernating).unwrap_or(stopped))
}

/// Describes each voter whose data is lost or out of reach.
pub(crate) fn losses(view: &ClusterView<'_>) -> Vec<String> {
    let doubt = |member: &Member| match member.node.state {
        _ if member.volume.is_marked_for_deletion() => Some(format!("{}: its volume is being deleted", member.name)),
        NodeState::NotReady(since)
            if member.volume.is_bound_to_node() && view.now.since(since) >= view.spec.repair.after =>
        {
            Some(format!(
                "{}: node {} with its volume is not ready since {since}",
                member.name, member.node.name
            ))
        }
        _ => None,
    };
    let describe = |listed: &ListedMember| view.proof_of_loss(listed).or_else(|| doubt(view.member_for(listed)?));
    view.voters().filter_map(describe).collect()
}
