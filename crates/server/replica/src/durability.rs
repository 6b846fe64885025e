//! Turns what raft wants to store into jobs for the log writer, and releases what may happen once they are durable.
//!
//! A member that restarts applies its log only up to the commit index on its disk. If it has forgotten that a removal
//! was committed, it waits for the vote of a member that is gone.
//!
//! Invariants:
//! - Acknowledgements and votes are sent only after they are durable. A leader sends its appends before its own write.
//! - A candidate requests votes only once its own vote is durable. Otherwise it could be elected, lose its vote in a
//!   crash and be elected again in the same term: one term would have two logs.
//! - A member confirms a membership change to its client only once its log has a durable commit index that covers it.
//!   Until then, a leader does not announce the commit either, because a follower could confirm it. It also delays
//!   applying the change, after which it would no longer send anything to a removed member.
//! - Raft learns that a received snapshot is stored only once its database is loaded, so it neither emits entries to
//!   apply nor campaigns meanwhile. Peers still get their acknowledgements.

use std::collections::VecDeque;

use disk::Disk;
use mutant::Bug;
use mutant::failpoint::{self, Point};
use proto::raftpb::{Entry, HardState, Message, MessageType, Snapshot};
use state_machine::Error;
use state_machine::membership::Member;

use crate::error::Fatal;
use crate::io::{Outbox, Output};
use crate::node::Node;
use crate::writer::{Hold, LogQueue, PersistJob, PersistReport};

#[derive(Debug, Default)]
pub(crate) struct Durability {
    /// Jobs given to the log writer, and those it has reported.
    jobs_created: u64,
    jobs_persisted: u64,
    /// Bytes of the entries in the jobs between the two.
    unpersisted_bytes: u64,
    /// Term and vote of the last job.
    last_vote: (u64, u64),
    /// A hard state that only advances the commit index and is not in any job yet.
    deferred_commit: Option<HardState>,
    /// What the log writer must keep for followers.
    hold: Option<Hold>,
    /// Reported jobs that raft does not know of yet, because a snapshot among them waits for the previous one.
    durable: VecDeque<PersistJob>,
    /// While a received database is loaded: raft's messages to itself.
    delayed_responses: Option<Vec<Message>>,
    /// Committed membership changes that wait for a sync of the log: the index of each, and the number of its job.
    unsynced_changes: VecDeque<(u64, u64)>,
    /// Their results for this member's clients, by the id of the change.
    change_results: Vec<(u64, Result<Vec<Member>, Error>)>,
}

impl Durability {
    pub fn new(stored: HardState) -> Durability {
        Durability {
            last_vote: (stored.term, stored.vote),
            ..Durability::default()
        }
    }

    pub fn queue(&self) -> LogQueue {
        LogQueue {
            persisted: self.jobs_persisted,
            jobs: self.jobs_created - self.jobs_persisted,
            bytes: self.unpersisted_bytes,
            delayed: self.durable.len() + self.delayed_responses.as_ref().map_or(0, Vec::len),
        }
    }

    /// Handles raft's storage message.
    pub fn store<D: Disk>(&mut self, message: Message, node: &mut Node<D>, out: &mut Outbox<D>) -> Result<(), Fatal> {
        let Message { term, vote, commit, .. } = message;
        let job = PersistJob {
            received: message.snapshot,
            hard_state: HardState { term, vote, commit },
            entries: message.entries,
            responses: message.responses,
            ..PersistJob::default()
        };

        // Raft leaves the hard state empty if it has not changed.
        let has_changed = job.hard_state != HardState::default();
        if (!has_changed || (term, vote) == self.last_vote) && job.entries.is_empty() && job.received.is_none() {
            // At most the commit index has changed. It need not be durable, so it is written with the next job or tick.
            // If it commits a membership change, `sync_committed_change` creates that job at once.
            if has_changed {
                self.deferred_commit = Some(job.hard_state);
            }
            // Responses may acknowledge what earlier jobs store, so they must not overtake those jobs.
            if job.responses.is_empty() || (self.jobs_persisted == self.jobs_created && self.durable.is_empty()) {
                return self.respond(job.responses, node, out);
            }
        }
        self.create_job(job, out);
        Ok(())
    }

    pub fn create_job<D: Disk>(&mut self, mut job: PersistJob, out: &mut Outbox<D>) {
        self.jobs_created += 1;
        (job.number, job.hold) = (self.jobs_created, self.hold);
        self.unpersisted_bytes += job.size() as u64;
        let deferred = self.deferred_commit.take();
        if job.hard_state == HardState::default() {
            job.hard_state = deferred.unwrap_or_default();
        }
        if job.hard_state != HardState::default() {
            self.last_vote = (job.hard_state.term, job.hard_state.vote);
        }
        out.push(Output::Persist(job));
    }

    /// Sends vote requests once this member's own vote is durable.
    pub fn send_after_sync<D: Disk>(&mut self, responses: Vec<Message>, out: &mut Outbox<D>) {
        if !responses.is_empty() {
            let job = PersistJob::default();
            self.create_job(PersistJob { responses, ..job }, out);
        }
    }

    /// Tells the log writer the commit index and which segments to hold back, if either has changed.
    pub fn tick<D: Disk>(&mut self, hold: Option<Hold>, out: &mut Outbox<D>) {
        let has_changed = hold.map(|hold| hold.segment) != self.hold.map(|hold| hold.segment);
        self.hold = hold;
        if has_changed || self.deferred_commit.is_some() {
            self.create_job(PersistJob::default(), out);
        }
    }

    /// Takes the log writer's report. [`Durability::finish_jobs`] must follow.
    pub fn accept<D: Disk>(&mut self, report: PersistReport, node: &mut Node<D>) -> Result<(), Fatal> {
        for change in report.changes {
            node.storage_mut().stored.apply(change);
        }
        for job in report.jobs {
            let (expected, found) = (self.jobs_persisted + 1, job.number);
            if found != expected {
                return Err(Fatal::OutOfOrder { expected, found });
            }
            self.jobs_persisted += 1;
            self.unpersisted_bytes -= job.size() as u64;
            self.durable.push_back(job);
        }
        Ok(())
    }

    /// Continues with what the reported jobs have made durable. Stops at a received snapshot and returns it: start to
    /// load its database, and call this again.
    pub fn finish_jobs<D: Disk>(&mut self, node: &mut Node<D>, out: &mut Outbox<D>) -> Result<Option<Snapshot>, Fatal> {
        let is_loading = self.delayed_responses.is_some();
        while let Some(job) = self.durable.pop_front_if(|job| job.received.is_none() || !is_loading) {
            let storage = node.storage_mut();
            if let Some(snapshot) = &job.received {
                failpoint::reach(Point::BeforeApplySnapshot);
                storage.apply_snapshot(snapshot.clone()).map_err(raft::Error::from)?;
                failpoint::reach(Point::AfterApplySnapshot);
                self.delayed_responses = Some(Vec::new());
            }
            storage.recent.append(&job.entries).map_err(raft::Error::from)?;
            if job.hard_state != HardState::default() {
                storage.recent.set_hard_state(job.hard_state);
            }
            self.respond(job.responses, node, out)?;
            if job.received.is_some() {
                return Ok(job.received);
            }
        }
        Ok(None)
    }

    /// The database of the last received snapshot is in use. [`Durability::finish_jobs`] must follow.
    pub fn snapshot_loaded<D: Disk>(&mut self, node: &mut Node<D>) -> Result<(), Fatal> {
        let mut responses = self.delayed_responses.take().into_iter().flatten();
        responses.try_for_each(|response| node.deliver(response))
    }

    /// Delivers raft's responses to itself and to peers, once everything before them is durable.
    fn respond<D: Disk>(&mut self, all: Vec<Message>, node: &mut Node<D>, out: &mut Outbox<D>) -> Result<(), Fatal> {
        for response in all {
            match &mut self.delayed_responses {
                _ if response.to != node.id() => out.messages.push(response),
                Some(delayed) => delayed.push(response),
                None => node.deliver(response)?,
            }
        }
        Ok(())
    }

    /// Syncs the commit index if newly committed entries contain a membership change. Call it after raft's storage
    /// message for them.
    pub fn sync_committed_change<D: Disk>(&mut self, committed: &[Entry], out: &mut Outbox<D>) {
        let change = committed.iter().find(|entry| entry.r#type != 0);
        if let Some(change) = change.filter(|_| !mutant::planted(Bug::ConfirmChangeBeforeSync)) {
            let (job, must_sync) = (PersistJob::default(), true);
            self.create_job(PersistJob { must_sync, ..job }, out);
            self.unsynced_changes.push_back((change.index, self.jobs_created));
        }
    }

    /// The index of the first change whose commit this leader must neither announce nor apply yet.
    pub fn withheld_change<D: Disk>(&self, node: &Node<D>) -> Option<u64> {
        let (index, _) = self.unsynced_changes.front()?;
        node.is_leader().then_some(*index)
    }

    /// Lowers the commit index in a leader's message to the entry before a withheld change.
    pub fn withhold_commit<D: Disk>(&self, message: &mut Message, node: &Node<D>) {
        if let Some(index) = self.withheld_change(node)
            && matches!(message.r#type(), MessageType::MsgApp | MessageType::MsgHeartbeat)
        {
            message.commit = message.commit.min(index - 1);
        }
    }

    /// Runs after jobs of the log have finished.
    pub fn release_changes<D: Disk>(&mut self, node: &mut Node<D>, out: &mut Outbox<D>) -> Result<(), Fatal> {
        let is_synced = |(_, job): &mut (u64, u64)| *job <= self.jobs_persisted;
        while self.unsynced_changes.pop_front_if(is_synced).is_some() {
            // The heartbeats announce the commit before the change is applied.
            node.send_heartbeats()?;
        }
        self.confirm_changes(None, out);
        Ok(())
    }

    /// Takes the result of a further change, if any, and confirms all of them once their commit is durable.
    pub fn confirm_changes<D: Disk>(&mut self, new: Option<(u64, Result<Vec<Member>, Error>)>, out: &mut Outbox<D>) {
        self.change_results.extend(new);
        if self.unsynced_changes.is_empty() {
            for (id, result) in self.change_results.drain(..) {
                out.push(Output::Configured { id, result });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_waits_for_everything_that_it_may_acknowledge() {
        // The log has term 2 and a vote for member 3.
        for (change, (term, vote, commit), entries, has_earlier_job, expected) in [
            ("nothing", (0, 0, 0), 0, false, "sent"),
            ("nothing", (0, 0, 0), 0, true, "waits"),
            ("commit index", (2, 3, 9), 0, false, "sent"),
            ("commit index", (2, 3, 9), 0, true, "waits"),
            ("entries", (0, 0, 0), 1, false, "waits"),
            ("vote", (2, 4, 0), 0, false, "waits"),
            ("term", (3, 3, 0), 0, false, "waits"),
        ] {
            let (mut node, mut out) = (Node::with_state(0).0, Outbox::default());
            let mut durability = Durability::new(HardState {
                term: 2,
                vote: 3,
                commit: 0,
            });
            if has_earlier_job {
                durability.create_job(PersistJob::default(), &mut out);
            }
            let (entries, responses) = (vec![Entry::default(); entries], vec![Message::default()]);
            let message = Message {
                term,
                vote,
                commit,
                entries,
                responses,
                ..Message::default()
            };
            durability.store(message, &mut node, &mut out).unwrap();

            let found = match (out.messages.len(), out.outputs.back()) {
                (1, None) => "sent",
                (0, Some(Output::Persist(job))) if job.responses.len() == 1 => "waits",
                other => panic!("{change}: {other:?}"),
            };
            assert_eq!(found, expected, "{change}, after another job: {has_earlier_job}");
        }
    }
}
