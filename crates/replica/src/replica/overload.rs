//! Disks that hang or cannot keep up, and what a member does meanwhile.
//!
//! Invariants:
//! - The entries in memory that are not durable or not applied are limited: a leader holds back proposals, and a follower ignores new entries,
//!   which the leader sends again. Entries that are durable and not committed do not count on a follower, because only new ones replace them.
//! - The changes in memory that are not in the database are limited, too: entries wait to be applied. A leader holds back proposals before
//!   that, so that it can apply what is committed and serve linearizable reads while its database hangs or its disk is full.
//! - A leader whose log hangs for an election timeout, while the others commit without it, hands over its leadership. If nobody takes it
//!   within another one, it steps down. A leader that cannot apply for as long hands over once.
//! - A member does not campaign while its log hangs: its own vote would have to be durable first.
//! - Time is counted in ticks. A pause of the process stops its disk threads, too, and is not taken for a hanging disk.

use disk::Disk;
use mutant::Bug;
use proto::raftpb::{Message, MessageType};
use raft::{Storage, tracker::ProgressState};

use super::Replica;
use crate::error::Fatal;

/// Election timeouts after which requests to this member fail immediately.
const TIMEOUTS_TO_FAIL: u64 = 3;

#[derive(Debug, Default)]
pub(super) struct Overload {
    /// Bytes of the entries in unfinished jobs for the log.
    pub unpersisted: u64,
    backlog_full: bool,
    /// Jobs that the log had persisted at the last tick, and the ticks since it made progress.
    persisted: u64,
    log_hangs: u64,
    /// The same for applied entries that wait for the database.
    applied: u64,
    apply_hangs: u64,
    /// The leader's last index halfway through the first election timeout of a hang.
    last_index_in_hang: u64,
    /// The value of `log_hangs` when leadership was handed over.
    handed_over: Option<u64>,
    /// Leadership was handed over because the database hangs.
    database_reported: bool,
}

impl<D: Disk> Replica<D> {
    /// Whether the log or the database has been hanging for so long that writes to this member, and reads that depend on them, should fail
    /// instead of waiting.
    pub fn is_stalled(&self) -> bool {
        let limit = TIMEOUTS_TO_FAIL * self.config.election_ticks;
        self.overload.log_hangs >= limit || self.overload.apply_hangs >= limit
    }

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
        self.overload.unpersisted + self.raft.storage().payload_size(self.applied(), last)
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
        let stored = self.raft.storage().payload_size(self.applied(), self.durable_index());
        (self.overload.unpersisted + stored, self.overload.backlog_full)
    }

    /// Bytes of the durable entries in memory, up to an index.
    pub fn log_bytes_until(&self, index: u64) -> u64 {
        self.raft.storage().payload_size(0, index)
    }

    /// Runs on every tick.
    pub(super) fn check_disks(&mut self) -> Result<(), Fatal> {
        let (applied, applies_slowly) = (self.applied(), self.state.backend().is_half_full());
        let backlog_full = self.backlog() >= self.config.backlog_bytes;
        let overload = &mut self.overload;
        overload.backlog_full = backlog_full;
        let log_moves = self.jobs_persisted == self.jobs_created || self.jobs_persisted > overload.persisted;
        overload.persisted = self.jobs_persisted;
        overload.log_hangs = if log_moves { 0 } else { overload.log_hangs + 1 };
        let is_waiting = self.is_prefetching || (applies_slowly && !self.state.is_applying());
        let apply_moves = !is_waiting || applied > overload.applied;
        overload.applied = applied;
        overload.apply_hangs = if apply_moves { 0 } else { overload.apply_hangs + 1 };
        if log_moves {
            overload.handed_over = None;
        }
        if apply_moves {
            overload.database_reported = false;
        }
        if self.is_leader() && !mutant::planted(Bug::LeadWithHangingDisk) {
            self.hand_over_if_disk_hangs()?;
        }
        Ok(())
    }

    pub(super) fn prefetched(&mut self) {
        self.is_prefetching = false;
        self.overload.apply_hangs = 0;
    }

    fn hand_over_if_disk_hangs(&mut self) -> Result<(), Fatal> {
        let timeout = self.config.election_ticks;
        let Overload {
            log_hangs, apply_hangs, ..
        } = self.overload;
        if log_hangs <= timeout / 2 {
            self.overload.last_index_in_hang = self.last_index();
        }
        // Otherwise the others need this member, or their disks hang as well, perhaps since a moment later. They could not elect a leader.
        let committed = self.raft.committed();
        let others_commit = committed > self.durable_index() && committed >= self.overload.last_index_in_hang;
        if log_hangs >= timeout && others_commit {
            match self.overload.handed_over {
                None => {
                    self.overload.handed_over = Some(log_hangs);
                    self.transfer_to_best_follower()?;
                }
                Some(at) if log_hangs > at + timeout => self.raft.step_down(),
                Some(_) => {}
            }
        } else if apply_hangs >= timeout && !self.overload.database_reported {
            // The databases of the others may hang as well, so this is tried once.
            self.overload.database_reported = true;
            self.transfer_to_best_follower()?;
        }
        Ok(())
    }

    fn transfer_to_best_follower(&mut self) -> Result<(), Fatal> {
        let followers = self.raft.progress().filter(|(id, progress)| {
            let follows = progress.recent_active && progress.state == ProgressState::Replicate;
            *id != self.identity.member_id && !progress.is_learner && follows
        });
        if let Some((id, _)) = followers.max_by_key(|(_, progress)| progress.matched) {
            self.raft.transfer_leader(id)?;
        }
        Ok(())
    }

    pub(super) fn delays_election(&self) -> bool {
        !self.is_leader() && self.overload.log_hangs >= self.config.election_ticks
    }

    /// Whether proposals wait here because this leader has too many entries or changes in memory.
    pub(super) fn holds_proposals(&self) -> bool {
        self.is_leader() && (self.overload.backlog_full || self.state.backend().is_half_full())
    }

    /// Whether new entries are ignored for lack of memory. The leader sends them again.
    pub(super) fn ignores_entries(&self, message: &Message) -> bool {
        self.overload.backlog_full && message.r#type() == MessageType::MsgApp && !message.entries.is_empty()
    }
}
