//! Compactions of the key history. Their steps read the records on the database thread, between commits.
//!
//! Invariants:
//! - A compaction starts when it is applied, as in etcd: clients defragment and compare hashes right after one. Near the
//!   quota, it waits for a snapshot that is being sent, unless it is physical.
//! - At most one step runs at a time, and none while a received database is loaded.
//! - While entries are applied, a compaction reads no more than [`COMPACTION_BYTES_PER_SECOND`], unless the next one is
//!   waiting already. It has no limit while the member is short of room.

use disk::Disk;
use state_machine::mvcc::{CompactResult, CompactionStatus};
use state_machine::{StateMachine, Uptime};

use crate::config::Config;
use crate::pace::COMPACTION_BYTES_PER_SECOND;

#[derive(Debug, Default)]
pub(super) struct Compaction {
    /// What a compaction may still do until the next refill.
    items: usize,
    bytes: usize,
    next_refill: Uptime,
    /// The last applied entry at the last refill.
    applied: u64,
    /// A client waits for one of the unfinished compactions.
    pub is_physical: bool,
}

impl Compaction {
    /// Runs on every tick.
    pub fn refill<D: Disk>(&mut self, config: &Config, is_short_of_room: bool, state: &StateMachine<D>, now: Uptime) {
        if is_short_of_room {
            (self.items, self.bytes) = (usize::MAX, usize::MAX);
        } else if now >= self.next_refill {
            let (tick, pause, applied) = (config.tick, config.compaction_pause, state.applied().index);
            // Ticks are usually longer than etcd's pause between batches.
            let batches = (tick.as_nanos() / pause.as_nanos().max(1)).max(1) as usize;
            let is_busy = applied > self.applied && !state.store().has_compaction_backlog();
            let busy_bytes = (COMPACTION_BYTES_PER_SECOND * tick.max(pause).as_secs_f64()) as usize;
            self.items = config.compaction_batch.saturating_mul(batches);
            self.bytes = if is_busy { busy_bytes } else { usize::MAX };
            (self.next_refill, self.applied) = (now + pause, applied);
        }
    }

    /// The keys or records that the next step may read.
    pub fn allowance(&self, config: &Config) -> usize {
        if self.bytes == 0 {
            0
        } else {
            self.items.min(config.compaction_batch)
        }
    }

    /// Returns the revision of the compaction if this was its last step.
    pub fn finish_step<D: Disk>(
        &mut self,
        result: CompactResult,
        config: &Config,
        state: &mut StateMachine<D>,
    ) -> Option<i64> {
        self.items = self.items.saturating_sub(result.items);
        self.bytes = self.bytes.saturating_sub(result.bytes);
        let before = state.store().records_compacted();
        let status = state.compact_finish(result);
        if let Some(observer) = &config.observer {
            let records = state.store().records_compacted() - before;
            observer.compacted(records, matches!(status, CompactionStatus::Finished(_)));
        }
        let CompactionStatus::Finished(revision) = status else {
            return None;
        };
        self.is_physical &= state.store().is_compacting();
        Some(revision)
    }
}
