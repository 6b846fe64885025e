//! Limits the memory of a member whose disks hang or cannot keep up.
//!
//! Invariants:
//! - The entries in memory that are not durable or not applied are limited: a leader holds back proposals, and a
//!   follower ignores new entries, which the leader sends again. Entries that are durable and not committed do not
//!   count on a follower, because only new ones replace them.
//! - The changes in memory that are not in the database are limited, too: entries wait to be applied. A leader holds
//!   back proposals before that, so that it can apply what is committed and serve linearizable reads while its database
//!   hangs or its disk is full.
//! - The responses that wait for a disk are limited: a follower ignores the messages that would cause more of them.

use disk::Disk;
use mutant::Bug;
use proto::raftpb::{Message, MessageType};
use raft::Storage;

use super::Replica;

/// Jobs and responses that may wait for a stalled disk.
const WAITING_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Overload {
    /// Bytes of the entries in unfinished jobs for the log.
    pub unpersisted: u64,
    backlog_full: bool,
}

impl<D: Disk> Replica<D> {
    /// Whether new proposals of this member should be refused: those that wait already use up their memory.
    pub fn is_overloaded(&self) -> bool {
        let waiting = || -> u64 { self.proposals.queued().map(|data| data.len() as u64).sum() };
        self.holds_proposals() && waiting() >= self.config.backlog_bytes
    }

    /// Bytes of the entries that are not durable or not applied here, as far as they are limited.
    fn backlog(&self) -> u64 {
        let last = if self.is_leader() {
            self.durable_index()
        } else {
            self.raft.committed()
        };
        self.overload.unpersisted + self.raft.storage().recent.payload_size(self.applied(), last)
    }

    /// The last entry that was accepted here, durable or not.
    pub fn last_index(&self) -> u64 {
        self.raft.last_index()
    }

    /// The last entry that is durable here.
    pub fn durable_index(&self) -> u64 {
        self.raft.storage().last_index()
    }

    /// Bytes of all entries that are not durable or not applied here, and whether new ones wait until there are fewer.
    pub fn unapplied_entries(&self) -> (u64, bool) {
        let stored = self
            .raft
            .storage()
            .recent
            .payload_size(self.applied(), self.durable_index());
        (self.overload.unpersisted + stored, self.overload.backlog_full)
    }

    /// Bytes of the durable entries in memory, up to an index.
    pub fn log_bytes_until(&self, index: u64) -> u64 {
        self.raft.storage().recent.payload_size(0, index)
    }

    /// Runs on every tick.
    pub(super) fn measure_backlog(&mut self) {
        self.overload.backlog_full = self.backlog() >= self.config.backlog_bytes;
    }

    /// Whether proposals wait here because this leader has too many entries or changes in memory.
    pub(super) fn holds_proposals(&self) -> bool {
        self.is_leader() && (self.overload.backlog_full || self.state.backend().is_half_full())
    }

    /// Whether a message is ignored for lack of memory. Its sender retries it.
    pub(super) fn ignores(&self, message: &Message) -> bool {
        let (is_full, is_stalled) = (self.overload.backlog_full, self.is_log_stalled());
        match message.r#type() {
            MessageType::MsgApp if is_full => !message.entries.is_empty() || self.has_many_waiting(),
            MessageType::MsgApp | MessageType::MsgVote | MessageType::MsgPreVote => {
                is_stalled && self.has_many_waiting()
            }
            // The response to a deposed leader waits for the log too.
            MessageType::MsgHeartbeat => is_stalled && message.term < self.term() && self.has_many_waiting(),
            _ => false,
        }
    }

    fn has_many_waiting(&self) -> bool {
        let loading = self.snapshots.loading.as_ref();
        let delayed = loading.map_or(0, |loading| loading.responses.len() + loading.delayed_jobs.len());
        let jobs = (self.jobs_created - self.jobs_persisted) as usize;
        jobs + delayed >= WAITING_MAX && !mutant::planted(Bug::QueueResponsesForHungLog)
    }
}
