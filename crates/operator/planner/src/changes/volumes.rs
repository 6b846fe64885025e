//! Brings the members' volumes to the size and the storage class of the spec.
//!
//! Invariant: a volume has grown only once its claim shows the new capacity.

use core::time::Duration;

use crate::facts::capacity::is_small;
use crate::vocabulary::state::{Data, Member};
use crate::{ClusterView, Next, Reason, Step};

/// The members whose volumes have yet to grow in place.
fn expandable<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = &'a Member> {
    let storage = &view.spec.storage;
    view.members().filter(move |member| {
        let stays = !member.volume.deleted && storage.accepts(&member.volume.classes);
        storage.expands_in_place && is_small(view, member) && stays && member.data == Data::Present
    })
}

/// Volumes are expanded in place, without a restart or a quorum: a recovery fails on a volume that is full.
pub(crate) fn expand(view: &ClusterView<'_>) -> Option<Next> {
    let bytes = view.spec.storage.size_bytes;
    let member = expandable(view).find(|member| member.volume.requested_bytes != bytes)?;
    let step = Step::ExpandVolume {
        member: view.member_ref(member),
        bytes,
    };
    let reason = Reason::VolumeTooSmall {
        member: member.name.clone(),
    };
    Some(Next::take(step, reason))
}

/// Waits for a volume that has not grown. One that grows with its next pod is left to the restart that an edit, its
/// window or the user will bring about.
pub(crate) fn wait(view: &ClusterView<'_>) -> Option<Next> {
    let expects_restart = view.update.unapplied.is_some() || !view.spec.update.rolling;
    let member = expandable(view).find(|member| !(member.volume.grows_at_start && expects_restart))?;
    let reason = Reason::VolumeGrowing {
        member: member.name.clone(),
        size: member.volume.size_bytes,
        grows_at_start: member.volume.grows_at_start,
    };
    Some(Next::wait(reason, Duration::from_secs(5)))
}
