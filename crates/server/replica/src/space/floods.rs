//! Decides which prefixes get no new keys, so that a flood of one does not stop all of Kubernetes.
//!
//! The count begins when live data takes [`SHORT_PERCENT`] of the quota. A directory whose growth since then exceeds
//! the allowance has a flood. All sizes are those of live records.
//!
//! Invariants:
//! - Only growth that this member has seen refuses a prefix. Size, age and half-empty pages do not.
//! - No refused prefix contains another one, or an API server's root.
//! - The work depends on the number of samples, not on that of keys or directories.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Step;
use super::facts::{Facts, NEAR_PERCENT, SHORT_PERCENT, Usage, share};
use super::refusals::Refusals;
use super::resources::{Keys, directories_of};

/// Below this share of the quota, all refusals and the count end.
const END_PERCENT: u64 = 88;
/// Floods share the room below this share of the quota. The rest is for updates and their history.
const CEILING_PERCENT: u64 = 97;
const _: () = assert!(
    NEAR_PERCENT < END_PERCENT,
    "the free pages must still be measured when refusals end"
);
const _: () = assert!(
    END_PERCENT < SHORT_PERCENT && SHORT_PERCENT < CEILING_PERCENT,
    "a count needs room to begin"
);
/// The sizes at the start of the count are known to one part in so many of the live data.
const SAMPLES: u64 = 10_000;

#[derive(Debug, Default)]
pub(crate) struct Floods {
    pub refused: Refusals,
    count: Option<Count>,
    /// The size of the records whose pages would fill the quota, in the last settled measurement.
    quota: Option<u64>,
}

#[derive(Debug, Default)]
struct Count {
    /// A key for each `step_bytes` at the start of the count, in order.
    samples: Vec<Bytes>,
    step_bytes: u64,
    /// The growth that the samples include, because it was refused before a restart.
    earlier: Vec<(Bytes, i64)>,
    /// The live data at the last search for floods.
    searched_bytes: u64,
}

impl Count {
    fn begin(live_bytes: u64, refused: &Refusals, keys: &impl Keys) -> Count {
        let (mut count, step_bytes) = (Count::default(), live_bytes.div_ceil(SAMPLES));
        (count.samples, count.step_bytes) = (keys.samples(step_bytes), step_bytes);
        let growth = |(prefix, base): (&Bytes, &i64)| (prefix.clone(), count.base(prefix) - base);
        count.earlier = refused.iter().map(growth).collect();
        count
    }

    /// The size from which the growth of a prefix counts.
    fn base(&self, prefix: &[u8]) -> i64 {
        let from = &self.samples[self.samples.partition_point(|key| &key[..] < prefix)..];
        let sampled_bytes = from.partition_point(|key| key.starts_with(prefix)) as u64 * self.step_bytes;
        let earlier = self.earlier.iter().filter(|(inner, _)| inner.starts_with(prefix));
        sampled_bytes as i64 - earlier.map(|(_, growth)| growth).sum::<i64>()
    }

    /// Refuses the flood in each directory that has outgrown the allowance.
    fn search(&self, allowance: i64, refused: &mut Refusals, keys: &impl Keys) {
        let Some(roots) = keys.roots() else { return };
        let has_root = |dir: &Bytes| roots.range(dir.clone()..).take(1).any(|root| root.starts_with(dir));
        let most = |growth: i64| growth / 4 * 3;
        // A directory without a sample is too small to have most of the allowance.
        let large = BTreeSet::from_iter(keys.samples(most(allowance) as u64).iter().flat_map(directories_of));

        // Inner directories come first, and what is refused does not count for the outer ones.
        for dir in large.iter().rev().filter(|dir| !has_root(dir)) {
            let growth = |prefix: &Bytes| {
                let inner = refused.iter().filter(|(inner, _)| inner.starts_with(prefix));
                let refused_growth: i64 = inner.map(|(inner, base)| keys.size(inner) - base).sum();
                let is_refused = refused.keys().any(|outer| prefix.starts_with(outer));
                (!is_refused).then(|| keys.size(prefix) - self.base(prefix) - refused_growth)
            };
            if let Some(total) = growth(dir).filter(|total| *total > allowance) {
                let inner = large.range(dir.clone()..).take_while(|inner| inner.starts_with(dir));
                let narrowest = inner.filter(|inner| growth(inner) >= Some(most(total))).last();
                let mut flood = narrowest.unwrap_or(dir).clone();
                // Otherwise, a flood that moves through namespaces would get an allowance in each of them.
                let parent_of = |prefix: &Bytes| directories_of(prefix).filter(|outer| outer != prefix).last();
                while let Some(parent) = parent_of(&flood).filter(|parent| !has_root(parent))
                    && refused.keys().any(|other| parent_of(other).as_ref() == Some(&parent))
                {
                    flood = parent;
                }
                refused.retain(|inner, _| !inner.starts_with(&flood));
                refused.insert(Bytes::copy_from_slice(&flood), self.base(&flood));
            }
        }
    }
}

impl Floods {
    pub(super) fn decide(&mut self, facts: &Facts, usage: Option<&Usage>, keys: &impl Keys) -> Option<Step> {
        // During a compaction, the index lacks records whose pages are still in use.
        if let Some(usage) = usage.filter(|usage| usage.is_settled) {
            self.quota = Some((usage.quota_bytes as f64 / usage.density(&facts.records)) as u64);
        }
        let (live_bytes, before) = (facts.records.live_stored_bytes(), self.refused.clone());
        let is_below_end = |quota| live_bytes < share(quota, END_PERCENT);
        let is_low = !facts.file.is_near_quota() || self.quota.is_some_and(is_below_end);
        // After a crash, the database lacks the end of the flood until the log is applied.
        if !facts.refuses_floods || (is_low && !facts.is_catching_up) {
            (self.refused, self.count) = Default::default();
        } else if let Some(quota) = self.quota.filter(|_| usage.is_some()) {
            self.judge(live_bytes, quota, !facts.is_catching_up, keys);
        }
        (self.refused != before).then(|| Step::Refuse(self.refused.clone()))
    }

    fn judge(&mut self, live_bytes: u64, quota: u64, may_end: bool, keys: &impl Keys) {
        // A third of the room, and at least 0.1% of the quota, or of a store that exceeds it.
        let room = share(quota, CEILING_PERCENT).saturating_sub(live_bytes);
        let allowance = (room / 3).max(quota.max(live_bytes) / 1000) as i64;
        let lasts = |prefix: &Bytes, base: &mut i64| !may_end || keys.size(prefix) - *base >= allowance / 2;
        self.refused.retain(lasts);

        if self.count.is_none() && live_bytes >= share(quota, SHORT_PERCENT) {
            self.count = Some(Count::begin(live_bytes, &self.refused, keys));
        }
        let is_due = |count: &&mut Count| count.searched_bytes.abs_diff(live_bytes) as i64 >= allowance / 10;
        if let Some(count) = self.count.as_mut().filter(is_due) {
            count.searched_bytes = live_bytes;
            count.search(allowance, &mut self.refused, keys);
        }
    }
}

#[cfg(test)]
mod tests;
