//! Decides which applied entries are kept for followers, and where.
//!
//! Invariants:
//! - Whatever entries the write-ahead log has are available to followers, unless a snapshot is much smaller, or
//!   `catch_up_entries` is below its default and so sets a limit.
//! - Memory has the last few megabytes, and what a follower that is close behind lacks. That takes at most a quarter of
//!   the account, and gives way first when the account is short.
//! - The log holds back segments for the last `catch_up_entries`, and for members that receive a snapshot or entries.
//!   It does so only while the volume has room for the database's growth.

use disk::Disk;
use mutant::Bug;
use proto::raftpb::{Entry, EntryType};
use raft::{Storage as _, StorageError};
use state_machine::account::Fraction;
use state_machine::apply::stops_new_members;
use state_machine::{StateMachine, Uptime};

use super::Followers;
use crate::config::CATCH_UP_ENTRIES;
use crate::node::Node;
use crate::space::File;
use crate::writer::Hold;

/// The share of the account for the entries in memory.
const LOG_SHARE: Fraction = Fraction(1, 4);
/// For a member that may fall behind later, no more is held back than the default of `--max-wals` keeps anyway.
const PRECAUTION_SEGMENTS: u64 = 3;
/// The room is checked with each new segment. Until then, the log and the database each grow by about that much.
const RESERVE_SEGMENTS: u64 = 4;

impl Followers {
    /// Runs after entries were applied.
    pub fn compact_log<D: Disk>(
        &mut self,
        node: &mut Node<D>,
        state: &StateMachine<D>,
        now: Uptime,
    ) -> Result<(), raft::Error> {
        let (config, applied) = (&self.config, node.applied_and_stored(state));
        node.storage_mut().count_applied(applied);

        // As in etcd, the log is compacted at least as often as `snapshot_count` causes a `.snap` file.
        let interval = config.memory_interval.min(config.snapshot_count.saturating_add(1));
        let is_small = node.storage().recent_bytes() <= config.catch_up_bytes_min;
        if applied < self.memory_index + interval && is_small {
            return Ok(());
        }

        let last_old = config.last_old_entry(applied);
        self.offer_snapshot(node, state)?;
        self.discard_old_entries(last_old, state.backend().size(), node, now)?;
        Ok(self.limit_log_memory(last_old, node, now)?)
    }

    /// Runs at the start, with the entries of the log. An older etcd has applied some that would stop a new member, so
    /// such a member gets the database instead.
    pub fn discard_legacy_entries<D: Disk>(
        &mut self,
        entries: &[Entry],
        node: &mut Node<D>,
        state: &StateMachine<D>,
    ) -> Result<(), raft::Error> {
        let applied = state.applied().index;
        let is_legacy = |entry: &&Entry| {
            entry.index <= applied && entry.r#type() == EntryType::EntryNormal && stops_new_members(&entry.data)
        };
        if let Some(last) = entries.iter().rfind(is_legacy) {
            self.offer_snapshot(node, state)?;
            node.storage_mut().count_applied(applied);
            node.storage_mut().discard(last.index)?;
        }
        Ok(())
    }

    fn discard_old_entries<D: Disk>(
        &mut self,
        last_old: u64,
        file_bytes: u64,
        node: &mut Node<D>,
        now: Uptime,
    ) -> Result<(), StorageError> {
        let (config, log, transfers) = (&self.config, node.storage(), &mut self.transfers);
        for (id, progress) in node.progress() {
            transfers.acknowledged(id, progress.matched, last_old, now + config.release_delay);
        }
        transfers.release(|index, until| until <= now || index + 1 < log.first_index());

        // Beyond this size, a snapshot is cheaper than the entries.
        let bytes_max = config.catch_up_bytes.max(2 * file_bytes);
        let mut last = log.stored.base_within(bytes_max).min(log.recent_base());
        if mutant::planted(Bug::KeepLogForStalledTransfer) {
            last = 0;
        }

        // Users and etcd's tests force snapshots with a low setting.
        if config.catch_up_entries < CATCH_UP_ENTRIES && !mutant::planted(Bug::ServeBeyondCatchUpSetting) {
            last = last.max(transfers.retained().fold(last_old, u64::min));
        }

        // Before it campaigns, raft reads the entries that it does not know to be applied.
        let last = last.min(node.applied());
        node.storage_mut().discard(last)
    }

    fn limit_log_memory<D: Disk>(&self, last_old: u64, node: &mut Node<D>, now: Uptime) -> Result<(), StorageError> {
        let (account, bytes_min) = (&self.config.state.account, self.config.catch_up_bytes_min);
        let is_short = account.is_short() || !account.has_room(0);
        let share = if is_short { 0 } else { LOG_SHARE.of(account.size()) };

        // A follower that is only a little late would cause reads from a disk that is busy with writes.
        let (base, applied) = (node.storage().recent_base(), node.applied());
        let followers = node.receiving_followers(now).map(|(_, _, progress)| progress.matched);
        let unneeded = followers.filter(|matched| *matched >= base).fold(applied, u64::min);

        let log = node.storage_mut();
        log.unload(last_old.min(unneeded))?;
        // With some distance to the limit, so that this does not run after every entry.
        log.shrink(bytes_min - bytes_min / 4, unneeded)?;
        log.shrink(share.max(bytes_min), applied)
    }

    /// The segments that the log writer should hold back.
    pub fn hold<D: Disk>(&self, node: &Node<D>, state: &StateMachine<D>, now: Uptime) -> Option<Hold> {
        let (stored, last_old) = (
            &node.storage().stored,
            self.config.last_old_entry(state.applied().index),
        );
        let has_peers = state.membership().members().count() > 1;
        let precaution = stored.base_within(PRECAUTION_SEGMENTS * self.config.segment_bytes);
        let absent = node.followers().map(|(_, progress)| progress.matched);
        let within_setting = absent
            .filter(|matched| *matched >= last_old)
            .chain(has_peers.then_some(precaution.max(last_old)))
            .filter(|_| !mutant::planted(Bug::PurgeWithinCatchUpSetting));

        let receiving = node.receiving_followers(now).map(|(_, last, _)| last);
        let needed = within_setting.chain(receiving).chain(self.transfers.retained());
        let after = needed.filter(|index| *index >= stored.base()).min()?;

        // A snapshot pins its pages, so the file can double while it is sent.
        let file = File::of(state);
        Some(Hold {
            segment: stored.span(after + 1)?.segment(),
            reserve_bytes: file.room().min(file.size) + RESERVE_SEGMENTS * self.config.segment_bytes,
        })
    }
}
