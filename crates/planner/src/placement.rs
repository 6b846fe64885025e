//! Placement of voters on nodes. A replacement takes the node of the member that it replaces. If that is impossible and it has to share
//! one, a voter of that node is moved, by replacement too, as soon as there is room elsewhere. So is a voter whose volume is bound to a
//! cordoned node.
//!
//! Invariants:
//! - A move is carried out like any replacement. One that only spreads the voters starts only while all are healthy and caught up.
//! - A move that finds no node, or no quota, is abandoned. While a node seems to have room, it is retried after a pause. A single voter on
//!   a cordoned node waits for the quota instead.
//! - A drain evicts pods at once, so evictions of members with such volumes are held in advance. They are allowed once it is known that
//!   a member cannot be moved. A lack of room counts only after [`ROOM_WAIT`].

use crate::prelude::*;
use alloc::collections::BTreeMap;
use core::cmp::Reverse;
use core::time::Duration;

use super::reason::Cause;
use super::state::{ListedMember, Member, Process, Scheduling};
use super::view::ClusterView;
use super::{journal::Journal, migration, safety};

/// Pause after a move that found no node.
const RETRY_INTERVAL: Duration = Duration::from_secs(3600);
/// The same for a cordoned node. A drain may evict the member in the second half of this time.
const CORDON_RETRY_INTERVAL: Duration = Duration::from_secs(600);
/// A new member is given up if its own node is cordoned or the spec is edited, which does not make a drain harmless.
const CORDON_ATTEMPTS: usize = 5;
/// A new member that does not run after this time is given up.
const SCHEDULING_MAX: Duration = Duration::from_secs(300);
/// A rolling upgrade drains the next node as soon as the previous one is back. Its taints are removed a little later.
const ROOM_WAIT: Duration = Duration::from_secs(30);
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

pub(super) fn voters_on(view: &ClusterView<'_>, node: &str) -> usize {
    voters_by_node(view).get(node).map_or(0, Vec::len)
}

/// The number of voters on the usable node that has the fewest.
fn fewest_voters(view: &ClusterView<'_>) -> Option<usize> {
    let nodes = voters_by_node(view);
    let usable = view.state.usable_nodes.iter();
    usable.map(|node| nodes.get(node.as_str()).map_or(0, Vec::len)).min()
}

/// Whether the volume of a member keeps it on a node that has more voters than a usable one.
pub(super) fn is_bound_to_fuller_node(view: &ClusterView<'_>, member: &Member) -> bool {
    member.volume.bound_to_node && fewest_voters(view).is_some_and(|fewest| fewest < voters_on(view, &member.node.name))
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

/// Whether the volume of a member keeps it on a node that is being drained.
pub(super) fn must_leave_node(view: &ClusterView<'_>, member: &Member) -> bool {
    view.spec.repair.leaves_cordoned_nodes
        && member.volume.bound_to_node
        && member.node.scheduling == Scheduling::Cordoned
}

/// A voter that would be better placed on another node.
struct Move<'a> {
    listed: &'a ListedMember,
    member: &'a Member,
    /// Otherwise it shares its node.
    is_cordoned: bool,
}

impl<'a> Move<'a> {
    /// A voter on a cordoned node, else one on the fullest node. The leader comes last.
    fn next(view: &'a ClusterView<'_>) -> Option<Move<'a>> {
        let nodes = voters_by_node(view);
        let (listed, member) = view
            .voters()
            .filter_map(|listed| Some((listed, view.member_for(listed)?)))
            .filter(|(_, member)| !member.node.name.is_empty())
            .min_by_key(|(listed, member)| {
                let leads = view.leader == Some(listed.id);
                let neighbours = nodes.get(member.node.name.as_str()).map_or(0, Vec::len);
                let newest = Reverse(member.volume.created);
                (
                    !must_leave_node(view, member),
                    Reverse(neighbours),
                    leads,
                    newest,
                    &member.name,
                )
            })?;
        let is_cordoned = must_leave_node(view, member);
        Some(Move {
            listed,
            member,
            is_cordoned,
        })
    }

    /// Whether the voters would be spread more evenly with it beside so many others, or as evenly if it has to leave.
    fn may_run_beside(&self, view: &ClusterView<'_>, voters: usize) -> bool {
        voters + usize::from(!self.is_cordoned) < voters_on(view, &self.member.node.name)
    }

    fn has_room(&self, view: &ClusterView<'_>) -> bool {
        fewest_voters(view).is_some_and(|voters| self.may_run_beside(view, voters))
    }

    /// Whether a drain should wait for `new`, although it was added for another reason or has to leave its own node too.
    fn may_succeed(&self, view: &ClusterView<'_>, new: &Member) -> bool {
        let created = new.volume.created;
        let started = view.state.journal.move_started;
        let is_unrelated = started.is_none_or(|started| created.since(started) >= SCHEDULING_MAX);
        (is_unrelated || must_leave_node(view, new)) && view.now.since(created) < SCHEDULING_MAX && self.has_room(view)
    }

    /// Whether it is under way, or may start.
    fn is_on(&self, view: &ClusterView<'_>) -> bool {
        // Its successor is promoted first.
        if view.voters().count() > view.spec.replicas as usize {
            return self.is_cordoned;
        }
        let since_start = view.state.journal.move_started.map(|started| view.now.since(started));
        let is_recent = since_start.is_some_and(|time| time < SCHEDULING_MAX);
        let is_joining = |member: &&Member| match view.listed_for(member) {
            Some(listed) => listed.learner,
            None => member.id().is_none(),
        };
        match view.state.members.iter().find(is_joining) {
            Some(new) if self.is_cordoned && self.may_succeed(view, new) => true,
            Some(new) if !new.node.name.is_empty() => {
                self.may_run_beside(view, voters_on(view, &new.node.name))
                    && (is_recent || matches!(new.process, Process::Running { .. }))
            }
            Some(_) => is_recent && self.has_room(view),
            None => {
                let is_calm = || safety::reason_unsafe_to_disrupt(view, self.member, SETTLED_FOR).is_none();
                let pause = if self.is_cordoned {
                    CORDON_RETRY_INTERVAL
                } else {
                    RETRY_INTERVAL
                };
                (since_start.is_none_or(|time| time >= pause) || has_attempts_left(view))
                    && self.has_room(view)
                    && (self.is_cordoned || is_calm())
            }
        }
    }
}

fn may_move_voters(view: &ClusterView<'_>) -> bool {
    view.spec.repair.automatic
        && view.voters().count() >= view.spec.replicas as usize
        && migration::active(view).is_none()
}

/// Whether a recent move has attempts left. Each that failed has left a retired volume, and a crash of the operator leaves none.
fn has_attempts_left(view: &ClusterView<'_>) -> bool {
    let is_cordoned = Move::next(view).is_some_and(|next| next.is_cordoned);
    let attempts = if is_cordoned { CORDON_ATTEMPTS } else { 1 };
    view.state.journal.move_started.is_some_and(|started| {
        let failed = view.state.retired.iter().filter(|volume| volume.at >= started);
        view.now.since(started) < SCHEDULING_MAX && failed.count() < attempts
    })
}

/// The voter to move to another node now.
pub(super) fn voter_to_move<'a>(view: &'a ClusterView<'_>) -> Option<(&'a ListedMember, Cause)> {
    let next = Move::next(view).filter(|next| may_move_voters(view) && next.is_on(view))?;
    let node = next.member.node.name.clone();
    let cause = if next.is_cordoned {
        Cause::NodeCordoned(node)
    } else {
        Cause::SharesNode(node)
    };
    Some((next.listed, cause))
}

/// Whether no member may be evicted, because it would be replaced first.
pub(super) fn holds_evictions(view: &ClusterView<'_>) -> bool {
    let mut voters = view.voters().filter_map(|listed| view.member_for(listed));
    let would_move = view.spec.repair.leaves_cordoned_nodes
        && may_move_voters(view)
        && !view.spec.paused
        && voters.any(|member| member.volume.bound_to_node);
    if !would_move {
        return false;
    }
    match Move::next(view).filter(|next| next.is_cordoned) {
        Some(next) => {
            let since = view.state.journal.drain_without_room;
            let awaits_room =
                view.quorate && !next.has_room(view) && since.is_none_or(|t| view.now.since(t) < ROOM_WAIT);
            view.denying_members().next().is_none()
                && !view.verification.is_undecided()
                && (next.is_on(view) || awaits_room)
        }
        None => true,
    }
}

/// Records the start of a move, so that it is not repeated at once if it fails.
pub(super) fn note_start(view: &ClusterView<'_>, journal: &mut Journal, cause: Option<&Cause>) {
    if cause.is_some_and(Cause::is_move) && !has_attempts_left(view) {
        journal.move_started = Some(view.now);
    }
}

/// Adjusts how long a move waits for a quota that has refused its new member.
fn note_quota(view: &ClusterView<'_>, journal: &mut Journal, next: &Move<'_>) {
    let refusal = journal.failures.last().filter(|failure| failure.shortage.is_some());
    let (Some(refusal), Some(started)) = (refusal, &mut journal.move_started) else {
        return;
    };
    if !next.is_cordoned {
        // The move is optional, and the cluster is not `Ready` meanwhile.
        *started = view.now.minus(SCHEDULING_MAX).min(*started);
    } else if view.voters().count() == 1 {
        // The eviction of the only voter would be an outage.
        *started = refusal.at.max(*started);
    }
}

/// Records since when a drain has found no room. A lack of room also ends the pause after a failed move, because the next node that has
/// room is worth an attempt.
pub(super) fn note_room(view: &ClusterView<'_>, journal: &mut Journal) {
    let next = Move::next(view);
    let has_room = next.as_ref().is_some_and(|next| next.has_room(view));
    if !has_room {
        journal.move_started = None;
    }
    if let Some(next) = &next {
        note_quota(view, journal, next);
    }
    if !has_room && next.is_some_and(|next| next.is_cordoned && !next.is_on(view)) {
        journal.drain_without_room.get_or_insert(view.now);
    } else {
        journal.drain_without_room = None;
    }
}
