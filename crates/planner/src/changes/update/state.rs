//! What the journal stores about a cluster's updates. A `template` is the hash of member settings.

use mutant::Bug;
use serde::{Deserialize, Serialize};

use super::{Attempt, Candidate, Probation};
use crate::prelude::*;
use crate::{MemberSettings, Timestamp};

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
    /// The quota of the spec, while the requested settings leave it out.
    pub deferred_quota: Option<u64>,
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
    /// That release has last changed them, and not an edit.
    pub is_from_release: bool,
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
    pub(super) fn since(&self) -> Option<Timestamp> {
        match self {
            Pending::Nothing => None,
            Pending::Waiting { since } | Pending::Admitted { since, .. } => Some(*since),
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
        self.settings_of(self.candidate.as_ref())
    }

    /// The settings that all members should get.
    pub fn target(&self) -> &MemberSettings {
        self.settings_of(self.active_candidate())
    }

    pub(super) fn settings_of<'a>(&'a self, candidate: Option<&'a Candidate>) -> &'a MemberSettings {
        candidate.map_or(&self.working, |candidate| &candidate.settings)
    }

    pub(crate) fn active_candidate(&self) -> Option<&Candidate> {
        self.candidate
            .as_ref()
            .filter(|candidate| !candidate.has_failed() || mutant::planted(Bug::KeepFailedCandidate))
    }

    pub(crate) fn failed_candidate(&self) -> Option<&Candidate> {
        self.candidate.as_ref().filter(|candidate| candidate.has_failed())
    }

    pub(super) fn probation_of(&self, settings: &MemberSettings) -> Option<&Probation> {
        let probation = self.probation.as_ref();
        probation.filter(|probation| probation.template == settings.template)
    }

    /// Whether the settings that have started are an operator upgrade that has failed.
    pub(super) fn has_failed_upgrade(&self) -> bool {
        self.probation_of(self.started()).and_then(Probation::failure).is_some()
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

    /// Stores settings with the same hash, which does not cover the version. Those read from a pod are not exact either.
    pub(super) fn refresh_started(&mut self, settings: &MemberSettings) {
        match &mut self.candidate {
            Some(candidate) => candidate.settings.clone_from(settings),
            None => self.working.clone_from(settings),
        }
    }

    /// Call it before a step that starts a member with `settings`.
    pub(crate) fn note_planned(&mut self, member: &str, settings: &MemberSettings) {
        if let Some(candidate) = self.candidate.as_mut().filter(|one| one.settings == *settings) {
            candidate.given_to.insert(member.to_owned());
        }
    }

    /// Call it after a member was started outside of the rollout.
    pub(crate) fn note_started(&mut self, member: &str) {
        let active = self.candidate.as_mut().filter(|candidate| !candidate.has_failed());
        if let Some(candidate) = active.filter(|candidate| candidate.given_to.contains(member)) {
            *candidate.attempt.lost_pods.entry(member.to_owned()).or_default() += 1;
        }
    }
}
