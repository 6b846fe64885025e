//! Stops the writes of a cluster that is being deleted, while its data stays readable for backups.
//!
//! A fenced member listens for clients on a port that only the operator and its jobs use. The fence is an argument of the
//! process, so nothing of it reaches a backup or a volume. It works with every engine, and for a single member too.
//!
//! Invariants:
//! - A running member is fenced only if there is evidence that it can start again, only while there is a quorum, and
//!   only while all members that were fenced before it have returned.
//! - The last revision is read after every member that clients can reach has stopped, and again if one returns.
//! - The fence is lifted only if it cannot be completed, or if the members behind it cannot be reached. It stays lifted.
//!
//! A fence that does not work delays a deletion by at most five minutes, and so does a kept pod a recovery. The
//! operator simulator checks that as `PrecautionIsHarmless`.

use core::time::Duration;
use mutant::Bug;

use super::final_backup;
use crate::backups::backup::Run;
use crate::members::{membership, processes};
use crate::vocabulary::journal::{Fence, Journal, LiftCause};
use crate::vocabulary::state::{Data, LastWrite, ListedMember, Member, Process};
use crate::vocabulary::step::{StartMode, Step};
use crate::{ClusterView, Next, Reason, Timestamp, safety};

/// The fence is lifted after this time without progress.
const FENCE_TIME: Duration = Duration::from_secs(180);
/// While a fence is lifted, an open member has this long to serve before a fenced one is stopped at the quorum's expense.
const START_TIME: Duration = Duration::from_secs(60);

/// Returns the next step or wait. `None` while the fence is complete, and once it is lifted.
pub(super) fn advance(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    let (since, closed) = match journal.fence {
        Some(Fence::Restarting { since, closed }) => (last_progress(view, since), closed),
        Some(Fence::Complete { last_write, .. }) if !has_changed(view, journal, last_write) => return None,
        // The time counts from here, because the operator may have been down when the cluster was deleted.
        None | Some(Fence::Complete { .. }) => (view.now, None),
        Some(Fence::Abandoned) => return give_up(view, journal),
        Some(Fence::Lifted { .. }) => return None,
    };

    let has_fenced_quorum = has_fenced_quorum(view);
    let is_closed = has_fenced_quorum && stoppable_member(view, journal).is_none();
    let until = since.plus(FENCE_TIME);
    if !can_form_quorum(view, journal) || (view.now >= until && !is_closed) {
        return give_up(view, journal);
    }
    if let Some(last_write) = closed.filter(|_| is_closed).and_then(|at| last_write(view, at)) {
        journal.fence = Some(Fence::Complete {
            at: view.now,
            backups_since: after_all_backups(view),
            last_write,
        });
        return None;
    }
    // If no member has stayed healthy since the last observation, the next one counts.
    let closed = is_closed.then_some(view.now);
    journal.fence = Some(Fence::Restarting { since, closed });

    let step = if has_fenced_quorum {
        // The others are not needed, so it does not matter whether they could start again.
        stoppable_member(view, journal).map(|member| view.step_to_stop(member))
    } else if let Some(start) = processes::start_as(view, journal, &StartMode::Fenced) {
        return Some(start);
    } else {
        restart_next(view, journal)
    };
    let reason = Reason::Fencing { until };
    Some(match step {
        Some(step) => Next::take(step, reason),
        None => Next::wait(reason, Duration::from_secs(1)),
    })
}

/// Whether a member that was out of reach has returned, or is now known to have stopped. Clients may have written
/// through it in between.
fn has_changed(view: &ClusterView<'_>, journal: &Journal, last_write: LastWrite) -> bool {
    let has_stopped = !last_write.is_final && open_members(view).next().is_none();
    (has_stopped || stoppable_member(view, journal).is_some()) && !mutant::planted(Bug::TrustCompleteFence)
}

/// Members restart one after the other, so each that returns starts the time anew. So does one that is opening its
/// data: a large database may take longer than the whole fence, and would take as long again if it were lifted.
fn last_progress(view: &ClusterView<'_>, since: Timestamp) -> Timestamp {
    let fenced = view
        .members()
        .filter(|member| member.is_fenced && member.last_exit().is_none());
    fenced.fold(since, |since, member| match member.process {
        Process::Running { since: started } if member.healthy() => since.max(started),
        _ => member.last_start_progress(since),
    })
}

fn has_fenced_quorum(view: &ClusterView<'_>) -> bool {
    let fenced = view
        .voter_members()
        .filter(|member| member.is_fenced && member.healthy());
    view.quorate && fenced.count() >= view.quorum()
}

/// A time that only backups created from now on have. A user's EtcdBackup has its time in whole seconds, and an earlier
/// one may be scheduled for the next minute.
fn after_all_backups(view: &ClusterView<'_>) -> Timestamp {
    let runs = view.state.backups.iter();
    let ends = runs.map(|run| run.scheduled.plus(Duration::from_millis(1)));
    ends.fold(Timestamp::from_seconds(view.now.0 / 1000), Timestamp::max)
}

fn give_up(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    journal.fence = Some(Fence::Lifted {
        backups_since: after_all_backups(view),
        cause: LiftCause::Unfinished,
    });
    None
}

/// Lifts a complete fence if a firewall seems to block its port: the members run, but the final backup or the operator
/// cannot connect to them. The final backup is then retried on the open members.
pub(super) fn lift_if_unreachable(view: &ClusterView<'_>, journal: &mut Journal) {
    let Some(Fence::Complete { backups_since, .. }) = journal.fence else {
        return;
    };

    let is_cut_off = |run: &Run| run.reached_no_member && run.failures >= final_backup::FAILURES_MAX;
    let blocks_job = has_fenced_quorum(view) && final_backup::attempts(view, journal).any(is_cut_off);
    // No job starts without a healthy member, but one that is running may still finish.
    let is_unanswered = |member: &&Member| {
        let is_up = member.running_for(view.now).is_some_and(|time| time >= FENCE_TIME);
        is_up && member.report.is_none() && member.health_for(view.now) >= FENCE_TIME && !member.is_opening(view.now)
    };
    let blocks_operator = view.voter_members().filter(is_unanswered).count() >= view.quorum()
        && final_backup::attempts(view, journal).all(|run| run.wait.is_some() || !run.phase.open());

    if (blocks_job || blocks_operator) && !mutant::planted(Bug::KeepUnreachableFence) {
        journal.fence = Some(Fence::Lifted {
            backups_since,
            cause: LiftCause::Unreachable,
        });
    }
}

/// The next step that opens the members to clients: it starts a stopped one, or else stops a fenced one.
pub(super) fn open(view: &ClusterView<'_>, journal: &Journal, reason: &Reason) -> Option<Next> {
    let start = super::start_member(view, journal, &StartMode::Resume);
    if start.as_ref().is_some_and(|start| start.is_due(view)) {
        return start;
    }

    // One open voter is enough for clients and for the backup, so the quorum is not put at risk for another.
    let is_enough =
        |member: &Member| member.healthy() || (member.may_run() && member.health_for(view.now) < START_TIME);
    let has_open_voter = view
        .voter_members()
        .any(|member| !member.is_fenced && is_enough(member));
    let can_open = |member: &&Member| {
        let is_safe = !has_open_voter || safety::reason_unsafe_to_stop_member(view, member).is_none();
        member.is_fenced && member.may_run() && can_restart(member) && can_stop(view, journal, member) && is_safe
    };
    let fenced = view.members().filter(can_open);
    let next = fenced.min_by_key(|member| (member.healthy(), member.id() == view.leader));
    let stop = next.map(|member| Next::take(view.step_to_stop(member), reason.clone()));
    stop.or(start)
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
    view.members().filter(|member| !member.is_fenced && member.may_run())
}

fn stoppable_member<'a>(view: &ClusterView<'a>, journal: &Journal) -> Option<&'a Member> {
    open_members(view).find(|member| can_stop(view, journal, member))
}

/// A silent process cannot be stopped if its node is unreachable, or if it hangs on its disk.
fn can_stop(view: &ClusterView<'_>, journal: &Journal, member: &Member) -> bool {
    let is_beyond_reach =
        matches!(member.process, Process::Unknown { .. }) || journal.failure_count(&view.step_to_stop(member)) > 0;
    member.report.is_some() || !is_beyond_reach
}

/// Fences a healthy voter, once the previous ones have returned. The leader comes last, to save an election.
fn restart_next(view: &ClusterView<'_>, journal: &Journal) -> Option<Step> {
    let is_missing = |member: &Member| member.is_fenced && !member.healthy();
    if !view.quorate || (view.voter_members().any(is_missing) && !mutant::planted(Bug::FenceBesideLostMember)) {
        return None;
    }
    // The learner would take the room that the restart frees.
    if let Some(learner) = membership::waiting_learner(view) {
        return Some(view.step_to_stop(learner));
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
