//! Decides when a member defragments by itself.
//!
//! Invariant: it takes no step while a snapshot is being sent, whose pages it would only copy, or while the disk is full.

use std::time::Duration;

use state_machine::Uptime;

use super::Step;
use super::facts::{Facts, SHORT_PERCENT, Usage, share};
use crate::config::AutoDefrag;

/// How long a file near the quota may be more than half free.
const NEAR_QUOTA_DELAY: Duration = Duration::from_secs(60);
/// The same for other files. Kubernetes compacts every five minutes, and fills the free pages again in between.
const ROUTINE_DELAY: Duration = Duration::from_secs(3600);
/// A defragmentation reads and writes the whole file, so it must gain this share of the quota.
const GAIN_PERCENT_MIN: u64 = 3;
/// The size of merged pages relative to their records, until a defragmentation has shown it.
const PAGES_PERCENT: u64 = 115;

#[derive(Debug, Default)]
pub(crate) struct Pages {
    half_free_since: Option<Uptime>,
    last: Option<Last>,
    /// Another defragmentation would have the same result as the last.
    is_last_current: bool,
    /// See [`PAGES_PERCENT`].
    pages_percent: Option<u64>,
    /// A defragmentation has merged the pages, and their size is not measured yet.
    are_just_merged: bool,
}

/// The last defragmentation, unless it has started during a compaction and so has missed some of its pages.
#[derive(Debug, Clone, Copy)]
struct Last {
    /// The revision of the last compaction before it.
    compacted: i64,
    /// The size of the file after it, and the time. `None` while it runs.
    result: Option<(u64, Uptime)>,
}

pub(super) fn must_pause(facts: &Facts) -> bool {
    facts.is_disk_full || facts.has_snapshot
}

fn gain_min(facts: &Facts) -> u64 {
    share(facts.file.quota_bytes.unwrap_or(facts.file.size), GAIN_PERCENT_MIN)
}

impl Pages {
    /// A defragmentation starts, by the member's decision or for a client.
    pub fn started(&mut self, compacted: i64, is_compacting: bool) {
        let result = None;
        self.last = (!is_compacting).then_some(Last { compacted, result });
        self.half_free_since = None;
    }

    pub fn ended(&mut self, file_bytes: u64, has_succeeded: bool, now: Uptime) {
        if let Some(last) = &mut self.last {
            last.result = Some((file_bytes, now));
        }
        self.are_just_merged = has_succeeded;
    }

    fn has_done_its_best(&self, facts: &Facts) -> bool {
        !facts.is_defragmenting && self.is_last_current
    }

    /// Whether a defragmentation may make room for a write that does not fit.
    pub(super) fn can_make_room(&self, facts: &Facts, usage: &Usage, cost_bytes: u64) -> bool {
        let is_possible = facts.auto_defrag != AutoDefrag::Off && !facts.is_disk_full;
        // Such a write lacks only adjacent pages.
        let helps = cost_bytes < usage.room() || self.are_sparse(facts);
        is_possible && helps && !self.has_done_its_best(facts)
    }

    pub(super) fn decide(&mut self, facts: &Facts, usage: Option<&Usage>, now: Uptime) -> Option<Step> {
        self.observe(facts, now);
        if facts.auto_defrag == AutoDefrag::Off || must_pause(facts) {
            return None;
        }
        let is_urgent = usage.is_some_and(|usage| self.is_needed(facts, usage));
        let is_due = is_urgent || facts.is_defragmenting || self.have_long_been_half_free(facts, now);
        is_due.then_some(Step::Defragment { is_urgent })
    }

    fn observe(&mut self, facts: &Facts, now: Uptime) {
        let (size, in_use) = (facts.file.size, facts.file.size_in_use);
        let is_half_free = in_use < size / 2 && !facts.is_defragmenting;
        self.half_free_since = is_half_free.then(|| self.half_free_since.unwrap_or(now));

        // During a compaction, the index lacks records whose pages are still in use. A small file says little about a
        // full one. Uncommitted records count, or merged pages would seem sparse as soon as those are written.
        if !facts.is_compacting && std::mem::take(&mut self.are_just_merged) && in_use >= gain_min(facts) {
            let bytes = in_use + facts.file.uncommitted_bytes;
            self.pages_percent = Some((100 * bytes).div_ceil(facts.records.stored_bytes.max(1)));
        }

        let last = self.last.filter(|last| last.compacted == facts.compacted);
        self.is_last_current = last.and_then(|last| last.result).is_some_and(|(size_then, at)| {
            // A reader or a full disk may have kept it from shrinking the file.
            let may_retry = now >= at + NEAR_QUOTA_DELAY && in_use + gain_min(facts) <= size;
            size < size_then + gain_min(facts) && !may_retry
        });
    }

    fn have_long_been_half_free(&self, facts: &Facts, now: Uptime) -> bool {
        let (Some(since), file) = (self.half_free_since, facts.file) else {
            return false;
        };
        if file.is_near_quota() {
            return now >= since + NEAR_QUOTA_DELAY;
        }
        let is_worthwhile = file.size.saturating_sub(file.size_in_use) >= gain_min(facts);
        facts.auto_defrag == AutoDefrag::On && is_worthwhile && now >= since + ROUTINE_DELAY
    }

    /// Whether writes depend on a defragmentation, or a user who has freed space under the alarm waits for a smaller file.
    fn is_needed(&self, facts: &Facts, usage: &Usage) -> bool {
        let is_awaited = facts.has_alarm && usage.file_bytes >= usage.percent(SHORT_PERCENT) && !usage.is_short();
        let lacks_long_extents = |bytes| (usage.room_for(bytes)..usage.room()).contains(&bytes);
        let is_sparse = (usage.is_short() || usage.unfit_bytes.is_some()) && self.are_sparse(facts);
        let helps = is_awaited || usage.unfit_bytes.is_some_and(lacks_long_extents) || is_sparse;
        usage.is_settled && helps && !self.has_done_its_best(facts)
    }

    /// Compactions leave pages partly empty, and a defragmentation merges them.
    fn are_sparse(&self, facts: &Facts) -> bool {
        let merged_bytes = share(facts.records.stored_bytes, self.pages_percent.unwrap_or(PAGES_PERCENT));
        facts.compacted > 0 && facts.file.size_in_use >= merged_bytes + gain_min(facts)
    }
}
