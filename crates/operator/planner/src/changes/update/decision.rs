//! Derives the [`Decision`] from the state of the updates. Nothing here changes that state.

use super::admission::Progress;
use super::{Change, is_active, is_complete, is_managed};
use crate::ClusterView;
use crate::fleet::{RolloutPhase, RolloutStatus};
use crate::prelude::*;
use crate::vocabulary::credentials::RevocationList;
use crate::vocabulary::state::Member;
use crate::vocabulary::update::{Candidate, Decision, Hold, Rollout, UnappliedEdit, Updates};

impl Decision {
    pub(super) fn new(view: &ClusterView<'_>, updates: Updates, change: &Change, progress: Progress) -> Decision {
        // No further member is restarted with a candidate that a later edit will replace.
        let is_superseded = change.is_user_edit() && updates.active_candidate().is_some();
        let (hold, is_deferred, is_suspended) = match &progress {
            Progress::Queued { hold, is_closed, .. } | Progress::OnTrial { hold, is_closed } => {
                (Some(hold.clone()), *is_closed || !change.is_user_edit(), is_superseded)
            }
            Progress::PassedEarly => (None, true, is_superseded),
            Progress::StartedEarly(hold) => (Some(hold.clone()), true, true),
            Progress::NotWaiting => (None, false, false),
        };

        let failure = failed_candidate(view, &updates).filter(|_| is_active(view));
        let is_deferred = is_deferred && failure.is_none();
        // An idle hold waits for a window or for other clusters, possibly for days, and must not hide the failure.
        let hold = hold.filter(|hold| failure.is_none() || !hold.is_idle()).or(failure);

        Decision {
            is_suspended,
            is_deferred,
            hold: hold.or_else(|| failed_upgrade(&updates).filter(|_| is_active(view))),
            trial: matches!(progress, Progress::OnTrial { .. }).then(|| Box::new(change.settings.clone())),
            rollout_status: rollout_status(view, &updates, change, &progress),
            unapplied: unapplied_edit(view, &updates, change),
            has_other_placement: updates.target().pod.template != view.spec.pod.template,
            updates: Some(updates),
        }
    }
}

/// Reports a failed candidate while the spec requests its settings, and not after a correction.
fn failed_candidate(view: &ClusterView<'_>, updates: &Updates) -> Option<Hold> {
    let (failed, failure) = (updates.rollout.candidate()?, updates.rollout.failure()?);
    let why = failure.why.clone();
    let fields = failed.settings.differences(&updates.working);
    (failed.settings.template == updates.requested.template).then(|| match failed.origin {
        Some(_) => Hold::Failed { why },
        None => Hold::Undone {
            failure: format!("the change of {fields} is not in effect, because {why}"),
            retry_at: failed.retry_at(view, failure),
        },
    })
}

/// An operator upgrade can also fail after it has become the working settings.
fn failed_upgrade(updates: &Updates) -> Option<Hold> {
    let why = updates.probation_of(&updates.working)?.failure()?.to_owned();
    (updates.rollout == Rollout::Finished).then_some(Hold::Failed { why })
}

fn rollout_status(view: &ClusterView<'_>, updates: &Updates, change: &Change, progress: &Progress) -> RolloutStatus {
    let mut status = RolloutStatus::default();
    if !is_active(view) {
        // Hibernation does not end a halt.
        let operator = view.state.operator.as_ref().filter(|_| is_managed(view));
        let halting = updates.probation.as_ref().filter(|probation| {
            probation.failure().is_some() && operator.is_some_and(|operator| probation.is_current(operator))
        });
        status.change = halting.map(|probation| (probation.origin.clone(), RolloutPhase::Failed));
        return status;
    }

    // Only a few clusters may restart at once. A rollout that is overdue or has failed gives up its place.
    let is_recent = view.now.since(updates.started_at) < view.spec.progress_deadline;
    let is_rolling = updates.rollout.failure().is_none() && view.spec.update.rolling && !is_complete(view, updates);
    let trial = match progress {
        Progress::OnTrial { hold, .. } => Some(hold),
        _ => None,
    };
    status.is_restarting = matches!(trial, Some(Hold::Trying { .. })) || (is_recent && is_rolling);
    status.stage = view.spec.update.stage;
    status.is_tolerant = view.voters().count() > 2;

    // `has_edit` and `change` request a turn. While the window is closed, a turn would go unused and be withheld from
    // other clusters. `Later` is never granted one, but an edit or a `Follower` could be, so they request none.
    if let Progress::Queued { phase, is_closed, .. } = *progress {
        status.has_edit = change.is_user_edit() && !is_closed;
        let origin = change.origin.clone();
        let can_use_turn = phase != RolloutPhase::Follower || !is_closed;
        status.change = origin.filter(|_| can_use_turn).map(|origin| (origin, phase));
    }

    if let Some(probation) = &updates.probation {
        // A cluster whose trial pod cannot run proves nothing. As `Exposed`, it would keep another one from starting.
        let is_obstructed = matches!(trial, Some(Hold::Unusable { .. }));
        let phase = probation.phase(view);
        let phase = phase.filter(|phase| *phase == RolloutPhase::Failed || !is_obstructed);
        // A failure halts other clusters, so it is reported even in place of a later change that waits for its turn.
        if status.change.is_none() || phase == Some(RolloutPhase::Failed) {
            status.change = phase.map(|phase| (probation.origin.clone(), phase));
        }
    }
    status
}

fn unapplied_edit(view: &ClusterView<'_>, updates: &Updates, change: &Change) -> Option<UnappliedEdit> {
    // An operator upgrade may bring the revocation list, but the removal of a client is an edit.
    let admits_removed_client = view.state.credentials.revocation_list == RevocationList::Pending
        && view.spec.checks_revocations()
        && !updates.working.checks_revocations;
    let waiting = (change.is_user_edit() && !change.has_started(updates)).then_some(&change.settings);
    let edit = waiting.unwrap_or(updates.started());
    let is_edit =
        admits_removed_client || waiting.is_some() || updates.rollout.candidate().is_some_and(Candidate::is_user_edit);
    let fields = match edit.differences(&updates.working) {
        fields if is_edit && !fields.is_empty() => fields,
        // After a revert, nothing else is known about the settings that are being replaced.
        _ if updates.has_mixed_access => "tls.client.clientCertAuth".to_owned(),
        _ => return None,
    };

    let lacks_it = |member: &Member| member.may_run() && !member.has(edit);
    view.own_voters().any(lacks_it).then(|| UnappliedEdit {
        fields,
        admits_other_clients: admits_removed_client || updates.may_admit_more_than(edit),
    })
}
