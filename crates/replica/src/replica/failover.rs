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

impl<D: Disk> Replica<D> {
    pub(super) fn peer_gone(&mut self, id: u64) -> Result<(), Fatal> {
        // Without pre-vote, a single member's campaign would depose the leader.
        if id != self.leader() || !self.config.pre_vote {
            return Ok(());
        }
        ignore_rejection(self.raft.forget_leader())?;
        self.gone_leader = Some(id);
        self.campaign_early()
    }

    /// Runs after every input.
    pub(super) fn retry_split_vote(&mut self) -> Result<(), Fatal> {
        let Some(gone) = self.gone_leader else {
            return Ok(());
        };
        if self.leader() != raft::NONE {
            self.gone_leader = None;
        } else if self.raft.is_vote_split(gone) {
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
