//! Replaces a leader that is known to be gone, without waiting for the election timeout.
//!
//! Invariant: the evidence only starts a pre-vote. Voters without evidence of their own ignore it, so it takes a quorum
//! to depose a leader.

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
        if self.delays_election() {
            return Ok(());
        }
        ignore_rejection(self.raft.campaign())
    }
}
