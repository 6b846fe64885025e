//! Decides which resources of Kubernetes get no new keys, so that a flood of one does not stop all others.
//!
//! Invariants:
//! - A resource is refused only while live data is near the quota, and after the live keys have grown. Pages that
//!   compactions have left half empty refuse nothing.
//! - Nothing is stored. A member that starts with a full database has seen no growth, and judges by the newest keys.
//!   It refuses as many resources at once as it would have by then, or each restart would let a flood grow further.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Step;
use super::facts::{Facts, NEAR_PERCENT, SHORT_PERCENT, Usage, share};
use super::resources::{Sizes, Survey, built_in_name};

/// Each time the live data has grown by this share of the quota, one more resource is refused. The refusals end this
/// far below [`SHORT_PERCENT`].
const STEP_PERCENT: u64 = 2;
/// A resource with less than one part in so many of the growth is no flood.
const GROWTH_PER_FLOOD: u64 = 10;

/// An API server does not start, and creates no Service, without these.
const NEVER_REFUSED: [&[u8]; 2] = [b"masterleases", b"ranges"];
/// Nodes depend on these. They are refused only if they are most of the data that counts.
const NODES: [&[u8]; 2] = [b"leases", b"minions"];
/// These are large in a healthy cluster, and pods are replaced all the time, so neither size nor age shows a flood.
const USUALLY_LARGE: [&[u8]; 2] = [b"pods", b"secrets"];

#[derive(Debug, Default)]
pub(super) struct Floods {
    refused: BTreeSet<Bytes>,
    past: Past,
    /// The bytes of pages for each byte of records, in the last settled measurement.
    density: Option<f64>,
}

#[derive(Debug, Default)]
enum Past {
    #[default]
    Unknown,
    FarBelow,
    /// The size of all live keys, and of each resource.
    Surveyed(u64, Sizes),
}

impl Floods {
    pub fn forget_file(&mut self) {
        (self.past, self.density) = (Past::Unknown, None);
    }

    pub fn decide(&mut self, facts: &Facts, usage: Option<&Usage>, survey: &impl Survey) -> Option<Step> {
        let count = self.refused.len();
        match usage {
            _ if !facts.refuses_floods || !facts.file.is_near_quota() => self.far_below(),
            Some(usage) => self.judge(facts, usage, survey),
            None => {}
        }
        (self.refused.len() != count).then(|| Step::Refuse(self.refused.iter().cloned().collect()))
    }

    fn far_below(&mut self) {
        self.refused.clear();
        self.past = Past::FarBelow;
    }

    fn judge(&mut self, facts: &Facts, usage: &Usage, survey: &impl Survey) {
        // During a compaction, the index lacks records whose pages are still in use.
        if usage.is_settled {
            self.density = Some(usage.density(&facts.records));
        }
        let Some(density) = self.density else { return };
        let pages = |record_bytes: u64| (record_bytes as f64 * density) as u64;
        let (live_pages, live_bytes) = (pages(facts.records.live_stored_bytes()), facts.records.live_bytes);
        if live_pages < usage.percent(NEAR_PERCENT) {
            return self.far_below();
        }

        let is_short = live_pages >= usage.percent(SHORT_PERCENT);
        let has_ended = !self.refused.is_empty() && live_pages < usage.percent(SHORT_PERCENT - STEP_PERCENT);
        let has_grown = |before| pages(live_bytes.saturating_sub(before)) >= usage.percent(STEP_PERCENT);
        let needs_survey = match self.past {
            Past::Surveyed(before, _) => has_ended || (is_short && has_grown(before)),
            Past::Unknown | Past::FarBelow => true,
        };
        if !needs_survey {
            return;
        }

        let sizes = survey.sizes();
        match &self.past {
            _ if has_ended => self.refused.clear(),
            Past::Unknown if is_short => {
                let count = 1 + (live_pages - usage.percent(SHORT_PERCENT)) / usage.percent(STEP_PERCENT).max(1);
                let grown_bytes = ((live_pages - usage.percent(NEAR_PERCENT)) as f64 / density) as u64;
                self.refuse_without_past(count as usize, &survey.newest(grown_bytes), &sizes);
            }
            Past::Surveyed(total, before) => {
                let growth = |prefix: &Bytes| sizes[prefix].saturating_sub(before.get(prefix).copied().unwrap_or(0));
                let flood = self.choose(live_bytes - total, growth, &sizes);
                self.refused.extend(flood);
            }
            Past::Unknown | Past::FarBelow => {}
        }
        self.past = Past::Surveyed(live_bytes, sizes);
    }

    /// Refuses up to `count` resources that have most of the `newest` keys, or else the largest one.
    fn refuse_without_past(&mut self, count: usize, newest: &Sizes, sizes: &Sizes) {
        let is_usual = |prefix: &Bytes| built_in_name(prefix).is_some_and(|name| USUALLY_LARGE.contains(&name));
        let choose = |floods: &Floods, parts: &Sizes| {
            let part = |prefix: &Bytes| if is_usual(prefix) { 0 } else { parts[prefix] };
            floods.choose(parts.values().sum(), part, parts)
        };
        while self.refused.len() < count
            && let Some(flood) = choose(self, newest)
        {
            self.refused.insert(flood);
        }
        if self.refused.is_empty() {
            let largest = choose(self, sizes);
            self.refused.extend(largest);
        }
    }

    /// The resource with the largest part of `total_bytes` that may be refused.
    fn choose(&self, total_bytes: u64, part: impl Fn(&Bytes) -> u64, sizes: &Sizes) -> Option<Bytes> {
        let may_be_refused = |prefix: &&Bytes| match built_in_name(prefix) {
            _ if self.refused.contains(*prefix) => false,
            Some(name) if NEVER_REFUSED.contains(&name) => false,
            Some(name) if NODES.contains(&name) => part(prefix) > share(total_bytes, 50),
            _ => part(prefix) > total_bytes / GROWTH_PER_FLOOD,
        };
        let candidates = sizes.keys().filter(may_be_refused);
        candidates.max_by_key(|prefix| part(prefix)).cloned()
    }
}
