//! Stops the writes of a cluster that is being deleted, while its data stays readable for backups.
//!
//! A fenced member listens for clients on a port that only the operator and its jobs use. The fence is an argument of the
//! process, so nothing of it reaches a backup or a volume. It works with every engine, and for a single member too.
//!
//! Invariants:
//! - A running member is fenced only if there is evidence that it can start again, and only while there is a quorum.
//! - The last revision is read after every member that clients can reach has stopped.
//! - The fence is abandoned after [`FENCE_TIME`].

use core::time::Duration;

use crate::actions::step::{StartMode, Step};
use crate::input::journal::{Fence, Journal};
use crate::input::state::{Data, LastWrite, ListedMember, Member, Process};
use crate::input::view::ClusterView;
use crate::members::membership;
use crate::report::reason::Reason;
use crate::{Next, Timestamp};

const FENCE_TIME: Duration = Duration::from_secs(180);
/// The next member is restarted even if a fenced one has not returned after this time. That one may be broken.
const RESTART_TIME: Duration = Duration::from_secs(60);

/// Returns the next step or wait. `None` once the fence is complete or abandoned.
pub(super) fn advance(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    // The time counts from here, because the operator may have been down when the cluster was deleted.
    let started = Fence::Restarting {
        since: view.now,
        closed: None,
    };
    let Fence::Restarting { since, closed } = *journal.fence.get_or_insert(started) else {
        return None;
    };
    let until = since.plus(FENCE_TIME);
    if view.now >= until || !can_form_quorum(view, journal) {
        journal.fence = Some(Fence::Abandoned);
        return None;
    }

    let reason = Reason::Fencing { until };
    let is_fenced_voter = |member: &&Member| member.is_fenced && member.healthy();
    let has_fenced_quorum = view.quorate && view.voter_members().filter(is_fenced_voter).count() >= view.quorum();
    let step = if has_fenced_quorum {
        // The others are not needed, so it does not matter whether they could start again.
        open_members(view).find(|member| is_reachable(member)).map(|member| {
            let member = view.member_ref(member);
            Step::StopMember { member }
        })
    } else if let Some(next) = start(view, journal) {
        return Some(next);
    } else {
        restart_next(view, journal)
    };

    let is_closed = has_fenced_quorum && step.is_none();
    let closed = closed.filter(|_| is_closed);
    if let Some(last_write) = closed.and_then(|at| last_write(view, at)) {
        // A user's EtcdBackup has its time in whole seconds, and an earlier one may be scheduled for the next minute.
        let earlier = view
            .state
            .backups
            .iter()
            .map(|run| run.scheduled.plus(Duration::from_millis(1)));
        journal.fence = Some(Fence::Complete {
            at: view.now,
            backups_since: earlier.fold(Timestamp::from_seconds(view.now.0 / 1000), Timestamp::max),
            last_write,
        });
        return None;
    }
    // If no member has stayed healthy since the last observation, the next one counts.
    let closed = is_closed.then_some(view.now);
    journal.fence = Some(Fence::Restarting { since, closed });
    Some(match step {
        Some(step) => Next::Take { step, reason },
        None => Next::Wait {
            reason,
            requeue_after: Duration::from_secs(1),
        },
    })
}

/// Whether a restart would keep the member's data.
fn can_restart(member: &Member) -> bool {
    matches!(member.data, Data::Present | Data::Unknown) && !member.volume.is_marked_for_deletion()
}

/// A recovery decides which members may run, and does not continue during a deletion.
fn can_form_quorum(view: &ClusterView<'_>, journal: &Journal) -> bool {
    let is_usable = |listed: &&ListedMember| {
        view.proof_of_loss(listed).is_none() && view.member_for(listed).is_some_and(can_restart)
    };
    // Without a journal, the member list is unknown until a member responds.
    journal.recovery.is_none() && (view.list.is_empty() || view.voters().filter(is_usable).count() >= view.quorum())
}

/// The members that may accept clients.
fn open_members<'a>(view: &ClusterView<'a>) -> impl Iterator<Item = &'a Member> {
    let members = view.state.members.iter();
    members.filter(|member| !member.is_fenced && member.may_run())
}

/// A silent process on an unreachable node cannot be stopped.
fn is_reachable(member: &Member) -> bool {
    member.report.is_some() || !matches!(member.process, Process::Unknown { .. })
}

/// Fences a healthy voter, unless the previous one is still starting. The leader comes last, to save an election.
fn restart_next(view: &ClusterView<'_>, journal: &Journal) -> Option<Step> {
    let is_starting =
        |member: &Member| member.is_fenced && !member.healthy() && member.health_for(view.now) < RESTART_TIME;
    if !view.quorate || view.voter_members().any(is_starting) {
        return None;
    }
    // The learner would take the room that the restart frees.
    if let Some(learner) = membership::waiting_learner(view) {
        let member = view.member_ref(learner);
        return Some(Step::StopMember { member });
    }

    let step = |member| Step::FenceMember {
        member: view.member_ref(member),
    };
    let voters = view.voter_members();
    let candidates = voters.filter(|member| !member.is_fenced && member.healthy() && can_restart(member));
    let next = candidates.min_by_key(|member| (journal.failure_count(&step(member)), member.id() == view.leader));
    next.map(step)
}

/// The last revision, from members that have confirmed a read at `closed`, when no client could write any more. A
/// report has the revision from before its own read, so this takes two observations.
fn last_write(view: &ClusterView<'_>, closed: Timestamp) -> Option<LastWrite> {
    let voters = view.voter_members();
    let current = voters.filter(|member| member.healthy() && member.health.since <= closed);
    let revisions = current.filter_map(|member| Some(member.report.as_ref()?.revision));
    Some(LastWrite {
        revision: revisions.max()?,
        // A member that is silent for the operator may still accept writes.
        is_final: open_members(view).next().is_none(),
    })
}

/// Starts a stopped member behind the fence.
pub(super) fn start(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    super::start_member(view, journal, &StartMode::Fenced)
}

/// Stops a fenced member that does not respond, so that it starts as before. A firewall may block the fence's port.
pub(super) fn lift(view: &ClusterView<'_>) -> Option<Next> {
    let is_stuck = |member: &&Member| {
        member.is_fenced && member.may_run() && member.report.is_none() && is_reachable(member) && can_restart(member)
    };
    let member = view.member_ref(view.state.members.iter().find(is_stuck)?);
    Some(Next::Take {
        step: Step::StopMember { member },
        reason: Reason::FinalBackup { no_destination: false },
    })
}
