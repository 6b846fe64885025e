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
//!   applying, reads, results and jobs for the database.

use disk::Disk;
use mutant::Bug;
use proto::raftpb::{Message, MessageType};
use state_machine::{Action, ApplyOutcome, Uptime};

use super::Replica;
use crate::acks::AckFilter;
use crate::applier::{Applied, Batch};
use crate::error::Fatal;
use crate::extensions;
use crate::io::{Output, Purpose};
use crate::proposer::Gate;

#[derive(Debug, Default)]
pub(super) struct Round {
    stage: Stage,
    /// A job for the database may have become due.
    pub is_due: bool,
    pub acks: AckFilter,
    /// Whether this member had watchers at the last tick.
    pub has_watchers: bool,
}

/// How far the current round is.
#[derive(Debug, Default, PartialEq, Eq)]
enum Stage {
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
        if self.round.stage == Stage::Start {
            self.decide(now)?;
            self.round.stage = Stage::Decided;
        }
        if self.round.stage == Stage::Decided && self.out.outputs.is_empty() {
            self.apply(now)?;
            self.round.stage = Stage::Applied;
        }
        let output = self.out.outputs.pop_front();
        if output.is_none() {
            self.round.stage = Stage::Start;
        }
        Ok(output)
    }

    /// Whether another round has something to do.
    pub fn has_work(&self) -> bool {
        self.round.is_due
            || !self.out.outputs.is_empty()
            || !self.out.messages.is_empty()
            || self.node.has_ready()
            || self.applier.has_work(&self.next_batch(), &self.state)
            || self.applier.reads.has_request()
            || (self.is_leader() && self.leadership.evidence.confirmations.has_request())
            || self.proposer.has_work(&self.node, self.gate())
            || self.leadership.has_changed(&self.node)
            || self.leadership.succession.has_work(&self.node)
    }

    fn gate(&self) -> Gate {
        if self.leadership.evidence.is_resuming(self.is_leader()) {
            Gate::Closed
        } else if self.backlogs.holds_proposals(&self.node, &self.state) {
            Gate::Full
        } else {
            Gate::Open
        }
    }

    fn next_batch(&self) -> Batch {
        Batch {
            withheld: self.durability.withheld_change(&self.node),
            stored: self.node.stored_index(),
            log_hangs: self.backlogs.log_hangs(),
            lacks_room: self.database.quota.space.delays_entries(),
            ..Batch::default()
        }
    }

    fn decide(&mut self, now: Uptime) -> Result<(), Fatal> {
        // Before proposing, so that only proposals to a previous leader become doubtful.
        if self.leadership.has_changed(&self.node) {
            self.proposer.observe_leader_loss();
        }
        self.proposer.propose(self.gate(), &mut self.node, &mut self.out, now)?;
        let confirmations = Some(&mut self.leadership.evidence.confirmations).filter(|_| self.node.is_leader());
        for reads in [&mut self.applier.reads].into_iter().chain(confirmations) {
            if let Some(context) = reads.next_request(now, || self.proposer.ids.next()) {
                self.node.read_index(context)?;
            }
        }
        if self.node.has_ready() {
            self.handle_ready()?;
        }
        self.update_leader(now);
        self.leadership.health.observe_log(self.durability.queue(), now);

        let Self { node, state, out, .. } = self;
        let other_origins = self.origins.followers_to_replace(node, state, now);
        self.followers.request_snapshots(other_origins, node, state)?;
        // The reads of a snapshot do not rest, so the first blocks of entries must show that the disk can spare them.
        if self.database.log_disk.is_fast() {
            let far_behind = self.followers.far_behind(node, state, now);
            self.followers.request_snapshots(far_behind, node, state)?;
        }
        self.leadership.evidence.update(node, state, out, now);
        self.send_messages(now);
        Ok(())
    }

    fn handle_ready(&mut self) -> Result<(), Fatal> {
        let (node, out, evidence) = (&mut self.node, &mut self.out, &mut self.leadership.evidence);
        let ready = node.ready()?;
        for read in &ready.read_states {
            self.applier.reads.confirm(&read.request_ctx, read.index);
            evidence.confirmations.confirm(&read.request_ctx, read.index);
        }
        self.applier.lease_entries.append(&ready.entries);
        self.proposer.observe_ready(&ready);

        let mut vote_requests: Vec<Message> = Vec::new();
        for message in ready.messages {
            match (message.to, message.r#type()) {
                (raft::LOCAL_APPEND_THREAD, _) => self.durability.store(message, node, out)?,
                (raft::LOCAL_APPLY_THREAD, _) => self.applier.push(message),
                // A snapshot is sent with the database, which must be committed first.
                (_, MessageType::MsgSnap) => self.database.snapshots.request_for_follower(message),
                (_, MessageType::MsgVote) if !mutant::planted(Bug::RequestVotesBeforeSync) => {
                    vote_requests.push(message)
                }
                _ => out.messages.push(message),
            }
        }
        self.durability.sync_committed_change(&ready.committed_entries, out);

        // The campaign may be over already.
        vote_requests.retain(|request| request.term == node.term());
        self.durability.send_after_sync(vote_requests, out);
        Ok(())
    }

    fn update_leader(&mut self, now: Uptime) {
        let Self { node, state, out, .. } = self;
        let Some(previous) = self.leadership.report(node, state, out, now) else {
            return;
        };
        if ![previous, raft::NONE].contains(&self.leader()) {
            self.applier.reads.retry();
            self.proposer.is_blocked = false;
            self.publish(now);
            self.queue_own_requests(now);
        }
        self.followers.transfers = Default::default();
        self.origins.leader_changed_at = now;
        self.backlogs.quorum.ticks = 0;
    }

    fn send_messages(&mut self, now: Uptime) {
        let Self { node, state, out, .. } = self;
        let mut messages = std::mem::take(&mut out.messages);
        messages.retain(|message| message.to != node.id() && !state.membership().is_removed(message.to));
        for message in &mut messages {
            extensions::announce(message, self.round.has_watchers);
            self.origins.announce(message, node, state, now);
            self.durability.withhold_commit(message, node);
        }
        self.round.acks.apply(&mut messages);
        if !messages.is_empty() {
            out.push(Output::Send(messages));
        }
    }

    fn apply(&mut self, now: Uptime) -> Result<(), Fatal> {
        self.apply_entries(self.next_batch(), now)?;
        self.queue_own_requests(now);

        let Self { node, state, out, .. } = self;
        self.leadership.succession.inherit(node, state, now);
        let reads = self.applier.reads.ready(state.applied().index);
        out.outputs.extend(reads.map(Output::ReadsReady));
        if !self.proposer.results.is_empty() {
            out.push(Output::Applied(std::mem::take(&mut self.proposer.results)));
        }

        self.round.is_due = false;
        let mut demand = self.followers.demand(node, state, now);
        while let Some(job) = self.database.next_job(&mut demand, node, state, now) {
            out.push(Output::Database(job));
        }
        // A commit needs no job if nothing has changed.
        self.follow_commit()
    }

    pub(super) fn apply_entries(&mut self, mut batch: Batch, now: Uptime) -> Result<(), Fatal> {
        loop {
            let Self { node, state, out, .. } = self;
            match self.applier.next(&mut batch, node, state, out, now)? {
                None => break,
                Some(Applied::Request(outcome, starts_term)) => self.request_applied(outcome, starts_term, now),
                Some(Applied::Change(change)) => {
                    if matches!(change.result, Some(Ok(_))) {
                        self.database.applied(&Action::MembersChanged, node, state, out, now);
                        out.push(Output::ClusterChanged);
                    }
                    let result = change.response(state).filter(|_| self.proposer.ids.is_own(change.id));
                    self.durability.confirm_changes(Some(change.id).zip(result), out);
                    out.outputs.extend(change.removed_self.then_some(Output::Removed));
                }
            }
            batch.lacks_room = self.database.quota.space.delays_entries();
        }
        self.database.snapshots.applied_bytes += batch.bytes;
        Ok(self.followers.compact_log(&mut self.node, &self.state, now)?)
    }

    fn request_applied(&mut self, outcome: ApplyOutcome, starts_term: bool, now: Uptime) {
        // Once a new leader has committed an entry, dropped reads can be retried, and its leases start to run.
        if starts_term {
            self.applier.reads.retry();
            self.publish(now);
            if self.is_leader() && outcome.term == self.term() {
                let (term, extend) = (outcome.term, self.config.election_timeout());
                self.leadership.succession.promote(term, &mut self.state, extend, now);
            }
        }

        let Self { node, state, out, .. } = self;
        for action in &outcome.actions {
            self.database.applied(action, node, state, out, now);
            match action {
                Action::ClusterVersionChanged { .. } => self.duties.version_proposed = None,
                Action::AlarmsChanged | Action::DowngradeChanged | Action::MembersChanged => {}
                Action::BeyondQuota { .. } | Action::CompactionScheduled { .. } | Action::AuthChanged => continue,
            }
            out.push(Output::ClusterChanged);
        }

        let Some(result) = outcome.result else { return };
        match self.proposer.applied(outcome.id, result) {
            None | Some((Purpose::Duty, _)) => {}
            Some((Purpose::Revocations(batch), _)) if node.is_leader() && self.leadership.evidence.is_current(now) => {
                self.duties.revocations_applied(batch, state, out, now);
            }
            Some((Purpose::Revocations(_), _)) => {}
            Some((Purpose::Publish, is_accepted)) => self.duties.publication_applied(is_accepted, out),
            Some((for_room, is_accepted)) => self.database.quota.proposal_applied(for_room, is_accepted, out),
        }
    }

    pub(super) fn publish(&mut self, now: Uptime) {
        // Clients and the peers' comparison of restored data must not see data that a snapshot is about to replace.
        if self.origins.is_established(&self.state) {
            self.duties.publish(&self.node, &mut self.out, now);
        }
    }

    pub(super) fn queue_own_requests(&mut self, now: Uptime) {
        while let Some((purpose, request)) = self.out.requests.pop_front() {
            self.proposer.queue_own(purpose, request, self.node.term(), now);
        }
    }
}
