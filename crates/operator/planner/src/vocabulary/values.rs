//! The values of enumerated status fields.
//!
//! Invariant: the names of the variants are their wire format.

pub use super::condition_names::{ConditionReason, ConditionType};
pub use crate::vocabulary::state::HealthStatus;
use strum::{Display, EnumString};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Display, EnumString)]
pub enum ClusterPhase {
    #[default]
    Bootstrapping,
    /// An external cluster has not responded yet.
    Connecting,
    Running,
    Progressing,
    /// The cluster has quorum, and needs a user's action.
    Degraded,
    QuorumLost,
    AccessDenied,
    Hibernating,
    Paused,
    Deleting,
    /// The spec is invalid.
    Refused,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Display, EnumString)]
pub enum MemberRole {
    Voter,
    Learner,
    /// The member is not in the member list.
    #[default]
    None,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Display, EnumString)]
pub enum ConditionStatus {
    True,
    False,
    #[default]
    Unknown,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Display, EnumString)]
pub enum MigrationKind {
    #[default]
    Adoption,
    Handover,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Display, EnumString)]
pub enum MigrationStage {
    #[default]
    Checking,
    Joining,
    Joined,
    Replacing,
    Leaving,
    Left,
}
