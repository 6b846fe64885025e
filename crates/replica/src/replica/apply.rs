//! Applies committed entries to the state and reports their results.

use disk::Disk;
use mutant::failpoint::{self, Point};
use proto::raftpb::{Entry, Message};
use state_machine::{ApplyOutcome, Uptime};

use super::Replica;
use crate::error::Fatal;
use crate::io::Output;
use crate::observer::Work;

/// The work after which a round applies no further entry.
const ROUND_WORK: usize = 4 * state_machine::txn::STEP_WORK;

/// Committed entries, and raft's messages to itself for when they are applied.
#[derive(Debug)]
pub(super) struct ApplyTask {
    entries: std::vec::IntoIter<Entry>,
    responses: Vec<Message>,
}

impl ApplyTask {
    pub fn new(message: Message) -> ApplyTask {
        ApplyTask {
            entries: message.entries.into_iter(),
            responses: message.responses,
        }
    }
}

impl<D: Disk> Replica<D> {
    /// Whether [`Replica::apply_entries`] would make progress.
    pub(super) fn can_apply(&self) -> bool {
        let Some(task) = self.apply_queue.front() else {
            return false;
        };
        let next = task.entries.as_slice().first().map(|entry| entry.index);
        let is_withheld = next.is_some() && next == self.withheld_change();
        !self.is_prefetching && (self.state.is_applying() || !(is_withheld || self.is_database_full()))
    }

    fn is_database_full(&self) -> bool {
        self.state.backend().is_full() || self.space.delays_entries()
    }

    /// Applies up to `budget` entries, fewer if they need much work or the database cannot keep up. A long entry takes
    /// several calls. `usize::MAX` applies all of them in any case.
    pub(super) fn apply_entries(&mut self, budget: usize, now: Uptime) -> Result<(), Fatal> {
        let applies_all = budget == usize::MAX;
        let (mut left, mut work) = (budget, 0);
        // A leader applies a membership change only once its commit index is durable. It announces the commit only
        // then, and could no longer tell a member that it has already removed.
        let withheld = self.withheld_change();
        while let Some(task) = self.apply_queue.front_mut() {
            // The responses report to raft that all entries of the task are applied.
            if task.entries.len() == 0 {
                let responses = std::mem::take(&mut task.responses);
                self.apply_queue.pop_front();
                for response in responses {
                    self.step_raft(response)?;
                }
                continue;
            }

            // The database cannot commit a partly applied entry, so that one continues even if the database is full.
            let was_partly_applied = self.state.is_applying();
            let entry = task.entries.as_slice()[0].clone();
            let is_withheld = withheld == Some(entry.index);
            let must_wait = is_withheld
                || self.is_prefetching
                || work >= ROUND_WORK
                || (!was_partly_applied && self.is_database_full());
            if !applies_all && (left == 0 || must_wait) {
                break;
            }

            match entry.r#type {
                0 => work += self.apply_normal(&entry, applies_all, now)?,
                _ => {
                    failpoint::reach(Point::BeforeConfChange);
                    self.apply_conf_change(&entry)?;
                }
            }
            // A long entry stays in the queue until its last step.
            if !self.state.is_applying() {
                self.apply_queue[0].entries.next();
                self.snapshots.applied_bytes += entry.data.len() as u64;
            }

            // The last step of a long entry ends the round too, so that a commit can start before the next one.
            left = if was_partly_applied || self.state.is_applying() {
                0
            } else {
                left.saturating_sub(1)
            };
        }

        self.lease_entries.applied(self.applied());
        self.compact_log(now)
    }

    /// Completes a partly applied entry without reporting it, so that the last commit is possible.
    pub(super) fn finish_long_entry(&mut self) -> Result<(), Fatal> {
        let task = self.apply_queue.front_mut().filter(|_| self.state.is_applying());
        if let Some(entry) = task.and_then(|task| task.entries.next()) {
            // Only the first step of an entry uses the time.
            self.state.apply(&entry, Uptime::ZERO)?;
        }
        Ok(())
    }

    /// Runs one step of an entry, and returns its work.
    fn apply_normal(&mut self, entry: &Entry, may_wait: bool, now: Uptime) -> Result<usize, Fatal> {
        if let Some(observer) = &self.config.observer
            && !self.state.is_applying()
        {
            observer.started(Work::Apply);
        }
        let step = self.state.apply_step(entry, now, |id| self.ids.is_own(id))?;
        if let Some(applied) = step.outcome {
            self.entry_applied(entry, applied, now);
        }
        if let Some(prefetch) = step.prefetch.filter(|_| !may_wait) {
            self.is_prefetching = true;
            self.outputs.push_back(Output::Prefetch(prefetch));
        }
        Ok(step.work)
    }

    fn entry_applied(&mut self, entry: &Entry, applied: ApplyOutcome, now: Uptime) {
        if let Some(observer) = &self.config.observer {
            if let Some(result) = &applied.result {
                observer.applied(applied.kind, result.is_ok());
            }
            observer.finished(Work::Apply);
        }
        if entry.data.is_empty() {
            self.first_commit_in_term(entry.term, now);
        }
        self.handle_actions(&applied.actions, now);
        let Some(result) = applied.result else { return };
        if !self.ids.is_own(applied.id) {
            return;
        }
        match self.internal_proposals.remove(&applied.id) {
            Some(proposal) => self.internal_proposal_done(proposal, &result),
            None => self.results.push((applied.id, result)),
        }
    }

    /// The empty entry of a new leader is committed: dropped reads can be retried, and the leader's leases start to
    /// run.
    fn first_commit_in_term(&mut self, term: u64, now: Uptime) {
        self.reads.retry();
        self.publish_if_needed(now);
        if self.is_leader() && term == self.raft.term() {
            self.state.promote(self.config.election_timeout(), now);
        }
    }
}
