//! Compactions of the key history. Their steps read the records on the database thread, between commits.
//!
//! Invariants:
//! - A compaction starts when it is applied, as in etcd: clients defragment and compare hashes right after one. Near the
//!   quota, it waits for a snapshot that is being sent, unless it is physical.
//! - At most one step runs at a time, and none while a received database is loaded.
//! - While entries are applied, a compaction reads no more than [`BUSY_BYTES_PER_SECOND`], unless the next one is
//!   waiting already. It has no limit while the member is short of room.

use disk::Disk;
use parking_lot::Mutex;
use state_machine::Uptime;
use state_machine::mvcc::{CompactResult, CompactionStatus, KeyRange};

use super::Replica;
use crate::io::JobKind;

/// About a tenth of a core. A compaction reads every record, because members compare its hash.
const BUSY_BYTES_PER_SECOND: f64 = 128e6;

/// What a compaction may still do until the next refill.
#[derive(Debug, Default)]
pub(super) struct CompactionPace {
    items: usize,
    bytes: usize,
    next_refill: Uptime,
    /// The last applied entry at the last refill.
    applied: u64,
    /// A client waits for one of the unfinished compactions.
    is_physical: bool,
}

impl<D: Disk> Replica<D> {
    pub(super) fn compaction_scheduled(&mut self, is_physical: bool) {
        self.compaction.is_physical |= is_physical;
        let records = self.state.reader().totals(KeyRange::From(b""));
        self.space.expect_change(records.history_bytes());
        self.start_compaction_step();
    }

    /// Runs on every tick.
    pub(super) fn pace_compaction(&mut self, now: Uptime) {
        if self.is_short_of_room() {
            (self.compaction.items, self.compaction.bytes) = (usize::MAX, usize::MAX);
            return self.start_compaction_step();
        }
        if now < self.compaction.next_refill {
            return;
        }
        let (tick, pause, applied) = (self.config.tick, self.config.compaction_pause, self.applied());
        // Ticks are usually longer than etcd's pause between batches.
        let batches = (tick.as_nanos() / pause.as_nanos().max(1)).max(1) as usize;
        let is_busy = applied > self.compaction.applied && !self.state.store().has_compaction_backlog();
        let busy_bytes = (BUSY_BYTES_PER_SECOND * tick.max(pause).as_secs_f64()) as usize;
        self.compaction = CompactionPace {
            items: self.config.compaction_batch.saturating_mul(batches),
            bytes: if is_busy { busy_bytes } else { usize::MAX },
            next_refill: now + pause,
            applied,
            ..self.compaction
        };
        self.start_compaction_step();
    }

    /// The store also knows of compactions that a restart interrupted, or that came with a snapshot or a restore.
    pub(super) fn start_compaction_step(&mut self) {
        let CompactionPace { items, bytes, .. } = self.compaction;
        // Each step adds changes that wait for the database.
        if items == 0 || bytes == 0 || self.state.backend().is_full() || self.snapshots.loading.is_some() {
            return;
        }
        if !self.compaction.is_physical && self.postpones_compaction() {
            return;
        }
        if let Some(job) = self.state.compact_job(self.config.compaction_batch.min(items)) {
            self.start_database_job(JobKind::Compact {
                job: Mutex::new(Some(job)),
                observer: self.config.observer.clone(),
            });
        }
    }

    pub(super) fn compaction_step_done(&mut self, result: CompactResult) {
        self.compaction.items = self.compaction.items.saturating_sub(result.items);
        self.compaction.bytes = self.compaction.bytes.saturating_sub(result.bytes);
        self.commits.surviving_bytes += result.surviving_bytes as u64;
        let before = self.state.store().records_compacted();
        let status = self.state.compact_finish(result);
        if let Some(observer) = &self.config.observer {
            let records = self.state.store().records_compacted() - before;
            observer.compacted(records, matches!(status, CompactionStatus::Finished(_)));
        }
        if let CompactionStatus::Finished(revision) = status {
            self.background.finished_compactions.push(revision);
            self.compaction.is_physical &= self.state.store().is_compacting();
        }
        self.start_compaction_step();
    }
}
