//! A joint configuration: two sets of voters that must both agree.

use std::collections::BTreeSet;
use std::fmt;

use super::{Index, MajorityConfig, VoteResult};

/// The incoming voters, and the outgoing ones, which are empty unless a change is in progress.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct JointConfig {
    /// The voters after the change.
    pub incoming: MajorityConfig,
    /// The voters before the change.
    pub outgoing: MajorityConfig,
}

impl JointConfig {
    pub fn ids(&self) -> BTreeSet<u64> {
        self.incoming.0.union(&self.outgoing.0).copied().collect()
    }

    pub fn contains(&self, id: u64) -> bool {
        self.incoming.0.contains(&id) || self.outgoing.0.contains(&id)
    }

    pub fn is_joint(&self) -> bool {
        !self.outgoing.0.is_empty()
    }

    /// The largest index that both majorities have acknowledged.
    pub fn committed_index(&self, acked: impl Fn(u64) -> Option<u64>) -> Index {
        self.incoming
            .committed_index(&acked)
            .min(self.outgoing.committed_index(&acked))
    }

    /// Won if both majorities are won, lost if either is lost.
    pub fn vote_result(&self, vote: impl Fn(u64) -> Option<bool>) -> VoteResult {
        match (self.incoming.vote_result(&vote), self.outgoing.vote_result(&vote)) {
            (a, b) if a == b => a,
            (VoteResult::Lost, _) | (_, VoteResult::Lost) => VoteResult::Lost,
            _ => VoteResult::Pending,
        }
    }

    /// A chart with the acknowledged index of each voter, one per line.
    pub fn describe(&self, acked: impl Fn(u64) -> Option<u64>) -> String {
        MajorityConfig(self.ids()).describe(acked)
    }
}

impl fmt::Display for JointConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.incoming)?;
        if self.is_joint() {
            write!(f, "&&{}", self.outgoing)?;
        }
        Ok(())
    }
}
