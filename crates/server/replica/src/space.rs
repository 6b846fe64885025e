//! The decision about space: whether a write fits into the quota, and what a member does to make room
//! (docs/decisions/0036). It is a function of [`Facts`] and the time, and returns [`Step`]s.
//!
//! Invariants:
//! - Free pages are room, as far as they are long enough for the write. Pages that a reader pins are not.
//! - A write is refused for the quota only on a measurement that no compaction has outdated, and only if nothing can
//!   make room for it. Otherwise it waits.
//! - While room is being made, larger writes stop earlier than smaller ones, which use the rest.
//! - While a snapshot pins pages, nothing rewrites them unless a write needs the room.
//! - Of the modules below, those that decide do not call each other.

mod alarms;
mod cuts;
mod facts;
mod floods;
mod overdraft;
mod pages;
pub(crate) mod refusals;
mod resources;

use std::sync::Arc;

use state_machine::mvcc::Cut;
use state_machine::quota::RECORD_COST;
use state_machine::{FreeSpace, Uptime};

use self::alarms::Alarms;
pub(crate) use self::alarms::{Owner, Source};
use self::cuts::Cuts;
pub use self::facts::SHORT_PERCENT;
pub(crate) use self::facts::{Facts, File, share};
use self::facts::{NEAR_PERCENT, Usage};
use self::floods::Floods;
use self::overdraft::{Overdraft, Verdict};
use self::pages::Pages;
use self::refusals::Refusals;
use self::resources::Keys;
pub(crate) use self::resources::is_compacted_by_kubernetes;

/// The share that the largest writes leave to smaller ones. It falls with the logarithm of the size, to 0.
const RESERVE_PERCENT: u64 = 5;
const _: () = assert!(
    SHORT_PERCENT + RESERVE_PERCENT < 100,
    "no write waits before room is being made"
);
const LARGEST_WRITE_BYTES: u64 = 1 << 20;
const SMALL_WRITE_BYTES: u64 = 4 << 10;

/// The result of [`crate::Replica::admit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Room {
    Available,
    /// Room is being made: ask again later.
    Pending,
    /// The write cannot fit: refuse it, and raise the alarm.
    Exhausted,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Find the revision that keeps this much history, and pass it to [`Space::cut_chosen`].
    ChooseCut {
        kept_bytes: u64,
    },
    Compact {
        revision: i64,
    },
    /// Start a defragmentation, or continue one. It is urgent if writes depend on it.
    Defragment {
        is_urgent: bool,
    },
    RaiseAlarm,
    Disarm {
        member_id: u64,
    },
    ReportAlarmWithoutCause,
    /// From now on, these prefixes get no new keys, also after a restart.
    Refuse(Refusals),
}

#[derive(Debug, Default)]
pub(crate) struct Space {
    gauge: Gauge,
    cuts: Cuts,
    overdraft: Overdraft,
    pub floods: Floods,
    pub pages: Pages,
    pub alarms: Alarms,
}

/// The measurements of the free pages, and the writes since.
#[derive(Debug, Default)]
struct Gauge {
    /// `None` far below the quota.
    measured: Option<(Arc<FreeSpace>, Basis)>,
    measuring: Option<Basis>,
    /// The writes that were admitted since the last tick. They may not be in the log yet.
    admitted_bytes: u64,
    /// The largest write that has not fitted since the last tick, and in the interval before.
    unfit_bytes: [u64; 2],
    /// The value of [`File::written_bytes`] up to which no write needs [`Space::admit`].
    unchecked_until: u64,
    /// The most that the compactions since the last settled measurement free.
    freeing_bytes: u64,
}

/// The state at the start of a measurement.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Basis {
    pub committed_bytes: u64,
    /// See [`Usage::is_settled`].
    pub is_settled: bool,
}

/// Measurements and other results.
impl Space {
    /// Runs on every tick.
    pub fn start_interval(&mut self) {
        self.gauge.admitted_bytes = 0;
        self.gauge.unfit_bytes = [0, self.gauge.unfit_bytes[0]];
    }

    /// Whether the free pages must be measured now. `basis` is `None` while that is not possible.
    pub fn starts_measuring(&mut self, file: &File, basis: Option<Basis>) -> bool {
        let is_needed = file.is_near_quota() || (file.quota_bytes.is_some() && self.unfit_bytes().is_some());
        if !is_needed {
            self.gauge.measured = None;
        }
        let starts = is_needed && basis.is_some() && self.gauge.measuring.is_none();
        if starts {
            self.gauge.measuring = basis;
        }
        starts
    }

    pub fn measured(&mut self, free: FreeSpace) {
        self.gauge.measured = self.gauge.measuring.take().map(|basis| (Arc::new(free), basis));
    }

    /// A compaction or a defragmentation frees pages that the measurements so far lack. `history_bytes` is the most that
    /// it removes.
    pub fn expect_change(&mut self, history_bytes: u64) {
        let is_settled = self.gauge.measured.as_ref().is_none_or(|(_, basis)| basis.is_settled);
        self.gauge.freeing_bytes = history_bytes.max(if is_settled { 0 } else { self.gauge.freeing_bytes });

        let measured = self.gauge.measured.as_mut().map(|(_, basis)| basis);
        for basis in measured.into_iter().chain(&mut self.gauge.measuring) {
            basis.is_settled = false;
        }
    }

    pub fn cut_chosen(&mut self, cut: Option<Cut>) {
        self.cuts.chosen(cut);
    }

    /// A received database has replaced the one that was measured.
    pub fn forget_file(&mut self) {
        (self.gauge, self.cuts) = Default::default();
        self.overdraft.delays_entries = false;
    }

    /// `None` far below the quota, and until the first measurement has finished.
    fn usage(&self, file: &File) -> Option<Usage> {
        let (free, basis) = self.gauge.measured.as_ref()?;
        let unmeasured_bytes = file.written_bytes - basis.committed_bytes;
        Some(Usage {
            quota_bytes: file.quota_bytes?,
            file_bytes: free.file_bytes,
            used_bytes: free.file_bytes - free.free_bytes + unmeasured_bytes,
            pinned_bytes: free.pinned_bytes,
            is_settled: basis.is_settled,
            unfit_bytes: self.unfit_bytes(),
            unmeasured_bytes,
            free: free.clone(),
        })
    }

    /// The size of the largest write that waits because it does not fit.
    pub fn unfit_bytes(&self) -> Option<u64> {
        self.gauge.unfit_bytes.into_iter().max().filter(|bytes| *bytes > 0)
    }

    fn record_unfit(&mut self, cost_bytes: u64) {
        self.gauge.unfit_bytes[0] = self.gauge.unfit_bytes[0].max(cost_bytes);
    }
}

/// Decisions.
impl Space {
    /// Runs on every tick, and after every measurement.
    pub fn decide(&mut self, facts: &Facts, keys: &impl Keys, now: Uptime) -> Vec<Step> {
        let (usage, mut steps) = (self.usage(&facts.file), Vec::new());
        match usage.as_ref().filter(|usage| self.needs_cut(facts, usage)) {
            Some(usage) => {
                let is_awaited = usage
                    .unfit_bytes
                    .is_some_and(|bytes| self.can_cut_for(facts, usage, bytes));
                self.cuts.decide(facts, usage, is_awaited, now, &mut steps);
            }
            None => self.cuts.forget(),
        }
        steps.extend(self.pages.decide(facts, usage.as_ref(), now));
        steps.extend(self.judge_overdraft(facts, None, now));
        steps.extend(self.floods.decide(facts, usage.as_ref(), keys));

        let unchecked_bytes = match (usage, facts.file.quota_bytes) {
            (Some(usage), _) => {
                let until_short = usage.percent(SHORT_PERCENT).saturating_sub(usage.used_bytes);
                until_short.min(usage.room_for(LARGEST_WRITE_BYTES))
            }
            (None, Some(quota_bytes)) => share(quota_bytes, SHORT_PERCENT).saturating_sub(facts.file.largest_size()),
            (None, None) => u64::MAX,
        };
        self.gauge.unchecked_until = facts.file.written_bytes.saturating_add(unchecked_bytes);
        steps
    }

    /// Writes up to this cost fit for certain, and need no call of [`Space::admit`].
    pub fn unchecked_bytes(&self, written_bytes: u64) -> u64 {
        self.gauge.unchecked_until.saturating_sub(written_bytes)
    }

    /// Decides on a client's write before it is proposed. `unapplied_bytes` are in the log already.
    pub fn admit(&mut self, facts: &Facts, cost_bytes: u64, unapplied_bytes: u64) -> Room {
        let usage = self.usage(&facts.file);
        let fits = match (&usage, facts.file.quota_bytes) {
            (Some(usage), _) => cost_bytes < usage.room_for(cost_bytes),
            (None, quota_bytes) => quota_bytes.is_none_or(|bytes| facts.file.largest_size() + cost_bytes < bytes),
        };
        if !fits {
            self.record_unfit(cost_bytes);
        }

        // A small write, such as the renewal of a Lease, does not wait for the pages that a snapshot pins. It may exceed
        // the quota as far as those through other members do, which would otherwise take all room.
        let passes_snapshot = cost_bytes <= SMALL_WRITE_BYTES && facts.has_snapshot;
        let room = match &usage {
            Some(usage) if !fits && !self.can_make_room(facts, usage, cost_bytes) => Room::Exhausted,
            // The log rejects the write, and its client should learn why.
            _ if facts.has_alarm => Room::Available,
            None if !fits => Room::Pending,
            Some(usage) if passes_snapshot && usage.is_within_excess() => Room::Available,
            Some(usage) if !fits || self.must_leave_room(facts, usage, cost_bytes, unapplied_bytes) => Room::Pending,
            _ => Room::Available,
        };
        if room == Room::Available {
            self.gauge.admitted_bytes += cost_bytes;
        }
        room
    }

    /// Judges the writes that were applied although they may not fit. `applied_bytes` is the cost of a further one.
    pub fn judge_overdraft(&mut self, facts: &Facts, applied_bytes: Option<u64>, now: Uptime) -> Option<Step> {
        let before = std::mem::take(&mut self.overdraft);
        let cost_bytes = before.bytes.max(applied_bytes).filter(|_| !facts.has_alarm)?;
        let verdict = match self.usage(&facts.file) {
            None => Verdict::Tolerate,
            // The usage includes the write.
            Some(usage) if usage.room_for(cost_bytes) > 0 => return None,
            Some(usage) => {
                let can_make_room = self.can_make_room(facts, &usage, cost_bytes);
                self.overdraft
                    .judge((facts, &usage), can_make_room, before.evicting_since, now)
            }
        };

        // If the proposal is lost with a leader, the next write repeats it.
        if verdict == Verdict::RaiseAlarm {
            return Some(Step::RaiseAlarm);
        }
        self.overdraft.bytes = Some(cost_bytes);
        self.overdraft.delays_entries = verdict == Verdict::DelayEntries;
        self.record_unfit(cost_bytes);
        None
    }

    /// Whether a compaction waits for the end of a snapshot. It would free no page, and copy the records that stay.
    pub fn postpones_compaction(&self, file: &File, has_snapshot: bool) -> bool {
        let is_near_quota = |usage: Usage| usage.used_bytes >= usage.percent(NEAR_PERCENT);
        has_snapshot && self.unfit_bytes().is_none() && self.usage(file).is_some_and(is_near_quota)
    }

    pub fn delays_entries(&self) -> bool {
        self.overdraft.delays_entries
    }

    pub fn evicts_readers(&self) -> bool {
        self.overdraft.evicting_since.is_some()
    }

    pub fn needs_pinned_pages(&self, file: &File) -> bool {
        let usage = self.usage(file).zip(self.unfit_bytes());
        usage.is_some_and(|(usage, cost_bytes)| usage.pinned_bytes > cost_bytes)
    }

    pub fn is_short(&self, file: &File) -> bool {
        self.usage(file).is_some_and(|usage| usage.is_short())
    }

    /// Whether a write that fits must leave its room to those on their way, or to smaller ones.
    fn must_leave_room(&self, facts: &Facts, usage: &Usage, cost_bytes: u64, unapplied_bytes: u64) -> bool {
        let doublings = |bytes: u64| u64::from((bytes.min(LARGEST_WRITE_BYTES) / RECORD_COST).max(1).ilog2());
        let for_smaller_writes =
            usage.percent(RESERVE_PERCENT) / doublings(LARGEST_WRITE_BYTES) * doublings(cost_bytes);
        // Waiting helps only as far as pages are about to be freed.
        let about_to_be_freed = if self.postpones_compaction(&facts.file, facts.has_snapshot) {
            0
        } else if self.cuts.is_under_way() {
            u64::MAX
        } else if usage.is_settled {
            0
        } else {
            self.gauge.freeing_bytes
        };

        let reserve = for_smaller_writes.min(about_to_be_freed);
        let on_their_way = self.gauge.admitted_bytes + unapplied_bytes;
        facts.may_cut && cost_bytes + reserve + on_their_way >= usage.room_for(cost_bytes)
    }

    /// Whether a write that does not fit may do so later, although nobody deletes a key.
    fn can_make_room(&self, facts: &Facts, usage: &Usage, cost_bytes: u64) -> bool {
        let fits_unpinned = usage.used_bytes + cost_bytes < usage.quota_bytes + usage.pinned_bytes;
        !usage.is_settled
            || (usage.pinned_bytes > 0 && fits_unpinned && cost_bytes >= usage.room())
            || self.cuts.can_make_room(facts, usage, cost_bytes)
            || self.pages.can_make_room(facts, usage, cost_bytes)
    }

    fn can_cut_for(&self, facts: &Facts, usage: &Usage, cost_bytes: u64) -> bool {
        !self.prefers_defragmentation(facts, usage, cost_bytes) && self.cuts.can_make_room(facts, usage, cost_bytes)
    }

    /// Whether a write lacks only adjacent pages, which a defragmentation can provide without discarding anything.
    fn prefers_defragmentation(&self, facts: &Facts, usage: &Usage, cost_bytes: u64) -> bool {
        cost_bytes < usage.room()
            && !usage.is_short()
            && self.pages.can_make_room(facts, usage, cost_bytes)
            && !pages::must_pause(facts)
    }

    fn needs_cut(&self, facts: &Facts, usage: &Usage) -> bool {
        let lacks_room = |bytes| bytes >= usage.room_for(bytes) && !self.prefers_defragmentation(facts, usage, bytes);
        // A user who deletes keys under the alarm must see the usage fall, or would delete more than necessary.
        let is_watched = facts.has_alarm && usage.file_bytes >= usage.percent(SHORT_PERCENT);
        let is_due = (usage.is_short() || is_watched) && !facts.has_snapshot;
        let is_short = is_due || usage.unfit_bytes.is_some_and(lacks_room);
        usage.is_settled && is_short && facts.may_cut
    }
}

#[cfg(test)]
mod tests;
