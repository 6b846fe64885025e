//! What an update waits for, and how the status words it.

use core::fmt;

use crate::Timestamp;
use crate::prelude::*;
use crate::vocabulary::values::ConditionReason;

/// Why an update does not start or continue.
#[derive(Clone, Debug, PartialEq)]
pub enum Hold {
    /// `what` names the update, and the fields of an edit.
    Window { what: String, next: Option<Timestamp> },
    /// Other clusters go first, such as those of an earlier stage.
    Others { what: String, stage: Option<u32> },
    /// The operator's change has failed in that cluster.
    Halted { cluster: String },
    /// The trial pod has no result yet.
    Trying { tried: String },
    /// The trial pod has not passed.
    Unusable { tried: String, why: String },
    /// An operator upgrade has failed.
    Failed { why: String },
    /// An edit has failed. `failure` names its fields and the cause.
    Undone {
        failure: String,
        retry_at: Option<Timestamp>,
    },
}

impl Hold {
    pub(crate) fn code(&self) -> ConditionReason {
        match self {
            Hold::Window { .. } => ConditionReason::OutsideWindow,
            Hold::Others { .. } => ConditionReason::OthersFirst,
            Hold::Halted { .. } => ConditionReason::UpdateHalted,
            Hold::Trying { .. } => ConditionReason::TryingImage,
            Hold::Unusable { .. } => ConditionReason::ImageUnusable,
            Hold::Failed { .. } | Hold::Undone { .. } => ConditionReason::UpdateFailed,
        }
    }

    pub(crate) fn is_failure(&self) -> bool {
        matches!(self, Hold::Failed { .. } | Hold::Undone { .. })
    }

    /// The cluster has nothing to do meanwhile, possibly for days.
    pub fn is_idle(&self) -> bool {
        matches!(self, Hold::Window { .. } | Hold::Others { .. } | Hold::Halted { .. })
    }
}

impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Hold::Window { what, next } => {
                write!(f, "{what} waits for the next window of updateStrategy.schedule")?;
                next.map_or(Ok(()), |next| write!(f, ", at {next}"))
            }
            Hold::Others { what, stage } => match stage {
                None => write!(f, "{what} waits for its turn among the operator's clusters"),
                Some(stage) => write!(f, "{what} waits for the clusters of stage {stage}"),
            },
            Hold::Halted { cluster } => write!(
                f,
                "the operator's update is halted, because it failed in EtcdCluster {cluster}"
            ),
            Hold::Trying { tried } => write!(f, "trying {tried} before a member is restarted with it"),
            Hold::Unusable { tried, why } => write!(
                f,
                "no member is restarted with {tried}. Correct it, or what keeps a pod from running: its trial pod {why}"
            ),
            Hold::Undone { failure, retry_at } => {
                write!(f, "{failure}. Members start with the last settings that worked. ")?;
                retry_at.map_or(Ok(()), |at| write!(f, "The next attempt is at {at}. "))?;
                f.write_str("Correct the spec, or try again with a new value of the annotation quorate.dev/restart")
            }
            Hold::Failed { why } => write!(
                f,
                "{why}, so the operator's update is halted. Roll the operator back, or correct its default image"
            ),
        }
    }
}
