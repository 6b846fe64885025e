//! Decides when the volumes of removed members are deleted.
//!
//! Invariants:
//! - A volume with data is deleted only while the cluster is healthy, because any of them may be needed otherwise.
//! - A volume from before a recovery or a restore may hold writes that the cluster lacks. It is kept for the whole
//!   retention.

use super::bootstrap;
use crate::prelude::*;
use crate::vocabulary::journal::Shortage;
use crate::vocabulary::spec::Reclaim;
use crate::vocabulary::state::{Data, RetiredVolume};
use crate::{BackgroundTask, ClusterView};

/// At least this many retired volumes are kept during their retention, unless they fill a quota. Larger clusters keep
/// one for each member.
const KEPT_MIN: usize = 3;

fn is_stable(view: &ClusterView<'_>) -> bool {
    view.quorate && view.state.journal.recovery.is_none() && view.verification.difference.is_none() && !view.spec.paused
}

pub(crate) fn volumes_to_purge(view: &ClusterView<'_>) -> Vec<BackgroundTask> {
    let purge = |volume: &RetiredVolume| BackgroundTask::PurgeVolume {
        name: volume.name.clone(),
        volume: volume.volume.clone(),
    };
    // These are left from a withdrawn bootstrap, and no member has run on them.
    if view.state.journal.bootstrap.is_some() && bootstrap::is_unstarted(view) && !view.spec.paused {
        return view.state.retired.iter().map(purge).collect();
    }
    if !is_stable(view) {
        return Vec::new();
    }

    let is_removed = |volume: &&RetiredVolume| !view.list.iter().any(|listed| Some(listed.id) == volume.member_id);
    let retired: Vec<&RetiredVolume> = view.state.retired.iter().filter(is_removed).collect();
    let lacks_volumes = view.state.journal.shortage() == Some(Shortage::VolumeQuota);
    let kept = if lacks_volumes {
        0
    } else {
        KEPT_MIN.max(view.spec.replicas as usize)
    };
    let surplus = surplus(view, &retired, kept);
    let storage = &view.spec.storage;
    let is_due = |volume: &&RetiredVolume| {
        let is_surplus = surplus.contains(volume);
        if (is_surplus && volume.data == Data::Fresh) || (lacks_volumes && is_empty(volume)) {
            return true;
        }
        let has_expired = storage.reclaim == Reclaim::Delete || view.now.since(volume.at) >= storage.retain_for;
        (has_expired || is_surplus) && is_dispensable(view, volume)
    };
    retired.iter().copied().filter(is_due).map(purge).collect()
}

fn is_empty(volume: &RetiredVolume) -> bool {
    matches!(volume.data, Data::Fresh | Data::Lost)
}

/// The volumes beyond the number that is kept: empty ones first, then the oldest states of the current data.
fn surplus<'a>(view: &ClusterView<'_>, retired: &[&'a RetiredVolume], kept: usize) -> Vec<&'a RetiredVolume> {
    let is_superseded =
        |volume: &&RetiredVolume| is_empty(volume) || volume.cluster_id.is_some_and(|id| Some(id) == view.cluster_id());
    let mut superseded: Vec<&RetiredVolume> = retired.iter().copied().filter(is_superseded).collect();
    superseded.sort_by_key(|volume| (!is_empty(volume), volume.at));
    superseded.truncate(superseded.len().saturating_sub(kept));
    superseded
}

/// Whether the members are known to have intact data.
fn is_dispensable(view: &ClusterView<'_>, volume: &RetiredVolume) -> bool {
    let voters = view.voters().count();
    let is_healthy =
        voters == view.spec.replicas as usize && view.healthy_voters() == voters && view.alarms().next().is_none();
    // Only a scrub reads past the system's cache, and a single voter has the last copy.
    let scrubbed = view.confirmed.and_then(|report| report.scrubbed);
    let awaits_scrub = voters == 1 && scrubbed.is_some_and(|at| at <= volume.at);
    let is_being_deleted = view.members().any(|member| member.volume.deleted);
    is_healthy && !is_being_deleted && !awaits_scrub
}
