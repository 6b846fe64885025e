//! Decides which applied entries are kept for followers, and where.
//!
//! Invariants:
//! - Whatever entries the write-ahead log has are available to followers, unless a snapshot is much smaller, or
//!   `catch_up_entries` is below its default and so sets a limit.
//! - Memory has the last few megabytes, and what a follower that is close behind lacks. That takes at most a quarter of
//!   the account, and gives way first when the account is short.
//! - The log holds back segments for the last `catch_up_entries`, and for members that receive a snapshot or entries.
//!   It does so only while the volume has room for the database's growth.

use bytes::Bytes;
use disk::Disk;
use mutant::Bug;
use proto::raftpb::{Entry, EntryType};
use raft::tracker::{Progress, ProgressState};
use raft::{Storage as _, StorageError};
use state_machine::Uptime;
use state_machine::account::Fraction;
use state_machine::apply::stops_new_members;

use super::Replica;
use crate::config::CATCH_UP_ENTRIES;
use crate::error::Fatal;
use crate::writer::{Hold, PersistJob};

/// The share of the account for the entries in memory.
const LOG_SHARE: Fraction = Fraction(1, 4);
/// For a member that may fall behind later, no more is held back than the default of `--max-wals` keeps anyway.
const PRECAUTION_SEGMENTS: u64 = 3;
/// The room is checked with each new segment. Until then, the log and the database each grow by about that much.
const RESERVE_SEGMENTS: u64 = 4;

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
        let is_small = self.raft.storage().recent_bytes() <= self.config.catch_up_bytes_min;
        if applied < self.snapshots.memory_index + interval && is_small {
            return Ok(());
        }

        self.offer_snapshot()?;
        self.discard_old_entries(now).map_err(raft::Error::from)?;
        Ok(self.limit_log_memory(now).map_err(raft::Error::from)?)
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

    /// Sends a follower the database, although the log has its entries.
    pub(super) fn send_snapshot(&mut self, to: u64) -> Result<(), Fatal> {
        self.offer_snapshot()?;
        Ok(self.raft.send_snapshot(to)?)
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

    /// The last entry that is not among the last `catch_up_entries`.
    pub(super) fn last_old_entry(&self) -> u64 {
        self.applied().saturating_sub(self.config.catch_up_entries)
    }

    fn discard_old_entries(&mut self, now: Uptime) -> Result<(), StorageError> {
        let last_old = self.last_old_entry();
        for (id, progress) in self.raft.progress() {
            let until = now + self.config.release_delay;
            self.transfers.acknowledged(id, progress.matched, last_old, until);
        }
        let log = self.raft.storage();
        self.transfers
            .release(|index, until| until <= now || index + 1 < log.first_index());

        // Beyond this size, a snapshot is cheaper than the entries.
        let bytes_max = self.config.catch_up_bytes.max(2 * self.state.backend().size());
        let mut last = log.stored.base_within(bytes_max).min(log.recent_base());
        if mutant::planted(Bug::KeepLogForStalledTransfer) {
            last = 0;
        }

        // Users and etcd's tests force snapshots with a low setting.
        if self.config.catch_up_entries < CATCH_UP_ENTRIES && !mutant::planted(Bug::ServeBeyondCatchUpSetting) {
            last = last.max(self.transfers.retained().fold(last_old, u64::min));
        }

        // Before it campaigns, raft reads the entries that it does not know to be applied.
        let last = last.min(self.raft.applied());
        self.raft.storage_mut().discard(last)
    }

    fn limit_log_memory(&mut self, now: Uptime) -> Result<(), StorageError> {
        let account = &self.config.state.account;
        let is_short = account.is_short() || !account.has_room(0);
        let share = if is_short { 0 } else { LOG_SHARE.of(account.size()) };
        let (bytes_min, last_old) = (self.config.catch_up_bytes_min, self.last_old_entry());

        // A follower that is only a little late would cause reads from a disk that is busy with writes.
        let (base, applied) = (self.raft.storage().recent_base(), self.raft.applied());
        let followers = self.receiving_followers(now).map(|(_, progress)| progress.matched);
        let unneeded = followers.filter(|matched| *matched >= base).fold(applied, u64::min);

        let log = self.raft.storage_mut();
        log.unload(last_old.min(unneeded))?;
        // With some distance to the limit, so that this does not run after every entry.
        log.shrink(bytes_min - bytes_min / 4, unneeded)?;
        log.shrink(share.max(bytes_min), applied)
    }

    /// The followers of this leader that respond, and do not wait for a snapshot.
    pub(super) fn receiving_followers(&self, now: Uptime) -> impl Iterator<Item = (u64, &Progress)> {
        let is_receiving = move |id, progress: &Progress| match progress.state {
            ProgressState::Replicate => true,
            // A follower that has lost messages is probed for a moment, and still needs its entries.
            ProgressState::Probe => {
                let responded_at = self.evidence.responded_at.get(&id);
                responded_at.is_some_and(|at| now < *at + self.config.election_timeout())
            }
            ProgressState::Snapshot => false,
        };
        self.follower_progress()
            .filter(move |(id, progress)| is_receiving(*id, progress))
    }

    fn follower_progress(&self) -> impl Iterator<Item = (u64, &Progress)> {
        let all = self.raft.progress();
        all.filter(|(id, _)| self.is_leader() && *id != self.identity.member_id)
    }

    /// Tells the log writer which segments to hold back. Runs on every tick.
    pub(super) fn hold_segments(&mut self, now: Uptime) {
        // A snapshot pins its pages, so the file can double while it is sent.
        let growth_bytes = self.room_below_quota().min(self.state.backend().size());
        let reserve_bytes = growth_bytes + RESERVE_SEGMENTS * self.config.segment_bytes;

        let held = self.first_held_segment(now).filter(|_| !self.space_work.is_disk_full);
        let has_changed = held != self.hold.map(|hold| hold.segment);
        self.hold = held.map(|segment| Hold { segment, reserve_bytes });
        if has_changed {
            self.create_job(PersistJob::default());
        }
    }

    fn first_held_segment(&self, now: Uptime) -> Option<u64> {
        let (stored, last_old) = (&self.raft.storage().stored, self.last_old_entry());
        let has_peers = self.state.membership().members().count() > 1;
        let precaution = stored.base_within(PRECAUTION_SEGMENTS * self.config.segment_bytes);
        let absent = self.follower_progress().map(|(_, progress)| progress.matched);
        let within_setting = absent
            .filter(|matched| *matched >= last_old)
            .chain(has_peers.then_some(precaution.max(last_old)))
            .filter(|_| !mutant::planted(Bug::PurgeWithinCatchUpSetting));

        let receiving = self
            .receiving_followers(now)
            .map(|(_, progress)| last_known_entry(progress));
        let needed = within_setting.chain(receiving).chain(self.transfers.retained());
        let after = needed.filter(|index| *index >= stored.base()).min()?;
        Some(stored.span(after + 1)?.segment())
    }
}

/// The entry after which a follower may still need the log.
pub(super) fn last_known_entry(progress: &Progress) -> u64 {
    match progress.state {
        ProgressState::Replicate => progress.matched,
        ProgressState::Probe | ProgressState::Snapshot => progress.next - 1,
    }
}
