//! Decides which applied entries are kept for followers, and where.
//!
//! Invariants:
//! - The log keeps the last `catch_up_entries`, and those after a snapshot until its receiver has caught up.
//! - In memory, they take at most a quarter of the account, and give way first when it is short. Those that a follower
//!   needs then move to the disk, and the others are discarded.
//! - The files take no more than the database, for whose second copy a volume must have room anyway.

use bytes::Bytes;
use disk::Disk;
use mutant::Bug;
use proto::raftpb::{Entry, EntryType};
use raft::tracker::ProgressState;
use raft::{Storage as _, StorageError};
use state_machine::Uptime;
use state_machine::account::Fraction;
use state_machine::apply::stops_new_members;

use super::Replica;
use crate::error::Fatal;
use crate::io::JobKind;
use crate::log::BlockReport;

/// The share of the account for the entries in memory.
const LOG_SHARE: Fraction = Fraction(1, 4);

impl<D: Disk> Replica<D> {
    /// Runs after entries were applied.
    pub(super) fn compact_log(&mut self, now: Uptime) -> Result<(), Fatal> {
        let applied = self.applied();
        self.raft.storage_mut().count_applied(applied);

        // As in etcd, the log is compacted at least as often as `snapshot_count` causes a `.snap` file.
        let interval = self
            .config
            .memory_interval
            .min(self.config.snapshot_count.saturating_add(1));
        let (log, memory_max) = (self.raft.storage(), self.log_memory_max());
        if applied < self.snapshots.memory_index + interval && log.recent_bytes() <= memory_max && !log.has_blocks() {
            return Ok(());
        }

        self.offer_snapshot()?;
        self.discard_old_entries(now).map_err(raft::Error::from)?;
        Ok(self.limit_log_memory(memory_max, now).map_err(raft::Error::from)?)
    }

    /// Raft offers this snapshot to followers whose entries are discarded.
    fn offer_snapshot(&mut self) -> Result<(), raft::Error> {
        let (applied, conf_state) = (self.applied(), self.applied_conf_state());
        self.snapshots.memory_index = applied;
        let recent = &mut self.raft.storage_mut().recent;
        match recent.create_snapshot(applied, Some(conf_state), Bytes::new()) {
            // A received snapshot may be further already.
            Ok(_) | Err(StorageError::SnapshotOutOfDate | StorageError::Compacted) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Runs at the start, with the entries of the log. An older etcd has applied some that would stop a new member, so
    /// such a member gets the database instead.
    pub(super) fn discard_legacy_entries(&mut self, entries: &[Entry]) -> Result<(), raft::Error> {
        let applied = self.applied();
        let is_legacy = |entry: &&Entry| {
            entry.index <= applied && entry.r#type() == EntryType::EntryNormal && stops_new_members(&entry.data)
        };
        let Some(last) = entries.iter().rfind(is_legacy) else {
            return Ok(());
        };
        self.offer_snapshot()?;
        let log = self.raft.storage_mut();
        log.count_applied(applied);
        Ok(log.discard(last.index)?)
    }

    fn log_memory_max(&self) -> u64 {
        let account = &self.config.state.account;
        let share = if account.is_short() || !account.has_room(0) {
            0
        } else {
            LOG_SHARE.of(account.size())
        };
        share.max(self.config.catch_up_bytes_min)
    }

    fn discard_old_entries(&mut self, now: Uptime) -> Result<(), StorageError> {
        let last_old = self.applied().saturating_sub(self.config.catch_up_entries);
        for (id, progress) in self.raft.progress() {
            let until = now + self.config.release_delay;
            self.transfers.acknowledged(id, progress.matched, last_old, until);
        }
        self.transfers.release(|_, until| until <= now);

        // Beyond this size, another snapshot is cheaper than the entries.
        let bytes_max = self.config.backlog_bytes.max(2 * self.state.backend().size());
        loop {
            let retained = self.transfers.retained().min().unwrap_or(u64::MAX);
            // Before it campaigns, raft reads the entries that it does not know to be applied.
            let last = last_old.min(retained).min(self.raft.applied());
            let log = self.raft.storage_mut();
            log.discard(last)?;

            let is_too_large = retained < last_old && log.recent_bytes() + log.blocks_bytes() > bytes_max;
            if !is_too_large || mutant::planted(Bug::KeepLogForStalledTransfer) {
                return Ok(());
            }
            self.transfers.release(|index, _| index == retained);
        }
    }

    fn limit_log_memory(&mut self, memory_max: u64, now: Uptime) -> Result<(), StorageError> {
        let block_bytes = self.config.append_bytes.min(memory_max / 4);
        let disk_max = self.config.backlog_bytes.max(self.state.backend().size());
        loop {
            let (unneeded, applied) = (self.last_unneeded_entry(now), self.raft.applied());
            let log = self.raft.storage_mut();
            log.discard_blocks(unneeded);
            if log.recent_bytes() <= memory_max {
                return Ok(());
            }

            let entries = log.next_block(applied, block_bytes)?;
            let Some(last) = entries.last().map(|entry| entry.index) else {
                return Ok(());
            };
            if last <= unneeded {
                log.discard(last)?;
            } else if log.blocks_bytes() >= disk_max {
                // The follower that is furthest behind gets a snapshot instead.
                log.discard_blocks(u64::MAX);
                log.discard(unneeded + 1)?;
            } else {
                let job = log.write_block(entries)?;
                self.start_database_job(JobKind::LogBlock(job));
            }
        }
    }

    /// The last entry that no follower needs, among those that respond and can still be served from the log.
    fn last_unneeded_entry(&self, now: Uptime) -> u64 {
        // A follower that has lost messages is probed for a moment, and still needs its entries.
        let has_responded = |id| {
            let responded_at = self.evidence.responded_at.get(&id);
            responded_at.is_some_and(|at| now < *at + self.config.election_timeout())
        };
        let followers = self.raft.progress().filter(|(id, progress)| {
            let is_active = progress.state == ProgressState::Replicate || has_responded(*id);
            self.is_leader() && *id != self.identity.member_id && is_active
        });

        let first = self.raft.storage().first_index();
        followers
            .map(|(_, progress)| progress.matched)
            .chain(self.transfers.retained())
            .filter(|index| index + 1 >= first)
            .min()
            .unwrap_or(u64::MAX)
    }

    /// Reads the blocks that followers need next.
    pub(super) fn read_log_blocks(&mut self) {
        if !self.raft.storage().has_blocks() {
            return;
        }
        let next: Vec<u64> = self.raft.progress().map(|(_, progress)| progress.next).collect();
        for job in self.raft.storage_mut().open_blocks(&next) {
            self.start_database_job(JobKind::LogBlock(job));
        }
    }

    pub(super) fn log_block_done(&mut self, report: BlockReport<D>) -> Result<(), Fatal> {
        self.raft.storage_mut().finish_job(report);
        Ok(self.raft.send_entries()?)
    }
}
