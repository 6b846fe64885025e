//! What the state of the updates means for the deciders, the status and other clusters.

use super::{Candidate, CandidateFailure, Hold, Probation, Updates};
use crate::fleet::{RolloutPhase, RolloutStatus};
use crate::prelude::*;
use crate::vocabulary::reason::Reason;
use crate::vocabulary::settings::MemberSettings;
use crate::vocabulary::state::Member;

/// The default is for a cluster whose members get the spec as it is.
#[derive(Clone, Debug, Default)]
pub(crate) struct Decision {
    pub updates: Option<Updates>,
    /// The candidate restarts no member, because a later edit waits or the window is closed.
    pub is_suspended: bool,
    /// The edit that some voter lacks.
    pub unapplied: Option<UnappliedEdit>,
    /// The target lacks the pod template of the spec, by which nodes are observed.
    pub has_other_placement: bool,
    pub hold: Option<Hold>,
    /// The cluster is as ready as its spec demands, although an update is pending.
    pub is_deferred: bool,
    /// The settings for the trial pod.
    pub trial: Option<Box<MemberSettings>>,
    /// What this cluster reports to the others, and how it requests a turn.
    pub rollout_status: RolloutStatus,
}

#[derive(Clone, Debug)]
pub(crate) struct UnappliedEdit {
    pub fields: String,
    /// A member admits clients that the edit refuses.
    pub admits_other_clients: bool,
}

impl Decision {
    /// The candidate, if the member runs with it.
    pub fn candidate_of(&self, member: &Member) -> Option<&Candidate> {
        let candidate = self.updates.as_ref()?.rollout.candidate();
        candidate.filter(|candidate| member.has(&candidate.settings))
    }

    /// The failure of the candidate, if the member runs with it.
    pub fn failure_of(&self, member: &Member) -> Option<&CandidateFailure> {
        self.candidate_of(member).and(self.updates.as_ref()?.rollout.failure())
    }

    /// Why the settings of the spec have failed.
    pub fn failure(&self) -> Option<Reason> {
        self.hold.clone().filter(Hold::is_failure).map(Reason::UpdateHeld)
    }

    /// Why the operator's update is halted, as far as this cluster knows.
    pub fn halt(&self) -> Option<Hold> {
        let probation = self.updates.as_ref().and_then(|updates| updates.probation.as_ref());
        if let Some(why) = probation.and_then(Probation::failure)
            && matches!(self.rollout_status.change, Some((_, RolloutPhase::Failed)))
        {
            return Some(Hold::Failed { why: why.to_owned() });
        }
        self.hold.clone().filter(|hold| matches!(hold, Hold::Halted { .. }))
    }
}
