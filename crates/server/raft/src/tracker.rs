//! The leader's view of the other members, and the active configuration.
//!
//! Invariants:
//! - Exactly the voters and learners of the configuration have a progress entry.
//! - Maps are sorted by id, so members are always visited in that order.

mod inflights;
mod progress;

pub use inflights::Inflights;
pub use progress::{Progress, ProgressState};

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use proto::raftpb::ConfState;

use crate::quorum::{JointConfig, MajorityConfig, VoteResult};

pub type ProgressMap = BTreeMap<u64, Progress>;

/// A membership configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Config {
    pub voters: JointConfig,
    /// Whether the joint configuration is left automatically once it is applied.
    pub auto_leave: bool,
    /// Members that receive the log but do not vote. Disjoint from both halves of `voters`.
    pub learners: BTreeSet<u64>,
    /// Outgoing voters that become learners when the joint configuration is left.
    pub learners_next: BTreeSet<u64>,
}

impl fmt::Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "voters={}", self.voters)?;
        if !self.learners.is_empty() {
            write!(f, " learners={}", MajorityConfig(self.learners.clone()))?;
        }
        if !self.learners_next.is_empty() {
            write!(f, " learners_next={}", MajorityConfig(self.learners_next.clone()))?;
        }
        if self.auto_leave {
            f.write_str(" autoleave")?;
        }
        Ok(())
    }
}

impl Config {
    /// The stored form of the configuration, with sorted ids.
    pub fn conf_state(&self) -> ConfState {
        let list = |ids: &BTreeSet<u64>| ids.iter().copied().collect();
        ConfState {
            voters: list(&self.voters.incoming.0),
            voters_outgoing: list(&self.voters.outgoing.0),
            learners: list(&self.learners),
            learners_next: list(&self.learners_next),
            auto_leave: self.auto_leave,
        }
    }
}

/// The active configuration, the progress of its members and the votes of an election.
#[derive(Debug, Clone, Default)]
pub struct ProgressTracker {
    pub config: Config,
    pub progress: ProgressMap,
    /// Votes in the current election. Only the first response of each member counts.
    pub votes: BTreeMap<u64, bool>,
    /// Limit of append messages in flight to one member.
    pub max_inflight: usize,
    /// Limit of payload bytes in flight to one member.
    pub max_inflight_bytes: u64,
}

impl ProgressTracker {
    pub fn new(max_inflight: usize, max_inflight_bytes: u64) -> ProgressTracker {
        ProgressTracker {
            max_inflight,
            max_inflight_bytes,
            ..ProgressTracker::default()
        }
    }

    pub fn is_only_voter(&self, id: u64) -> bool {
        let voters = &self.config.voters;
        voters.incoming.0.len() == 1 && !voters.is_joint() && voters.incoming.0.contains(&id)
    }

    /// Whether these members are a quorum of the voters.
    pub fn is_quorum(&self, ids: &[u64]) -> bool {
        self.config.voters.vote_result(|id| Some(ids.contains(&id))) == VoteResult::Won
    }

    /// The largest index that a quorum of voters has acknowledged.
    pub fn committed(&self) -> u64 {
        self.config
            .voters
            .committed_index(|id| self.progress.get(&id).map(|progress| progress.matched))
            .0
    }

    /// The smallest member id above `id`. Starting from 0, this iterates over the members without holding a borrow.
    pub(crate) fn next_id(&self, id: u64) -> Option<u64> {
        self.progress.range(id.checked_add(1)?..).next().map(|(&id, _)| id)
    }

    /// Whether a quorum of voters was active since the last check.
    pub fn quorum_active(&self) -> bool {
        let active = |id| {
            let progress = self.progress.get(&id)?;
            (!progress.is_learner).then_some(progress.recent_active)
        };
        self.config.voters.vote_result(active) == VoteResult::Won
    }

    pub fn reset_votes(&mut self) {
        self.votes.clear();
    }

    /// Records a vote. Only the first vote of a member counts.
    pub fn record_vote(&mut self, id: u64, granted: bool) {
        self.votes.entry(id).or_insert(granted);
    }

    /// Returns the number of granted votes, the number of rejected votes and the outcome.
    pub fn tally_votes(&self) -> (usize, usize, VoteResult) {
        let (mut granted, mut refused) = (0, 0);
        for (id, progress) in &self.progress {
            match self.votes.get(id) {
                Some(_) if progress.is_learner => {}
                Some(true) => granted += 1,
                Some(false) => refused += 1,
                None => {}
            }
        }
        (
            granted,
            refused,
            self.config.voters.vote_result(|id| self.votes.get(&id).copied()),
        )
    }

    /// Whether neither this node nor any other can win the election without the vote of `absent`.
    pub(crate) fn is_vote_split(&self, absent: u64) -> bool {
        let vote = |id| self.votes.get(&id).copied();
        let own = |id| if id == absent { Some(false) } else { vote(id) };
        // At best, a rival has all votes that this node lacks.
        let rival = |id| Some(id != absent && vote(id) != Some(true));
        let voters = &self.config.voters;
        voters.vote_result(own) == VoteResult::Lost && voters.vote_result(rival) == VoteResult::Lost
    }

    pub(crate) fn has_voted(&self, id: u64) -> bool {
        self.votes.contains_key(&id)
    }
}
