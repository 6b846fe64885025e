//! Judges the change that has started: [`record_evidence`] stores what an observation shows, and [`judge`] reads it.
//!
//! The errors of a member that does not serve with new settings are no evidence about its data. The operator simulator
//! checks as `ServesAgain` that the member returns to the settings that worked.

use mutant::Bug;

use super::Transition;
use crate::ClusterView;
use crate::prelude::*;
use crate::vocabulary::state::Member;
use crate::vocabulary::update::{CandidateFailure, Evidence, Rollout, Updates};

/// Records crashes, and what else shows which settings work. Returns the new crash that is one too many.
pub(super) fn record_evidence(view: &ClusterView<'_>, updates: &mut Updates) -> Option<CandidateFailure> {
    if is_final(view, updates) {
        return None;
    }

    let working = &updates.working;
    match &mut updates.rollout {
        Rollout::InProgress(candidate) => {
            candidate.scope = candidate.scope.max(candidate.needed_scope(view, working));
            let members = Vec::from_iter(candidate.judged_members(view));
            candidate
                .attempt
                .note_crashes(view, &candidate.settings, members.into_iter())
        }
        Rollout::FallenBack(_, failure) => {
            let has_recovered = |member: &Member| member.has(working) && member.serves();
            if failure.evidence == Evidence::Crash && view.member(&failure.member).is_some_and(has_recovered) {
                failure.evidence = Evidence::Confirmed;
            }
            None
        }
        Rollout::Finished => {
            // Only an operator upgrade is still watched. Earlier releases have also recorded a deadline for edits.
            let previous = updates
                .previous
                .as_mut()
                .filter(|previous| view.now < previous.usable_until);
            let watched =
                previous.filter(|previous| previous.origin.is_some() || mutant::planted(Bug::UndoFinishedEdit))?;
            watched.successor.note_crashes(view, working, view.own_voters())
        }
    }
}

/// Returns the transition that the evidence calls for. `crash` is the result of [`record_evidence`].
pub(super) fn judge(
    view: &ClusterView<'_>,
    updates: &Updates,
    crash: Option<CandidateFailure>,
) -> Option<Transition<'static>> {
    match &updates.rollout {
        _ if is_final(view, updates) => Some(Transition::Finish),
        Rollout::InProgress(_) if mutant::planted(Bug::NeverGoBack) => None,
        Rollout::InProgress(candidate) => crash.or_else(|| candidate.missed_deadline(view)).map(Transition::Fail),
        Rollout::FallenBack(candidate, failure) => candidate.judge_fallback(view, &updates.working, failure),
        Rollout::Finished => crash.map(Transition::Undo),
    }
}

/// Whether the candidate has proven itself, or the members cannot go back. No evidence counts against it then.
fn is_final(view: &ClusterView<'_>, updates: &Updates) -> bool {
    match &updates.rollout {
        Rollout::InProgress(candidate) => candidate.is_proven(view) || !candidate.is_reversible(view, &updates.working),
        Rollout::FallenBack(candidate, _) => candidate.has_recovered(view),
        Rollout::Finished => false,
    }
}
