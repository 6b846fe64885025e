//! Pre-candidates that campaign at the same time agree on one of them, so that they do not split the vote.
//!
//! Invariants:
//! - Only pre-votes are affected, which change no term and no vote.
//! - Each peer is ranked once while there is no leader. Its later requests follow the usual rules, so a preferred
//!   candidate that cannot reach a quorum delays the others by one campaign at most.

use std::collections::BTreeSet;

use proto::raftpb::Message;

use super::election::Campaign;
use super::{Raft, StateType};
use crate::{Error, Storage};

/// The most recent log ranks highest, and the id breaks a tie.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    log_term: u64,
    index: u64,
    id: u64,
}

#[derive(Debug, Default)]
pub(super) struct Rivals {
    ranked: BTreeSet<u64>,
    /// The candidate in whose favour this node has withdrawn.
    preferred: Option<Rank>,
}

impl<S: Storage> Raft<S> {
    /// Withdraws in favour of a higher-ranked sender of a pre-vote request. Returns false if the sender should withdraw
    /// instead, in which case its request is ignored.
    pub(super) fn yield_to_rival(&mut self, request: &Message) -> Result<bool, Error> {
        let is_campaigning = self.state == StateType::PreCandidate;
        let last = self.log.last_entry_id()?;
        let own = is_campaigning.then_some(Rank {
            log_term: last.term,
            index: last.index,
            id: self.id,
        });
        // The sender competes with this node, or with the candidate for which this node has withdrawn.
        let Some(preferred) = own.or(self.rivals.preferred) else {
            return Ok(true);
        };

        // A rival is a voter that campaigns for the same term as this node. Each is ranked only once. Otherwise a
        // preferred candidate that cannot reach a quorum would block the others forever.
        let is_rival = request.term == self.term + 1 && self.tracker.config.voters.contains(request.from);
        if !is_rival || !self.rivals.ranked.insert(request.from) {
            return Ok(true);
        }

        let rival = Rank {
            log_term: request.log_term,
            index: request.index,
            id: request.from,
        };
        if rival > preferred {
            // The election timer keeps running, in case the rival fails.
            self.state = StateType::Follower;
            self.rivals.preferred = Some(rival);
            return Ok(true);
        }
        if is_campaigning {
            // The rival ignored the first request if it still had a leader then.
            self.request_vote(Campaign::PreElection, request.from)?;
        }
        Ok(false)
    }
}
