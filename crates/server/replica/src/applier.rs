//! Applies committed entries to the state, and returns what each has caused.
//!
//! Invariants:
//! - An entry is applied once a quorum has stored it, so a slow log delays nobody. The database still never gets ahead of
//!   the log, because its commits wait.
//! - A membership change waits for this member's own log. So does every entry once that log hangs, because nothing could
//!   be committed to the database, and a full one would raise NOSPACE for the whole cluster.

mod lease_entries;

use std::collections::VecDeque;
use std::sync::Arc;

use disk::Disk;
use mutant::failpoint::{self, Point};
use proto::raftpb::{Entry, Message};
use state_machine::apply::ConfChangeOutcome;
use state_machine::{ApplyOutcome, StateMachine, Uptime};

pub(crate) use self::lease_entries::LeaseEntries;
use crate::error::Fatal;
use crate::ids::RequestIds;
use crate::io::{Outbox, Output};
use crate::node::Node;
use crate::observer::{Observer, Work};
use crate::reads::Reads;

/// The entries and the work after which a round applies no further entry, so that messages do not wait long.
const ROUND_ENTRIES: usize = 256;
const ROUND_WORK: usize = 4 * state_machine::txn::STEP_WORK;

/// What may be applied, and what has been applied so far.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    /// No limit and no obstacle counts.
    pub is_forced: bool,
    /// This entry must wait.
    pub withheld: Option<u64>,
    /// Later entries are not in this member's own log yet.
    pub stored: u64,
    pub log_hangs: bool,
    /// The next entry must wait until there is room in the quota.
    pub lacks_room: bool,
    pub entries: usize,
    pub work: usize,
    pub bytes: u64,
}

pub(crate) enum Applied {
    /// The flag marks the empty entry of a new leader.
    Request(ApplyOutcome, bool),
    Change(ConfChangeOutcome),
}

#[derive(Debug)]
pub(crate) struct Applier {
    ids: Arc<RequestIds>,
    observer: Option<Arc<dyn Observer>>,
    /// Committed entries, and raft's messages to itself for when they are applied.
    queue: VecDeque<(std::vec::IntoIter<Entry>, Vec<Message>)>,
    /// The entry that is being applied waits for [`crate::Input::Prefetched`].
    pub is_prefetching: bool,
    pub lease_entries: LeaseEntries,
    pub reads: Reads,
}

impl Applier {
    pub fn new(ids: Arc<RequestIds>, observer: Option<Arc<dyn Observer>>, lease_entries: LeaseEntries) -> Applier {
        Applier {
            ids,
            observer,
            queue: VecDeque::new(),
            is_prefetching: false,
            lease_entries,
            reads: Reads::default(),
        }
    }

    /// Takes raft's message with committed entries.
    pub fn push(&mut self, message: Message) {
        self.queue.push_back((message.entries.into_iter(), message.responses));
    }

    /// Whether [`Applier::next`] would make progress.
    pub fn has_work<D: Disk>(&self, batch: &Batch, state: &StateMachine<D>) -> bool {
        let next = self.queue.front().map(|(entries, _)| entries.as_slice().first());
        next.is_some_and(|entry| !self.must_wait(entry, batch, state))
    }

    fn must_wait<D: Disk>(&self, entry: Option<&Entry>, batch: &Batch, state: &StateMachine<D>) -> bool {
        let needs_log = |entry: &Entry| entry.index > batch.stored && (entry.r#type != 0 || batch.log_hangs);
        let is_withheld = entry.is_some_and(|entry| batch.withheld == Some(entry.index) || needs_log(entry));
        let is_blocked = is_withheld || batch.lacks_room || state.backend().is_full();
        // The database cannot commit a partly applied entry, so that one continues even if the database is full.
        self.is_prefetching || (is_blocked && !state.is_applying())
    }

    /// Applies the next entry. `None` ends the batch, possibly within a long entry.
    pub fn next<D: Disk>(
        &mut self,
        batch: &mut Batch,
        node: &mut Node<D>,
        state: &mut StateMachine<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) -> Result<Option<Applied>, Fatal> {
        while let Some((entries, responses)) = self.queue.front_mut() {
            let Some(entry) = entries.as_slice().first().cloned() else {
                // The responses report to raft that all entries of the message are applied.
                responses.drain(..).try_for_each(|response| node.deliver(response))?;
                self.queue.pop_front();
                continue;
            };
            let is_spent = batch.entries >= ROUND_ENTRIES || batch.work >= ROUND_WORK;
            if !batch.is_forced && (is_spent || self.must_wait(Some(&entry), batch, state)) {
                break;
            }

            let was_partly_applied = state.is_applying();
            let applied = match entry.r#type {
                0 => self.apply_step(&entry, batch, state, out, now)?,
                _ => Some(Applied::Change(apply_change(&entry, node, state)?)),
            };
            // The last step of a long entry ends the round too, so that a commit can start before the next one.
            let is_long = was_partly_applied || state.is_applying();
            batch.entries += if is_long { ROUND_ENTRIES } else { 1 };
            // A long entry stays in the queue until its last step.
            if applied.is_some() {
                self.queue[0].0.next();
                batch.bytes += entry.data.len() as u64;
                return Ok(applied);
            }
        }
        self.lease_entries.applied(state.applied().index);
        Ok(None)
    }

    /// Completes a partly applied entry without reporting it, so that the last commit is possible.
    pub fn finish_long_entry<D: Disk>(&mut self, state: &mut StateMachine<D>) -> Result<(), Fatal> {
        let first = self.queue.front_mut().filter(|_| state.is_applying());
        if let Some(entry) = first.and_then(|(entries, _)| entries.next()) {
            // Only the first step of an entry uses the time.
            state.apply(&entry, Uptime::ZERO)?;
        }
        Ok(())
    }

    fn apply_step<D: Disk>(
        &mut self,
        entry: &Entry,
        batch: &mut Batch,
        state: &mut StateMachine<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) -> Result<Option<Applied>, Fatal> {
        if let Some(observer) = self.observer.as_ref().filter(|_| !state.is_applying()) {
            observer.started(Work::Apply);
        }
        let step = state.apply_step(entry, now, |id| self.ids.is_own(id))?;
        batch.work += step.work;
        if let Some(prefetch) = step.prefetch.filter(|_| !batch.is_forced) {
            self.is_prefetching = true;
            out.push(Output::Prefetch(prefetch));
        }

        if let (Some(observer), Some(outcome)) = (&self.observer, &step.outcome) {
            if let Some(result) = &outcome.result {
                observer.applied(outcome.kind, result.is_ok());
            }
            observer.finished(Work::Apply);
        }
        let starts_term = entry.data.is_empty();
        Ok(step.outcome.map(|outcome| Applied::Request(outcome, starts_term)))
    }
}

fn apply_change<D: Disk>(
    entry: &Entry,
    node: &mut Node<D>,
    state: &mut StateMachine<D>,
) -> Result<ConfChangeOutcome, Fatal> {
    failpoint::reach(Point::BeforeConfChange);
    let outcome = state.apply_conf_change(entry)?;
    if let Some(change) = &outcome.raft_change {
        node.apply_conf_change(change.clone())?;
    }
    if matches!(outcome.result, Some(Ok(_))) {
        state.set_conf_state(node.applied_conf_state(state));
    }
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_ends_at_its_limit_or_at_an_obstacle() {
        for (is_forced, withheld, lacks_room, is_prefetching, applied) in [
            (false, None, false, false, 256),
            (false, Some(4), false, false, 3),
            (false, None, true, false, 0),
            (false, None, false, true, 0),
            (true, Some(4), true, true, 300),
        ] {
            let ((mut node, mut state), mut out) = (Node::with_state(0), Outbox::default());
            let mut applier = Applier::new(Arc::default(), None, LeaseEntries::new(state.leases().clone()));
            let entries = (1..=300)
                .map(|index| Entry {
                    term: 1,
                    index,
                    ..Entry::default()
                })
                .collect();
            applier.push(Message {
                entries,
                ..Message::default()
            });
            applier.is_prefetching = is_prefetching;

            let mut batch = Batch {
                is_forced,
                withheld,
                lacks_room,
                ..Batch::default()
            };
            while let Ok(Some(_)) = applier.next(&mut batch, &mut node, &mut state, &mut out, Uptime::ZERO) {}
            assert_eq!(state.applied().index, applied, "{batch:?}");
        }
    }
}
