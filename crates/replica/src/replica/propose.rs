//! Passes proposals to the leader, and accepts those that peers forward.
//!
//! Invariant: proposals wait while there is no leader that can append them.

use disk::Disk;
use mutant::Bug;
use proto::raftpb::{ConfChange, Entry};
use state_machine::Uptime;

use super::{Replica, ignore_rejection};
use crate::error::Fatal;
use crate::forwarding;
use crate::io::{Output, Proposal};
use crate::proposals::Scope;

impl<D: Disk> Replica<D> {
    pub(super) fn queue_own(&mut self, proposal: Proposal, now: Uptime) {
        let timeout = now + self.config.request_timeout();
        let deadline = proposal.deadline.map_or(timeout, |deadline| deadline.min(timeout));
        let scope = if proposal.is_awaited {
            Scope::Awaited(proposal.id)
        } else {
            Scope::Unattended
        };
        self.proposals.push(proposal.data, scope, deadline);
    }

    /// Forwarded requests wait like those of this member, because raft would drop them during a leadership transfer.
    pub(super) fn queue_forwarded(&mut self, entries: Vec<Entry>, scope: Scope, now: Uptime) {
        let scope = if mutant::planted(Bug::ForwardBoundProposals) {
            Scope::Unattended
        } else {
            scope
        };
        if !self.is_overloaded() {
            for entry in entries {
                self.proposals
                    .push(entry.data, scope, now + self.config.request_timeout());
            }
        }
    }

    pub(super) fn can_propose(&self) -> bool {
        self.has_due_requests() || self.due_change().is_some()
    }

    fn can_reach_leader(&self) -> bool {
        !self.proposals_blocked && !self.is_resuming() && self.leader() != raft::NONE
    }

    fn has_due_requests(&self) -> bool {
        self.proposals.are_due(self.term()) && self.can_reach_leader() && !self.holds_proposals()
    }

    fn due_change(&self) -> Option<&ConfChange> {
        self.proposals.next_change().filter(|_| self.can_reach_leader())
    }

    /// Leadership is being transferred, for example: proposals wait as they do without a leader.
    fn block_proposals(&mut self, error: raft::Error) -> Result<(), Fatal> {
        self.proposals_blocked = true;
        ignore_rejection(Err(error))
    }

    /// Proposes all waiting requests at once: one append, one write, one message per peer.
    pub(super) fn propose(&mut self, now: Uptime) -> Result<(), Fatal> {
        let (term, is_leader) = (self.term(), self.is_leader());
        self.drop_stale_proposals(now);
        while let Some(change) = self.due_change().cloned() {
            match self.raft.propose_conf_change(change) {
                Ok(()) => self.proposals.mark_change_sent(),
                Err(error) => self.block_proposals(error)?,
            }
        }
        if !self.has_due_requests() {
            return Ok(());
        }
        let data = self.proposals.queued().cloned();
        if !is_leader && self.binding_term == term {
            let message = forwarding::bound_proposal(self.identity.member_id, self.leader(), term, data);
            self.messages.push(message);
            self.proposals.mark_sent(Some(term));
            return Ok(());
        }
        match self.raft.propose_all(data) {
            Ok(()) => {
                let is_bound = is_leader || mutant::planted(Bug::RetryUnboundProposals);
                self.proposals.mark_sent(is_bound.then_some(term));
            }
            Err(error) => self.block_proposals(error)?,
        }
        Ok(())
    }

    fn drop_stale_proposals(&mut self, now: Uptime) {
        let leads = self.is_leader().then_some(self.term());
        self.proposals.drop_stale(leads, self.config.tick, now);
    }

    /// Runs on every tick. Reports proposals that were probably lost but cannot be retried, so that their clients do
    /// not wait for the request timeout. They may still be on their way to the new leader, so they get an election
    /// timeout from its first entry on.
    pub(super) fn time_out_proposals(&mut self, now: Uptime) {
        self.drop_stale_proposals(now);
        self.proposals.expire(now);
        let is_following = self.leader() != raft::NONE && self.state.applied().term == self.term();
        if !is_following || !self.proposals.has_doubtful() {
            self.doubtful_since = None;
            return;
        }
        let since = *self.doubtful_since.get_or_insert(now);
        if now.saturating_sub(since) >= self.config.election_timeout() {
            let ids = self.proposals.abandon_doubtful();
            self.outputs.push_back(Output::OutcomeUnknown(ids));
        }
    }
}
