//! Why a listed member must be replaced, from facts about that member.

use crate::prelude::*;
use core::time::Duration;

use crate::journal::Journal;
use crate::reason::Cause;
use crate::state::{AlarmKind, Data, ListedMember, Member, NodeState, Process, Scheduling, Topology};
use crate::view::ClusterView;
use crate::{resources, rollout};

/// A member that is down for less than this may only be restarting.
const RESTART_TIME: Duration = Duration::from_secs(10);

/// Why a listed member must be replaced.
pub(crate) fn cause(view: &ClusterView<'_>, listed: &ListedMember) -> Option<Cause> {
    if view.is_external(listed) {
        return None;
    }
    let Some(member) = view.member_for(listed) else {
        return Some(Cause::NoVolume);
    };
    if view.spec.replace_member.as_deref() == Some(&member.name) {
        return Some(Cause::Requested);
    }
    if member.volume.deleted {
        return Some(Cause::VolumeGone);
    }
    if member.volume.is_bound_to_node() && matches!(member.node.state, NodeState::Deleted | NodeState::OutOfService) {
        return Some(Cause::NodeGone);
    }
    let patience_over = member.health_for(view.now) >= view.spec.repair.corrupt;
    match &member.data {
        Data::Lost if patience_over => return Some(Cause::DataLost),
        Data::Corrupt { reason } if patience_over && may_replace_corrupt(view) => {
            return Some(Cause::Corrupt(reason.clone()));
        }
        // Foreign data is never touched without a request.
        Data::Foreign { .. } | Data::Lost | Data::Corrupt { .. } => return None,
        Data::Unknown | Data::Fresh | Data::Present => {}
    }
    if view.verification.is_damaged(listed.id) && (listed.learner || view.spec.maintenance.corrupt_replace) {
        return Some(Cause::Outvoted);
    }
    // The operator's comparison takes precedence over that of the members.
    if view.verification.difference.is_none()
        && view
            .alarms()
            .any(|a| a.member == listed.id && a.kind == AlarmKind::Corrupt)
        && may_replace_corrupt(view)
    {
        return Some(Cause::Corrupt("alarm CORRUPT".into()));
    }
    if let Some(cause) = excluded_volume(view, member).filter(|_| needs_new_pod(view, member)) {
        return Some(cause);
    }
    if let NodeState::NotReady(since) = member.node.state
        && member.healthy()
        && view.now.since(since) >= view.spec.repair.after
    {
        return Some(Cause::NodeNotReady(member.node.name.clone()));
    }
    // It continues with its data once there is space. A new volume of the same size would be as full.
    if member.disk_full && member.report.is_some() && !listed.learner {
        return None;
    }
    let unreachable = unreachable_for(view, member)?;
    (unreachable >= view.spec.repair.after && !fails_with_new_settings(view, member))
        .then_some(Cause::Unreachable(unreachable))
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
        Process::Pending { since, .. } | Process::Running { since } => sick.min(view.now.since(*since)),
        Process::Exited { restarts, .. } if *restarts < 5 => Duration::ZERO,
        Process::Absent => Duration::ZERO,
        Process::Exited { .. } | Process::Unknown { .. } => sick,
    })
}

/// The member keeps exiting or cannot start (missing image, no node with enough resources), with settings that no
/// healthy member uses, and no other cause is known. A replacement would fail as well; the fix is another edit of the
/// spec, which the rollout applies to this member first.
fn fails_with_new_settings(view: &ClusterView<'_>, member: &Member) -> bool {
    let awaits_its_node = matches!(member.process, Process::Pending { .. })
        && member.volume.is_bound_to_node()
        && (member.node.scheduling == Scheduling::Cordoned || member.node.state != NodeState::Ready);
    let has_other_cause = awaits_its_node || view.state.journal.failed_with_good_settings.contains(&member.name);
    cannot_start(member)
        && !has_other_cause
        && view.state.members.iter().any(Member::healthy)
        && !has_good_settings(view, member)
}

fn cannot_start(member: &Member) -> bool {
    matches!(member.process, Process::Exited { .. } | Process::Pending { .. })
}

/// Whether a healthy member runs with the same settings.
fn has_good_settings(view: &ClusterView<'_>, member: &Member) -> bool {
    let mut healthy = view.state.members.iter().filter(|other| other.healthy());
    healthy.any(|other| other.name != member.name && other.template == member.template)
}

/// Records the members that cannot start although their settings work, so that a later edit is not blamed for it.
pub(crate) fn note_failing_members(view: &ClusterView<'_>, journal: &mut Journal) {
    let is_known = |member: &Member| journal.failed_with_good_settings.contains(&member.name);
    let is_failing = |member: &Member| {
        cannot_start(member) && member.health_for(view.now) >= RESTART_TIME && has_good_settings(view, member)
    };
    let down = view.state.members.iter().filter(|member| !member.healthy());
    journal.failed_with_good_settings = down
        .filter(|member| member.data == Data::Present && (is_known(member) || is_failing(member)))
        .map(|member| member.name.clone())
        .collect();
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

/// Why no pod with the current spec could use the member's volume.
fn excluded_volume(view: &ClusterView<'_>, member: &Member) -> Option<Cause> {
    let node = Some(&member.node).filter(|node| node.scheduling == Scheduling::Excluded)?;
    match member.volume.topology {
        Topology::Node => Some(Cause::NodeExcluded(node.name.clone())),
        Topology::Zone => {
            let mut eligible = view.state.eligible_nodes.as_ref()?.iter();
            let can_follow = eligible.any(|other| other.zone == node.zone && other.is_usable());
            node.zone.clone().filter(|_| !can_follow).map(Cause::ZoneExcluded)
        }
        Topology::Anywhere | Topology::Unknown => None,
    }
}

fn needs_new_pod(view: &ClusterView<'_>, member: &Member) -> bool {
    let is_due_to_restart = view.update.allows(&resources::template(view.spec))
        && rollout::outdated_members(view).any(|outdated| outdated.name == member.name);
    is_due_to_restart || matches!(member.process, Process::Absent | Process::Pending { .. })
}
