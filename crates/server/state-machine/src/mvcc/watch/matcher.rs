//! Finds the watchers of a key.
//!
//! Invariants: watchers of a single key are found in a hash map. Ranges are stored in a tree sorted by start, whose
//! branches know the largest end below them, so that ranges elsewhere cost nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::mvcc::KeyRange;
use crate::tree::{Summary, Tree, Visitor};

/// The id of a stream and that of the watcher in it.
pub(super) type WatcherId = (u64, i64);

/// The keys of a watcher; an owned [`KeyRange`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Keys {
    One(Bytes),
    /// From the first key (inclusive) to the second (exclusive), or without end.
    Range(Bytes, Option<Bytes>),
}

impl Keys {
    /// The key and the range end, as in a request.
    pub(super) fn bounds(&self) -> (&[u8], &[u8]) {
        match self {
            Keys::One(key) => (key, b""),
            Keys::Range(from, end) => (from, end.as_deref().unwrap_or(b"\0")),
        }
    }

    pub(super) fn range(&self) -> KeyRange<'_> {
        let (key, range_end) = self.bounds();
        KeyRange::new(key, range_end)
    }
}

#[derive(Debug, Default)]
pub(super) struct Matcher {
    // This map is never iterated, so its order does not matter.
    keys: HashMap<Bytes, BTreeSet<WatcherId>>,
    ranges: Tree<RangeEnd>,
}

/// The largest end of some ranges.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
enum RangeEnd {
    /// There are no ranges.
    #[default]
    Empty,
    /// Up to this key (exclusive).
    Before(Bytes),
    Unbounded,
}

impl RangeEnd {
    fn of_end(end: &Option<Bytes>) -> RangeEnd {
        match end {
            Some(end) => RangeEnd::Before(end.clone()),
            None => RangeEnd::Unbounded,
        }
    }

    fn covers(&self, key: &[u8]) -> bool {
        match self {
            RangeEnd::Empty => false,
            RangeEnd::Before(end) => key < end.as_ref(),
            RangeEnd::Unbounded => true,
        }
    }
}

impl Summary for RangeEnd {
    /// The watchers of the ranges with one start, by end.
    type Value = BTreeMap<RangeEnd, BTreeSet<WatcherId>>;

    fn of(ranges: &Self::Value) -> Self {
        ranges.last_key_value().map(|(end, _)| end.clone()).unwrap_or_default()
    }

    fn add(&mut self, other: &Self) {
        if *other > *self {
            *self = other.clone();
        }
    }

    fn replace(&mut self, old: &Self, new: &Self) -> bool {
        // If the largest end shrinks, another one may be the largest now.
        let shrinks = old == self && new < old;
        self.add(new);
        !shrinks
    }
}

impl Matcher {
    pub(super) fn insert(&mut self, keys: &Keys, watcher: WatcherId) {
        match keys {
            Keys::One(key) => drop(self.keys.entry(key.clone()).or_default().insert(watcher)),
            Keys::Range(from, end) => {
                let end = RangeEnd::of_end(end);
                self.ranges.upsert(from, |from, ranges| match ranges {
                    Some(ranges) => {
                        ranges.entry(end).or_default().insert(watcher);
                        None
                    }
                    None => Some((from.clone(), BTreeMap::from([(end, BTreeSet::from([watcher]))]))),
                });
            }
        }
    }

    pub(super) fn remove(&mut self, keys: &Keys, watcher: WatcherId) {
        match keys {
            Keys::One(key) => {
                if let Some(watchers) = self.keys.get_mut(key) {
                    watchers.remove(&watcher);
                    if watchers.is_empty() {
                        self.keys.remove(key);
                    }
                }
            }
            Keys::Range(from, end) => {
                let end = RangeEnd::of_end(end);
                self.ranges.update(from, |ranges| {
                    if let Some(watchers) = ranges.get_mut(&end) {
                        watchers.remove(&watcher);
                        if watchers.is_empty() {
                            ranges.remove(&end);
                        }
                    }
                    !ranges.is_empty()
                });
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && *self.ranges.summary() == RangeEnd::Empty
    }

    pub(super) fn matches(&self, key: &[u8]) -> bool {
        self.visit(key, |_| ControlFlow::Break(()))
    }

    /// Calls `visit` for the watchers of a key until it breaks. Returns whether it did.
    pub(super) fn visit(&self, key: &[u8], mut visit: impl FnMut(WatcherId) -> ControlFlow<()>) -> bool {
        if self
            .keys
            .get(key)
            .into_iter()
            .flatten()
            .copied()
            .try_for_each(&mut visit)
            .is_break()
        {
            return true;
        }

        // Visit the ranges that start before the key, then those that start at it.
        let mut query = StabbingQuery {
            key,
            visit,
            flow: ControlFlow::Continue(()),
        };
        self.ranges.walk(b"", Some(key), &mut query);
        query.flow.is_break()
            || self
                .ranges
                .get(key)
                .is_some_and(|ranges| query.visit_covering(ranges).is_break())
    }
}

struct StabbingQuery<'a, F> {
    key: &'a [u8],
    visit: F,
    flow: ControlFlow<()>,
}

impl<F: FnMut(WatcherId) -> ControlFlow<()>> StabbingQuery<'_, F> {
    /// `ranges` have the same start, which is not after the key.
    fn visit_covering(&mut self, ranges: &<RangeEnd as Summary>::Value) -> ControlFlow<()> {
        let covering = ranges.iter().rev().take_while(|(end, _)| end.covers(self.key));
        covering
            .flat_map(|(_, watchers)| watchers)
            .copied()
            .try_for_each(&mut self.visit)
    }
}

impl<F: FnMut(WatcherId) -> ControlFlow<()>> Visitor<RangeEnd> for StabbingQuery<'_, F> {
    fn subtree(&mut self, end: &RangeEnd) -> bool {
        !end.covers(self.key)
    }

    fn entry(&mut self, _: &Bytes, ranges: &<RangeEnd as Summary>::Value) -> ControlFlow<()> {
        self.flow = self.visit_covering(ranges);
        self.flow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_same_watchers_as_a_linear_search() {
        let mut state = 88_172_645_463_325_252u64;
        let mut below = |n: u64| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state % n
        };
        let mut matcher = Matcher::default();
        let mut model: Vec<(Keys, WatcherId)> = Vec::new();
        let word = |n: u64| Bytes::from(format!("{n:03}"));
        for round in 0..4000i64 {
            if below(3) == 0 && !model.is_empty() {
                let (keys, watcher) = model.swap_remove(below(model.len() as u64) as usize);
                matcher.remove(&keys, watcher);
            } else {
                let from = below(300);
                let keys = match below(10) {
                    0..3 => Keys::One(word(from)),
                    3 => Keys::Range(word(from), None),
                    _ => Keys::Range(word(from), Some(word(from + 1 + below(20)))),
                };
                let watcher = (below(5), round);
                matcher.insert(&keys, watcher);
                model.push((keys, watcher));
            }
            let key = word(below(330));
            let mut found = Vec::new();
            matcher.visit(&key, |watcher| {
                found.push(watcher);
                ControlFlow::Continue(())
            });
            assert_eq!(matcher.matches(&key), !found.is_empty());
            found.sort_unstable();
            let mut expected: Vec<_> = model
                .iter()
                .filter(|(keys, _)| match keys {
                    Keys::One(one) => *one == key,
                    Keys::Range(from, end) => key >= from && end.as_ref().is_none_or(|end| key < end),
                })
                .map(|(_, watcher)| *watcher)
                .collect();
            expected.sort_unstable();
            assert_eq!(found, expected, "round {round}, key {key:?}");
        }
        for (keys, watcher) in model.drain(..) {
            matcher.remove(&keys, watcher);
        }
        assert!(matcher.is_empty());
        assert!(matcher.ranges.iter_from(b"").next().is_none());
    }
}
