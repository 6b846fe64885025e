//! What the decision about space knows of a member.

use std::sync::Arc;
use std::time::Duration;

use disk::Disk;
use state_machine::mvcc::Totals;
use state_machine::quota::Quota;
use state_machine::{FreeSpace, StateMachine};

use crate::config::AutoDefrag;

/// From this share of the quota on, a file is near the quota. Its free pages are measured, and the usual alerts fire.
pub(super) const NEAR_PERCENT: u64 = 80;
/// From this share on, a member is short of room. Below it, NOSPACE is disarmed. The operator's planner has the same.
pub const SHORT_PERCENT: u64 = 90;
/// The size of one commit, by which the file can exceed the quota in any case.
const EXCESS_BYTES_MAX: u64 = 64 << 20;
const EXCESS_PERCENT_MAX: u64 = 25;

#[derive(Debug, Clone)]
pub(crate) struct Facts {
    pub file: File,
    /// All keys, with their history.
    pub records: Totals,
    /// The revision of the last compaction.
    pub compacted: i64,
    /// The history is disposable, and the member may compact it.
    pub may_cut: bool,
    /// For how long the member leaves a cut to those before it. `None` for a learner: its quota may be a mistake that
    /// removing it undoes, whereas nothing undoes a cut.
    pub turn: Option<Duration>,
    /// The member may refuse a prefix, if an API server uses the store.
    pub refuses_floods: bool,
    pub auto_defrag: AutoDefrag,
    pub is_defragmenting: bool,
    pub is_compacting: bool,
    /// A snapshot is being sent, and pins its pages.
    pub has_snapshot: bool,
    pub is_disk_full: bool,
    pub is_commit_overdue: bool,
    /// The leader has committed entries long before this member applies them.
    pub is_catching_up: bool,
    /// Any member's NOSPACE alarm is raised.
    pub has_alarm: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct File {
    pub quota_bytes: Option<u64>,
    pub size: u64,
    pub size_in_use: u64,
    /// Changes that are only in memory.
    pub uncommitted_bytes: u64,
    /// See `Backend::written_bytes`.
    pub written_bytes: u64,
}

impl File {
    pub fn of<D: Disk>(state: &StateMachine<D>) -> File {
        let backend = state.backend();
        File {
            quota_bytes: match state.config().quota {
                Quota::Bytes(bytes) => Some(bytes),
                Quota::Unlimited => None,
            },
            size: backend.size(),
            size_in_use: backend.size_in_use(),
            uncommitted_bytes: backend.reader().uncommitted_bytes(),
            written_bytes: backend.written_bytes(),
        }
    }

    /// By how much the file may still grow.
    pub fn room(&self) -> u64 {
        self.quota_bytes
            .map_or(u64::MAX, |quota| quota.saturating_sub(self.size))
    }

    /// The size if the changes in memory found no free page.
    pub fn largest_size(&self) -> u64 {
        self.size + self.uncommitted_bytes
    }

    pub fn is_near_quota(&self) -> bool {
        let is_near = |quota_bytes| self.largest_size() >= share(quota_bytes, NEAR_PERCENT);
        self.quota_bytes.is_some_and(is_near)
    }
}

/// How the quota is used. Writes that are applied count, even if they are not in the file yet.
#[derive(Debug, Clone)]
pub(super) struct Usage {
    pub quota_bytes: u64,
    pub file_bytes: u64,
    /// Everything but free pages.
    pub used_bytes: u64,
    pub pinned_bytes: u64,
    /// No compaction or defragmentation has freed pages since the measurement, or is about to.
    pub is_settled: bool,
    /// The size of the largest write that waits because it does not fit.
    pub unfit_bytes: Option<u64>,
    pub unmeasured_bytes: u64,
    pub free: Arc<FreeSpace>,
}

impl Usage {
    pub fn percent(&self, percent: u64) -> u64 {
        share(self.quota_bytes, percent)
    }

    pub fn is_short(&self) -> bool {
        self.used_bytes >= self.percent(SHORT_PERCENT)
    }

    /// The bytes of pages for each byte of records. It is too high while a compaction runs.
    pub fn density(&self, records: &Totals) -> f64 {
        self.used_bytes.saturating_sub(self.pinned_bytes) as f64 / records.stored_bytes.max(1) as f64
    }

    /// Whether the quota is exceeded no further than is allowed while room is being made.
    pub fn is_within_excess(&self) -> bool {
        self.used_bytes < self.quota_bytes + EXCESS_BYTES_MAX.min(self.percent(EXCESS_PERCENT_MAX))
    }

    pub fn room(&self) -> u64 {
        self.quota_bytes.saturating_sub(self.used_bytes)
    }

    /// The part of the room that writes of this size can use.
    pub fn room_for(&self, cost_bytes: u64) -> u64 {
        let usable = self.quota_bytes.saturating_sub(self.file_bytes) + self.free.usable_bytes(cost_bytes);
        self.room().min(usable.saturating_sub(self.unmeasured_bytes))
    }
}

pub(crate) fn share(bytes: u64, percent: u64) -> u64 {
    (u128::from(bytes) * u128::from(percent) / 100) as u64
}
