//! What the journal stores about a cluster's updates. A `template` is the hash of member settings.
//!
//! Their state is two values: [`Pending`] is the change that waits, and [`Rollout`] is the one that has started.

mod decision;
mod hold;

use alloc::collections::{BTreeMap, BTreeSet};
use core::time::Duration;
use mutant::Bug;
use serde::{Deserialize, Serialize};

use super::settings::MemberSettings;
use crate::Timestamp;
use crate::fleet::Turn;
use crate::prelude::*;
pub(crate) use decision::{Decision, UnappliedEdit};
pub use hold::Hold;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Updates {
    /// The last settings with which all voters have served.
    pub working: MemberSettings,
    pub pending: Pending,
    pub rollout: Rollout,
    pub previous: Option<Previous>,
    /// When the last change has started.
    pub started_at: Timestamp,
    pub requested: Requested,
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
    /// It waits for the maintenance window or for its turn. It may have started for [new members](Scope::NewMembers).
    Waiting { since: Timestamp },
    /// These settings have had their turn, and their image is being tried.
    Admitted { since: Timestamp, template: String },
}

impl Pending {
    pub(crate) fn since(&self) -> Option<Timestamp> {
        match self {
            Pending::Nothing => None,
            Pending::Waiting { since } | Pending::Admitted { since, .. } => Some(*since),
        }
    }

    pub(crate) fn admits(&self, settings: &str) -> bool {
        matches!(self, Pending::Admitted { template, .. } if template == settings)
    }
}

/// The last change that has started.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Rollout {
    /// Its settings are the working settings.
    #[default]
    Finished,
    /// Members get the candidate, one at a time.
    InProgress(Candidate),
    /// The candidate has failed, and members return to the working settings.
    FallenBack(Candidate, CandidateFailure),
}

impl Rollout {
    pub fn unfinished(candidate: Candidate, failure: Option<CandidateFailure>) -> Rollout {
        match failure {
            None => Rollout::InProgress(candidate),
            Some(failure) => Rollout::FallenBack(candidate, failure),
        }
    }

    pub fn candidate(&self) -> Option<&Candidate> {
        match self {
            Rollout::Finished => None,
            Rollout::InProgress(candidate) | Rollout::FallenBack(candidate, _) => Some(candidate),
        }
    }

    pub fn failure(&self) -> Option<&CandidateFailure> {
        match self {
            Rollout::Finished | Rollout::InProgress(_) => None,
            Rollout::FallenBack(_, failure) => Some(failure),
        }
    }
}

impl Updates {
    /// False in the record of an earlier release, which has only a hash and a restart token.
    pub fn has_settings(&self) -> bool {
        !self.working.flags.is_empty()
    }

    /// See [`QuotaCompaction::unhashed`](super::settings::QuotaCompaction::unhashed).
    pub(crate) fn unhashed_quota_compaction(&self) -> bool {
        self.working.quota_compaction.is_none_or(|switch| switch.unhashed)
    }

    /// The settings of the last change that has started, even if they have failed.
    pub fn started(&self) -> &MemberSettings {
        self.settings_of(self.rollout.candidate())
    }

    /// The settings that all members should get.
    pub fn target(&self) -> &MemberSettings {
        self.settings_of(self.active_candidate())
    }

    pub(crate) fn settings_of<'a>(&'a self, candidate: Option<&'a Candidate>) -> &'a MemberSettings {
        candidate.map_or(&self.working, |candidate| &candidate.settings)
    }

    /// The candidate, unless it has failed.
    pub(crate) fn active_candidate(&self) -> Option<&Candidate> {
        let is_active = self.rollout.failure().is_none() || mutant::planted(Bug::KeepFailedCandidate);
        self.rollout.candidate().filter(|_| is_active)
    }

    pub(crate) fn probation_of(&self, settings: &MemberSettings) -> Option<&Probation> {
        let probation = self.probation.as_ref();
        probation.filter(|probation| probation.template == settings.template)
    }

    /// Whether the settings that have started are an operator upgrade that has failed.
    pub(crate) fn has_failed_upgrade(&self) -> bool {
        self.probation_of(self.started()).and_then(Probation::failure).is_some()
    }

    /// Whether these settings have worked before the last change. A revert keeps the current restart token.
    pub(crate) fn reverts_to(&self, settings: &MemberSettings) -> bool {
        let before = match (self.rollout.candidate(), &self.previous) {
            (Some(_), _) => &self.working,
            (None, Some(previous)) => &previous.settings,
            (None, None) => return false,
        };
        let keeps_token = settings.restart_token == self.started().restart_token;
        before.template == settings.template || (keeps_token && before.differs_only_in_restart_token(settings))
    }

    /// Stores settings with the same hash, which does not cover the version. Those read from a pod are not exact either.
    pub(crate) fn refresh_started(&mut self, settings: &MemberSettings) {
        match &mut self.rollout {
            Rollout::InProgress(candidate) | Rollout::FallenBack(candidate, _) => {
                candidate.settings.clone_from(settings)
            }
            Rollout::Finished => self.working.clone_from(settings),
        }
    }

    /// Call it before a step that starts a member with `settings`.
    pub(crate) fn note_planned(&mut self, member: &str, settings: &MemberSettings) {
        if let Rollout::InProgress(candidate) | Rollout::FallenBack(candidate, _) = &mut self.rollout
            && candidate.settings == *settings
        {
            candidate.given_to.insert(member.to_owned());
        }
    }

    /// Call it after a member was started outside of the rollout.
    pub(crate) fn note_started(&mut self, member: &str) {
        if let Rollout::InProgress(candidate) = &mut self.rollout
            && candidate.given_to.contains(member)
        {
            *candidate.attempt.lost_pods.entry(member.to_owned()).or_default() += 1;
        }
    }
}

/// New settings, until all voters have served with them.
#[derive(Clone, Debug, PartialEq)]
pub struct Candidate {
    pub settings: MemberSettings,
    /// The default image or the release that caused it; `None` for an edit.
    pub origin: Option<String>,
    pub scope: Scope,
    /// The size of the largest database at the start.
    pub db_bytes: u64,
    /// The members that may have been started with it.
    pub given_to: BTreeSet<String>,
    /// The number of retries after a pause.
    pub retries: u32,
    /// The number of retries because the working settings have failed too.
    pub swaps: u32,
    pub attempt: Attempt,
}

impl Candidate {
    /// Whether the settings come from an edit of the spec, and not from the operator.
    pub(crate) fn is_user_edit(&self) -> bool {
        self.origin.is_none()
    }
}

/// Which starts use a candidate before it has proven itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// Only those of the rollout.
    Restarts,
    /// Also new members, because one has not started with the working settings.
    NewMembers,
    /// Every start and job, because the cluster wakes, or stays down with the working settings.
    Everything,
}

/// The evidence against a candidate since its last start or retry.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Attempt {
    pub since: Timestamp,
    /// How often each member had to be started again after it got the settings.
    pub lost_pods: BTreeMap<String, u32>,
    pub crashes: BTreeSet<(String, Timestamp)>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CandidateFailure {
    pub member: String,
    pub why: String,
    pub at: Timestamp,
    pub evidence: Evidence,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Evidence {
    /// The member has not served in time, which may have other causes.
    Timeout,
    Crash,
    /// The member has crashed, and serves with the working settings again.
    Confirmed,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Probation {
    /// The default image or the release that caused the change.
    pub origin: String,
    pub template: String,
    /// The start of the change, or the last time at which it was found to work. Only later crashes count.
    pub since: Timestamp,
    pub verdict: Verdict,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Open,
    /// The cluster has been healthy with the change for the soak time.
    Proven,
    Failed(String),
}

impl Probation {
    pub fn failure(&self) -> Option<&str> {
        match &self.verdict {
            Verdict::Failed(why) => Some(why),
            Verdict::Open | Verdict::Proven => None,
        }
    }
}

/// What the operator on Kubernetes knows beyond one cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct Operator {
    /// Identifies its version.
    pub release: String,
    /// The image of this cluster's members if the spec named none.
    pub default_image: String,
    pub is_image_default: bool,
    /// How long a cluster must stay healthy with a change before more clusters get it.
    pub soak: Duration,
    pub turn: Turn,
    /// It is the turn of this cluster to move a member for a better spread.
    pub may_move: bool,
    /// An edit needs a trial even without a new image, such as for a new RuntimeClass or sysctl, which a node has to
    /// support.
    pub needs_trial: bool,
    /// The scheduler may find other nodes for the spec than for the working settings.
    pub changes_placement: bool,
    /// The hash of the settings that are being tried, once there is a result.
    pub trial: Option<(String, Trial)>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Trial {
    Passed,
    Failed(String),
    /// The nodes or a quota have no room for the pod, which shows nothing about the image.
    NoRoom(String),
    /// A policy rejects the pod, and would probably reject a member with this image.
    Rejected(String),
}
