//! Decides when a member that is short of room compacts the history, and how far.
//!
//! Invariants:
//! - The history is cut only if the live data then fits into this member's quota.
//! - A cut keeps the newest [`KEPT_PERCENT`] of the quota for watchers, unless the history exceeds the remaining room.

use state_machine::Uptime;
use state_machine::mvcc::Cut;

use super::Step;
use super::facts::{Facts, SHORT_PERCENT, Usage};

const KEPT_PERCENT: u64 = 5;
/// A cut reads the whole database, so it must free this share of the quota, unless it may end an alarm.
const HISTORY_PERCENT_MIN: u64 = 1;

#[derive(Debug, Default)]
pub(super) struct Cuts {
    /// The last result, which is `None` without history.
    chosen: Option<(Option<Cut>, Contents)>,
    choosing: Option<Contents>,
    /// Since when a cut is due.
    due_since: Option<Uptime>,
}

/// What a cut was chosen for.
#[derive(Debug, Clone, Copy)]
struct Contents {
    compacted: i64,
    stored_bytes: u64,
    live_bytes: u64,
}

impl Cuts {
    pub fn is_under_way(&self) -> bool {
        self.due_since.is_some()
    }

    pub fn chosen(&mut self, cut: Option<Cut>) {
        self.chosen = self.choosing.take().map(|contents| (cut, contents));
    }

    /// Whether a cut may make room for a write that does not fit.
    pub fn can_make_room(&self, facts: &Facts, usage: &Usage, cost_bytes: u64) -> bool {
        let (cut, is_outdated) = self.last_cut(facts, usage);
        let fits_without = |cut: Cut| usage.used_bytes + cost_bytes < usage.quota_bytes + cut.history_bytes;
        facts.may_cut && (is_outdated || cut.is_some_and(fits_without))
    }

    /// No cut is needed.
    pub fn forget(&mut self) {
        (self.due_since, self.chosen) = (None, None);
    }

    /// A cut is needed. `is_awaited` if it makes room for a write that waits.
    pub fn decide(&mut self, facts: &Facts, usage: &Usage, is_awaited: bool, now: Uptime, steps: &mut Vec<Step>) {
        let kept_bytes = usage.percent(KEPT_PERCENT);
        let is_due = |cut: &Cut| {
            cut.kept_bytes >= kept_bytes || usage.room() < cut.history_bytes || is_awaited || facts.has_alarm
        };

        // An outdated cut is still valid. A fast writer outdates each one before it arrives, so it is used meanwhile.
        let (cut, is_outdated) = self.last_cut(facts, usage);
        let due_since = self.due_since.take().unwrap_or(now);
        if let Some(Cut { revision, .. }) = cut.filter(is_due) {
            self.due_since = Some(due_since);
            let can_wait = usage.unfit_bytes.is_none() || facts.has_alarm;
            if facts.turn.is_some_and(|turn| !can_wait || now >= due_since + turn) {
                steps.push(Step::Compact { revision });
            }
        }

        if is_outdated && self.choosing.is_none() {
            self.choosing = Some(Contents {
                compacted: facts.compacted,
                stored_bytes: facts.records.stored_bytes,
                live_bytes: facts.records.live_bytes,
            });
            steps.push(Step::ChooseCut { kept_bytes });
        }
    }

    /// The cut that was chosen since the last compaction, unless it frees too little, and whether the store has
    /// changed enough to choose again.
    fn last_cut(&self, facts: &Facts, usage: &Usage) -> (Option<Cut>, bool) {
        let Some((cut, then)) = self.chosen.filter(|(_, then)| then.compacted == facts.compacted) else {
            return (None, true);
        };
        let now = &facts.records;
        let pages = |record_bytes: u64| (record_bytes as f64 * usage.density(now)) as u64;
        let live_bytes = pages(now.live_stored_bytes());
        let may_end_alarm = facts.has_alarm && usage.is_short() && live_bytes < usage.percent(SHORT_PERCENT);
        let gain_min = if may_end_alarm {
            0
        } else {
            usage.percent(HISTORY_PERCENT_MIN)
        };

        let change = now.stored_bytes.abs_diff(then.stored_bytes) + now.live_bytes.abs_diff(then.live_bytes);
        let worthwhile = cut.filter(|cut| pages(cut.history_bytes) >= gain_min && live_bytes < usage.quota_bytes);
        (worthwhile, pages(change) > gain_min)
    }
}
