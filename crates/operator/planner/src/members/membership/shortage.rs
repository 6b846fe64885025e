//! Makes room for a new member that a quota rejects or that finds no node.
//!
//! Invariants:
//! - Only a voter that is down, and is to be replaced anyway, leaves early. The others keep their quorum.
//! - A learner does not take the room of a voter that the operator restarts.

use core::time::Duration;
use mutant::Bug;

use super::{VoterSet, remove_voter};
use crate::vocabulary::journal::{Journal, Shortage};
use crate::vocabulary::state::{Data, Member, Process};
use crate::{ClusterView, Next, Reason, Step};

/// The scheduler, and a provisioner that binds volumes at once, get this long.
const SCHEDULING_MIN: Duration = Duration::from_secs(20);
/// A voter that has been down for longer than this is not just being restarted.
const RESTART_TIME: Duration = Duration::from_secs(60);

/// The learner whose pod waits for a node.
pub(crate) fn waiting_learner<'a>(view: &ClusterView<'a>) -> Option<&'a Member> {
    let mut learners = view.learner_members();
    learners.find(|learner| learner.is_new() && learner.awaits_node_since().is_some())
}

/// Whether a learner that has found no room before lets a voter get its next pod first.
pub(super) fn yields_to_voter(view: &ClusterView<'_>, learner: &Member) -> bool {
    let needs_room = |voter: &Member| {
        let lacks_pod = voter.process == Process::Absent || voter.has_unstarted_pod;
        voter.data == Data::Present && lacks_pod && voter.health_for(view.now) < RESTART_TIME
    };
    learner.volume.started && view.voter_members().any(needs_room)
}

/// Removes and retires a voter that holds what its successor lacks.
pub(super) fn decide(view: &ClusterView<'_>, journal: &Journal, voter_set: &VoterSet<'_>) -> Option<Next> {
    if mutant::planted(Bug::KeepDeadPodInTheWay) {
        return None;
    }
    let shortage = journal
        .shortage()
        .or_else(|| lacks_node(view).then_some(Shortage::Nodes))?;
    let is_in_the_way = |member: &Member| member.external_url.is_none() && !member.healthy() && holds(member, shortage);
    let reason = |member: &Member| Reason::MakingRoom {
        member: member.name.clone(),
    };
    let was_removed = |member: &&Member| member.id().is_some() && view.listed_for(member).is_none();
    let mut removed = view.members().filter(was_removed);
    if let Some(member) = removed.find(|member| is_in_the_way(member)) {
        let step = Step::RetireMember {
            member: view.member_ref(member),
        };
        let reason = reason(member);
        return Some(Next::take(step, reason));
    }
    let (listed, member) = voter_set.to_replace.iter().find_map(|(listed, cause)| {
        let member = view.member_for(listed)?;
        (!cause.is_move() && is_in_the_way(member)).then_some((*listed, member))
    })?;
    remove_voter(view, listed, reason(member)).filter(|next| matches!(next, Next::Take { .. }))
}

/// Whether a new member has waited for a node for a while.
fn lacks_node(view: &ClusterView<'_>) -> bool {
    view.learners()
        .filter_map(|listed| view.member_for(listed)?.awaits_node_since())
        .any(|since| view.now.since(since) >= SCHEDULING_MIN)
}

/// Whether a member would free something of what is lacking by leaving.
fn holds(member: &Member, shortage: Shortage) -> bool {
    let has_pod = member.process != Process::Absent;
    match shortage {
        // A node that does not respond has no room for another pod either.
        Shortage::Nodes => {
            !member.node.name.is_empty() && member.may_run() && !matches!(member.process, Process::Unknown { .. })
        }
        Shortage::PodQuota => has_pod,
        Shortage::SecretQuota => member.certificate.is_some(),
        // A volume with data is retained.
        Shortage::VolumeQuota => member.data == Data::Lost || (member.volume.deleted && has_pod),
    }
}
