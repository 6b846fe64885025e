//! What a plan tells the runtime to do next.

use core::time::Duration;

use super::reason::Reason;
use super::step::Step;
use crate::MemberId;
use crate::backups::backup;
use crate::prelude::*;

/// The next action, or why there is none.
#[derive(Clone, Debug, PartialEq)]
pub enum Next {
    /// The cluster is up to date.
    Settled,
    /// Carry out this step, then reconcile again immediately.
    Take { step: Step, reason: Reason },
    /// Something is in progress: reconcile again after `requeue_after` or when something changes.
    Wait { reason: Reason, requeue_after: Duration },
    /// Requires manual action or a change of the spec; the reason names the remedy.
    Blocked { reason: Reason },
}

impl Next {
    pub(crate) fn take(step: Step, reason: Reason) -> Next {
        Next::Take { step, reason }
    }

    pub(crate) fn blocked(reason: Reason) -> Next {
        Next::Blocked { reason }
    }

    pub(crate) fn wait(reason: Reason, requeue_after: Duration) -> Next {
        Next::Wait { reason, requeue_after }
    }

    pub(crate) fn reason(&self) -> Option<&Reason> {
        match self {
            Next::Settled => None,
            Next::Take { reason, .. } | Next::Wait { reason, .. } | Next::Blocked { reason } => Some(reason),
        }
    }

    /// Whether the cluster has nothing to do, except for an update that may have to wait for days.
    pub fn is_idle(&self) -> bool {
        match self {
            Next::Wait {
                reason: Reason::UpdateHeld(hold),
                ..
            } => hold.is_idle(),
            next => *next == Next::Settled,
        }
    }
}

/// A task that disrupts no member.
#[derive(Clone, Debug, PartialEq)]
pub enum BackgroundTask {
    /// Take a backup outside of its schedule.
    Backup(backup::Request),
    /// Compare the data of these members, given by name and id. The result returns in `ClusterState::comparison`.
    Compare { members: Vec<(String, MemberId)> },
    /// Delete a retired volume whose retention has expired.
    PurgeVolume {
        /// Name of the removed member.
        name: String,
        /// UID of the volume; refused if another volume has the name now.
        volume: String,
    },
}
