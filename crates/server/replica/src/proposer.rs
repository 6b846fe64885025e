//! Passes proposals to the leader, and accepts those that peers forward.
//!
//! Invariant: proposals wait while there is no leader that can append them.

mod proposals;

use std::collections::BTreeMap;
use std::sync::Arc;

use disk::Disk;
use mutant::Bug;
use prost::Message as _;
use proto::etcdserverpb::InternalRaftRequest;
use proto::raftpb::{ConfChange, Message};
use state_machine::{Error, Response, Uptime};

pub use self::proposals::request_id;
use self::proposals::{Proposals, Scope};
use crate::config::Config;
use crate::error::Fatal;
use crate::extensions::{self, MSG_BOUND_PROPOSAL};
use crate::ids::RequestIds;
use crate::io::{Outbox, Output, Proposal, Purpose};
use crate::node::{Node, ignore_rejection};

/// Proposals of this member itself whose purposes are remembered.
const PURPOSES_MAX: usize = 10_000;

/// What other parts have to say about new proposals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gate {
    Open,
    /// Only membership changes may pass.
    Full,
    Closed,
}

#[derive(Debug, Default)]
pub(crate) struct Proposer {
    config: Arc<Config>,
    pub ids: Arc<RequestIds>,
    pub proposals: Proposals,
    /// Raft has refused proposals, for example during a transfer: retry after a tick or with a new leader.
    pub is_blocked: bool,
    /// The last term whose leader has announced that it accepts bound proposals.
    binding_term: u64,
    /// Since when doubtful proposals have been waiting under the current leader.
    doubtful_since: Option<Uptime>,
    /// Proposals of this member itself, by request id.
    purposes: BTreeMap<u64, Purpose>,
    /// Results of clients' proposals that are not in an output yet.
    pub results: Vec<(u64, Result<Response, Error>)>,
}

impl Proposer {
    pub fn new(config: Arc<Config>, ids: Arc<RequestIds>) -> Proposer {
        let empty = Proposer::default();
        Proposer { config, ids, ..empty }
    }

    pub fn queue_for_client(&mut self, proposal: Proposal, now: Uptime) {
        let timeout = now + self.config.request_timeout();
        let deadline = proposal.deadline.map_or(timeout, |deadline| deadline.min(timeout));
        let awaited = proposal.is_awaited.then_some(proposal.id);
        let scope = awaited.map_or(Scope::Unattended, Scope::Awaited);
        self.proposals.push(proposal.data, scope, deadline);
    }

    /// Forwarded requests wait like those of this member, because raft would drop them during a leadership transfer.
    pub fn queue_forwarded(&mut self, message: Message, now: Uptime) {
        let scope = match message.r#type {
            _ if mutant::planted(Bug::ForwardBoundProposals) => Scope::Unattended,
            MSG_BOUND_PROPOSAL => Scope::Term(message.term),
            _ => Scope::Forwarded(now),
        };
        let deadline = now + self.config.request_timeout();
        for entry in message.entries {
            self.proposals.push(entry.data, scope, deadline);
        }
    }

    pub fn queue_own(&mut self, purpose: Purpose, mut request: InternalRaftRequest, term: u64, now: Uptime) {
        let id = self.ids.next();
        request.header.get_or_insert_default().id = id;
        self.purposes.insert(id, purpose);
        // Lost proposals are never removed otherwise.
        while self.purposes.len() > PURPOSES_MAX {
            self.purposes.pop_first();
        }
        let scope = match purpose {
            Purpose::Publish | Purpose::Alarm | Purpose::Cut(_) => Scope::Awaited(id),
            _ if mutant::planted(Bug::RevokeLeasesAfterPause) || mutant::planted(Bug::RevokeLeasesAfterStepDown) => {
                Scope::Unattended
            }
            // The next leader decides for itself: it may have renewed a lease that expired here (etcd #15247).
            Purpose::Duty | Purpose::Revocations(_) => Scope::Term(term),
        };
        let deadline = now + self.config.request_timeout();
        self.proposals.push(request.encode_to_vec().into(), scope, deadline);
    }

    /// Takes the result of an applied entry. Returns its purpose and whether it has succeeded, if this member has
    /// proposed it for itself.
    pub fn applied(&mut self, id: u64, result: Result<Response, Error>) -> Option<(Purpose, bool)> {
        if self.ids.is_own(id) {
            match self.purposes.remove(&id) {
                Some(purpose) => return Some((purpose, result.is_ok())),
                None => self.results.push((id, result)),
            }
        }
        None
    }

    pub fn observe(&mut self, message: &Message) {
        if extensions::accepts_bound_proposals(message) {
            self.binding_term = self.binding_term.max(message.term);
        }
    }

    /// Takes what raft has committed. A snapshot may contain any proposal in flight, so retrying one could apply it twice.
    pub fn observe_ready(&mut self, ready: &raft::Ready) {
        if ready.snapshot.is_some() {
            self.proposals.observe_snapshot();
        }
        self.proposals.observe_committed(&ready.committed_entries);
    }

    pub fn observe_leader_loss(&mut self) {
        self.proposals.observe_leader_loss();
        self.doubtful_since = None;
    }

    pub fn queued_bytes(&self) -> u64 {
        self.proposals.queued().map(|data| data.len() as u64).sum()
    }

    pub fn has_work<D: Disk>(&self, node: &Node<D>, gate: Gate) -> bool {
        !self.results.is_empty() || self.has_due_requests(node, gate) || self.due_change(node, gate).is_some()
    }

    fn can_reach_leader<D: Disk>(&self, node: &Node<D>, gate: Gate) -> bool {
        !self.is_blocked && gate != Gate::Closed && node.leader() != raft::NONE
    }

    fn has_due_requests<D: Disk>(&self, node: &Node<D>, gate: Gate) -> bool {
        self.proposals.are_due(node.term()) && self.can_reach_leader(node, gate) && gate == Gate::Open
    }

    fn due_change<D: Disk>(&self, node: &Node<D>, gate: Gate) -> Option<&ConfChange> {
        let change = self.proposals.next_change();
        change.filter(|_| self.can_reach_leader(node, gate))
    }

    fn block(&mut self, error: raft::Error) -> Result<(), Fatal> {
        self.is_blocked = true;
        ignore_rejection(Err(error))
    }

    /// Proposes all waiting requests at once: one append, one write, one message per peer.
    pub fn propose<D: Disk>(
        &mut self,
        gate: Gate,
        node: &mut Node<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) -> Result<(), Fatal> {
        let (term, is_leader) = (node.term(), node.is_leader());
        self.proposals
            .drop_stale(is_leader.then_some(term), self.config.tick, now);
        while let Some(change) = self.due_change(node, gate).cloned() {
            match node.propose_conf_change(change) {
                Ok(()) => self.proposals.mark_change_sent(),
                Err(error) => self.block(error)?,
            }
        }
        if !self.has_due_requests(node, gate) {
            return Ok(());
        }

        let data = self.proposals.queued().cloned();
        let is_bound = if !is_leader && self.binding_term == term {
            let message = extensions::bound_proposal(node.id(), node.leader(), term, data);
            out.messages.push(message);
            true
        } else if let Err(error) = node.propose_all(data) {
            return self.block(error);
        } else {
            is_leader || mutant::planted(Bug::RetryUnboundProposals)
        };
        self.proposals.mark_sent(is_bound.then_some(term));
        Ok(())
    }

    /// Reports proposals that were probably lost but cannot be retried, so that their clients do not wait for the
    /// request timeout. They may still be on their way to the new leader, so they get an election timeout from its first
    /// entry on.
    pub fn tick<D: Disk>(&mut self, applied_term: u64, node: &Node<D>, out: &mut Outbox<D>, now: Uptime) {
        self.is_blocked = false;
        let leads = node.is_leader().then_some(node.term());
        self.proposals.drop_stale(leads, self.config.tick, now);
        self.proposals.expire(now);

        let is_following = node.leader() != raft::NONE && applied_term == node.term();
        if !is_following || !self.proposals.has_doubtful() {
            self.doubtful_since = None;
        } else if now.saturating_sub(*self.doubtful_since.get_or_insert(now)) >= self.config.election_timeout() {
            out.push(Output::OutcomeUnknown(self.proposals.abandon_doubtful()));
        }
    }
}
