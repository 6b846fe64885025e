//! Decides what becomes of a survivor whose data a recovery has started to change.
//!
//! Such data belongs to no cluster, and only the same recovery can finish the change. So that recovery is set aside
//! instead of dropped when another source is tried, or when the survivor's volume is missing.
//!
//! Invariants:
//! - A changed survivor is started only by its own recovery.
//! - That recovery continues whenever no other one is decided and the survivor is usable.
//! - The survivor counts as lost once a cluster serves without it.

use mutant::Bug;

use super::{QuorumLoss, execution};
use crate::prelude::*;
use crate::vocabulary::journal::{Journal, RecoveryDecision, RecoverySource};
use crate::vocabulary::state::{ClusterState, Data, Member};
use crate::{ClusterSpec, ClusterView, Timestamp};

/// The survivor that this decision has changed.
fn changed_by<'a>(state: &'a ClusterState, decision: &RecoveryDecision) -> Option<&'a Member> {
    let RecoverySource::Survivor { candidates, .. } = &decision.from else {
        return None;
    };
    let mut changed = state
        .members
        .iter()
        .filter(|m| m.volume.recovering.as_ref() == Some(&decision.hash));
    changed.find(|member| candidates.contains(&member.name))
}

/// Ends the current decision. It is kept if it has changed a survivor.
pub(super) fn set_aside(view: &ClusterView<'_>, journal: &mut Journal) {
    let decision = journal.recovery.take();
    if let Some(decision) = decision.filter(|decision| changed_by(view.state, decision).is_some())
        && !mutant::planted(Bug::AbandonChangedSurvivor)
    {
        journal.set_aside = Some(decision);
    }
}

/// The survivor of the recovery that was set aside, if that could continue now.
pub(super) fn waiting<'a>(view: &ClusterView<'a>) -> Option<&'a Member> {
    let decision = view.state.journal.set_aside.as_ref()?;
    let survivor = changed_by(view.state, decision)?;
    // A recovered survivor has a new id, so it is no longer in the member list.
    let is_alive = survivor.volume.recovered.as_ref() == Some(&decision.hash)
        || QuorumLoss::new(view).alive.iter().any(|(_, m)| m.name == survivor.name);
    (is_alive && survivor.data == Data::Present && !execution::is_gone(survivor)).then_some(survivor)
}

/// Whether a recovery that can never continue has changed the member's data.
fn is_abandoned(journal: &Journal, member: &Member) -> bool {
    let mut decisions = journal.recovery.iter().chain(&journal.set_aside);
    let hash = member.volume.recovering.as_ref();
    hash.is_some_and(|hash| decisions.all(|decision| decision.hash != *hash))
}

/// Continues or forgets the recovery that was set aside, and marks abandoned data as lost. `None` if there is neither.
pub(crate) fn correct(spec: &ClusterSpec, state: &ClusterState, now: Timestamp) -> Option<ClusterState> {
    let is_spoilt = |journal: &Journal, member: &Member| member.report.is_none() && is_abandoned(journal, member);
    if state.journal.set_aside.is_none() && !state.members.iter().any(|member| is_spoilt(&state.journal, member)) {
        return None;
    }

    let view = ClusterView::new(spec, state, now);
    let mut corrected = state.clone();
    let journal = &mut corrected.journal;
    if view.quorate {
        journal.set_aside = None;
    } else if journal.recovery.is_none() && waiting(&view).is_some() {
        journal.recovery = journal.set_aside.take();
    }
    for member in &mut corrected.members {
        if is_spoilt(journal, member) {
            member.data = Data::Lost;
        }
    }
    Some(corrected)
}

/// Describes how to use the data of a survivor whose recovery was abandoned. No member starts on it, but it has all its
/// keys.
pub(super) fn describe_abandoned(view: &ClusterView<'_>) -> Option<String> {
    let journal = &view.state.journal;
    let survivor = view.members().find(|member| {
        let was_member = journal.members.iter().any(|known| known.name == member.name);
        is_abandoned(journal, member) && !member.volume.deleted && was_member
    })?;
    Some(format!(
        "restore data/member/snap/db from the volume of {} into a new cluster with bootstrap.restore and \
         skipHashCheck, which may lose the last writes before the quorum was lost",
        survivor.name
    ))
}
