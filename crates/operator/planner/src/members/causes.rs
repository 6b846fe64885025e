//! Why a listed member must be replaced, from facts about that member.
//!
//! Invariant: members that were unhealthy together are not replaced because some recover a little later than others.

use core::cmp::Reverse;
use core::time::Duration;

use crate::ClusterView;
use crate::facts::capacity;
use crate::facts::outdated::outdated_members;
use crate::prelude::*;
use crate::vocabulary::reason::ReplacementCause;
use crate::vocabulary::state::{AlarmKind, Data, ListedMember, Member, NodeState, Process, Scheduling, Topology};

/// How long the remaining members get to recover after a quorum has.
const GRACE: Duration = Duration::from_secs(30);
/// Minimum snapshot rate: a learner reports no progress while it receives a snapshot, so a slower one is considered
/// stuck.
const SNAPSHOT_BYTES_PER_SECOND_MIN: u64 = 4 << 20;

/// The voters that have to be replaced. A move may be given up, so it does not count. Unhealthy voters come first,
/// because the quorum may need the others; then damaged ones, then requests. Of equal ones, the leader comes last.
pub(crate) fn required_replacements<'a>(view: &'a ClusterView<'_>) -> Vec<(&'a ListedMember, ReplacementCause)> {
    let mut to_replace: Vec<(&ListedMember, ReplacementCause)> = view
        .voters()
        .filter_map(|l| cause(view, l).map(|c| (l, c)))
        .filter(|(_, cause)| view.spec.repair.automatic || *cause == ReplacementCause::Requested)
        .collect();
    to_replace.sort_by_key(|(listed, cause)| {
        let is_healthy = view.member_for(listed).is_some_and(Member::healthy);
        (
            is_healthy,
            !view.verification.is_damaged(listed.id),
            *cause != ReplacementCause::Requested,
            view.leader == Some(listed.id),
        )
    });
    let migrates = view.migration().is_some();
    // Also with one voter too many: a single voter leaves after its successor was promoted.
    if to_replace.is_empty() && view.voters().count() >= view.spec.replicas as usize && !migrates {
        to_replace.extend(voter_with_outdated_volume(view));
    }
    to_replace
}

/// How long a snapshot of the largest database may take to reach a member.
pub(super) fn transfer_time(view: &ClusterView<'_>) -> Duration {
    Duration::from_secs(view.state.largest_database() / SNAPSHOT_BYTES_PER_SECOND_MIN)
}

/// Why a listed member must be replaced.
pub(crate) fn cause(view: &ClusterView<'_>, listed: &ListedMember) -> Option<ReplacementCause> {
    if view.is_external(listed) {
        return None;
    }
    let Some(member) = view.member_for(listed) else {
        return Some(ReplacementCause::NoVolume);
    };
    if view.spec.replace_member.as_deref() == Some(&member.name) {
        return Some(ReplacementCause::Requested);
    }
    if member.volume.is_marked_for_deletion() {
        return Some(ReplacementCause::VolumeGone);
    }
    if member.volume.is_bound_to_node() && matches!(member.node.state, NodeState::Deleted | NodeState::OutOfService) {
        return Some(ReplacementCause::NodeGone);
    }

    // `repair.corrupt` delays the replacement of both lost and corrupt data.
    let patience_over = member.health_for(view.now) >= view.spec.repair.corrupt;
    match &member.data {
        Data::Lost if patience_over => return Some(ReplacementCause::DataLost),
        Data::Corrupt { reason } if patience_over && may_replace_corrupt(view) => {
            return Some(ReplacementCause::Corrupt(reason.clone()));
        }
        // Foreign data is never touched without a request.
        Data::Foreign { .. } | Data::Lost | Data::Corrupt { .. } => return None,
        Data::Unknown | Data::Fresh | Data::Present => {}
    }

    // A damaged learner can never be promoted, so it is replaced even if damaged voters are only reported.
    if view.verification.is_damaged(listed.id) && (listed.learner || view.spec.maintenance.corrupt_replace) {
        return Some(ReplacementCause::Outvoted);
    }
    // The operator's comparison takes precedence over that of the members.
    if view.verification.difference.is_none()
        && view
            .alarms()
            .any(|a| a.member == listed.id && a.kind == AlarmKind::Corrupt)
        && may_replace_corrupt(view)
    {
        return Some(ReplacementCause::Corrupt("alarm CORRUPT".into()));
    }
    // A volume that the spec's placement excludes matters only once the member needs a new pod. A learner that joins
    // with the previous settings stays, because its successor could land on the same node.
    if let Some(cause) = excluded_volume(view, member)
        && needs_new_pod(view, member)
        && !(listed.learner && joins_before_the_edit(view, member))
    {
        return Some(cause);
    }
    // The member responds, but it gets no clients while its node is not ready.
    if let NodeState::NotReady(since) = member.node.state
        && member.healthy()
        && view.now.since(since) >= view.spec.repair.after
    {
        return Some(ReplacementCause::NodeNotReady(member.node.name.clone()));
    }

    // A voter that still responds continues with its data once there is space. A new volume of the same size would be
    // as full.
    if member.disk_full && member.report.is_some() && !listed.learner {
        return None;
    }
    let unreachable = unreachable_for(view, member)?;
    // A quorum has only just recovered, so the other running members get time to recover too.
    if matches!(member.process, Process::Running { .. }) && have_commits_just_resumed(view) {
        return None;
    }

    // A learner does not respond before it has its snapshot, and its successor would need just as long.
    let mut patience = view.spec.repair.after;
    if listed.learner && matches!(member.process, Process::Running { .. }) {
        patience = patience.saturating_add(transfer_time(view));
    }
    // A member that fails with candidate settings returns to the working ones instead, and keeps its data.
    (unreachable >= patience && !is_on_trial(view, member)).then_some(ReplacementCause::Unreachable(unreachable))
}

/// The next voter to get a larger volume or another storage class by replacement: unhealthy ones first, the leader
/// last. Unlike stopping a member until its detached volume has grown, this never leaves the cluster without a spare
/// voter for long.
pub(crate) fn voter_with_outdated_volume<'a>(
    view: &'a ClusterView<'_>,
) -> Option<(&'a ListedMember, ReplacementCause)> {
    let storage = &view.spec.storage;
    let cause = |member: &Member| {
        let is_too_small = !storage.expands_in_place && capacity::is_small(view, member);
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

/// How long the member has been down, not counting the time before its last start. `None` if it is healthy.
pub(super) fn unreachable_for(view: &ClusterView<'_>, member: &Member) -> Option<Duration> {
    if member.healthy() {
        return None;
    }
    let sick = member.health_for(view.now);
    // A process cannot be started while its data is unavailable.
    if member.data == Data::Unknown && !member.may_run() {
        return Some(sick);
    }
    Some(match &member.process {
        // The start resets the clock: members of a cluster that hibernated for a week have been down for a week.
        Process::Pending { since, .. } => sick.min(view.now.since(*since)),
        Process::Running { since } => sick.min(view.now.since(member.last_start_progress(*since))),
        Process::Exited { restarts, .. } if *restarts < 5 => Duration::ZERO,
        Process::Absent => Duration::ZERO,
        Process::Exited { .. } | Process::Unknown { .. } => sick,
    })
}

/// Whether a quorum became healthy less than [`GRACE`] ago. False while a learner exists, so that its replacement
/// continues.
fn have_commits_just_resumed(view: &ClusterView<'_>) -> bool {
    let voters = view.voter_members();
    let mut healthy_for: Vec<Duration> = voters
        .filter(|member| member.healthy())
        .map(|member| member.health_for(view.now))
        .collect();
    healthy_for.sort_by_key(|time| Reverse(*time));
    healthy_for.truncate(view.quorum());
    let grace = GRACE.min(view.spec.repair.after);
    view.learners().next().is_none() && healthy_for.last().is_some_and(|time| *time < grace)
}

/// A member that fails with the candidate returns to the working settings, and keeps its data.
fn is_on_trial(view: &ClusterView<'_>, member: &Member) -> bool {
    view.update
        .candidate_of(member)
        .is_some_and(|candidate| !candidate.keeps(view, member))
        && !member.awaits_its_node()
        && !matches!(member.process, Process::Unknown { .. })
}

/// Corrupt members are replaced only while they are a minority, and only if the policy allows it.
fn may_replace_corrupt(view: &ClusterView<'_>) -> bool {
    let alarmed: Vec<_> = view
        .alarms()
        .filter(|a| a.kind == AlarmKind::Corrupt)
        .map(|a| a.member)
        .collect();
    let corrupt = view
        .voters()
        .filter(|l| {
            alarmed.contains(&l.id)
                || view
                    .member_for(l)
                    .is_some_and(|m| matches!(m.data, Data::Corrupt { .. }))
        })
        .count();
    view.spec.maintenance.corrupt_replace && corrupt <= view.voters().count().saturating_sub(1) / 2
}

/// Whether a learner is meant to have the working settings during an update. Its successor could land on the same node.
fn joins_before_the_edit(view: &ClusterView<'_>, member: &Member) -> bool {
    view.update.updates.as_ref().is_some_and(|updates| {
        updates.active_candidate().is_some() && *updates.settings_for(view, member) == updates.working
    })
}

/// Why no pod with the current spec could use the member's volume.
fn excluded_volume(view: &ClusterView<'_>, member: &Member) -> Option<ReplacementCause> {
    let node = Some(&member.node)
        .filter(|node| node.scheduling == Scheduling::Excluded && !view.update.has_other_placement)?;
    match member.volume.topology {
        Topology::Node => Some(ReplacementCause::NodeExcluded(node.name.clone())),
        Topology::Zone => {
            let mut eligible = view.state.eligible_nodes.as_ref()?.iter();
            let can_follow = eligible.any(|other| other.zone == node.zone && other.is_usable());
            node.zone
                .clone()
                .filter(|_| !can_follow)
                .map(ReplacementCause::ZoneExcluded)
        }
        Topology::Anywhere | Topology::Unknown => None,
    }
}

/// A member without a pod gets one first, because only that shows what admission adds to it.
fn needs_new_pod(view: &ClusterView<'_>, member: &Member) -> bool {
    let is_due_to_restart =
        !view.update.is_suspended && outdated_members(view).any(|outdated| outdated.name == member.name);
    is_due_to_restart || matches!(member.process, Process::Pending { .. })
}
