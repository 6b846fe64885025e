//! Decides which evictions the PodDisruptionBudget allows, and reports a drain that has to wait.
//!
//! Invariants:
//! - No eviction breaks the quorum of several voters.
//! - An eviction may destroy a node-local volume, so it requires a quorum of other ready members, whether the evicted
//!   one is ready or not. Every budget ensures that by itself, so it also holds while the operator is down.
//! - A drain evicts at once, so members on such volumes are held in advance, until they are replaced or cannot be.
//! - A drain ends when the pods that it has found are gone, so a recovery keeps the pods of survivors on such volumes.
//! - `repair.onCordon: Keep` states that nodes keep their disks. Only the first rule applies then.

use core::time::Duration;
use mutant::Bug;

use super::replacement;
use crate::prelude::*;
use crate::vocabulary::replacement::Stage;
use crate::vocabulary::state::{Data, Member, Process, Topology};
use crate::vocabulary::values::ConditionReason;
use crate::{ClusterView, Journal, safety};

/// A member that is down for less than this may only be restarting.
const RESTART_TIME: Duration = Duration::from_secs(30);

pub(crate) struct Budget {
    pub min_available: usize,
    /// Members that are not ready may be evicted at any time.
    pub evicts_unready: bool,
}

/// Computes how many member pods must stay available, and whether unready ones may be evicted.
pub(crate) fn budget(view: &ClusterView<'_>, journal: &Journal) -> Budget {
    let members = &view.state.members;
    // `journal` includes this observation. The stored journal may lack a voter that was promoted right before a crash.
    let voters = journal
        .members
        .iter()
        .filter(|m| !m.learner)
        .count()
        .max(view.spec.replicas as usize);
    let quorum = safety::quorum_of(voters) - usize::from(mutant::planted(Bug::AllowOneDisruptionTooMany));

    // An eviction may destroy a node-local volume, because a node provisioner deletes the disk with the node.
    let guards_data = members.iter().any(|member| may_lose_data(view, member)) && !mutant::planted(Bug::EvictLastCopy);
    // A deleted volume exists only while its pod does, so an eviction would destroy it before its member is replaced.
    let is_losing_volume = members.iter().any(|m| m.volume.deleted && m.may_run());
    let may_have_last_copy = view.verification.difference.is_some() || journal.quorum_lost_since.is_some();
    let needed = if is_losing_volume || (guards_data && may_have_last_copy) {
        // Allow no eviction. While the members differ, one could destroy the only correct copy. Without a quorum, the
        // pods on lost nodes may still count as ready.
        voters.max(journal.members.len())
    } else if replaces_before_eviction(view) {
        // Hold every member that is ready or about to be, so that the operator can replace it before a drain evicts it.
        working_members(view).max(quorum)
    } else if voters > 1 || guards_data {
        quorum
    } else {
        // Otherwise the node of a single voter could never be drained.
        0
    };

    // External members have no pods that this budget covers.
    let external = members.iter().filter(|m| m.external_url.is_some()).count();
    // The pods that a recovery has left on lost nodes count as ready until they are deleted.
    let is_stale = |m: &&Member| m.in_service && !m.may_run() && view.listed_for(m).is_none();
    let stale = members.iter().filter(|m| guards_data && is_stale(m)).count();
    let min_available = (needed + stale).saturating_sub(external);
    Budget {
        min_available,
        // The eviction of an unready member may destroy its volume too.
        evicts_unready: !is_losing_volume && (!guards_data || min_available == 0),
    }
}

/// Whether the member's data might vanish with its node.
fn may_lose_data(view: &ClusterView<'_>, member: &Member) -> bool {
    view.spec.repair.leaves_cordoned_nodes
        && matches!(member.volume.topology, Topology::Node | Topology::Unknown)
        && matches!(member.data, Data::Present | Data::Corrupt { .. })
}

/// Whether only the member's present pod keeps a drain from destroying its data.
pub(crate) fn needs_its_pod(view: &ClusterView<'_>, member: &Member) -> bool {
    // Kubernetes evicts a pending pod regardless of its budget.
    let has_started = matches!(member.process, Process::Running { .. } | Process::Exited { .. });
    let is_guarded = view.spec.disruption_budget && may_lose_data(view, member) && member.volume.is_bound_to_node();
    has_started && is_guarded && !member.volume.deleted && !mutant::planted(Bug::DeleteSurvivorPod)
}

/// The number of members that are ready, or may be at any moment. The others need not delay a drain.
fn working_members(view: &ClusterView<'_>) -> usize {
    let working = view.list.iter().filter(|listed| {
        view.member_for(listed).is_some_and(|member| {
            member.healthy() || member.in_service || (!listed.learner && member.health_for(view.now) < RESTART_TIME)
        })
    });
    working.count()
}

fn replaces_before_eviction(view: &ClusterView<'_>) -> bool {
    let voters = || view.voter_members();
    let would_move =
        replacement::may_move_voters(view) && !view.spec.paused && voters().any(|member| may_lose_data(view, member));
    let is_draining = voters().any(|member| replacement::must_leave_node(view, member));
    let record = view.replacements.current.as_ref();
    would_move && (!is_draining || record.is_some_and(|record| record.may_finish_soon(view)))
}

/// Why the drain of a member's node has to wait, and how to let it proceed.
pub(crate) fn waiting_drain(view: &ClusterView<'_>, journal: &Journal) -> Option<(ConditionReason, String)> {
    let voters = || view.voter_members();
    // Kubernetes evicts a pending pod regardless of its budget.
    let has_started = |member: &Member| {
        member.is_suspended || (member.may_run() && !matches!(member.process, Process::Pending { .. }))
    };
    let member = voters().find(|member| replacement::must_leave_node(view, member) && has_started(member))?;
    let others = || voters().filter(|other| other.name != member.name);
    let budget = budget(view, journal);
    let is_evictable = others().filter(|other| other.in_service).count() >= budget.min_available
        || (budget.evicts_unready && !member.in_service);
    if !view.spec.disruption_budget || is_evictable {
        return None;
    }
    let (name, node) = (&member.name, &member.node.name);
    let is_intact = |other: &Member| other.healthy() && !other.id().is_some_and(|id| view.verification.is_damaged(id));
    let awaited = awaited(view, member);
    if others().any(is_intact) && !view.verification.is_undecided() {
        let message = format!("a drain of node {node} waits, because the volume of {name} is bound there: {awaited}");
        return Some((ConditionReason::MemberNeeded, message));
    }
    let message = format!(
        "a drain of node {node} waits, because {name} may have the last working copy of the data: {awaited}. If the \
         node keeps its disk, set repair.onCordon to Keep"
    );
    Some((ConditionReason::LastCopy, message))
}

/// Describes what must happen before the drain of this member's node can continue.
fn awaited(view: &ClusterView<'_>, member: &Member) -> String {
    if !view.quorate {
        return "restore the quorum first".into();
    }
    if view.verification.is_undecided() {
        return "decide which member has the correct data first".into();
    }
    if view.spec.paused {
        return "set spec.paused to false, so that it can be replaced".into();
    }

    // No replacement has started. Without automatic repair the user must request one, once all voters are healthy.
    let Some(record) = &view.replacements.current else {
        return if view.spec.repair.automatic || view.healthy_voters() < view.voters().count() {
            "the other members must be ready first".into()
        } else {
            format!(
                "run kubectl quorate replace {} --member {}",
                view.spec.name, member.name
            )
        };
    };

    match (
        &record.stage,
        record.new_member(view),
        view.state.journal.failures.last(),
    ) {
        (Stage::Queued, ..) => "add or uncordon a node for a new member".into(),
        (Stage::Failed(why), ..) => format!("a new member is tried again at {}, because {why}", record.deadline),
        (Stage::Joining, _, Some(failure)) => format!("a new member cannot join ({})", failure.error),
        (Stage::Joining, Some(new), _) if new.awaits_node_since().is_some() => {
            format!("the new member {} needs a node ({})", new.name, new.health_detail())
        }
        (Stage::Joining, ..) => "a new member joins first".into(),
    }
}
