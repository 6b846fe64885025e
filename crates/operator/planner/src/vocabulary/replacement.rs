//! What the journal stores about the voter that is being replaced.

use serde::{Deserialize, Serialize};

use super::reason::ReplacementCause;
use crate::Timestamp;
use crate::prelude::*;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Replacements {
    pub current: Option<MemberReplacement>,
    /// The last moves to another zone, oldest first. A zone that needs them repeatedly is flapping.
    pub arrivals: Vec<Arrival>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Arrival {
    pub zone: String,
    pub at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MemberReplacement {
    pub old: String,
    /// The member of the last attempt, once it has a volume.
    pub new: Option<String>,
    pub cause: ReplacementCause,
    /// The number of attempts that have started.
    pub attempts: u32,
    pub stage: Stage,
    pub deadline: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Stage {
    /// The next attempt cannot start yet. A drain waits until the deadline.
    Queued,
    /// The new member should run by the deadline.
    Joining,
    /// Why the last attempt was given up. The next one is queued at the deadline.
    Failed(String),
}
