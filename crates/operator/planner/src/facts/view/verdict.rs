//! Determines from a comparison whose data is correct.
//!
//! Invariants:
//! - Only independent members vote: initial members, and those that have agreed with another member before. Any other
//!   member may have inherited damage from its source.
//! - A difference is forgotten only if its members agree again or have left the cluster. One that does not respond
//!   changes nothing.

use core::cmp::Reverse;

use super::ClusterView;
use crate::MemberId;
use crate::prelude::*;
use crate::vocabulary::state::Origin;
use crate::vocabulary::verification::{Comparison, Difference, LastComparison, Verification};

/// The recorded verification, updated with this observation.
pub(super) fn updated(view: &ClusterView<'_>) -> Verification {
    let journal = &view.state.journal;
    let mut known = journal.verification.clone();
    let Some(confirmed) = view.confirmed else {
        return known;
    };
    // The data was restored or recovered.
    if journal.cluster_id.is_some_and(|id| id != confirmed.cluster_id) {
        return Verification::default();
    }
    if let Some(comparison) = &view.state.comparison {
        known.add(view, comparison);
    }
    known.forget_removed_members(view);
    known.apply_trust(view);
    if let [single] = view.voters().collect::<Vec<_>>()[..]
        && confirmed.scrubbed > known.verified_at(single.id)
    {
        known.verified.extend(confirmed.scrubbed.map(|at| (single.id, at)));
    }
    known
}

impl Verification {
    /// Records a comparison, which has divided the members into groups with equal data.
    fn add(&mut self, view: &ClusterView<'_>, comparison: &Comparison) {
        self.difference = self.difference_after(view, comparison);

        // A member is verified only if another one has the same data, and that data is not in doubt.
        let agreeing = comparison.groups.iter().filter(|group| group.len() > 1);
        for id in agreeing.flatten() {
            if !self.is_undecided() && !self.is_damaged(*id) {
                self.verified.insert(*id, view.now);
            }
        }

        self.last = Some(LastComparison {
            at: view.now,
            generation: comparison.generation,
            compared: comparison.groups.concat(),
            failed: comparison.failed.clone(),
            problem: comparison.problem.clone(),
        });
    }

    /// Combines a comparison with the known difference. Returns `None` if all members agree. Otherwise the group with
    /// the most votes is correct, and a tie leaves the difference undecided.
    fn difference_after(&self, view: &ClusterView<'_>, comparison: &Comparison) -> Option<Difference> {
        let (known, compared) = (self.difference.as_ref(), comparison.groups.concat());

        // A member that did not respond stays in its group, so that its silence does not end a difference.
        let mut groups = comparison.groups.clone();
        self.add_absent_members(&mut groups, &compared);
        groups.sort_by_key(|group| Reverse(self.votes(view, group)));
        let (best, second) = (groups.first()?, groups.get(1)?);

        // A comparison that lacks one of the known groups may miss keys that differ, so the known keys are kept then.
        let was_compared = |group: &Vec<MemberId>| group.iter().any(|id| compared.contains(id));
        let is_complete = known.is_none_or(|known| known.groups.iter().all(was_compared));
        let new_keys = comparison.keys.clone().filter(|_| is_complete);
        let keys = new_keys.or_else(|| known?.different_keys());

        Some(Difference {
            since: known.map_or(view.now, |known| known.since),
            is_decided: self.votes(view, best) > self.votes(view, second),
            key_count: keys.as_ref().map(|keys| keys.count),
            keys: keys.unwrap_or_default().first,
            groups,
        })
    }

    /// A member that was not compared this time stays with those that it agreed with before.
    fn add_absent_members(&self, groups: &mut Vec<Vec<MemberId>>, compared: &[MemberId]) {
        for before in self.difference.iter().flat_map(|found| &found.groups) {
            let absent: Vec<MemberId> = before.iter().copied().filter(|id| !compared.contains(id)).collect();
            let mut successors = groups
                .iter_mut()
                .filter(|group| group.iter().any(|id| before.contains(id)));
            match (successors.next(), successors.next()) {
                (Some(group), None) => group.extend(absent),
                // The group has split, and it is unknown which part they belong to.
                _ if !absent.is_empty() => groups.push(absent),
                _ => {}
            }
        }
    }

    /// The number of independent copies in a group. Copies of unknown origin count as one if there is no other.
    fn votes(&self, view: &ClusterView<'_>, group: &[MemberId]) -> usize {
        let intact = view
            .voters()
            .filter(|l| group.contains(&l.id) && !self.is_damaged(l.id));
        let independent = intact.filter(|listed| {
            let origin = view.member_for(listed).map(|member| &member.volume.origin);
            matches!(origin, Some(Origin::Initial { .. })) || self.verified_at(listed.id).is_some()
        });
        let has_damaged = group.iter().any(|id| self.is_damaged(*id));
        independent.count().max(usize::from(!has_damaged))
    }

    fn forget_removed_members(&mut self, view: &ClusterView<'_>) {
        let is_listed = |id: &MemberId| view.list.iter().any(|listed| listed.id == *id);
        self.verified.retain(|id, _| is_listed(id));
        if let Some(last) = self.last.as_mut().filter(|last| !last.failed.iter().any(is_listed)) {
            (last.failed, last.problem) = (Vec::new(), None);
        }
        if let Some(found) = &mut self.difference {
            found.groups.iter_mut().for_each(|group| group.retain(is_listed));
            found.is_decided &= found.groups.first().is_some_and(|correct| !correct.is_empty());
            found.groups.retain(|group| !group.is_empty());
        }
        self.difference.take_if(|found| found.groups.len() < 2);
    }

    /// The user's choice also overrides the members' votes, for example when the correct members are lost.
    fn apply_trust(&mut self, view: &ClusterView<'_>) {
        let request = view.spec.trust.as_deref().and_then(|text| text.rsplit_once('@'));
        let (Some(found), Some((name, token))) = (&mut self.difference, request) else {
            return;
        };
        let is_trusted = |group: &Vec<MemberId>| group.iter().any(|id| view.name_of(*id) == name);
        if let Some(trusted) = found.groups.iter().position(is_trusted)
            && token == found.token()
        {
            found.groups.swap(0, trusted);
            found.is_decided = true;
        }
    }
}
