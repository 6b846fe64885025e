//! Brings the members' volumes to the size and the storage class of the spec.
//!
//! Invariant: a volume has grown only once its claim shows the new capacity.

use core::time::Duration;

use crate::facts::view::ClusterView;
use crate::vocabulary::reason::{Reason, ReplacementCause};
use crate::vocabulary::state::{Data, ListedMember, Member};
use crate::{Next, Step};

pub(super) fn is_small(view: &ClusterView<'_>, member: &Member) -> bool {
    let size = member.volume.size_bytes;
    size > 0 && size < view.spec.storage.size_bytes
}

/// The members whose volumes have yet to grow in place.
fn expandable<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = &'a Member> {
    let storage = &view.spec.storage;
    view.state.members.iter().filter(move |member| {
        let stays = !member.volume.deleted && storage.accepts(&member.volume.classes);
        storage.expands_in_place && is_small(view, member) && stays && member.data == Data::Present
    })
}

/// Volumes are expanded in place, without a restart or a quorum: a recovery fails on a volume that is full.
pub(crate) fn expand(view: &ClusterView<'_>) -> Option<Next> {
    let bytes = view.spec.storage.size_bytes;
    let member = expandable(view).find(|member| member.volume.requested_bytes != bytes)?;
    Some(Next::Take {
        step: Step::ExpandVolume {
            member: view.member_ref(member),
            bytes,
        },
        reason: Reason::VolumeTooSmall {
            member: member.name.clone(),
        },
    })
}

/// Waits for a volume that has not grown. One that grows with its next pod is left to the restart that an edit, its
/// window or the user will bring about.
pub(crate) fn wait(view: &ClusterView<'_>) -> Option<Next> {
    let expects_restart = view.update.unapplied.is_some() || !view.spec.update.rolling;
    let member = expandable(view).find(|member| !(member.volume.grows_at_start && expects_restart))?;
    Some(Next::Wait {
        reason: Reason::VolumeGrowing {
            member: member.name.clone(),
            size: member.volume.size_bytes,
            grows_at_start: member.volume.grows_at_start,
        },
        requeue_after: Duration::from_secs(5),
    })
}

/// The next voter to get a larger volume or another storage class by replacement: unhealthy ones first, the leader
/// last. Unlike stopping a member until its detached volume has grown, this never leaves the cluster without a spare
/// voter for long.
pub(crate) fn voter_to_replace<'a>(view: &'a ClusterView<'_>) -> Option<(&'a ListedMember, ReplacementCause)> {
    let storage = &view.spec.storage;
    let cause = |member: &Member| {
        let is_too_small = !storage.expands_in_place && is_small(view, member);
        let other_class = (!storage.accepts(&member.volume.classes)).then_some(ReplacementCause::OtherStorageClass);
        other_class.or(is_too_small.then_some(ReplacementCause::VolumeTooSmall))
    };
    let (listed, member) = view
        .voters()
        .filter_map(|listed| Some((listed, view.member_for(listed)?)))
        .filter(|(_, member)| cause(member).is_some())
        .min_by_key(|(listed, member)| (member.healthy(), view.leader == Some(listed.id), &member.name))?;
    Some((listed, cause(member)?))
}
