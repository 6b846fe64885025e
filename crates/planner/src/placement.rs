//! Placement of voters on nodes. A replacement takes the node of the member that it replaces. If that is impossible and it has to share
//! one, a voter of that node is moved, by replacement too, as soon as there is room elsewhere.
//!
//! Invariants:
//! - A move starts only while all members are healthy and caught up, and it is carried out like any replacement.
//! - A move that finds no node is abandoned. While a node seems to have room, it is retried after [`RETRY_INTERVAL`] at the earliest.

use crate::prelude::*;
use alloc::collections::BTreeMap;
use core::time::Duration;

use super::reason::Cause;
use super::state::ListedMember;
use super::view::ClusterView;
use super::{journal::Journal, safety};

/// Pause after a move that found no node.
const RETRY_INTERVAL: Duration = Duration::from_secs(3600);
/// A new member that has no node after this time will not get one.
const SCHEDULING_MAX: Duration = Duration::from_secs(300);
/// How long all members must have been healthy before one is moved.
const SETTLED_FOR: Duration = Duration::from_secs(60);

/// Voters by the name of their node, where it is known.
fn voters_by_node<'a>(view: &'a ClusterView<'_>) -> BTreeMap<&'a str, Vec<&'a ListedMember>> {
    let mut nodes: BTreeMap<&str, Vec<&ListedMember>> = BTreeMap::new();
    for listed in view.voters() {
        let node = view.member_for(listed).map_or("", |member| &member.node.name);
        if !node.is_empty() {
            nodes.entry(node).or_default().push(listed);
        }
    }
    nodes
}

/// Nodes whose loss would break the quorum, with the voters there. None for a cluster that tolerates no loss anyway.
pub(super) fn critical_nodes(view: &ClusterView<'_>) -> Vec<String> {
    let voters = view.voters().count();
    voters_by_node(view)
        .iter()
        .filter(|(_, here)| voters > 2 && voters - here.len() < view.quorum())
        .map(|(node, here)| {
            let names: Vec<String> = here.iter().map(|listed| view.name_of(listed.id)).collect();
            format!("{node} runs {}", names.join(", "))
        })
        .collect()
}

/// Whether the nodes would be more evenly used if a voter of the fullest one moved to this one.
fn improves(nodes: &BTreeMap<&str, Vec<&ListedMember>>, target: &str) -> bool {
    let most = nodes.values().map(Vec::len).max().unwrap_or(0);
    nodes.get(target).map_or(0, Vec::len) + 1 < most
}

fn has_room(view: &ClusterView<'_>) -> bool {
    let nodes = voters_by_node(view);
    view.state.usable_nodes.iter().any(|target| improves(&nodes, target))
}

/// Whether a recent move never created its member, as after a crash of the operator. One that failed has left a retired volume.
fn was_interrupted(view: &ClusterView<'_>) -> bool {
    view.state.journal.move_started.is_some_and(|started| {
        view.now.since(started) < SCHEDULING_MAX && view.state.retired.iter().all(|volume| volume.at < started)
    })
}

/// A voter that shares its node although another node has room, or a new member has taken it.
pub(super) fn voter_to_move<'a>(view: &'a ClusterView<'_>) -> Option<(&'a ListedMember, Cause)> {
    let nodes = voters_by_node(view);
    let (node, here) = nodes
        .iter()
        .max_by_key(|(node, here)| (here.len(), core::cmp::Reverse(*node)))?;
    let (listed, member) = here
        .iter()
        .filter_map(|listed| Some((*listed, view.member_for(listed)?)))
        .min_by_key(|(listed, member)| {
            let leads = view.leader == Some(listed.id);
            (leads, core::cmp::Reverse(member.volume.created), &member.name)
        })?;
    let since_start = view.state.journal.move_started.map(|started| view.now.since(started));
    let joining = view
        .state
        .members
        .iter()
        .find(|m| view.listed_for(m).is_none_or(|l| l.learner));
    let moves = match joining {
        Some(new) if !new.node.name.is_empty() => improves(&nodes, &new.node.name),
        Some(_) => since_start.is_some_and(|time| time < SCHEDULING_MAX) && has_room(view),
        None => {
            (since_start.is_none_or(|time| time >= RETRY_INTERVAL) || was_interrupted(view))
                && has_room(view)
                && safety::reason_unsafe_to_disrupt(view, member, SETTLED_FOR).is_none()
        }
    };
    moves.then(|| (listed, Cause::SharesNode((*node).to_owned())))
}

/// Records the start of a move, so that it is not repeated at once if it fails.
pub(super) fn note_start(view: &ClusterView<'_>, journal: &mut Journal, cause: Option<&Cause>) {
    if matches!(cause, Some(Cause::SharesNode(_))) && !was_interrupted(view) {
        journal.move_started = Some(view.now);
    }
}

/// Ends the pause after a failed move once no node has room: the next one that has is worth an attempt.
pub(super) fn end_pause_without_room(view: &ClusterView<'_>, journal: &mut Journal) {
    if journal.move_started.is_some() && !has_room(view) {
        journal.move_started = None;
    }
}
