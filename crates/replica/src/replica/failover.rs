//! Replaces a leader that is known to be gone, without waiting for the election timeout.
//!
//! Invariants:
//! - The evidence only starts a pre-vote. Voters without evidence of their own ignore it, so it takes a quorum to depose a leader.
//! - The evidence may be wrong. A leader therefore assumes that it may have been replaced right after a quorum last responded.

use disk::Disk;
use proto::raftpb::{Message, MessageType};
use state_machine::Uptime;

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

    pub(super) fn record_response(&mut self, message: &Message, now: Uptime) {
        let is_response = message.r#type() == MessageType::MsgHeartbeatResp && message.term == self.term();
        if is_response && self.match_index(message.from).is_some() {
            self.responded_at.insert(message.from, now);
        }
    }

    /// Until when this leader may renew leases without confirming its leadership. A successor extends all leases by an election timeout,
    /// which covers these renewals. Half of that time is a margin for delayed responses.
    pub fn renews_leases_until(&self, now: Uptime) -> Option<Uptime> {
        let voters = self.raft.progress().filter(|(_, progress)| !progress.is_learner);
        let responded_at = |id| match id == self.identity.member_id {
            true => Some(now),
            false => self.responded_at.get(&id).copied(),
        };
        let mut times: Vec<_> = voters.map(|(id, _)| responded_at(id)).collect();
        times.sort_unstable();
        let quorum_responded_at = (*times.iter().rev().nth(times.len() / 2)?)?;
        self.is_leader()
            .then(|| quorum_responded_at + self.config.election_timeout() / 2)
    }
}
