//! Reads the entries that followers lack from the write-ahead log, unless a snapshot is cheaper.
//!
//! Invariants:
//! - A snapshot replaces available entries at most once while a follower is behind. If it fails, or its link turns out
//!   to be slow, the follower gets the entries.
//! - It never does so for a follower with watchers, which a snapshot cancels if it passes a compaction.
//! - One block is read at a time.
//! - While clients write, reads from a slow disk leave most of its time to the log. But they stay about twice as fast
//!   as the writes, or the follower would never catch up.
//! - Members that do not wait for their compactions, such as etcd, outrun them on a long backlog, and then raise NOSPACE for
//!   the whole cluster. They get more than `catch_up_entries` only if those would fit into the quota without any compaction.

mod rest;

use std::collections::BTreeMap;
use std::time::Duration;

use disk::Disk;
use proto::raftpb::{Message, MessageType};
use state_machine::Uptime;
use state_machine::account::Fraction;

use self::rest::Rest;
use super::Replica;
use super::retention::last_known_entry;
use crate::error::Fatal;
use crate::io::{JobKind, Output};
use crate::log::BlockReport;
use crate::space::share;

/// Applying a byte of entries takes as long as receiving so many in a snapshot.
const SNAPSHOT_BYTES_PER_ENTRY_BYTE: u64 = 3;
/// A snapshot of a file above this share of the quota may not fit on the follower's volume, beside its own database.
const SNAPSHOT_PERCENT_MAX: u64 = 80;
/// Without a write for this long, nobody needs the disk, or the quorum needs this follower.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// Entries take at most about this many times their size in a database.
const FILE_BYTES_PER_ENTRY_BYTE: u64 = 2;
/// The share of `backlog_bytes` that is read ahead for a follower. It covers the round trip of a distant one, and limits
/// what is sent again if the follower has to ignore entries while it applies earlier ones.
const AHEAD_SHARE: Fraction = Fraction(1, 4);

#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// Some followers need entries from the disk.
    pub has_followers: bool,
    rest: Rest,
    /// The value of `Backend::written_bytes` when the last read has started, and when it was last seen to change.
    written_bytes: u64,
    written_at: Uptime,
    /// What each follower has announced in its last response to a heartbeat.
    announcements: BTreeMap<u64, Announcement>,
    /// Whether this member had watchers at the last tick.
    pub has_watchers: bool,
    /// For each follower, the size of the entries that its next snapshot replaces.
    pub replaced_bytes: BTreeMap<u64, u64>,
}

#[derive(Debug, Clone, Copy)]
struct Announcement {
    waits_for_compactions: bool,
    has_watchers: bool,
}

impl CatchUp {
    /// Marks a response to a heartbeat: this member waits for its compactions, and may have watchers. etcd ignores the
    /// fields `vote` and `log_term` there.
    pub fn announce(&self, message: &mut Message) {
        if message.r#type() == MessageType::MsgHeartbeatResp {
            message.vote = message.from;
            message.log_term = self.has_watchers.into();
        }
    }
}

impl<D: Disk> Replica<D> {
    pub(super) fn record_announcement(&mut self, response: &Message) {
        let announcement = Announcement {
            waits_for_compactions: response.vote == response.from,
            has_watchers: response.log_term != 0,
        };
        self.catch_up.announcements.insert(response.from, announcement);
    }

    /// Runs in every round, before blocks are read.
    pub(super) fn send_cheaper_snapshots(&mut self, now: Uptime) -> Result<(), Fatal> {
        let followers = self
            .receiving_followers(now)
            .map(|(id, progress)| (id, last_known_entry(progress)))
            .filter(|(id, last)| self.is_snapshot_cheaper(*id, *last));
        for (id, last) in followers.collect::<Vec<_>>() {
            let entry_bytes = self.raft.storage().stored.bytes_after(last);
            self.catch_up.replaced_bytes.insert(id, entry_bytes);
            self.send_snapshot(id)?;
        }
        Ok(())
    }

    /// Whether a follower should get a snapshot instead of the entries after `last`.
    fn is_snapshot_cheaper(&self, id: u64, last: u64) -> bool {
        let (log, size) = (self.raft.storage(), self.state.backend().size());
        let is_far_behind = (log.stored.base()..self.last_old_entry().min(log.recent_base())).contains(&last);
        let fits = |quota_bytes| size <= share(quota_bytes, SNAPSHOT_PERCENT_MAX);
        let announcement = self.catch_up.announcements.get(&id);
        // The reads of a snapshot do not rest, so the first blocks of entries must show that the disk can spare them.
        is_far_behind
            && announcement.is_some_and(|follower| !follower.has_watchers)
            && self.catch_up.rest.is_disk_fast()
            && !self.transfers.was_tried(id)
            && self.quota_bytes().is_none_or(fits)
            && last < log.stored.base_within(size / SNAPSHOT_BYTES_PER_ENTRY_BYTE)
    }

    /// The stored entries at which followers continue. Discards those that a follower must not get.
    fn next_stored_entries(&mut self, now: Uptime) -> Vec<u64> {
        let base = self.raft.storage().recent_base();
        let (mut next, mut refused) = (Vec::new(), 0);
        for (id, progress) in self.receiving_followers(now) {
            let last = last_known_entry(progress);
            let announcement = self.catch_up.announcements.get(&id).filter(|_| last < base);
            match announcement.map(|follower| follower.waits_for_compactions) {
                Some(false) if self.may_exceed_quota(id, last) => refused = refused.max(last + 1),
                Some(_) => next.push(last + 1),
                None => {}
            }
        }
        self.raft.storage_mut().stored.discard(refused);
        next
    }

    /// Whether the entries after `last` may fill the quota of a follower that does not wait for its compactions.
    fn may_exceed_quota(&self, id: u64, last: u64) -> bool {
        // A snapshot is no remedy for the entries that follow one.
        let is_avoidable = last < self.last_old_entry() && !self.transfers.is_retained_for(id);
        let fitting_bytes = self.room_below_quota() / FILE_BYTES_PER_ENTRY_BYTE;
        is_avoidable && last < self.raft.storage().stored.base_within(fitting_bytes)
    }

    /// Runs in every round.
    pub(super) fn read_log_blocks(&mut self, now: Uptime) {
        let (next, ahead_bytes) = (self.next_stored_entries(now), AHEAD_SHARE.of(self.config.backlog_bytes));
        self.catch_up.has_followers = !next.is_empty();
        let Some(missing) = self.raft.storage_mut().keep_blocks(next, ahead_bytes) else {
            return;
        };

        let (catch_up, written_bytes) = (&mut self.catch_up, self.state.backend().written_bytes());
        let written_since = written_bytes.saturating_sub(catch_up.written_bytes);
        if written_since > 0 {
            catch_up.written_at = now;
        }
        let can_wait = now < catch_up.written_at + IDLE_TIME && written_since < missing.bytes() / 2;
        if can_wait && catch_up.rest.is_due(now) {
            return;
        }

        catch_up.written_bytes = written_bytes;
        catch_up.rest.start_read(now);
        let job = self.raft.storage_mut().start_reading(missing);
        self.start_database_job(JobKind::LogBlock(job));
    }

    pub(super) fn log_block_done(&mut self, report: BlockReport, now: Uptime) -> Result<(), Fatal> {
        self.catch_up.rest.finish_read(now);
        if let Err(reason) = self.raft.storage_mut().finish_reading(report) {
            self.outputs.push_back(Output::EntriesUnavailable(reason));
        }
        self.read_log_blocks(now);
        Ok(self.raft.send_entries()?)
    }
}
