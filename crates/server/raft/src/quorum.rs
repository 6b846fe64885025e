//! Quorums: simple majorities, and joint majorities during a configuration change.
//!
//! Invariants:
//! - An empty majority always agrees, so that a joint configuration with one empty half behaves like the other half.
//! - Sets are sorted: nothing here depends on hash map order.

mod joint;
mod majority;

pub use joint::JointConfig;
pub use majority::MajorityConfig;

use std::fmt;

/// A log index, or `u64::MAX` (infinity) for an empty majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Index(pub u64);

impl fmt::Display for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == u64::MAX {
            f.write_str("∞")
        } else {
            write!(f, "{}", self.0)
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VoteResult {
    /// The missing votes decide.
    Pending,
    /// A quorum of granted votes is no longer possible.
    Lost,
    /// A quorum granted its vote.
    Won,
}

impl fmt::Display for VoteResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            VoteResult::Pending => "VotePending",
            VoteResult::Lost => "VoteLost",
            VoteResult::Won => "VoteWon",
        })
    }
}
