//! Records when a loss of quorum starts and ends.

use super::ClusterView;
use crate::prelude::*;
use crate::vocabulary::journal::{Journal, Outage};

pub(super) fn update(view: &ClusterView<'_>, journal: &mut Journal) {
    // A cluster that rejects the operator may still serve its clients, so it does not count as without quorum.
    // Hibernation ends an outage: the members get their full time to start when the cluster wakes.
    let is_over = view.quorate || view.denying_members().next().is_some() || view.spec.replicas == 0;
    if is_over || has_had_quorum(view) {
        (journal.quorum_lost_since, journal.outage) = (None, Outage::default());
    }
    if is_over || view.cluster_id().is_none() {
        return;
    }

    if journal.quorum_lost_since.is_none() {
        journal.quorum_lost_since = Some(view.now);
        journal.outage.id = Some(view.now.0);
    }
    let known = core::mem::take(&mut journal.outage.stranded);
    let stranded = view.voter_members().filter(|member| member.is_stranded());
    let since = |name: &String| known.get(name).copied().unwrap_or(view.now);
    journal.outage.stranded = stranded
        .map(|member| (member.name.clone(), since(&member.name)))
        .collect();
}

/// Whether the members had a quorum while the operator was not looking. Without one, a member cannot commit entries in
/// a later term than it has already reported during the outage.
fn has_had_quorum(view: &ClusterView<'_>) -> bool {
    let journal = &view.state.journal;
    let Some(lost_since) = journal.quorum_lost_since.filter(|_| journal.recovery.is_none()) else {
        return false;
    };
    let mut seen_during_outage = journal.members.iter().filter(|known| known.seen >= Some(lost_since));
    seen_during_outage.any(|known| {
        let mut reports = view.reports().filter(|report| report.member_id == known.id);
        reports.any(|report| report.term > known.term && report.index > known.index)
    })
}
