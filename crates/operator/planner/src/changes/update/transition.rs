//! Every transition between the states of an update. [`Updates::apply`] lists the legal ones.
//!
//! A change is [`Pending`] until it starts. An earlier change may still be rolling out meanwhile.
//! ```text
//!           Request             Admit
//! Nothing ----------> Waiting <-------> Admitted ---- Start ----> Nothing
//!                          Withdraw, EndHalt
//! ```
//! It is then the [`Rollout`]. `Start` and `Finish` are possible in both lower states.
//! ```text
//!          +--------------- Finished --------------+
//!    Start |               ^ Finish                | Undo
//!          v               |         Fail          v
//!     InProgress ----------+-----------------> FallenBack
//!          ^----------- Retry, Swap, Wake ---------+
//! ```

use core::time::Duration;
use mutant::Bug;

use super::Change;
use crate::fleet::RolloutPhase;
use crate::prelude::*;
use crate::vocabulary::update::{
    Attempt, Candidate, CandidateFailure, Pending, Previous, Probation, Rollout, Scope, Updates, Verdict,
};
use crate::{ClusterView, Timestamp};

/// For this long after all members have served with an operator upgrade, repeated crashes still undo it.
const WATCH_TIME: Duration = Duration::from_secs(3600);

#[derive(Debug)]
pub(super) enum Transition<'a> {
    /// A change begins to wait, unless one waits already.
    Request,
    /// The change has had its window and its turn.
    Admit(&'a Change, RolloutPhase),
    /// The admitted change needs a new turn, or is no longer requested.
    Withdraw,
    /// The trial of the operator's change has failed for this reason, which stops it in other clusters too.
    Halt(&'a Change, String),
    /// A failed trial has passed now. Other clusters may continue, while this one still waits for its window.
    EndHalt,
    Start(&'a Change, Scope),
    /// The requested settings have started for all members.
    EndWait,
    /// The candidate becomes the working settings.
    Finish,
    Fail(CandidateFailure),
    /// The candidate gets another attempt, because its failure may have had another cause.
    Retry,
    /// The candidate gets another attempt, because the working settings have failed too.
    Swap(Scope),
    /// All members of a hibernating cluster start with an unfinished edit, even if it has failed before.
    Wake,
    /// Members keep crashing soon after an operator upgrade has finished.
    Undo(CandidateFailure),
}

impl Updates {
    /// Makes a transition. An illegal one is a bug: it fails the tests, and changes nothing in production.
    pub(super) fn apply(&mut self, view: &ClusterView<'_>, transition: Transition<'_>) {
        use Pending::{Admitted, Nothing, Waiting};
        use Rollout::{FallenBack, Finished, InProgress};

        let since = self.pending.since().unwrap_or(view.now);
        match (transition, &self.pending, self.rollout.clone()) {
            (Transition::Request, Nothing, _) => self.pending = Waiting { since },
            (Transition::Admit(change, phase), Waiting { .. }, _) => self.admit(view, change, phase, since),
            (Transition::Withdraw, ..) => self.withdraw(),
            (Transition::Halt(change, why), Waiting { .. } | Admitted { .. }, _) => self.halt(change, why),
            (Transition::EndHalt, Waiting { .. } | Admitted { .. }, _) => {
                (self.probation, self.pending) = (None, Waiting { since });
            }
            (Transition::Start(change, scope), ..) => self.start(view, change, scope, since),
            (Transition::EndWait, Waiting { .. }, _) => self.pending = Nothing,

            (Transition::Finish, _, InProgress(candidate) | FallenBack(candidate, _)) => self.finish(view, candidate),
            (Transition::Fail(failure), _, InProgress(candidate)) => self.rollout = FallenBack(candidate, failure),
            (Transition::Retry, _, FallenBack(candidate, _)) => self.retry(view, candidate),
            (Transition::Swap(scope), _, FallenBack(candidate, _)) => self.swap(view, candidate, scope),
            (Transition::Wake, _, InProgress(edit) | FallenBack(edit, _)) if edit.is_user_edit() => {
                self.wake(view, edit)
            }
            (Transition::Undo(failure), _, Finished) if self.previous.is_some() => self.undo(view, failure),

            // These are legal and change nothing: a change waits already, none waits, or no edit is unfinished.
            (Transition::Request, Waiting { .. } | Admitted { .. }, _) | (Transition::EndWait, Nothing, _) => {}
            (Transition::Wake, ..) => {}

            illegal => debug_assert!(false, "illegal transition of an update: {illegal:?}"),
        }
    }

    fn admit(&mut self, view: &ClusterView<'_>, change: &Change, phase: RolloutPhase, since: Timestamp) {
        let template = change.settings.template.clone();
        // A `Follower` cannot prove a change, so it gets a probation only to replace the failed one of an earlier change.
        if let Some(origin) = change.origin.clone()
            && (self.has_failed_upgrade() || phase != RolloutPhase::Follower)
        {
            self.probation = Some(Probation::new(origin, template.clone(), view.now));
        }
        self.pending = Pending::Admitted { since, template };
    }

    fn withdraw(&mut self) {
        if let Pending::Admitted { since, .. } = self.pending {
            self.pending = Pending::Waiting { since };
        }
        let started = self.started().template.clone();
        self.probation
            .take_if(|probation| probation.template != started && probation.verdict == Verdict::Open);
    }

    /// Only a change of the operator has a probation, so the failed trial of an edit halts nothing.
    fn halt(&mut self, change: &Change, why: String) {
        let tried = &change.settings.template;
        if let Some(probation) = self.probation.as_mut().filter(|one| one.template == *tried) {
            probation.verdict = Verdict::Failed(why);
        }
    }

    fn start(&mut self, view: &ClusterView<'_>, change: &Change, scope: Scope, since: Timestamp) {
        let template = &change.settings.template;
        self.probation = self.probation.take().and_then(|probation| {
            if probation.template == *template {
                return Some(Probation::new(probation.origin, probation.template, view.now));
            }
            // After an edit, a new failure would show nothing about the operator's change. An earlier one still counts.
            probation.failure().is_some().then_some(probation)
        });

        let mut candidate = Candidate::new(view, change.settings.clone(), change.origin.clone());
        candidate.scope = scope;
        if let Some(earlier) = self.rollout.candidate() {
            candidate.db_bytes = candidate.db_bytes.max(earlier.db_bytes);
            if earlier.settings.program.minor_version() > self.working.program.minor_version() {
                candidate.given_to.extend(earlier.given_to.clone());
            }
        }
        // A revert to the working settings has nothing to prove.
        self.rollout = if *template == self.working.template {
            Rollout::Finished
        } else {
            Rollout::InProgress(candidate)
        };

        self.started_at = view.now;
        self.requested.template.clone_from(template);
        self.requested.is_from_release = false;
        self.pending = match scope {
            Scope::NewMembers => Pending::Waiting { since },
            Scope::Restarts | Scope::Everything => Pending::Nothing,
        };
    }

    fn finish(&mut self, view: &ClusterView<'_>, candidate: Candidate) {
        let old = core::mem::replace(&mut self.working, candidate.settings);
        // Users rely on an edit once it has finished, also if an operator upgrade has carried it to the members.
        let is_only_upgrade = candidate.origin.is_some() && !old.differs_by_edit(&self.working);
        let may_return = is_only_upgrade || mutant::planted(Bug::UndoFinishedEdit);
        self.previous = Some(Previous {
            settings: old,
            successor: candidate.attempt,
            origin: candidate.origin,
            usable_until: if may_return {
                view.now.plus(WATCH_TIME)
            } else {
                Timestamp::default()
            },
        });
        self.rollout = Rollout::Finished;
    }

    fn retry(&mut self, view: &ClusterView<'_>, mut candidate: Candidate) {
        (candidate.retries, candidate.swaps, candidate.scope) = (candidate.retries + 1, 0, Scope::Restarts);
        // The earlier crashes still count, so that one more fails the retry.
        candidate.attempt.since = view.now;
        candidate.attempt.lost_pods.clear();
        self.rollout = Rollout::InProgress(candidate);
    }

    fn swap(&mut self, view: &ClusterView<'_>, mut candidate: Candidate, scope: Scope) {
        (candidate.swaps, candidate.scope) = (candidate.swaps + 1, scope);
        candidate.attempt = Attempt::new(view.now);
        self.rollout = Rollout::InProgress(candidate);
        // What is retried for a new member reaches the others only in a window.
        if scope == Scope::NewMembers {
            self.apply(view, Transition::Request);
        }
    }

    fn wake(&mut self, view: &ClusterView<'_>, mut edit: Candidate) {
        edit.scope = Scope::Everything;
        let mut failure = self.rollout.failure().cloned();
        // The evidence is dropped only during the hibernation, so that the edit can still fail while the members start.
        if view.spec.replicas == 0 {
            edit.retries += u32::from(failure.take().is_some());
            (edit.attempt, edit.swaps) = (Attempt::new(edit.attempt.since), 0);
        }
        self.rollout = Rollout::unfinished(edit, failure);
    }

    fn undo(&mut self, view: &ClusterView<'_>, failure: CandidateFailure) {
        let Some(previous) = self.previous.take() else { return };
        let failed = core::mem::replace(&mut self.working, previous.settings);
        let mut candidate = Candidate::new(view, failed, previous.origin);
        candidate.attempt = previous.successor;
        self.rollout = Rollout::FallenBack(candidate, failure);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterSpec, ClusterState};

    #[test]
    #[cfg_attr(debug_assertions, should_panic(expected = "illegal transition"))]
    fn illegal_transition_fails_tests_and_keeps_the_state_otherwise() {
        let (spec, state) = (ClusterSpec::new("c", "u", 3), ClusterState::default());
        let mut updates = Updates::default();
        updates.apply(&ClusterView::new(&spec, &state, Timestamp(0)), Transition::Retry);
        assert_eq!(updates, Updates::default());
    }
}
