//! Decides which processes should run: paused clusters, and members that have stopped.
//!
//! Invariants:
//! - A process that exits with its data intact is restarted; its membership never changes because of that.
//! - No process is started on foreign or corrupt data, or for a member that was removed from the cluster. One is started
//!   on lost data only to check whether the last copy has returned.

use core::time::Duration;

use crate::prelude::*;
use crate::vocabulary::journal::{Journal, Shortage};
use crate::vocabulary::reason::{Reason, ReplacementCause};
use crate::vocabulary::state::{Data, Member, NodeState, Process};
use crate::vocabulary::step::{StartMode, Step};
use crate::{ClusterView, Next, backoff};

/// A paused cluster is left alone, unless it is being deleted.
pub(crate) fn paused(view: &ClusterView<'_>) -> Option<Next> {
    (view.spec.paused && view.spec.deleting.is_none()).then_some(Next::blocked(Reason::Paused))
}

/// Stops one process. The leader comes last, so that no election is needed in between; without a leader, the member
/// with the newest data does. A successor is offered the volume of the last one.
pub(super) fn stop_next(view: &ClusterView<'_>, reason: Reason) -> Option<Next> {
    // A process on an unreachable node cannot be confirmed stopped: it must not delay the others.
    let unreachable = |m: &Member| matches!(m.process, Process::Unknown { .. });
    let running = view
        .own_members()
        .filter(|m| (m.may_run() && !unreachable(m)) || m.is_suspended);
    let member = running.min_by_key(|m| (view.leads(m), m.report.as_ref().map(|report| report.revision)))?;
    Some(Next::take(view.step_to_stop(member), reason))
}

/// Reports a cluster that has a quorum, but that no client can reach.
pub(crate) fn wait_for_service(view: &ClusterView<'_>) -> Option<Next> {
    Some(Next::wait(reason_not_in_service(view)?, Duration::from_secs(1)))
}

pub(crate) fn reason_not_in_service(view: &ClusterView<'_>) -> Option<Reason> {
    let members = &view.state.members;
    if !view.quorate || members.iter().any(|member| member.in_service) {
        return None;
    }
    let unready = members.iter().filter(|member| member.node.state != NodeState::Ready);
    let mut causes: Vec<String> = unready
        .map(|member| format!("node {} is not ready", member.node.name))
        .collect();
    if members.iter().any(|member| member.is_fenced) {
        causes.push("the cluster is being deleted".to_owned());
    }
    causes.extend_from_slice(&view.state.problems);
    Some(Reason::NotInService { causes })
}

/// Starts stopped members on their existing data. First stops a member that has lost its data and is in the way.
pub(crate) fn start(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    start_as(view, journal, &StartMode::Resume)
}

pub(super) fn start_as(view: &ClusterView<'_>, journal: &Journal, mode: &StartMode) -> Option<Next> {
    // Recovery decides which members run: a survivor that is started too early would change after its log was read.
    if journal.recovery.is_some() {
        return None;
    }

    // A process that has lost its files and does not respond cannot recover; while it runs, it only hides the loss.
    // One that keeps exiting holds room on its node and in a quota, which a voter may need to restore the quorum.
    let is_checking = checks_lost_data(view);
    let lacks_node = !is_checking && view.voter_members().any(|member| member.awaits_node_since().is_some());
    let needs_room = !view.quorate && (lacks_node || journal.shortage() == Some(Shortage::PodQuota));
    let is_in_the_way = |m: &Member| match m.process {
        // It may be opening data that has returned.
        Process::Running { since } if is_checking => {
            view.now.since(m.last_start_progress(since)) >= view.spec.repair.after
        }
        Process::Running { .. } => true,
        Process::Exited { .. } => needs_room,
        _ => false,
    };
    let must_stop = |m: &&Member| m.data == Data::Lost && is_in_the_way(m) && m.report.is_none() && !m.healthy();
    if let Some(member) = view.members().find(must_stop) {
        let reason = Reason::Replace {
            member: member.name.clone(),
            cause: ReplacementCause::DataLost,
        };
        return Some(Next::take(view.step_to_stop(member), reason));
    }

    // A member that cannot start, for example because its port is in use, does not delay the others.
    let starts = startable(view).map(|member| start_step(view, member, mode));
    starts.min_by_key(|start| !start.is_due(view))
}

fn start_step(view: &ClusterView<'_>, member: &Member, mode: &StartMode) -> Next {
    let step = Step::StartMember {
        member: view.member_ref(member),
        start: mode.clone(),
    };
    Next::take(step, down_reason(member))
}

/// Whether no voter has data, and only a running pod can show that a volume was merely missing for a while. The local
/// runtime looks at the directories instead.
fn checks_lost_data(view: &ClusterView<'_>) -> bool {
    let has_data = |member: &Member| matches!(member.data, Data::Present | Data::Unknown);
    view.state.operator.is_some() && !view.quorate && !view.voter_members().any(has_data)
}

/// Gives a voter with lost data a pod again, if it may have the last copy. The member only resumes, so it exits without
/// writing if its volume is still empty.
pub(crate) fn check_lost_data(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    if !checks_lost_data(view) || journal.recovery.is_some() || journal.shortage() == Some(Shortage::PodQuota) {
        return None;
    }

    let is_unchecked = |member: &&Member| {
        let can_run = !member.volume.is_marked_for_deletion() && member.node.state == NodeState::Ready;
        member.data == Data::Lost && member.process == Process::Absent && can_run
    };
    let starts = view
        .voter_members()
        .filter(is_unchecked)
        .map(|member| start_step(view, member, &StartMode::Resume));
    starts.min_by_key(|start| !start.is_due(view))
}

/// Stopped members that should run.
fn startable<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = &'a Member> {
    view.members().filter(|m| {
        m.data == Data::Present
            && !m.volume.deleted
            && may_be_listed(view, m)
            && start_backoff(m, view).is_some_and(|p| p.is_zero())
    })
}

/// Why a member that is about to be started is down.
pub(crate) fn down_reason(member: &Member) -> Reason {
    match &member.process {
        Process::Exited { message, .. } => Reason::ProcessDied {
            member: member.name.clone(),
            message: message.clone(),
        },
        Process::Absent | Process::Pending { .. } | Process::Running { .. } | Process::Unknown { .. } => {
            Reason::NotRunning {
                member: member.name.clone(),
            }
        }
    }
}

/// False for a member that is missing from a confirmed member list. An unconfirmed list excludes no member: the member
/// that reports it may have missed changes.
fn may_be_listed(view: &ClusterView<'_>, member: &Member) -> bool {
    let confirmed = view.quorate || !view.state.journal.members.is_empty();
    !confirmed || view.listed_for(member).is_some()
}

/// How long to wait before the process is started: zero is now, `None` if it is running or the runtime restarts it. The
/// delay grows with consecutive exits, up to a minute.
pub(crate) fn start_backoff(member: &Member, view: &ClusterView<'_>) -> Option<Duration> {
    match &member.process {
        Process::Absent => Some(Duration::ZERO),
        Process::Exited {
            restarts_automatically: true,
            ..
        } => None,
        Process::Exited { at, restarts, .. } => {
            let pause = match restarts {
                0 | 1 => Duration::ZERO,
                n => backoff::doubled(Duration::from_millis(500), *n).min(Duration::from_secs(60)),
            };
            Some(pause.saturating_sub(view.now.since(*at)))
        }
        Process::Pending { .. } | Process::Running { .. } | Process::Unknown { .. } => None,
    }
}
