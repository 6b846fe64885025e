//! Passes the deadlines of the leases from a leader that hands over to its successor, so that they do not start again.
//!
//! A lease that ends early gives a lock to two holders, so without these deadlines every lease starts again.
//!
//! Invariants:
//! - A leader reads them only after it has stopped renewing, in a higher term. During a transfer it still renews.
//! - It sends none if renewals may have failed to reach it.
//! - The successor uses them only in the term that directly follows, because any other leader may have renewed a lease.

use std::time::Duration;

use disk::Disk;
use mutant::Bug;
use prost::Message as _;
use proto::raftpb::Message;
use state_machine::lease::Deadlines;
use state_machine::{StateMachine, Uptime};

use crate::extensions::{self, MSG_DEADLINES};
use crate::io::Outbox;
use crate::node::Node;

#[derive(Debug, Default)]
pub(crate) struct Succession {
    /// The member to which this leader is transferring, if renewals reach this leader.
    successor: Option<u64>,
    received: Option<Deadlines>,
    /// The term in which this member's leases have started to run.
    promoted: u64,
    /// The database was loaded with the entries up to this one, so it is unknown which of those granted a lease.
    pub loaded_index: u64,
}

impl Succession {
    /// Runs in every round of a leader.
    pub(super) fn prepare<D: Disk>(
        &mut self,
        successor: Option<u64>,
        node: &Node<D>,
        state: &StateMachine<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) {
        let is_new = std::mem::replace(&mut self.successor, successor) != successor;
        if is_new && mutant::planted(Bug::ReadDeadlinesBeforeStepDown) {
            self.send(node.term(), node, state, out, now);
        }
    }

    /// This member has led in `term`, and is about to stop its leases.
    pub(super) fn step_down<D: Disk>(
        &mut self,
        term: u64,
        node: &Node<D>,
        state: &StateMachine<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) {
        if node.term() > term && !mutant::planted(Bug::ReadDeadlinesBeforeStepDown) {
            // Other threads renew until here.
            state.leases().set_leadership(None);
            self.send(term, node, state, out, now);
        }
        self.successor = None;
    }

    fn send<D: Disk>(&self, term: u64, node: &Node<D>, state: &StateMachine<D>, out: &mut Outbox<D>, now: Uptime) {
        let Some(to) = self.successor else { return };
        let mut deadlines = state.leases().deadlines(now);
        (deadlines.term, deadlines.applied) = (term, state.applied().index);
        if !deadlines.is_empty() {
            out.messages
                .push(extensions::message(MSG_DEADLINES, node.id(), to, &deadlines));
        }
    }

    pub fn receive(&mut self, message: &Message) {
        if message.r#type == MSG_DEADLINES
            && let Ok(deadlines) = Deadlines::decode(message.context.clone())
        {
            self.received = Some(deadlines);
        }
    }

    /// This leader has applied the entries of its predecessors.
    pub fn promote<D: Disk>(&mut self, term: u64, state: &mut StateMachine<D>, extend: Duration, now: Uptime) {
        state.promote(extend, now);
        self.promoted = term;
    }

    pub fn has_work<D: Disk>(&self, node: &Node<D>) -> bool {
        let is_promoted = node.is_leader() && self.promoted == node.term();
        self.received.is_some() && is_promoted
    }

    /// Runs after entries were applied.
    pub fn inherit<D: Disk>(&mut self, node: &Node<D>, state: &StateMachine<D>, now: Uptime) {
        let may_be_late = mutant::planted(Bug::UseDeadlinesInLaterTerm);
        self.received
            .take_if(|deadlines| deadlines.term.saturating_add(1) < node.term() && !may_be_late);
        let has_work = self.has_work(node);
        if let Some(deadlines) = self.received.take_if(|_| has_work)
            && (deadlines.term.saturating_add(1) == node.term() || may_be_late)
            && deadlines.applied >= self.loaded_index
        {
            let has_gap = !mutant::planted(Bug::UseDeadlinesWithoutGap);
            let time_min = if has_gap { node.election_timeout } else { Duration::ZERO };
            state.leases().inherit(&deadlines, time_min, now);
        }
    }
}
