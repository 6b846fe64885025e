//! Decides for which members a change cannot wait for its window or its turn.
//!
//! Invariant: an ordinary restart of a pod or a node makes nothing urgent.

use core::time::Duration;

use super::candidate::{is_stuck_without_running, is_unplaced};
use super::{BROKEN_AFTER, new_members, probation};
use crate::ClusterView;
use crate::facts::capacity;
use crate::fleet::Turn;
use crate::vocabulary::credentials::RevocationList;
use crate::vocabulary::limits::percent;
use crate::vocabulary::state::{Data, Member, Process};
use crate::vocabulary::update::Updates;

/// For this long after a crash, an edit is taken to be its remedy.
const CRASH_TIME: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    CanWait,
    /// A new member does not start without the change.
    NewMember,
    AllMembers,
}

pub(super) fn of(view: &ClusterView<'_>, updates: &Updates, is_edit: bool) -> Urgency {
    let is_urgent = if is_edit {
        let is_requested = updates.started().restart_token != view.spec.restart_token;
        is_requested || !view.spec.update.rolling || is_in_trouble(view)
    } else {
        updates.has_failed_upgrade() || lacks_quorum_from_failed_starts(view)
    };
    let is_stuck = |new: &Member| is_stuck_without_running(view, new) || (is_edit && is_unplaced(view, new));

    // A removed client keeps its access until the members check the list.
    let admits_removed_client = view.state.credentials.revocation_list == RevocationList::Pending
        && view.spec.checks_revocations()
        && !updates.started().checks_revocations;

    if is_urgent || admits_removed_client {
        Urgency::AllMembers
    } else if new_members(view).any(is_stuck) {
        Urgency::NewMember
    } else {
        Urgency::CanWait
    }
}

/// Whether the cluster hibernates, or has not served since then.
pub(super) fn is_asleep(view: &ClusterView<'_>) -> bool {
    !view.quorate && !view.has_served()
}

/// Whether the cluster is being recovered, or has been without quorum for longer than a restart takes.
pub(super) fn is_down(view: &ClusterView<'_>) -> bool {
    view.state.journal.recovery.is_some() || is_down_for(view, BROKEN_AFTER)
}

pub(super) fn is_down_for(view: &ClusterView<'_>, time: Duration) -> bool {
    let lost_since = view.state.journal.quorum_lost_since;
    !view.quorate && lost_since.is_some_and(|since| view.now.since(since) >= time)
}

/// Whether the cluster stays down because a member with a node and intact data does not run.
pub(super) fn lacks_quorum_from_failed_starts(view: &ClusterView<'_>) -> bool {
    let does_not_run = |member: &Member| {
        let has_failed = match member.process {
            Process::Pending { .. } | Process::Exited { .. } => true,
            Process::Absent => view.state.journal.start_failure(&member.name).is_some(),
            // It is between two crashes.
            Process::Running { since } => {
                view.now.since(since) < BROKEN_AFTER && member.last_crash.as_ref().is_some_and(|crash| crash.count > 1)
            }
            Process::Unknown { .. } => false,
        };
        has_failed && member.data == Data::Present && !member.volume.deleted && !member.awaits_its_node()
    };

    // A change that has failed elsewhere must not reach a cluster whose pods are merely slow to start.
    let time = match view.state.operator.as_ref().map(|operator| &operator.turn) {
        Some(Turn::Halted(_)) => view.spec.repair.after.max(BROKEN_AFTER),
        Some(_) | None => BROKEN_AFTER,
    };
    is_down_for(view, time) && view.own_members().any(does_not_run)
}

/// Whether an edit may be the remedy for a problem, such as a higher quota or memory limit.
fn is_in_trouble(view: &ClusterView<'_>) -> bool {
    let has_problem = |member: &Member| {
        let cannot_run = match member.process {
            Process::Exited { .. } => member
                .last_exit()
                .is_some_and(|exit| exit.count > 1 && !exit.was_killed),
            Process::Pending { .. } => is_stuck_without_running(view, member),
            Process::Absent => {
                view.state.journal.start_failure(&member.name).is_some() && member.health_for(view.now) >= BROKEN_AFTER
            }
            Process::Running { .. } | Process::Unknown { .. } => member.access_denied.is_some(),
        };
        let report = member.report.as_ref();
        let used = report.map(|report| percent(report.db_bytes, capacity::quota(view.spec, report)));
        let crash = member.last_crash.as_ref().filter(|crash| probation::is_evidence(crash));

        cannot_run
            || used >= Some(capacity::QUOTA_NEARLY_USED_PERCENT)
            || crash.is_some_and(|crash| view.now.since(crash.at) < CRASH_TIME)
    };
    view.alarms().next().is_some() || is_down(view) || view.own_members().any(has_problem)
}
