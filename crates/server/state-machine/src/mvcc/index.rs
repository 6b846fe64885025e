//! The in-memory index of the `key` bucket: the revisions of each key (`etcd
//! server/storage/mvcc/{index,key_index}.go`).
//!
//! Invariants:
//! - The revisions of a key are increasing. A deletion ends a generation, and the next write starts a new one with
//!   version 1.
//! - A compaction at revision C keeps the latest revision ≤ C of each key and all later ones. A deletion is kept *at*
//!   C, but not below.
//! - Branches store the number of live keys and the latest revision in each subtree. Counting keys at the current
//!   revision is therefore O(log n), and counting at an older one only visits subtrees that have changed since.
//! - The index copies keys instead of keeping slices of larger buffers, which would keep values in memory.

mod history;
mod size;

use std::ops::ControlFlow;

use bytes::Bytes;
use mutant::Bug;

use self::history::History;
pub(crate) use self::size::StoredSize;
use super::revision::Revision;
use crate::tree::{Summary, Tree, Visitor};

/// A change of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Modification {
    pub(crate) revision: Revision,
    /// The main revision of the first write in the generation.
    pub(crate) created: i64,
    /// The number of writes in the generation, starting at 1.
    pub(crate) version: i64,
    pub(crate) tombstone: bool,
    /// The size of the record. Known for the latest write of a key; 0 for deletions, and if it is unknown.
    pub(crate) bytes: u32,
    /// Known for the latest write of a key; 0 if it is unknown.
    pub(crate) lease: i64,
    /// Always known. Most keys have no lease, so their records need not be read to find it.
    pub(crate) has_lease: bool,
    /// The approximate size in the file, which is always known.
    pub(crate) size: StoredSize,
}

impl Modification {
    /// Whether the index has everything of this write but its value.
    pub(crate) fn knows_lease(&self) -> bool {
        self.lease != 0 || !self.has_lease
    }
}

impl History {
    /// The latest change visible at revision `at`; `None` if the key does not exist there.
    fn visible_at(&self, at: i64) -> Option<Modification> {
        // Fast path: most reads use the latest revision.
        let newest = self.newest();
        let modification = if newest.revision.main <= at {
            newest
        } else {
            self.get(self.count_until(at).checked_sub(1)?)
        };
        (!modification.tombstone).then_some(modification)
    }

    /// The number of changes that a compaction at `at` removes, and the change ≤ `at` that it keeps.
    fn compact_at(&self, at: i64) -> (usize, Option<Modification>) {
        let after = self.count_until(at);
        let Some(last) = after.checked_sub(1) else {
            return (0, None);
        };
        let modification = self.get(last);
        if !modification.tombstone && mutant::planted(Bug::CompactLiveRevisions) {
            return (after, None);
        }
        // Before etcd kept this deletion, only the compaction revisions in `meta` preserved the current revision. The
        // bugs that lower it need both changes.
        if mutant::planted(Bug::CompactTombstoneAtCompactRevision)
            || mutant::planted(Bug::LowerRevisionAfterCompactedTombstone)
            || mutant::planted(Bug::LowerRevisionAfterUnfinishedCompaction)
        {
            return if modification.tombstone {
                (after, None)
            } else {
                (last, Some(modification))
            };
        }
        if modification.tombstone && modification.revision.main < at {
            (after, None)
        } else {
            (last, Some(modification))
        }
    }

    /// The change that a hash at `at` covers. As in etcd, whose hashes must be equal, this excludes keys deleted at
    /// `at`, even if the same transaction wrote them again.
    fn hashed_at(&self, at: i64) -> Option<Modification> {
        let mut until = (0..self.count_until(at)).rev().map(|position| self.get(position));
        let newest = until.next()?;
        let mut changes_at = until.take_while(|modification| modification.revision.main == at);
        (!newest.tombstone && !changes_at.any(|modification| modification.tombstone)).then_some(newest)
    }
}

/// The totals of a subtree or a key range.
#[derive(Debug, Clone, Default)]
pub struct Totals {
    /// Live keys.
    pub keys: usize,
    /// Live keys, and deleted ones that are not compacted yet.
    pub entries: usize,
    /// The size of the live keys, with their values and about 15 bytes of metadata each.
    pub live_bytes: u64,
    /// The approximate size of all records in the file, including the history.
    pub stored_bytes: u64,
    /// An upper bound of the latest main revision.
    pub newest: i64,
}

impl Totals {
    /// The size of the records that a compaction would leave. It errs on the low side, by at most 3%.
    pub fn live_stored_bytes(&self) -> u64 {
        StoredSize::lower_bound(self.keys, self.live_bytes)
    }

    /// The size of the records that a compaction would remove. It errs on the low side.
    pub fn history_bytes(&self) -> u64 {
        self.stored_bytes
            .saturating_sub(StoredSize::upper_bound(self.keys, self.live_bytes))
    }
}

impl Summary for Totals {
    type Value = History;

    fn of(history: &History) -> Self {
        let newest = history.newest();
        Totals {
            keys: usize::from(!newest.tombstone),
            entries: 1,
            live_bytes: newest.bytes.into(),
            stored_bytes: history.stored_bytes(),
            newest: newest.revision.main,
        }
    }

    fn add(&mut self, other: &Self) {
        self.replace(&Totals::default(), other);
    }

    fn replace(&mut self, old: &Self, new: &Self) -> bool {
        self.keys = self.keys + new.keys - old.keys;
        self.entries = self.entries + new.entries - old.entries;
        self.live_bytes = self.live_bytes + new.live_bytes - old.live_bytes;
        self.stored_bytes = self.stored_bytes + new.stored_bytes - old.stored_bytes;
        self.newest = self.newest.max(new.newest);
        true
    }
}

/// The key range of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyRange<'a> {
    /// A single key.
    Key(&'a [u8]),
    /// This key and all after it.
    From(&'a [u8]),
    /// From the first key (inclusive) to the second (exclusive).
    Between(&'a [u8], &'a [u8]),
}

impl<'a> KeyRange<'a> {
    /// Converts a range of the protocol: an empty `range_end` means a single key, a single zero byte means no end.
    pub fn new(key: &'a [u8], range_end: &'a [u8]) -> KeyRange<'a> {
        match range_end {
            [] => KeyRange::Key(key),
            [0] => KeyRange::From(key),
            end => KeyRange::Between(key, end),
        }
    }

    pub fn overlaps(&self, other: &KeyRange<'_>) -> bool {
        self.contains(other.start()) || other.contains(self.start())
    }

    fn start(&self) -> &'a [u8] {
        match *self {
            KeyRange::Key(start) | KeyRange::From(start) | KeyRange::Between(start, _) => start,
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match *self {
            KeyRange::Key(only) => key == only,
            KeyRange::From(from) => key >= from,
            KeyRange::Between(from, to) => key >= from && key < to,
        }
    }
}

/// A key in the index, as of some revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    pub(crate) key: Bytes,
    pub(crate) modification: Modification,
}

/// The key index. A clone is a snapshot.
#[derive(Debug, Clone, Default)]
pub(crate) struct Index {
    tree: Tree<Totals>,
}

impl Index {
    /// The number of live keys.
    pub(crate) fn live(&self) -> usize {
        self.tree.summary().keys
    }

    /// The latest change of a key visible at revision `at`.
    pub(crate) fn get(&self, key: &[u8], at: i64) -> Option<Modification> {
        self.tree.get(key)?.visible_at(at)
    }

    /// Adds a write, which `create` derives from the key's last change. Its revision must be greater than all others.
    pub(crate) fn put(&mut self, key: &[u8], create: impl FnOnce(Option<&Modification>) -> Modification) {
        self.tree.upsert(key, |key, history| match history {
            Some(history) => {
                history.push(create(Some(&history.newest())));
                None
            }
            None => Some((Bytes::copy_from_slice(key), History::One(create(None)))),
        });
    }

    /// Adds a change. Returns `false` and does nothing if its revision is not increasing or if it deletes a missing
    /// key.
    pub(crate) fn add(&mut self, key: &[u8], modification: Modification) -> bool {
        let mut grows = true;
        self.tree.upsert(key, |key, history| {
            let Some(history) = history else {
                return Some((Bytes::copy_from_slice(key), History::One(modification)));
            };
            let newest = history.newest();
            grows = newest.revision < modification.revision && !(newest.tombstone && modification.tombstone);
            if grows {
                history.push(modification);
            }
            None
        });
        grows
    }

    /// Returns at most `limit` keys of a range as of `at`, in order (0 means no limit), and the number of all keys in
    /// the range. The number includes keys beyond the limit only if `total` is set.
    pub(crate) fn select(&self, range: KeyRange<'_>, at: i64, limit: usize, total: bool) -> (Vec<IndexEntry>, usize) {
        let mut found = Vec::new();
        let count = self.for_each(range, at, limit, total, |key, modification| {
            found.push(IndexEntry {
                key: key.clone(),
                modification,
            });
        });
        (found, count)
    }

    /// Like [`Index::select`], but passes the keys to `visit`.
    pub(crate) fn for_each(
        &self,
        range: KeyRange<'_>,
        at: i64,
        limit: usize,
        total: bool,
        mut visit: impl FnMut(&Bytes, Modification),
    ) -> usize {
        let (from, to) = match range {
            KeyRange::Key(key) => {
                let Some(modification) = self.get(key, at) else {
                    return 0;
                };
                visit(&Bytes::copy_from_slice(key), modification);
                return 1;
            }
            KeyRange::From(from) => (from, None),
            KeyRange::Between(from, to) => (from, Some(to)),
        };
        let mut collector = Collector {
            at,
            limit,
            total,
            visit,
            count: 0,
        };
        self.tree.walk(from, to, &mut collector);
        collector.count
    }

    /// The number of keys in a range as of `at`.
    pub(crate) fn count(&self, range: KeyRange<'_>, at: i64) -> usize {
        let (from, to) = match range {
            KeyRange::Key(key) => return usize::from(self.get(key, at).is_some()),
            KeyRange::From(from) => (from, None),
            KeyRange::Between(from, to) => (from, Some(to)),
        };
        let mut counter = Counter { at, count: 0 };
        self.tree.walk(from, to, &mut counter);
        counter.count
    }

    /// The totals of a range, in O(log n).
    pub(crate) fn totals(&self, range: KeyRange<'_>) -> Totals {
        let mut totals = Totals::default();
        self.visit(range, &mut totals);
        totals
    }

    /// The key at each multiple of `step_bytes` in [`Totals::live_stored_bytes`].
    pub(crate) fn samples(&self, step_bytes: u64) -> Vec<Bytes> {
        let mut sampler = Sampler {
            step_bytes: step_bytes.max(1),
            passed_bytes: 0,
            keys: Vec::new(),
        };
        self.tree.walk(b"", None, &mut sampler);
        sampler.keys
    }

    /// Adds the changes in a range since the main revision `from` to `changes`, in key order. Returns `false` and stops
    /// if `changes` would exceed `limit`.
    pub(crate) fn changes_since(
        &self,
        range: KeyRange<'_>,
        from: i64,
        limit: usize,
        changes: &mut Vec<Modification>,
    ) -> bool {
        let mut collector = ChangeCollector {
            from,
            limit,
            changes,
            is_complete: true,
        };
        self.visit(range, &mut collector);
        collector.is_complete
    }

    /// Whether a main revision has changed a key in a range. To bound the search, it also returns `true` if later
    /// revisions have changed many of them.
    pub(crate) fn may_have_changed(&self, range: KeyRange<'_>, revision: i64) -> bool {
        let mut finder = ChangeFinder {
            revision,
            later_keys: 0,
            is_found: false,
        };
        self.visit(range, &mut finder);
        finder.is_found
    }

    /// Visits every change of the keys that have changed at or after the main revision `from`. `visit` also gets the
    /// first revision at which a compaction removes the change, if there is one yet.
    pub(crate) fn for_each_change(&self, from: i64, visit: impl FnMut(Modification, Option<i64>)) {
        self.tree.walk(b"", None, &mut ChangeVisitor { from, visit });
    }

    fn visit(&self, range: KeyRange<'_>, visitor: &mut impl Visitor<Totals>) {
        match range {
            KeyRange::Key(key) => {
                if let Some(history) = self.tree.get(key) {
                    // These visitors do not use the key, so it is not copied.
                    let _only_entry = visitor.entry(&Bytes::new(), history);
                }
            }
            KeyRange::From(from) => self.tree.walk(from, None, visitor),
            KeyRange::Between(from, to) => self.tree.walk(from, Some(to), visitor),
        }
    }

    /// Compacts up to `limit` keys, starting at `from`, and adds the kept revisions ≤ `at` to `kept`. Returns the key
    /// to continue at, or `None` after the last key. Writes between two calls are safe: their revisions are greater
    /// than `at`.
    pub(crate) fn compact(&mut self, from: &[u8], at: i64, limit: usize, kept: &mut Vec<Revision>) -> Option<Bytes> {
        let mut due = Vec::new();
        let mut next = None;
        for (i, (key, history)) in self.tree.iter_from(from).enumerate() {
            if i == limit {
                next = Some(key.clone());
                break;
            }
            let (drop, keep) = history.compact_at(at);
            kept.extend(keep.map(|modification| modification.revision));
            if drop > 0 {
                due.push((key.clone(), drop));
            }
        }
        for (key, drop) in due {
            self.tree.update(&key, |history| history.remove_oldest(drop));
        }
        next
    }

    /// The revisions ≤ `at` that a hash at `at` covers, in order: those that a compaction would keep, except deletions.
    pub(crate) fn revisions_to_hash(&self, at: i64) -> Vec<Revision> {
        let mut keep: Vec<_> = self
            .tree
            .iter_from(b"")
            .filter_map(|(_, history)| history.hashed_at(at))
            .map(|modification| modification.revision)
            .collect();
        keep.sort_unstable();
        keep
    }
}

struct Collector<F> {
    at: i64,
    limit: usize,
    total: bool,
    visit: F,
    count: usize,
}

impl<F> Collector<F> {
    fn full(&self) -> bool {
        self.limit > 0 && self.count >= self.limit
    }
}

impl<F: FnMut(&Bytes, Modification)> Visitor<Totals> for Collector<F> {
    fn subtree(&mut self, summary: &Totals) -> bool {
        if summary.newest > self.at {
            return false;
        }
        if summary.keys == 0 {
            return true;
        }
        let full = self.full();
        if full {
            self.count += summary.keys;
        }
        full
    }

    fn entry(&mut self, key: &Bytes, history: &History) -> ControlFlow<()> {
        let full = self.full();
        if full && !self.total {
            return ControlFlow::Break(());
        }
        if let Some(modification) = history.visible_at(self.at) {
            self.count += 1;
            if !full {
                (self.visit)(key, modification);
            }
        }
        ControlFlow::Continue(())
    }
}

impl Visitor<Totals> for Totals {
    fn subtree(&mut self, summary: &Totals) -> bool {
        self.add(summary);
        true
    }

    fn entry(&mut self, _: &Bytes, history: &History) -> ControlFlow<()> {
        self.add(&Totals::of(history));
        ControlFlow::Continue(())
    }
}

struct Sampler {
    step_bytes: u64,
    passed_bytes: u64,
    keys: Vec<Bytes>,
}

impl Visitor<Totals> for Sampler {
    fn subtree(&mut self, summary: &Totals) -> bool {
        let end = self.passed_bytes + summary.live_stored_bytes();
        let has_no_sample = end / self.step_bytes == self.keys.len() as u64;
        if has_no_sample {
            self.passed_bytes = end;
        }
        has_no_sample
    }

    fn entry(&mut self, key: &Bytes, history: &History) -> ControlFlow<()> {
        self.passed_bytes += Totals::of(history).live_stored_bytes();
        let samples = (self.passed_bytes / self.step_bytes) as usize;
        self.keys.resize_with(samples, || key.clone());
        ControlFlow::Continue(())
    }
}

struct ChangeCollector<'a> {
    from: i64,
    limit: usize,
    changes: &'a mut Vec<Modification>,
    is_complete: bool,
}

impl Visitor<Totals> for ChangeCollector<'_> {
    fn subtree(&mut self, summary: &Totals) -> bool {
        summary.newest < self.from
    }

    fn entry(&mut self, _: &Bytes, history: &History) -> ControlFlow<()> {
        let positions = history.count_until(self.from - 1)..history.len();
        if self.changes.len() + positions.len() > self.limit {
            self.is_complete = false;
            return ControlFlow::Break(());
        }
        self.changes.extend(positions.map(|position| history.get(position)));
        ControlFlow::Continue(())
    }
}

struct ChangeVisitor<F> {
    from: i64,
    visit: F,
}

impl<F: FnMut(Modification, Option<i64>)> Visitor<Totals> for ChangeVisitor<F> {
    fn subtree(&mut self, summary: &Totals) -> bool {
        summary.newest < self.from
    }

    fn entry(&mut self, _: &Bytes, history: &History) -> ControlFlow<()> {
        let mut replaced_at = None;
        for change in (0..history.len()).rev().map(|position| history.get(position)) {
            let revision = change.revision.main;
            (self.visit)(
                change,
                if change.tombstone {
                    Some(revision + 1)
                } else {
                    replaced_at
                },
            );
            replaced_at = Some(revision);
        }
        ControlFlow::Continue(())
    }
}

struct ChangeFinder {
    revision: i64,
    /// The keys that only later revisions have changed.
    later_keys: usize,
    is_found: bool,
}

impl Visitor<Totals> for ChangeFinder {
    fn subtree(&mut self, summary: &Totals) -> bool {
        summary.newest < self.revision
    }

    fn entry(&mut self, _: &Bytes, history: &History) -> ControlFlow<()> {
        const LATER_KEYS_MAX: usize = 256;

        if history.newest().revision.main < self.revision {
            return ControlFlow::Continue(());
        }
        let is_changed = history.count_until(self.revision) > history.count_until(self.revision - 1);
        if is_changed || self.later_keys == LATER_KEYS_MAX {
            self.is_found = true;
            return ControlFlow::Break(());
        }
        self.later_keys += 1;
        ControlFlow::Continue(())
    }
}

struct Counter {
    at: i64,
    count: usize,
}

impl Visitor<Totals> for Counter {
    fn subtree(&mut self, summary: &Totals) -> bool {
        let settled = summary.newest <= self.at;
        if settled {
            self.count += summary.keys;
        }
        settled
    }

    fn entry(&mut self, _: &Bytes, history: &History) -> ControlFlow<()> {
        self.count += usize::from(history.visible_at(self.at).is_some());
        ControlFlow::Continue(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of keys in the index, including deleted keys that are not compacted yet.
    fn key_count(index: &Index) -> usize {
        index.tree.iter_from(b"").count()
    }

    fn write(main: i64, created: i64, version: i64) -> Modification {
        Modification {
            revision: Revision { main, sub: 0 },
            created,
            version,
            tombstone: false,
            bytes: 0,
            lease: 0,
            has_lease: false,
            size: StoredSize::default(),
        }
    }

    fn delete(main: i64) -> Modification {
        Modification {
            revision: Revision { main, sub: 0 },
            created: 0,
            version: 0,
            tombstone: true,
            bytes: 0,
            lease: 0,
            has_lease: false,
            size: StoredSize::default(),
        }
    }

    /// The example from etcd's `key_index.go`: put 1, put 2, delete 3, put 4, delete 5, put 6.
    fn example() -> Index {
        let mut index = Index::default();
        let modifications = [
            write(1, 1, 1),
            write(2, 1, 2),
            delete(3),
            write(4, 4, 1),
            delete(5),
            write(6, 6, 1),
        ];
        assert!(
            modifications
                .into_iter()
                .all(|modification| index.add(b"foo", modification))
        );
        index
    }

    #[test]
    fn samples_are_the_keys_at_multiples_of_the_step() {
        let (mut index, mut units) = (Index::default(), Vec::new());
        for n in 0..10_000_i64 {
            let (key, bytes) = (Bytes::from(format!("{n:05}")), (n * 7919 % 300) as u32);
            index.add(
                &key,
                Modification {
                    bytes,
                    ..write(2 * n + 2, 2 * n + 2, 1)
                },
            );
            if n % 3 == 0 {
                index.add(&key, delete(2 * n + 3));
            }
            let size = index.totals(KeyRange::Key(&key)).live_stored_bytes();
            units.extend(std::iter::repeat_n(n, size as usize));
        }
        for step in [100, 5000, 300_000, 10_000_000] {
            let expected = units.iter().skip(step - 1).step_by(step).map(|n| format!("{n:05}"));
            assert_eq!(index.samples(step as u64), Vec::from_iter(expected), "{step}");
        }
    }

    #[test]
    fn reads_at_each_revision() {
        let index = example();
        let seen = |at| {
            index
                .get(b"foo", at)
                .map(|modification| (modification.revision.main, modification.created, modification.version))
        };
        let expected = [
            None,
            Some((1, 1, 1)),
            Some((2, 1, 2)),
            None,
            Some((4, 4, 1)),
            None,
            Some((6, 6, 1)),
        ];
        for (at, expected) in expected.into_iter().enumerate() {
            assert_eq!(seen(at as i64), expected, "at {at}");
        }
        assert_eq!(seen(100), Some((6, 6, 1)));
        assert_eq!(index.get(b"fo", 100), None);
    }

    #[test]
    fn compaction_keeps_visible_revisions_and_deletions_at_its_revision() {
        // (compaction revision, remaining revisions, kept revisions at or below it, revisions covered by a hash)
        type Case = (i64, &'static [i64], &'static [i64], &'static [i64]);
        let cases: [Case; 7] = [
            (0, &[1, 2, 3, 4, 5, 6], &[], &[]),
            (1, &[1, 2, 3, 4, 5, 6], &[1], &[1]),
            (2, &[2, 3, 4, 5, 6], &[2], &[2]),
            (3, &[3, 4, 5, 6], &[3], &[]),
            (4, &[4, 5, 6], &[4], &[4]),
            (5, &[5, 6], &[5], &[]),
            (9, &[6], &[6], &[6]),
        ];
        for (at, stays, kept, covered) in cases {
            let mut index = example();
            let covers: Vec<_> = index
                .revisions_to_hash(at)
                .into_iter()
                .map(|revision| revision.main)
                .collect();
            assert_eq!(covers, covered, "at {at}");
            let mut keeps = Vec::new();
            assert_eq!(index.compact(b"", at, 10, &mut keeps), None);
            assert_eq!(
                keeps.iter().map(|revision| revision.main).collect::<Vec<_>>(),
                kept,
                "at {at}"
            );
            let left: Vec<_> = index
                .tree
                .get(b"foo")
                .unwrap()
                .iter()
                .map(|modification| modification.revision.main)
                .collect();
            assert_eq!(left, stays, "at {at}");
        }
    }

    #[test]
    fn key_deleted_and_rewritten_in_one_txn_is_kept_but_not_hashed() {
        let mut index = Index::default();
        let again = Modification {
            revision: Revision { main: 3, sub: 2 },
            ..write(3, 3, 1)
        };
        assert!(
            [write(2, 2, 1), delete(3), again]
                .into_iter()
                .all(|modification| index.add(b"k", modification))
        );
        assert_eq!(index.revisions_to_hash(3), []);
        assert_eq!(index.revisions_to_hash(4), [again.revision]);
        let mut kept = Vec::new();
        index.compact(b"", 3, 10, &mut kept);
        // etcd 3.7.3 removes the record and can no longer read the key.
        assert_eq!((index.live(), kept), (1, vec![again.revision]));
    }

    #[test]
    fn next_compaction_removes_deleted_keys() {
        let mut index = Index::default();
        assert!(index.add(b"k", write(2, 2, 1)) && index.add(b"k", delete(3)));
        assert!(!index.add(b"k", delete(4)), "nothing to delete");
        assert!(!index.add(b"k", write(3, 3, 1)), "revisions must grow");
        let mut kept = Vec::new();
        index.compact(b"", 3, 10, &mut kept);
        assert_eq!((key_count(&index), index.live(), kept.len()), (1, 0, 1));
        index.compact(b"", 4, 10, &mut kept);
        assert_eq!(key_count(&index), 0);
    }

    #[test]
    fn partial_compactions_visit_every_key_once() {
        let mut index = Index::default();
        for i in 0..500i64 {
            assert!(index.add(format!("k{i:03}").as_bytes(), write(i + 2, i + 2, 1)));
        }
        for i in 0..250i64 {
            assert!(index.add(format!("k{i:03}").as_bytes(), delete(600 + i)));
        }
        let (mut kept, mut from, mut pieces) = (Vec::new(), Bytes::new(), 0);
        while let Some(next) = index.compact(&from, 10_000, 7, &mut kept) {
            from = next;
            pieces += 1;
        }
        assert_eq!(
            (key_count(&index), index.live(), kept.len(), pieces),
            (250, 250, 250, 71)
        );
    }

    #[test]
    fn counts_and_limits_at_each_revision() {
        let mut index = Index::default();
        let keys = 3000i64;
        for i in 0..keys {
            assert!(index.add(format!("{:04}", (i * 7) % keys).as_bytes(), write(i + 1, i + 1, 1)));
        }
        for i in 0..keys / 2 {
            assert!(index.add(format!("{:04}", (i * 7) % keys).as_bytes(), delete(keys + i + 1)));
        }
        for at in [0, 1, 17, 1500, 2999, 3000, 3001, 3700, 4499, 4500, 9999] {
            let expected: Vec<_> = (0..keys)
                .filter(|k| {
                    // Key k was written at revision i + 1, where i * 7 mod 3000 = k.
                    let i = (0..7)
                        .find(|j| (k + j * keys) % 7 == 0)
                        .map(|j| (k + j * keys) / 7)
                        .unwrap();
                    i < at && (i >= keys / 2 || at < keys + i + 1)
                })
                .map(|k| format!("{k:04}"))
                .collect();
            assert_eq!(index.count(KeyRange::From(b""), at), expected.len(), "at {at}");
            for limit in [0, 1, 10, 5000] {
                let (found, total) = index.select(KeyRange::Between(b"0100", b"2900"), at, limit, true);
                let inside: Vec<_> = expected
                    .iter()
                    .filter(|k| ("0100".."2900").contains(&k.as_str()))
                    .cloned()
                    .collect();
                assert_eq!(total, inside.len());
                let some = if limit == 0 {
                    inside.len()
                } else {
                    limit.min(inside.len())
                };
                let got: Vec<_> = found
                    .iter()
                    .map(|f| String::from_utf8(f.key.to_vec()).unwrap())
                    .collect();
                assert_eq!(got, inside[..some]);
            }
        }
    }
}
