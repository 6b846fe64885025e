//! Takes over the switch for early compactions from releases whose hash of the member settings lacks it.
//!
//! Invariant: members of such a release count as having the switch of the spec. They may not, but a guess restarts none.

use crate::members::migration;
use crate::vocabulary::resources::template;
use crate::{ClusterSpec, ClusterState};

/// The spec with this cluster's [unhashed](crate::settings::QuotaCompaction::unhashed) value of the switch.
pub(crate) fn with_unhashed_value(spec: &ClusterSpec, state: &ClusterState) -> ClusterSpec {
    let with = |spec: &ClusterSpec, unhashed_quota_compaction| ClusterSpec {
        unhashed_quota_compaction,
        ..spec.clone()
    };

    let unhashed = if let Some(updates) = &state.journal.updates {
        let recorded = updates.working.quota_compaction.or(updates.started().quota_compaction);
        recorded.map_or(spec.maintenance.nospace_auto, |switch| switch.unhashed)
    } else {
        // The record is new or lost, so only the members' hashes show the value.
        let effective = migration::restrained(spec, &state.journal);
        let effective = super::revocation::with_list(&effective, state);
        let [if_true, if_false] = [true, false].map(|unhashed| template(&with(&effective, unhashed)));
        if_true == if_false || state.members.iter().all(|m| m.template.as_ref() != Some(&if_false))
    };
    with(spec, unhashed)
}
