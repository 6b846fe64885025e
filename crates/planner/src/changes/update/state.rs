//! The state of a cluster's updates in its journal.
//!
//! ```text
//!           settings differ             window and turn            trial has passed              all voters serve
//! Nothing -------------------> Waiting -----------------> Admitted -----------------> candidate ----------------->
//! working
//! ```
//! An operator upgrade also gets a [`Probation`] when it is admitted.

use core::time::Duration;
use mutant::Bug;
use serde::{Deserialize, Serialize};

use super::{Attempt, Candidate, Change, Probation, Scope, Verdict, voters};
use crate::Timestamp;
use crate::input::settings::MemberSettings;
use crate::input::view::ClusterView;
use crate::prelude::*;

/// For this long after all members have served with an operator upgrade, repeated crashes still undo it.
const WATCH_TIME: Duration = Duration::from_secs(3600);

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Updates {
    /// The last settings with which all voters have served.
    pub working: MemberSettings,
    /// The settings that are being rolled out, or that have failed.
    pub candidate: Option<Candidate>,
    pub previous: Option<Previous>,
    /// When the last change has started.
    pub started_at: Timestamp,
    pub requested: Requested,
    pub pending: Pending,
    pub probation: Option<Probation>,
    /// Some members may demand client certificates while others do not.
    pub has_mixed_access: bool,
}

/// The settings that worked before the current ones.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Previous {
    pub settings: MemberSettings,
    /// The attempt that has replaced them. It still counts crashes.
    pub successor: Attempt,
    /// The [origin](Candidate::origin) of that change.
    pub origin: Option<String>,
    /// Until when members may return to them without a request.
    pub usable_until: Timestamp,
}

/// The settings of the spec without a new default image, as `release` rendered them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Requested {
    pub template: String,
    pub release: String,
    pub cause: UpdateCause,
}

/// What last changed the requested settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UpdateCause {
    #[default]
    Edit,
    Release,
}

/// A change that has not started.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Pending {
    #[default]
    Nothing,
    /// It waits for the maintenance window or for its turn.
    Waiting { since: Timestamp },
    /// These settings have had their turn, and their image is being tried.
    Admitted { since: Timestamp, template: String },
}

impl Pending {
    /// Notes that a change is pending, and returns since when.
    pub(super) fn wait(&mut self, now: Timestamp) -> Timestamp {
        match self {
            Pending::Nothing => {
                *self = Pending::Waiting { since: now };
                now
            }
            Pending::Waiting { since } | Pending::Admitted { since, .. } => *since,
        }
    }

    pub(super) fn admits(&self, settings: &str) -> bool {
        matches!(self, Pending::Admitted { template, .. } if template == settings)
    }
}

impl Updates {
    /// False in the record of an earlier release, which has only a hash and a restart token.
    pub fn has_settings(&self) -> bool {
        !self.working.flags.is_empty()
    }

    /// The settings of the last change that has started, even if they have failed.
    pub fn started(&self) -> &MemberSettings {
        self.candidate
            .as_ref()
            .map_or(&self.working, |candidate| &candidate.settings)
    }

    /// The settings that all members should get.
    pub fn target(&self) -> &MemberSettings {
        self.active_candidate()
            .map_or(&self.working, |candidate| &candidate.settings)
    }

    pub(crate) fn active_candidate(&self) -> Option<&Candidate> {
        self.candidate
            .as_ref()
            .filter(|candidate| !candidate.has_failed() || mutant::planted(Bug::KeepFailedCandidate))
    }

    pub(crate) fn failed_candidate(&self) -> Option<&Candidate> {
        self.candidate.as_ref().filter(|candidate| candidate.has_failed())
    }

    /// Whether the settings that have started are an operator upgrade that has failed.
    pub(super) fn has_failed_upgrade(&self) -> bool {
        let probation = self.probation.as_ref();
        probation
            .is_some_and(|probation| probation.template == self.started().template && probation.failure().is_some())
    }

    /// Whether these settings have worked before the last change. A revert keeps the current restart token.
    pub(super) fn reverts_to(&self, settings: &MemberSettings) -> bool {
        let before = match (&self.candidate, &self.previous) {
            (Some(_), _) => &self.working,
            (None, Some(previous)) => &previous.settings,
            (None, None) => return false,
        };
        let keeps_token = settings.restart_token == self.started().restart_token;
        before.template == settings.template || (keeps_token && before.differs_only_in_restart_token(settings))
    }

    /// Makes all members of a hibernating cluster start with an unfinished edit, even if it has failed before.
    pub(super) fn wake_with_edit(&mut self, view: &ClusterView<'_>) {
        if let Some(edit) = self.candidate.as_mut().filter(|candidate| candidate.is_user_edit()) {
            edit.scope = Scope::Everything;
            if view.spec.replicas == 0 {
                edit.retries += u32::from(edit.has_failed());
                (edit.attempt, edit.swaps) = (Attempt::new(edit.attempt.since), 0);
            }
        }
    }

    pub(super) fn withdraw_admission(&mut self) {
        if let Pending::Admitted { since, .. } = self.pending {
            self.pending = Pending::Waiting { since };
        }
        let started = self.started().template.clone();
        self.probation
            .take_if(|probation| probation.template != started && probation.verdict == Verdict::Open);
    }

    pub(super) fn start(&mut self, view: &ClusterView<'_>, change: &Change) {
        let template = &change.settings.template;
        self.probation = self.probation.take().and_then(|probation| {
            if probation.template == *template {
                return Some(Probation::new(probation.origin, probation.template, view.now));
            }
            // After an edit, a new failure would show nothing about the operator's change. An earlier one still counts.
            probation.failure().is_some().then_some(probation)
        });
        let mut candidate = Candidate::new(view, change.settings.clone(), change.origin.clone());
        if let Some(earlier) = self.candidate.take() {
            candidate.db_bytes = candidate.db_bytes.max(earlier.db_bytes);
            if earlier.settings.program.minor_version() > self.working.program.minor_version() {
                candidate.given_to.extend(earlier.given_to);
            }
        }
        self.candidate = (*template != self.working.template).then_some(candidate);
        self.started_at = view.now;
        self.requested.template.clone_from(template);
        self.requested.cause = UpdateCause::Edit;
        self.pending = Pending::Nothing;
    }

    /// Moves between the working settings and the candidate according to this observation.
    pub(super) fn judge(&mut self, view: &ClusterView<'_>) {
        let working = &self.working;
        if let Some(proven) = self
            .candidate
            .take_if(|candidate| candidate.is_proven(view) || !candidate.is_reversible(view, working))
        {
            return self.promote(view, proven);
        }
        match &mut self.candidate {
            Some(candidate) if candidate.has_failed() => {
                candidate.judge_fallback(view, working);
                // What is retried for a new member reaches the others only in a window.
                if !candidate.has_failed() && candidate.scope == Scope::NewMembers {
                    self.pending.wait(view.now);
                }
            }
            Some(candidate) => candidate.judge(view, working),
            None => self.watch(view),
        }
    }

    fn promote(&mut self, view: &ClusterView<'_>, candidate: Candidate) {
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

    /// Turns the working settings into a failed candidate again if members keep crashing soon after an operator
    /// upgrade.
    fn watch(&mut self, view: &ClusterView<'_>) {
        // Earlier releases have also recorded a deadline for edits.
        let watched = self
            .previous
            .as_mut()
            .filter(|previous| previous.origin.is_some() || mutant::planted(Bug::UndoFinishedEdit))
            .filter(|previous| view.now < previous.usable_until);
        if let Some(failure) = watched.and_then(|previous| {
            previous
                .successor
                .note_crashes(view, &self.working, &Vec::from_iter(voters(view)))
        }) && let Some(previous) = self.previous.take()
        {
            let failed = core::mem::replace(&mut self.working, previous.settings);
            self.candidate = Some(Candidate {
                attempt: Attempt {
                    failure: Some(failure),
                    ..previous.successor
                },
                ..Candidate::new(view, failed, previous.origin)
            });
        }
    }

    /// Call it before a step that starts a member with `settings`.
    pub(crate) fn note_planned(&mut self, member: &str, settings: &MemberSettings) {
        if let Some(candidate) = self
            .candidate
            .as_mut()
            .filter(|candidate| candidate.settings == *settings)
        {
            candidate.given_to.insert(member.to_owned());
        }
    }

    /// Call it after a member was started outside of the rollout.
    pub(crate) fn note_started(&mut self, member: &str) {
        if let Some(candidate) = self
            .candidate
            .as_mut()
            .filter(|candidate| !candidate.has_failed() && candidate.given_to.contains(member))
        {
            *candidate.attempt.lost_pods.entry(member.to_owned()).or_default() += 1;
        }
    }
}
