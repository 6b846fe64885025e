//! The order in which a replica works, the same in the server and in the simulator.
//!
//! ```text
//! loop {
//!     feed all inputs that have arrived
//!     while let Some(output) = poll() { carry it out }
//! }
//! ```
//!
//! Invariants:
//! - A round decides first and applies then. Everything that was decided is carried out before entries are applied
//!   here: followers that do not hear from their leader elect another. For the same reason, a long entry is applied
//!   over several rounds.
//! - A membership change is applied in its turn, like any entry. Votes are still counted in the right configuration,
//!   because raft does not campaign while a committed change is not applied.
//! - Within a round, outputs come in this order: jobs for the log, changes of members and leader, messages; then, after
//!   applying, reads, results and commits of the database.

use disk::Disk;
use mutant::Bug;
use proto::raftpb::{Message, MessageType};
use raft::StateType;
use state_machine::Uptime;

use super::Replica;
use super::apply::ApplyTask;
use crate::error::Fatal;
use crate::forwarding;
use crate::io::Output;
use crate::transfers::Transfers;
use crate::writer::PersistJob;

/// Entries applied in one round, so that messages do not wait long.
const APPLY_BUDGET: usize = 256;

/// How far the current round is.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    #[default]
    Start,
    Decided,
    Applied,
}

impl<D: Disk> Replica<D> {
    /// The next output, to be carried out before the next call. `None` ends the round: feed new inputs, if any, and
    /// start another one while [`Replica::has_work`].
    ///
    /// # Errors
    /// As [`Replica::feed`].
    pub fn poll(&mut self, now: Uptime) -> Result<Option<Output<D>>, Fatal> {
        if self.stage == Stage::Start {
            self.decide(now)?;
            self.stage = Stage::Decided;
        }
        if self.stage == Stage::Decided && self.outputs.is_empty() {
            self.apply(now)?;
            self.stage = Stage::Applied;
        }
        let output = self.outputs.pop_front();
        if output.is_none() {
            self.stage = Stage::Start;
        }
        Ok(output)
    }

    /// Whether another round has something to do.
    pub fn has_work(&self) -> bool {
        !self.outputs.is_empty()
            || !self.results.is_empty()
            || !self.messages.is_empty()
            || self.raft.has_ready()
            || self.can_apply()
            || self.reads.has_request()
            || self.is_confirmation_due()
            || self.can_propose()
            || self.raft.leader() != self.leader
            || self.raft.term() != self.term
    }

    fn decide(&mut self, now: Uptime) -> Result<(), Fatal> {
        // Before proposing, so that only proposals to a previous leader become doubtful.
        if (self.raft.leader(), self.raft.term()) != (self.leader, self.term) {
            self.proposals.observe_leader_loss();
            self.doubtful_since = None;
        }
        self.propose(now)?;
        let ids = &self.ids;
        if let Some(context) = self.reads.next_request(now, || ids.next()) {
            self.raft.read_index(context)?;
        }
        self.send_confirmation_request(now)?;
        if self.raft.has_ready() {
            self.handle_ready()?;
        }
        self.update_leader(now);
        self.replace_other_origins(now)?;
        self.send_cheaper_snapshots(now)?;
        self.read_log_blocks(now);
        self.update_evidence(now);
        self.send_messages(now);
        Ok(())
    }

    fn apply(&mut self, now: Uptime) -> Result<(), Fatal> {
        self.apply_entries(APPLY_BUDGET, now)?;
        if let Some(number) = self.reads.ready(self.applied()) {
            self.outputs.push_back(Output::ReadsReady(number));
        }
        if !self.results.is_empty() {
            let results = std::mem::take(&mut self.results);
            self.outputs.push_back(Output::Applied(results));
        }
        self.commit_if_due(now)
    }

    fn handle_ready(&mut self) -> Result<(), Fatal> {
        let ready = self.raft.ready()?;
        for read in &ready.read_states {
            self.reads.confirm(&read.request_ctx, read.index);
            self.evidence.confirmations.confirm(&read.request_ctx, read.index);
        }
        // A snapshot may contain any proposal in flight, so retrying one could apply it twice.
        if ready.snapshot.is_some() {
            self.proposals.observe_snapshot();
        }
        self.lease_entries.append(&ready.entries);
        self.proposals.observe_committed(&ready.committed_entries);

        let mut vote_requests: Vec<Message> = Vec::new();
        for message in ready.messages {
            match message.to {
                raft::LOCAL_APPEND_THREAD => self.persist(message)?,
                raft::LOCAL_APPLY_THREAD => self.apply_queue.push_back(ApplyTask::new(message)),
                // A snapshot is sent with the database, which must be committed first.
                _ if message.r#type() == MessageType::MsgSnap => self.snapshots.to_send.push(message),
                _ if message.r#type() == MessageType::MsgVote && !mutant::planted(Bug::RequestVotesBeforeSync) => {
                    vote_requests.push(message)
                }
                _ => self.messages.push(message),
            }
        }
        self.sync_committed_change(&ready.committed_entries);

        // Vote requests wait until this member's own vote is durable. The campaign may be over already.
        vote_requests.retain(|request| request.term == self.raft.term());
        if !vote_requests.is_empty() {
            self.create_job(PersistJob {
                responses: vote_requests,
                ..PersistJob::default()
            });
        }
        Ok(())
    }

    fn update_leader(&mut self, now: Uptime) {
        let (leader, term) = (self.raft.leader(), self.raft.term());
        let is_leader = self.raft.state() == StateType::Leader;
        if self.was_leader && !is_leader && !mutant::planted(Bug::RevokeLeasesAfterStepDown) {
            self.state.demote();
        }
        self.was_leader = is_leader;
        if (leader, term) != (self.leader, self.term) {
            if leader != self.leader && leader != raft::NONE {
                self.reads.retry();
                self.proposals_blocked = false;
                self.publish_if_needed(now);
            }
            self.transfers = Transfers::default();
            self.origins.leader_changed_at = now;
            self.stalls.quorum.ticks = 0;
            self.evidence.responded_at.clear();
            self.evidence.confirmations.retry();
            self.publish_evidence(now);
            (self.leader, self.term) = (leader, term);
            self.outputs.push_back(Output::Leader { leader, term });
        }
    }

    fn send_messages(&mut self, now: Uptime) {
        let cluster = self.state.membership();
        let mut messages = std::mem::take(&mut self.messages);
        messages.retain(|message| message.to != self.identity.member_id && !cluster.is_removed(message.to));
        messages.iter_mut().for_each(forwarding::announce_support);
        messages.iter_mut().for_each(|message| self.catch_up.announce(message));
        messages
            .iter_mut()
            .for_each(|message| self.announce_origin(message, now));
        self.withhold_commit(&mut messages);
        self.acks.apply(&mut messages);
        if !messages.is_empty() {
            self.outputs.push_back(Output::Send(messages));
        }
    }
}
