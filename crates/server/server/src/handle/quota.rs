//! Room in the quota, as the run loop sees it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use proto::quoratepb::HistoryCut;

use super::{Command, Handle};
use crate::error::Error;

/// While writes wait for pinned pages, a reader may make no progress for this long.
const STALL_MAX: Duration = Duration::from_secs(10);
/// A cut is reported for this long, which is the usual retention of the history.
const CUT_REPORT_TIME: Duration = Duration::from_secs(3600);

impl Handle {
    /// Whether a write fits for certain. Otherwise it needs [`Handle::wait_for_room`].
    pub fn has_room(&self, cost_bytes: u64) -> bool {
        cost_bytes <= self.shared.status.unchecked_bytes.load(Ordering::Relaxed)
    }

    /// The prefixes that get no new keys, if there are any.
    pub fn floods(&self) -> Option<Arc<[Bytes]>> {
        let status = &self.shared.status;
        let has_floods = status.has_floods.load(Ordering::Relaxed);
        has_floods.then(|| status.floods.lock().clone())
    }

    /// Whether this member compacts the history when it is short of room.
    pub fn compacts_for_room(&self) -> bool {
        self.shared.status.pressure.lock().compacts_for_room
    }

    /// The last early compaction that this member has made, if it is recent.
    pub fn recent_cut(&self) -> Option<HistoryCut> {
        let (at, cut) = self.shared.status.last_cut.lock().clone()?;
        let age = at.elapsed();
        (age < CUT_REPORT_TIME).then(|| HistoryCut {
            age_seconds: age.as_secs(),
            ..cut
        })
    }

    /// Waits while the member makes room for a write.
    ///
    /// # Errors
    /// `database space exceeded` if it cannot, and [`Error::TooManyRequests`] after `patience`.
    pub async fn wait_for_room(&self, cost_bytes: u64, patience: Duration) -> Result<(), Error> {
        let command = |reply| Command::WaitForRoom(cost_bytes, patience, reply);
        self.request_without_timeout(command).await
    }

    /// Whether a snapshot for a client must end to release its pages. `stalled_for` is the time since its last progress.
    pub fn evicts_snapshot(&self, stalled_for: Duration) -> bool {
        let pressure = self.shared.status.pressure.lock();
        pressure.evicts_readers || (stalled_for >= STALL_MAX && pressure.needs_pinned_pages)
    }
}
