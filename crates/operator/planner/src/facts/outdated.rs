//! Which members lack the target settings, and which of them a rollout restarts.

use super::capacity;
use super::view::ClusterView;
use crate::Reason;
use crate::vocabulary::resources;
use crate::vocabulary::state::{Data, Member, Process};
use crate::vocabulary::update::Evidence;

pub(crate) fn is_outdated(view: &ClusterView<'_>, member: &Member) -> bool {
    let template = member.template.as_ref();
    template.is_some_and(|own| *own != resources::template(view.spec))
}

/// Why a member is not restarted with the target quota. One that goes back keeps a higher quota anyway.
pub(crate) fn reason_to_keep_quota(view: &ClusterView<'_>, member: &Member) -> Option<Reason> {
    let is_protected = member.healthy() && view.update.failure_of(member).is_none();
    capacity::quota_obstacle(view, member, view.spec.options.quota_bytes).filter(|_| is_protected)
}

/// Whether a member may keep settings that have failed elsewhere. Those that only keep a pod from starting do not harm
/// one that serves. A member that has joined with them may have a volume that the working settings cannot reach.
pub(crate) fn may_keep_failed_settings(view: &ClusterView<'_>, member: &Member) -> bool {
    let (Some(candidate), Some(failure)) = (view.update.candidate_of(member), view.update.failure_of(member)) else {
        return false;
    };
    let is_harmless = failure.evidence == Evidence::Timeout || member.volume.created > candidate.attempt.since;
    let is_needed = view.voters().count() <= 2;
    member.serves() && (is_harmless || is_needed)
}

/// Members that are to be restarted with the current settings.
pub(crate) fn outdated_members<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = &'a Member> {
    view.members().filter(move |m| {
        view.spec.update.rolling
            && is_outdated(view, m)
            && !may_keep_failed_settings(view, m)
            && m.data == Data::Present
            // Its volume would vanish with its pod.
            && !m.volume.deleted
            && matches!(
                m.process,
                Process::Running { .. } | Process::Pending { .. } | Process::Exited { .. }
            )
            && view.listed_for(m).is_some()
            && reason_to_keep_quota(view, m).is_none()
    })
}
