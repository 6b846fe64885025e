//! Lets a change wait for the maintenance window, then for its turn among all clusters ([`crate::fleet`]), and
//! then for its [`trial`].

use super::urgency::Urgency;
use super::{BROKEN_AFTER, Change, Transition, is_active, is_complete, trial, urgency};
use crate::fleet::{RolloutPhase, Turn};
use crate::vocabulary::spec::Window;
use crate::vocabulary::update::{Hold, Pending, Rollout, Scope, Updates, Verdict};
use crate::{ClusterView, Timestamp};

/// How far the requested change has come. `is_closed` means that it has to wait for the window.
pub(super) enum Progress {
    /// It has started, or the cluster is paused, hibernates or is being deleted.
    NotWaiting,
    /// It waits for the window or for its turn.
    Queued {
        hold: Hold,
        phase: RolloutPhase,
        is_closed: bool,
    },
    /// It waits for the result of its trial, or for a better one.
    OnTrial { hold: Hold, is_closed: bool },
    /// A retry of its trial has passed outside the window.
    PassedEarly,
    /// It has started because a new member needs it. The other members wait for the window.
    StartedEarly(Hold),
}

/// Moves the change as far as it can go now.
pub(super) fn advance(view: &ClusterView<'_>, updates: &mut Updates, change: &Change) -> Progress {
    if change.has_started(updates) {
        return continue_started(view, updates, change);
    }
    if !is_active(view) {
        return Progress::NotWaiting;
    }
    if starts_at_once(view, updates, change) {
        updates.apply(view, Transition::Start(change, Scope::Restarts));
        return continue_started(view, updates, change);
    }

    let urgency = urgency::of(view, updates, change.is_user_edit());
    let can_wait = urgency == Urgency::CanWait && !updates.reverts_to(&change.settings);
    let closed = closed_window(view, updates.pending.since().unwrap_or(view.now)).filter(|_| can_wait);
    let is_closed = closed.is_some();
    updates.apply(view, Transition::Request);

    // A failed trial halts other clusters, so it is retried without a turn, and also outside the window.
    let probation = updates.probation_of(&change.settings);
    let is_retried = probation.is_some_and(|tried| tried.failure().is_some());
    if !is_retried && (is_closed || !updates.pending.admits(&change.settings.template)) {
        updates.apply(view, Transition::Withdraw);
        let phase = phase(view, updates, is_closed);
        let hold = hold(view, change, phase, closed);
        // If only a new member needs the change, the cluster still works, so only a user's edit skips its turn.
        let skips_turn = urgency == Urgency::AllMembers || (urgency == Urgency::NewMember && change.is_user_edit());
        if let Some(hold) = hold.filter(|_| !skips_turn) {
            return Progress::Queued { hold, phase, is_closed };
        }
        updates.apply(view, Transition::Admit(change, phase));
    }

    if let Some(hold) = trial::wait(view, updates, change) {
        return Progress::OnTrial { hold, is_closed };
    }
    if is_closed {
        updates.apply(view, Transition::EndHalt);
        return Progress::PassedEarly;
    }
    let scope = match urgency {
        Urgency::NewMember => Scope::NewMembers,
        Urgency::CanWait | Urgency::AllMembers => Scope::Restarts,
    };
    updates.apply(view, Transition::Start(change, scope));
    continue_started(view, updates, change)
}

/// A revert returns to settings that have worked, so it starts at once, unless the operator takes back a change that
/// has finished without harm. So does an edit of a waking cluster, whose members would start with the old settings
/// during a trial.
fn starts_at_once(view: &ClusterView<'_>, updates: &Updates, change: &Change) -> bool {
    let probation = updates.probation_of(updates.started());
    let is_unproven = probation.is_some_and(|probation| probation.verdict != Verdict::Proven);
    let is_unfinished = is_unproven || updates.rollout != Rollout::Finished || !is_complete(view, updates);

    let (is_edit, is_revert) = (change.is_user_edit(), updates.reverts_to(&change.settings));
    (is_revert && (is_edit || is_unfinished)) || (is_edit && urgency::is_asleep(view))
}

/// Ends the wait of a change that has started, unless only a new member needed it and the window is still closed.
fn continue_started(view: &ClusterView<'_>, updates: &mut Updates, change: &Change) -> Progress {
    updates.apply(view, Transition::Withdraw);
    updates.refresh_started(&change.settings);

    // A revocation cannot restart members while the rollout is unfinished.
    let revocation = view.state.journal.revocation.as_ref();
    let is_revoking = revocation.is_some_and(|last| !last.restarts.is_empty());
    if let (Pending::Waiting { since }, Some(candidate)) = (&updates.pending, updates.active_candidate())
        && let Some(window) = closed_window(view, *since)
        && candidate.scope == Scope::NewMembers
        && urgency::of(view, updates, candidate.is_user_edit()) != Urgency::AllMembers
        && !is_revoking
    {
        let (what, next) = (change.description.clone(), window.next);
        return Progress::StartedEarly(Hold::Window { what, next });
    }
    updates.apply(view, Transition::EndWait);
    Progress::NotWaiting
}

/// The phase of a cluster whose change has not started. It is `Follower` (not the Raft role) if the cluster cannot test
/// a change for others, and `Later` while the window is closed or other work is unfinished.
fn phase(view: &ClusterView<'_>, updates: &Updates, is_closed: bool) -> RolloutPhase {
    let is_broken = view.verification.difference.is_some()
        || view
            .own_voters()
            .any(|m| !m.healthy() && m.health_for(view.now) >= BROKEN_AFTER);
    let is_overdue = view.now.since(updates.started_at) >= view.spec.progress_deadline;
    let is_stalled = is_overdue && view.own_voters().any(|m| !m.has(updates.started()) && m.healthy());

    if is_broken || is_stalled || !view.spec.update.rolling || view.spec.rejected.is_some() {
        RolloutPhase::Follower
    } else if is_closed || !is_complete(view, updates) {
        RolloutPhase::Later
    } else {
        RolloutPhase::Ready
    }
}

pub(super) fn closed_window<'a>(view: &ClusterView<'a>, waiting_since: Timestamp) -> Option<&'a Window> {
    let window = view.spec.update.window.as_ref();
    window.filter(|window| !window.is_open(waiting_since, view.now))
}

/// The halt, the window or the turn that a change waits for, in this order.
fn hold(view: &ClusterView<'_>, change: &Change, phase: RolloutPhase, closed: Option<&Window>) -> Option<Hold> {
    let what = change.description.clone();
    let turn = view.state.operator.as_ref().map(|operator| &operator.turn);
    if let (Some(Turn::Halted(cluster)), Some(_)) = (turn, &change.origin) {
        let cluster = cluster.clone();
        return Some(Hold::Halted { cluster });
    }
    if let Some(&Window { next, .. }) = closed {
        return Some(Hold::Window { what, next });
    }

    let stage = match (turn?, &change.origin) {
        (Turn::Edit, None) => return None,
        (Turn::Change(granted), Some(origin)) if granted == origin && phase != RolloutPhase::Later => return None,
        (Turn::WaitForStage(stage), Some(_)) => Some(*stage),
        _ => None,
    };
    Some(Hold::Others { what, stage })
}
