//! The states of an update, and every move between them.
//!
//! A change is [`Pending`] until it starts. An earlier change may still be rolling out meanwhile.
//! ```text
//!           Request             Admit
//! Nothing ----------> Waiting <-------> Admitted ---- Start ----> Nothing
//!                          Withdraw, EndHalt
//! ```
//! The settings that have started are in one of three [`State`]s. `Start` and `Finish` are possible in both lower ones.
//! ```text
//!          +--------------- Working ---------------+
//!    Start |               ^ Finish                | Undo
//!          v               |         Fail          v
//!     RollingOut ----------+-----------------> FallenBack
//!          ^----------- Retry, Swap, Wake ---------+
//! ```

use core::time::Duration;
use mutant::Bug;

use super::Change;
use crate::Timestamp;
use crate::facts::view::ClusterView;
use crate::fleet::RolloutPhase;
use crate::prelude::*;
use crate::vocabulary::update::{
    Attempt, Candidate, CandidateFailure, Pending, Previous, Probation, Scope, Updates, Verdict,
};

/// For this long after all members have served with an operator upgrade, repeated crashes still undo it.
const WATCH_TIME: Duration = Duration::from_secs(3600);

enum State<'a> {
    /// All voters have served with the last change.
    Working(Option<&'a mut Previous>),
    RollingOut(&'a mut Candidate),
    /// The candidate has failed, and members start with the working settings.
    FallenBack(&'a mut Candidate),
}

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
    /// Records the evidence of this observation, and returns the transition that it calls for.
    pub(super) fn judge(&mut self, view: &ClusterView<'_>) -> Option<Transition<'static>> {
        let working = &self.working;
        let state = match &mut self.candidate {
            None => State::Working(self.previous.as_mut()),
            Some(candidate) if candidate.has_failed() => State::FallenBack(candidate),
            Some(candidate) => State::RollingOut(candidate),
        };

        match state {
            State::RollingOut(candidate) | State::FallenBack(candidate)
                if candidate.is_proven(view) || !candidate.is_reversible(view, working) =>
            {
                Some(Transition::Finish)
            }
            State::RollingOut(candidate) => candidate.judge(view, working).map(Transition::Fail),
            State::FallenBack(candidate) => candidate.judge_fallback(view, working),
            State::Working(previous) => {
                // Earlier releases have also recorded a deadline for edits.
                let watched = previous
                    .filter(|previous| previous.origin.is_some() || mutant::planted(Bug::UndoFinishedEdit))
                    .filter(|previous| view.now < previous.usable_until)?;
                let failure = watched.successor.note_crashes(view, working, view.own_voters());
                failure.map(Transition::Undo)
            }
        }
    }

    pub(super) fn apply(&mut self, view: &ClusterView<'_>, transition: Transition<'_>) {
        let since = self.pending.since().unwrap_or(view.now);
        match (transition, &mut self.candidate) {
            (Transition::Request, _) if self.pending == Pending::Nothing => self.pending = Pending::Waiting { since },
            (Transition::Admit(change, phase), _) => self.admit(view, change, phase, since),
            (Transition::Withdraw, _) => self.withdraw(),
            (Transition::Halt(change, why), _) => {
                let tried = &change.settings.template;
                if let Some(probation) = self.probation.as_mut().filter(|one| one.template == *tried) {
                    probation.verdict = Verdict::Failed(why);
                }
            }
            (Transition::EndHalt, _) => (self.probation, self.pending) = (None, Pending::Waiting { since }),
            (Transition::Start(change, scope), _) => self.start(view, change, scope, since),
            (Transition::EndWait, _) => self.pending = Pending::Nothing,

            (Transition::Finish, Some(_)) => self.finish(view),
            (Transition::Fail(failure), Some(candidate)) => candidate.attempt.failure = Some(failure),
            (Transition::Retry, Some(candidate)) => {
                (candidate.retries, candidate.swaps, candidate.scope) = (candidate.retries + 1, 0, Scope::Restarts);
                // The earlier crashes still count, so that one more fails the retry.
                (candidate.attempt.since, candidate.attempt.failure) = (view.now, None);
                candidate.attempt.lost_pods.clear();
            }
            (Transition::Swap(scope), Some(candidate)) => {
                (candidate.swaps, candidate.scope) = (candidate.swaps + 1, scope);
                candidate.attempt = Attempt::new(view.now);
                // What is retried for a new member reaches the others only in a window.
                if scope == Scope::NewMembers {
                    self.apply(view, Transition::Request);
                }
            }
            (Transition::Wake, Some(edit)) if edit.is_user_edit() => {
                edit.scope = Scope::Everything;
                if view.spec.replicas == 0 {
                    edit.retries += u32::from(edit.has_failed());
                    (edit.attempt, edit.swaps) = (Attempt::new(edit.attempt.since), 0);
                }
            }
            (Transition::Undo(failure), None) => self.undo(view, failure),
            // The transition does not start at the current state.
            _ => {}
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
        if let Some(earlier) = self.candidate.take() {
            candidate.db_bytes = candidate.db_bytes.max(earlier.db_bytes);
            if earlier.settings.program.minor_version() > self.working.program.minor_version() {
                candidate.given_to.extend(earlier.given_to);
            }
        }
        self.candidate = (*template != self.working.template).then_some(candidate);

        self.started_at = view.now;
        self.requested.template.clone_from(template);
        self.requested.is_from_release = false;
        self.pending = match scope {
            Scope::NewMembers => Pending::Waiting { since },
            Scope::Restarts | Scope::Everything => Pending::Nothing,
        };
    }

    fn finish(&mut self, view: &ClusterView<'_>) {
        let Some(candidate) = self.candidate.take() else { return };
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
    }

    fn undo(&mut self, view: &ClusterView<'_>, failure: CandidateFailure) {
        let Some(previous) = self.previous.take() else { return };
        let failed = core::mem::replace(&mut self.working, previous.settings);
        let candidate = self.candidate.insert(Candidate::new(view, failed, previous.origin));
        candidate.attempt = previous.successor;
        candidate.attempt.failure = Some(failure);
    }
}
