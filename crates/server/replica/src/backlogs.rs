//! Measures what waits for the log, the database and the quorum. It detects hangs, and limits the memory of a member
//! whose disks cannot keep up.
//!
//! Invariants:
//! - Only pending work can stall. A hung disk is noticed with the first write, and reported until that write finishes.
//! - Time is counted in ticks. A pause of the process also stops its disk threads, and does not count as a stall.
//! - The entries in memory that are not durable or not applied are limited: a leader holds back proposals, and a
//!   follower ignores new entries, which the leader sends again. Entries that are durable and not committed do not
//!   count on a follower, because only new ones replace them.
//! - The changes in memory that are not in the database are limited, too: entries wait to be applied. A leader holds
//!   back proposals before that, so that it can apply what is committed and serve linearizable reads while its database
//!   hangs or its disk is full.
//! - The responses that wait for a disk are limited: a follower ignores the messages that would cause more of them.

use std::sync::Arc;

use disk::Disk;
use mutant::Bug;
use proto::raftpb::{Message, MessageType};
use state_machine::StateMachine;

use crate::config::Config;
use crate::node::Node;
use crate::writer::LogQueue;

/// Election timeouts after which requests to a member with a hanging disk fail immediately.
pub(crate) const TIMEOUTS_TO_FAIL: u64 = 3;
/// Jobs and responses that may wait for a stalled disk.
const WAITING_MAX: usize = 256;

/// Why writes to a member do not complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stall {
    /// Its own disk hangs or is full.
    Disk,
    /// It has a leader, but no quorum stores new entries.
    Quorum,
}

/// Measures how long pending work has made no progress.
#[derive(Debug, Default)]
pub(crate) struct Wait {
    position: u64,
    pub ticks: u64,
}

impl Wait {
    pub fn tick(&mut self, is_pending: bool, position: u64) {
        let is_stuck = is_pending && position == self.position;
        (self.ticks, self.position) = (if is_stuck { self.ticks + 1 } else { 0 }, position);
    }
}

#[derive(Debug, Default)]
pub struct Backlogs {
    pub(crate) config: Arc<Config>,
    pub(crate) log: Wait,
    /// Committed entries wait for the database.
    pub(crate) apply: Wait,
    /// Entries wait for a quorum.
    pub(crate) quorum: Wait,
    is_full: bool,
}

impl Backlogs {
    pub(crate) fn new(config: Arc<Config>) -> Backlogs {
        let backlogs = Backlogs::default();
        Backlogs { config, ..backlogs }
    }

    pub(crate) fn tick<D: Disk>(
        &mut self,
        log: LogQueue,
        is_prefetching: bool,
        node: &Node<D>,
        state: &StateMachine<D>,
    ) {
        let (applied, committed, is_long_entry) = (state.applied().index, node.committed(), state.is_applying());
        let last_counted = if node.is_leader() {
            node.durable_index()
        } else {
            committed
        };
        self.is_full = log.bytes + node.log_bytes(applied, last_counted) >= self.config.backlog_bytes;

        let awaits_database = is_prefetching || (state.backend().is_half_full() && !is_long_entry);
        // Members that apply a long entry may have no memory for new entries until it ends.
        let awaits_quorum = node.leader() != raft::NONE && node.last_index() > committed && !is_long_entry;
        self.log.tick(log.jobs > 0, log.persisted);
        self.apply.tick(awaits_database, applied);
        self.quorum.tick(awaits_quorum, committed);
    }

    /// Whether the log or the database has been hanging for so long that writes to this member, and reads that depend
    /// on them, should fail instead of waiting.
    pub fn is_stalled(&self) -> bool {
        self.has_failed(&self.log) || self.has_failed(&self.apply)
    }

    /// The stall that health checks report. A large database commit or two consecutive syncs of a follower can be slow
    /// without hanging, so they get the request timeout.
    pub fn stall(&self) -> Option<Stall> {
        let limit = self.config.request_timeout_ticks();
        if self.has_failed(&self.log) || self.apply.ticks >= limit {
            Some(Stall::Disk)
        } else {
            (self.quorum.ticks >= limit).then_some(Stall::Quorum)
        }
    }

    pub(crate) fn log_hangs(&self) -> bool {
        self.log.ticks >= self.config.election_ticks
    }

    fn has_failed(&self, wait: &Wait) -> bool {
        wait.ticks >= TIMEOUTS_TO_FAIL * self.config.election_ticks
    }

    /// Whether new entries wait until fewer are in memory.
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    /// Whether proposals wait here because this leader has too many entries or changes in memory.
    pub(crate) fn holds_proposals<D: Disk>(&self, node: &Node<D>, state: &StateMachine<D>) -> bool {
        node.is_leader() && (self.is_full || state.backend().is_half_full())
    }

    /// Whether a member in this term ignores a message for lack of memory. Its sender retries it.
    pub(crate) fn ignores(&self, message: &Message, term: u64, log: LogQueue) -> bool {
        let has_many_waiting =
            log.jobs as usize + log.delayed >= WAITING_MAX && !mutant::planted(Bug::QueueResponsesForHungLog);
        let is_clogged = has_many_waiting && self.has_failed(&self.log);
        match message.r#type() {
            MessageType::MsgApp if self.is_full => !message.entries.is_empty() || has_many_waiting,
            MessageType::MsgApp | MessageType::MsgVote | MessageType::MsgPreVote => is_clogged,
            // The response to a deposed leader waits for the log too.
            MessageType::MsgHeartbeat => is_clogged && message.term < term,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_waits_are_stalls() {
        for (log, apply, quorum, fails_writes, reported) in [
            (29, 29, 69, false, None),
            (30, 0, 0, true, Some(Stall::Disk)),
            (0, 30, 0, true, None),
            (0, 70, 0, true, Some(Stall::Disk)),
            (0, 0, 70, false, Some(Stall::Quorum)),
            (30, 0, 70, true, Some(Stall::Disk)),
        ] {
            let mut backlogs = Backlogs::default();
            (backlogs.log.ticks, backlogs.apply.ticks, backlogs.quorum.ticks) = (log, apply, quorum);
            let found = (backlogs.is_stalled(), backlogs.stall());
            assert_eq!(found, (fails_writes, reported), "{log}, {apply} and {quorum} ticks");
        }
    }

    #[test]
    fn only_messages_that_take_memory_are_ignored() {
        use MessageType::{MsgApp, MsgHeartbeat, MsgVote};
        // The member is in term 5.
        for (situation, kind, term, entries, is_ignored) in [
            ("", MsgApp, 5, 1, false),
            ("full", MsgApp, 5, 1, true),
            ("full", MsgApp, 5, 0, false),
            ("full many", MsgApp, 5, 0, true),
            ("full many", MsgVote, 6, 0, false),
            ("hangs", MsgApp, 5, 1, false),
            ("hangs many", MsgApp, 5, 1, true),
            ("hangs many", MsgVote, 6, 0, true),
            ("hangs many", MsgHeartbeat, 5, 0, false),
            ("hangs many", MsgHeartbeat, 4, 0, true),
        ] {
            let is_full = situation.contains("full");
            let mut backlogs = Backlogs {
                is_full,
                ..Backlogs::default()
            };
            backlogs.log.ticks = if situation.contains("hangs") { 30 } else { 0 };
            let jobs = if situation.contains("many") { 256 } else { 255 };
            let entries = vec![Default::default(); entries];
            let message = Message {
                r#type: kind.into(),
                term,
                entries,
                ..Message::default()
            };
            let found = backlogs.ignores(
                &message,
                5,
                LogQueue {
                    jobs,
                    ..LogQueue::default()
                },
            );
            assert_eq!(found, is_ignored, "{situation}: {kind:?} of term {term}");
        }
    }
}
