//! Decides whether a write fits into the quota, and coordinates what makes room for it.
//!
//! Invariants:
//! - Free pages are room, as far as they are long enough for the write. Pages that a reader pins are not.
//! - A write is refused for the quota only on a measurement that no compaction has outdated, and only if nothing can
//!   make room for it. Otherwise it waits.
//! - While room is being made, larger writes stop earlier than smaller ones, which use the rest.

use disk::Disk;
use proto::etcdserverpb::AlarmType;
use state_machine::quota::Quota;
use state_machine::{FreeSpace, Uptime};

use super::Replica;
use crate::io::JobKind;

/// From this share of the quota on, a member is short of room.
pub(super) const SHORT_PERCENT: u64 = 90;
/// Free pages are measured from this share on, so that the result is there before it is needed.
const MEASURED_PERCENT: u64 = 80;
/// The share that the largest writes leave to smaller ones. It falls with the logarithm of the size, to 0.
const RESERVE_PERCENT: u64 = 5;
const SMALLEST_WRITE_BYTES: u64 = 1 << 8;
const LARGEST_WRITE_BYTES: u64 = 1 << 20;
const SMALL_WRITE_BYTES: u64 = 4 << 10;
/// The size of one commit, by which the file can exceed the quota in any case.
const EXCESS_BYTES_MAX: u64 = 64 << 20;
const EXCESS_PERCENT_MAX: u64 = 25;

/// The result of [`Replica::admit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Room {
    Available,
    /// Room is being made: ask again later.
    Pending,
    /// The write cannot fit: refuse it, and raise the alarm.
    Exhausted,
}

#[derive(Debug, Default)]
pub(super) struct Space {
    /// `None` far below the quota.
    measured: Option<(FreeSpace, Basis)>,
    measuring: Option<Basis>,
    /// The writes that were admitted since the last tick. They may not be in the log yet.
    admitted_bytes: u64,
    /// The largest write that has not fitted since the last tick, and in the interval before.
    unfit_bytes: [u64; 2],
    /// The value of `Backend::written_bytes` up to which no write needs [`Replica::admit`].
    unchecked_until: u64,
    pub is_disk_full: bool,
}

/// The state at the start of a measurement.
#[derive(Debug, Clone, Copy)]
struct Basis {
    committed_bytes: u64,
    /// No compaction or defragmentation has freed pages since, or is about to.
    is_settled: bool,
}

impl Space {
    /// A compaction or a defragmentation frees pages that the measurements so far lack.
    pub fn expect_change(&mut self) {
        let measured = self.measured.as_mut().map(|(_, basis)| basis);
        for basis in measured.into_iter().chain(&mut self.measuring) {
            basis.is_settled = false;
        }
    }

    pub fn start_interval(&mut self) {
        self.admitted_bytes = 0;
        self.unfit_bytes = [0, self.unfit_bytes[0]];
    }

    /// The size of the largest write that waits because it does not fit.
    pub fn unfit_bytes(&self) -> Option<u64> {
        self.unfit_bytes.into_iter().max().filter(|bytes| *bytes > 0)
    }
}

/// How the quota is used. Writes that are applied count, even if they are not in the file yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage<'a> {
    pub quota_bytes: u64,
    pub file_bytes: u64,
    /// Everything but free pages.
    pub used_bytes: u64,
    pub pinned_bytes: u64,
    pub is_settled: bool,
    unmeasured_bytes: u64,
    free: &'a FreeSpace,
}

impl Usage<'_> {
    pub fn percent(&self, percent: u64) -> u64 {
        share(self.quota_bytes, percent)
    }

    pub fn is_short(&self) -> bool {
        self.used_bytes >= self.percent(SHORT_PERCENT)
    }

    /// How far the quota may be exceeded while room is being made.
    pub fn excess_bytes(&self) -> u64 {
        EXCESS_BYTES_MAX.min(self.percent(EXCESS_PERCENT_MAX))
    }

    pub fn is_within_excess(&self) -> bool {
        self.used_bytes < self.quota_bytes + self.excess_bytes()
    }

    pub fn room(&self) -> u64 {
        self.quota_bytes.saturating_sub(self.used_bytes)
    }

    /// The part of the room that writes of this size can use.
    pub fn room_for(&self, cost_bytes: u64) -> u64 {
        let usable = self.quota_bytes.saturating_sub(self.file_bytes) + self.free.usable_bytes(cost_bytes);
        self.room().min(usable.saturating_sub(self.unmeasured_bytes))
    }

    /// The room that a write leaves to smaller ones.
    fn reserve(&self, cost_bytes: u64) -> u64 {
        let doublings = |bytes: u64| u64::from((bytes / SMALLEST_WRITE_BYTES).max(1).ilog2());
        self.percent(RESERVE_PERCENT) / doublings(LARGEST_WRITE_BYTES) * doublings(cost_bytes.min(LARGEST_WRITE_BYTES))
    }
}

pub(super) fn share(bytes: u64, percent: u64) -> u64 {
    (u128::from(bytes) * u128::from(percent) / 100) as u64
}

impl<D: Disk> Replica<D> {
    /// Writes up to this cost fit for certain, and need no call of [`Replica::admit`].
    pub fn unchecked_bytes(&self) -> u64 {
        let written = self.state.backend().written_bytes();
        self.space.unchecked_until.saturating_sub(written)
    }

    /// Decides on a client's write before it is proposed.
    pub fn admit(&mut self, cost_bytes: u64) -> Room {
        if cost_bytes <= self.unchecked_bytes() {
            return Room::Available;
        }
        let fits = self.fits(cost_bytes);
        if !fits {
            self.record_unfit(cost_bytes);
        }

        let room = match self.usage() {
            Some(usage) if !fits && !self.can_make_room(&usage, cost_bytes) => Room::Exhausted,
            // The log rejects the write, and its client should learn why.
            _ if self.state.alarms().is_active(AlarmType::Nospace) => Room::Available,
            None if !fits => Room::Pending,
            Some(usage) if self.passes_snapshot(&usage, cost_bytes) => Room::Available,
            Some(usage) if !fits || self.must_leave_room(&usage, cost_bytes) => Room::Pending,
            _ => Room::Available,
        };
        if room == Room::Available {
            self.space.admitted_bytes += cost_bytes;
        }
        room
    }

    fn fits(&self, cost_bytes: u64) -> bool {
        match self.usage() {
            Some(usage) => cost_bytes < usage.room_for(cost_bytes),
            None => self.state.config().quota.fits(self.unmeasured_size(), cost_bytes),
        }
    }

    /// Whether a small write, such as the renewal of a Lease, need not wait for the pages that a snapshot pins. It may
    /// exceed the quota as far as those through other members do, which would otherwise take all room.
    fn passes_snapshot(&self, usage: &Usage<'_>, cost_bytes: u64) -> bool {
        cost_bytes <= SMALL_WRITE_BYTES && self.state.backend().db().has_open_stream() && usage.is_within_excess()
    }

    /// Whether a write that fits must leave its room to those on their way, or to smaller ones.
    fn must_leave_room(&self, usage: &Usage<'_>, cost_bytes: u64) -> bool {
        if !self.compacts_for_room() {
            return false;
        }
        let is_making_room = !usage.is_settled || self.quota_compaction.is_under_way();
        let reserve = if is_making_room { usage.reserve(cost_bytes) } else { 0 };
        let on_their_way = self.space.admitted_bytes + self.unapplied_entries().0;
        cost_bytes + reserve + on_their_way >= usage.room_for(cost_bytes)
    }

    /// Whether a write that does not fit may do so later, although nobody deletes a key.
    pub(super) fn can_make_room(&self, usage: &Usage<'_>, cost_bytes: u64) -> bool {
        let fits_unpinned = usage.used_bytes + cost_bytes < usage.quota_bytes + usage.pinned_bytes;
        !usage.is_settled
            || (usage.pinned_bytes > 0 && fits_unpinned && cost_bytes >= usage.room())
            || self.can_compact_for(usage, cost_bytes)
            || self.can_defragment_for(usage, cost_bytes)
    }

    pub(super) fn record_unfit(&mut self, cost_bytes: u64) {
        self.space.unfit_bytes[0] = self.space.unfit_bytes[0].max(cost_bytes);
    }

    /// Whether writes wait while readers pin pages.
    pub fn needs_pinned_pages(&self) -> bool {
        let usage = self.usage().zip(self.space.unfit_bytes());
        usage.is_some_and(|(usage, cost_bytes)| usage.pinned_bytes > cost_bytes)
    }

    pub(super) fn is_short_of_room(&self) -> bool {
        self.usage().is_some_and(|usage| usage.is_short())
    }

    /// Watchers that are behind keep pages that a compaction has freed, unless writes or a defragmentation need them.
    pub(super) fn claim_pages_from_watchers(&self) {
        let needs_pages =
            self.is_short_of_room() || self.space.unfit_bytes().is_some() || self.defragmentation.runs_for_client();
        self.state.store().watch_hub().set_needs_pages(needs_pages);
    }

    pub(super) fn quota_bytes(&self) -> Option<u64> {
        match self.state.config().quota {
            Quota::Bytes(bytes) => Some(bytes),
            Quota::Unlimited => None,
        }
    }

    /// By how much the file may still grow.
    pub(super) fn room_below_quota(&self) -> u64 {
        let size = self.state.backend().size();
        self.quota_bytes().map_or(u64::MAX, |quota| quota.saturating_sub(size))
    }

    /// `None` far below the quota, and until the first measurement has finished.
    pub(super) fn usage(&self) -> Option<Usage<'_>> {
        let (free, basis) = self.space.measured.as_ref()?;
        let unmeasured_bytes = self.state.backend().written_bytes() - basis.committed_bytes;
        Some(Usage {
            quota_bytes: self.quota_bytes()?,
            file_bytes: free.file_bytes,
            used_bytes: free.file_bytes - free.free_bytes + unmeasured_bytes,
            pinned_bytes: free.pinned_bytes,
            is_settled: basis.is_settled,
            unmeasured_bytes,
            free,
        })
    }

    /// The size of the file if the writes in memory found no free page.
    fn unmeasured_size(&self) -> u64 {
        let backend = self.state.backend();
        backend.size() + backend.reader().uncommitted_bytes()
    }

    /// Runs on every tick, and after every commit.
    pub(super) fn measure_space(&mut self) {
        let Some(quota_bytes) = self.quota_bytes() else { return };
        if self.unmeasured_size() < share(quota_bytes, MEASURED_PERCENT) && self.space.unfit_bytes().is_none() {
            self.space.measured = None;
            return;
        }

        // During a commit, this member's own view of the file pins the pages that the commit frees.
        let backend = self.state.backend();
        let is_possible = self.space.measuring.is_none() && self.snapshots.loading.is_none();
        let Some(committed_bytes) = backend.committed_bytes().filter(|_| is_possible) else {
            return;
        };
        self.space.measuring = Some(Basis {
            committed_bytes,
            is_settled: !self.has_unfinished_compaction(),
        });
        self.start_database_job(JobKind::MeasureSpace(backend.db().clone()));
    }

    pub(super) fn space_measured(&mut self, free: FreeSpace, now: Uptime) {
        self.space.measured = self.space.measuring.take().map(|basis| (free, basis));
        self.manage_space(now);
    }

    /// A received database has replaced the one that was measured.
    pub(super) fn forget_space(&mut self) {
        self.space = Space::default();
        self.quota_compaction = Default::default();
        self.nospace.delays_entries = false;
    }

    /// Runs on every tick, and after every measurement.
    pub(super) fn manage_space(&mut self, now: Uptime) {
        if self.snapshots.loading.is_some() {
            return;
        }
        self.compact_if_short(now);
        self.defragment_if_due(now);
        self.manage_alarm(now);
        self.claim_pages_from_watchers();

        let unchecked_bytes = match (self.usage(), self.quota_bytes()) {
            (Some(usage), _) => {
                let until_short = usage.percent(SHORT_PERCENT).saturating_sub(usage.used_bytes);
                until_short.min(usage.room_for(LARGEST_WRITE_BYTES))
            }
            (None, Some(quota_bytes)) => share(quota_bytes, SHORT_PERCENT).saturating_sub(self.unmeasured_size()),
            (None, None) => u64::MAX,
        };
        self.space.unchecked_until = self.state.backend().written_bytes().saturating_add(unchecked_bytes);
    }
}
