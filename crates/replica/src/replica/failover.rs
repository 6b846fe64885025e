//! Replaces a leader that is known to be gone, without waiting for the election timeout.
//!
//! Invariants:
//! - The evidence only starts a pre-vote. Voters without evidence of their own ignore it, so it takes a quorum to depose
//!   a leader.
//! - A candidate starts again only if the responses show that its term has no winner. A timer would depose winners
//!   whose voters have slow disks.

use disk::Disk;

use super::{Replica, ignore_rejection};
use crate::error::Fatal;

/// After so many split votes, the random election timeout is the better way to end them.
const RETRIES_MAX: u32 = 3;

/// A leader whose process has exited, until it has a successor or is heard of again.
#[derive(Debug, Clone, Copy)]
pub(super) struct GoneLeader {
    pub id: u64,
    retries: u32,
}

impl<D: Disk> Replica<D> {
    pub(super) fn peer_gone(&mut self, id: u64) -> Result<(), Fatal> {
        // Without pre-vote, a single member's campaign would depose the leader.
        if id != self.leader() || !self.config.pre_vote {
            return Ok(());
        }
        ignore_rejection(self.raft.forget_leader())?;
        self.gone_leader = Some(GoneLeader { id, retries: 0 });
        self.campaign_early()
    }

    /// Runs after every input.
    pub(super) fn retry_split_vote(&mut self) -> Result<(), Fatal> {
        let Some(GoneLeader { id, retries }) = self.gone_leader else {
            return Ok(());
        };
        if self.leader() != raft::NONE {
            self.gone_leader = None;
        } else if retries < RETRIES_MAX && self.raft.is_vote_split(id) {
            let retries = retries + 1;
            self.gone_leader = Some(GoneLeader { id, retries });
            self.campaign_early()?;
        }
        Ok(())
    }

    /// Runs on every tick. A voter has ignored the first request if it had not noticed the exit yet.
    pub(super) fn remind_voters(&mut self) -> Result<(), Fatal> {
        if self.gone_leader.is_none() || self.delays_election() {
            return Ok(());
        }
        ignore_rejection(self.raft.repeat_vote_requests())
    }

    fn campaign_early(&mut self) -> Result<(), Fatal> {
        if self.delays_election() {
            return Ok(());
        }
        ignore_rejection(self.raft.campaign())
    }
}
