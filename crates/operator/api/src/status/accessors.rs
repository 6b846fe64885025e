//! Typed access to status fields. The fields are strings, so that a value from a later release does not make an object
//! unreadable.

use super::{
    ClusterPhase, Condition, ConditionStatus, EtcdClusterStatus, HealthStatus, MemberRole, MemberStatus, MigrationKind,
    MigrationStage, MigrationStatus, PlanStatus, RecoveryStatus,
};
use crate::status::ConditionReason;
use crate::status::ConditionType;
use planner::status::problem::{self, Reported};
use planner::status::{AWAITS_QUORUM, SETTLED, WAIT_PREFIX};

impl EtcdClusterStatus {
    /// `None` if the phase is unset, or unknown to this release.
    pub fn phase(&self) -> Option<ClusterPhase> {
        self.phase.as_ref()?.parse().ok()
    }

    pub fn condition(&self, kind: ConditionType) -> Option<&Condition> {
        self.conditions.iter().find(|condition| condition.kind == kind)
    }

    /// The conditions that report a problem, the most urgent one first.
    pub fn problems(&self) -> impl Iterator<Item = &Condition> {
        problem::select(&self.conditions)
    }

    /// Whether a change of the operator has failed in this cluster, so that no other cluster gets it.
    pub fn halts_updates(&self) -> bool {
        let halt = self.condition(ConditionType::UpdateHalted);
        halt.is_some_and(|halt| halt.reason == ConditionReason::UpdateFailed)
    }
}

impl MemberStatus {
    pub fn role(&self) -> MemberRole {
        self.role.parse().unwrap_or_default()
    }

    pub fn health(&self) -> HealthStatus {
        self.health.parse().unwrap_or(HealthStatus::Unknown)
    }

    pub fn is_healthy(&self) -> bool {
        self.health() == HealthStatus::Healthy
    }

    pub fn is_healthy_voter(&self) -> bool {
        self.role() == MemberRole::Voter && self.is_healthy()
    }

    /// Whether it is a voter that does not respond, for another reason than the lack of a quorum.
    pub fn is_missing(&self) -> bool {
        // Only a member that responds has a version.
        self.role() == MemberRole::Voter && self.version.is_none() && self.message.as_deref() != Some(AWAITS_QUORUM)
    }
}

impl Condition {
    /// `None` if this release does not know the type.
    pub fn kind(&self) -> Option<ConditionType> {
        self.kind.parse().ok()
    }

    /// `None` if this release does not know the reason.
    pub fn reason(&self) -> Option<ConditionReason> {
        self.reason.parse().ok()
    }

    pub fn status(&self) -> ConditionStatus {
        self.status.parse().unwrap_or_default()
    }

    pub fn is_true(&self) -> bool {
        self.status() == ConditionStatus::True
    }

    /// A condition that is `Unknown` is neither true nor false.
    pub fn is_false(&self) -> bool {
        self.status() == ConditionStatus::False
    }
}

impl Reported for Condition {
    fn is(&self, kind: ConditionType, status: ConditionStatus) -> bool {
        self.kind == kind && self.status() == status
    }

    fn has_reason(&self, reason: ConditionReason) -> bool {
        self.reason == reason
    }

    fn message(&self) -> &str {
        &self.message
    }
}

impl MigrationStatus {
    pub fn kind(&self) -> Option<MigrationKind> {
        self.kind.parse().ok()
    }

    pub fn stage(&self) -> Option<MigrationStage> {
        self.stage.parse().ok()
    }
}

/// What the operator is doing, with a description for people.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity<'a> {
    Settled,
    Step(&'a str),
    Waiting(&'a str),
    Blocked(&'a str),
}

impl PlanStatus {
    pub fn activity(&self) -> Activity<'_> {
        match (&self.blocked_by, self.next_action.strip_prefix(WAIT_PREFIX)) {
            (Some(reason), _) => Activity::Blocked(reason),
            (None, Some(reason)) => Activity::Waiting(reason),
            (None, None) if self.next_action == SETTLED => Activity::Settled,
            (None, None) => Activity::Step(&self.next_action),
        }
    }

    /// Whether all repairs, requests and maintenance are done.
    pub fn is_at_rest(&self) -> bool {
        self.update_held || self.activity() == Activity::Settled
    }
}

impl RecoveryStatus {
    /// The plan without its evidence, which is about the other members.
    pub fn action(&self) -> &str {
        self.plan.split("; evidence: ").next().unwrap_or_default()
    }
}
