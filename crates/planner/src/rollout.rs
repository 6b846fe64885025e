//! Rolls out changed settings, images and volume sizes, one member at a time: unhealthy members first, then followers,
//! the leader last after transferring leadership.
//!
//! Invariants:
//! - A healthy member is restarted only if all others are healthy and caught up, and have been for
//!   `updateStrategy.minReadySeconds`, so a bad change stops at the first member. [`super::update`] decides when that one may restart.
//! - A member that is down is restarted without these checks: that costs no availability, and the change may fix the member. One that has
//!   failed to respond once is not down.
//! - Volumes are expanded at any time. One that cannot be expanded blocks nothing but the restart of its member with a quota that
//!   would not fit.
//! - A member gets no quota that its database exceeds already.

use core::time::Duration;

use super::journal::Journal;
use super::reason::{Cause, Reason};
use super::state::{Data, ListedMember, Member, Process};
use super::step::Step;
use super::view::ClusterView;
use super::{Next, failure_backoff, membership, program, resources, safety};

/// A running member is down only if it has not been healthy for this long.
const SILENCE_MIN: Duration = Duration::from_secs(10);

/// Volumes are expanded in place, without a restart or a quorum: a recovery needs space for copies next to the data.
pub(super) fn expand_volumes(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    expand(view, journal, false)
}

/// Retries a failed expansion when there is nothing else to do, so that the error is reported.
pub(super) fn retry_expansion(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    expand(view, journal, true)
}

/// Without quorum: stops a member that cannot start, or keeps exiting, with outdated settings, so that it restarts with
/// the current ones. A cluster that cannot bootstrap because of a missing image recovers this way once the image is
/// corrected.
pub(super) fn restart_stuck_member(view: &ClusterView<'_>) -> Option<Next> {
    if view.quorate
        || view.state.journal.recovery.is_some()
        || !view.spec.update.rolling
        || view.update.keeps_pod_settings
    {
        return None;
    }
    let template = resources::template(view.spec);
    let member = view.state.members.iter().find(|m| {
        let idle = match &m.process {
            Process::Pending { .. } => true,
            Process::Exited { restarts, .. } => *restarts > 1,
            Process::Absent | Process::Running { .. } | Process::Unknown { .. } => false,
        };
        idle && !m.volume.deleted && m.report.is_none() && m.template.as_ref().is_some_and(|t| *t != template)
    })?;
    Some(Next::Take {
        step: Step::StopMember {
            member: view.member_ref(member),
        },
        reason: outdated(view, &view.state.journal, member),
    })
}

fn outdated(view: &ClusterView<'_>, journal: &Journal, member: &Member) -> Reason {
    Reason::Outdated {
        member: member.name.clone(),
        change: program::change(view.spec, journal),
    }
}

fn expand(view: &ClusterView<'_>, journal: &Journal, held_back: bool) -> Option<Next> {
    if !view.spec.storage.expands_in_place {
        return None;
    }
    let bytes = view.spec.storage.size_bytes;
    let member = view.state.members.iter().find(|m| {
        let stays = !m.volume.deleted && view.spec.storage.accepts(&m.volume.classes);
        is_small(view, m) && m.volume.requested_bytes != bytes && stays && m.data == Data::Present
    })?;
    let step = Step::ExpandVolume {
        member: view.member_ref(member),
        bytes,
    };
    let reason = Reason::VolumeTooSmall {
        member: member.name.clone(),
    };
    (failure_backoff(&step, journal, view.now).is_some() == held_back).then_some(Next::Take { step, reason })
}

/// The next voter to get a larger volume or another storage class by replacement: unhealthy ones first, the leader last. Unlike stopping a member until its
/// detached volume has grown, this never leaves the cluster without a spare voter for long.
pub(super) fn voter_with_outdated_volume<'a>(view: &'a ClusterView<'_>) -> Option<(&'a ListedMember, Cause)> {
    let storage = &view.spec.storage;
    let cause = |member: &Member| {
        let is_too_small = !storage.expands_in_place && is_small(view, member);
        let other_class = (!storage.accepts(&member.volume.classes)).then_some(Cause::OtherStorageClass);
        other_class.or(is_too_small.then_some(Cause::VolumeTooSmall))
    };
    let (listed, member) = view
        .voters()
        .filter_map(|listed| Some((listed, view.member_for(listed)?)))
        .filter(|(_, member)| cause(member).is_some())
        .min_by_key(|(listed, member)| (member.healthy(), view.leader == Some(listed.id), &member.name))?;
    Some((listed, cause(member)?))
}

fn is_small(view: &ClusterView<'_>, member: &Member) -> bool {
    let size = member.volume.size_bytes;
    size > 0 && size < view.spec.storage.size_bytes
}

/// Why the quota does not suit a healthy member: its volume has not grown, and the quota that comes with the desired size
/// could fill it; or its database is larger. The default quota is smaller with upstream etcd.
fn reason_to_keep_quota(view: &ClusterView<'_>, member: &Member) -> Option<Reason> {
    let quota = view.spec.options.quota_bytes;
    if !member.healthy() {
        return None;
    }
    if is_small(view, member) && quota > member.volume.size_bytes / 3 * 2 {
        return Some(Reason::VolumeNotGrown {
            member: member.name.clone(),
            size: member.volume.size_bytes,
            quota,
        });
    }
    let report = member.report.as_ref()?;
    (quota < report.quota_bytes && report.db_bytes >= quota).then(|| Reason::QuotaTooSmall {
        member: member.name.clone(),
        size: report.db_bytes,
        quota,
    })
}

/// Reports a member that cannot have its new settings because of their quota.
pub(super) fn wait_for_quota(view: &ClusterView<'_>) -> Option<Next> {
    let template = resources::template(view.spec);
    let is_outdated = |m: &&Member| m.template.as_ref().is_some_and(|t| *t != template);
    let mut outdated = view.state.members.iter().filter(is_outdated);
    let reason = outdated.find_map(|m| reason_to_keep_quota(view, m))?;
    view.spec.update.rolling.then_some(Next::Wait {
        reason,
        requeue_after: Duration::from_secs(5),
    })
}

/// Members that are to be restarted with the current settings.
pub(super) fn outdated_members<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = &'a Member> {
    let template = resources::template(view.spec);
    view.state.members.iter().filter(move |m| {
        view.spec.update.rolling
            && m.template
                .as_ref()
                .is_some_and(|t| *t != template && !view.update.has_failed_with(t))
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

/// Whether a restart of the member costs no availability. One that runs may be part of the quorum although the operator does not reach it.
fn is_down(view: &ClusterView<'_>, member: &Member) -> bool {
    let is_silent = || member.health_for(view.now) >= SILENCE_MIN && view.healthy_voters() >= view.quorum();
    !member.healthy() && (!matches!(member.process, Process::Running { .. }) || is_silent())
}

/// The next member to restart, or `None` if all are up to date.
pub(super) fn decide(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    if !view.quorate || view.update.keeps_pod_settings {
        return None;
    }
    let template = resources::template(view.spec);
    let rank = |m: &&Member| {
        let leads = view.leader.is_some() && m.id() == view.leader;
        let voter = view.listed_for(m).is_some_and(|l| !l.learner);
        (m.healthy(), leads, voter, m.name.clone())
    };
    let member = outdated_members(view).min_by_key(rank)?;
    let reason = outdated(view, journal, member);
    if !is_down(view, member) {
        if !view.update.allows(&template) {
            return None;
        }
        if let Some(veto) = safety::reason_unsafe_to_disrupt(view, member, view.spec.update.min_ready) {
            return Some(Next::Wait {
                reason: veto,
                requeue_after: Duration::from_secs(1),
            });
        }
        if let Some(listed) = view
            .listed_for(member)
            .filter(|l| view.leader == Some(l.id) && view.voters().count() > 1)
        {
            return Some(membership::move_leader(view, listed, reason));
        }
    }
    Some(Next::Take {
        step: Step::RestartMember {
            member: view.member_ref(member),
            template,
            in_place: member.is_resizable,
        },
        reason,
    })
}
