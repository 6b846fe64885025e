//! The events of consecutive revisions, read once for a group of watchers.
//!
//! Invariants:
//! - A window never splits a revision, and its size does not depend on the number of watchers.
//! - A window ends before a revision of which it would have to read much, so reading one takes a bounded time.
//! - If the watched keys have few changes, the index finds them, and the history of other keys is not read.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;
use disk::Disk;
use proto::mvccpb::KeyValue;

use super::super::cost::INDEXED_CHANGES_MAX;
use super::super::index::{KeyRange, Modification};
use super::super::read::{ReadView, missing};
use super::super::revision::Revision;
use super::super::store::decode_record;
use super::catch_up::StepBudget;
use super::delivery::{Event, has_previous};
use super::matcher::{Matcher, WatcherId};
use super::watchers::Watcher;
use super::{copy_of, previous_of};
use crate::account::Account;
use crate::error::Error;

/// The most changes that are looked up in the index for keys that take most of the database.
const DENSE_CHANGES_MAX: usize = 1024;
/// A smaller window would not be worth its search.
const BYTES_MIN: usize = 128 << 10;
/// A window takes this fraction of the spare memory, so that many watchers can catch up at different revisions.
const WINDOWS: usize = 64;
/// A revision with more events than this is large. It covers a request of the default size and its previous values.
pub(super) const REVISION_BYTES_MAX: usize = 4 << 20;

pub(super) struct Window {
    /// The last revision that was read completely.
    pub end: i64,
    /// In revision order.
    events: Vec<Arc<Event>>,
    /// The positions of the events, sorted by key. `None` if all watchers have the same keys, and so all events.
    by_key: Option<Vec<usize>>,
}

struct Reader<'a, D: Disk> {
    view: &'a ReadView<D>,
    account: &'a Arc<Account>,
    /// The records that were read of the `current` revision, and the size of its events.
    revision_records: usize,
    revision_bytes: usize,
    watched: Matcher,
    with_previous: Matcher,
    /// What is left of the budget.
    budget: StepBudget,
    /// The main revision of the last record.
    current: i64,
    end: i64,
    events: Vec<Arc<Event>>,
}

impl Window {
    /// Reads the first of these revisions, as many as the budget allows. Returns `None` if the first one is large.
    pub fn read<D: Disk>(
        view: &ReadView<D>,
        group: &[(WatcherId, Watcher)],
        revisions: RangeInclusive<i64>,
        mut budget: StepBudget,
        account: &Arc<Account>,
    ) -> Result<Option<Window>, Error> {
        let spare = usize::try_from(account.spare()).unwrap_or(usize::MAX);
        budget.bytes_max = budget.bytes_max.min(BYTES_MIN.max(spare / WINDOWS));
        let (from, end) = revisions.into_inner();
        let mut reader = Reader {
            view,
            account,
            revision_records: 0,
            revision_bytes: 0,
            watched: Matcher::default(),
            with_previous: Matcher::default(),
            budget,
            current: from - 1,
            end,
            events: Vec::new(),
        };
        for (id, watcher) in group {
            reader.watched.insert(&watcher.keys, *id);
            if watcher.prev_kv {
                reader.with_previous.insert(&watcher.keys, *id);
            }
        }

        // The range is empty if the watchers start at a revision that has not been dispatched yet.
        if from <= end {
            match indexed_changes(view, group, from) {
                Some(changes) => reader.look_up(&changes)?,
                None => reader.scan(from)?,
            }
            // The reader moves `end` back to the last revision that fits.
            if reader.end < from {
                return Ok(None);
            }
        }

        let Reader { end, events, .. } = reader;
        let has_several_ranges = group.windows(2).any(|pair| pair[0].1.keys != pair[1].1.keys);
        let by_key = has_several_ranges.then(|| {
            let mut positions: Vec<usize> = (0..events.len()).collect();
            positions.sort_by_key(|position| &events[*position].kv.key);
            positions
        });
        Ok(Some(Window { end, events, by_key }))
    }

    /// The events that a watcher of the group has not received yet, and the number of all events of its keys.
    pub fn events_for(&self, watcher: &Watcher) -> (Vec<Arc<Event>>, usize) {
        let positions = self.positions_for(watcher);
        let events = positions.iter().map(|position| &self.events[*position]);
        let events = events.filter(|event| watcher.wants(event.kv.mod_revision, event.deleted));
        (events.cloned().collect(), positions.len())
    }

    /// The positions of the events of a watcher's keys, in order.
    fn positions_for(&self, watcher: &Watcher) -> Vec<usize> {
        let Some(by_key) = &self.by_key else {
            return (0..self.events.len()).collect();
        };
        let key = |position: &usize| self.events[*position].kv.key.as_ref();
        let ((first, _), range) = (watcher.keys.bounds(), watcher.keys.range());
        let rest = &by_key[by_key.partition_point(|position| key(position) < first)..];
        let mut positions = rest[..rest.partition_point(|position| range.contains(key(position)))].to_vec();
        positions.sort_unstable();
        positions
    }
}

/// The event for a decoded record.
fn read_event<D: Disk>(
    view: &ReadView<D>,
    kv: KeyValue,
    revision: i64,
    deleted: bool,
    with_previous: bool,
    account: &Arc<Account>,
) -> Result<Arc<Event>, Error> {
    let kv = KeyValue {
        // The record of a deletion contains only the key.
        mod_revision: revision,
        ..copy_of(kv)
    };
    let mut previous = None;
    if with_previous && has_previous(&kv, deleted) {
        previous = previous_of(view, &kv.key, revision)?;
    }
    Ok(Event::new(kv, deleted, previous, account))
}

/// The changes of the watched keys since a revision, in order. `None` if there are too many.
fn indexed_changes<D: Disk>(
    view: &ReadView<D>,
    group: &[(WatcherId, Watcher)],
    from: i64,
) -> Option<Vec<Modification>> {
    let ranges: BTreeSet<_> = group.iter().map(|(_, watcher)| &watcher.keys).collect();
    // Each window searches the index again. If the watched keys make up most of the history, a scan is cheaper.
    let stored = |range| view.totals(range).stored_bytes;
    let is_dense = ranges
        .iter()
        .any(|keys| 2 * stored(keys.range()) >= stored(KeyRange::From(b"")));
    let changes_max = if is_dense {
        DENSE_CHANGES_MAX
    } else {
        INDEXED_CHANGES_MAX
    };

    let mut changes = Vec::new();
    for keys in ranges {
        if !view.index.changes_since(keys.range(), from, changes_max, &mut changes) {
            return None;
        }
    }
    changes.sort_unstable_by_key(|change| change.revision);
    changes.dedup_by_key(|change| change.revision);
    Some(changes)
}

impl<D: Disk> Reader<'_, D> {
    fn look_up(&mut self, changes: &[Modification]) -> Result<(), Error> {
        let (mut records, end) = (self.view.records.lookup(), self.end);
        let key = |change: &Modification| {
            if change.tombstone {
                change.revision.encode_tombstone()
            } else {
                change.revision.encode()
            }
        };

        let mut rest = changes.iter().take_while(|change| change.revision.main <= end);
        while let Some(
            change @ &Modification {
                revision, tombstone, ..
            },
        ) = rest.next()
        {
            let record = records.get_before(&key(change), rest.clone().map(key))?;
            let record = record.ok_or_else(|| missing(revision))?;
            if self.add(revision, tombstone, record)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    fn scan(&mut self, from: i64) -> Result<(), Error> {
        let (start, stop) = (
            Revision::start_of(from).encode(),
            Revision::start_of(self.end + 1).encode(),
        );
        self.view.records.for_each(&start, Some(&stop), |key, record| {
            let (revision, tombstone) = Revision::decode(&key)?;
            self.add(revision, tombstone, record)
        })
    }

    /// Adds the event of a record if it is watched, or ends the window before it.
    fn add(&mut self, revision: Revision, deleted: bool, record: Bytes) -> Result<ControlFlow<()>, Error> {
        // The budget is checked only between revisions, because a window must not split one.
        if revision.main != self.current {
            if self.budget.revisions_max == 0 || self.budget.bytes_max == 0 {
                self.end = revision.main - 1;
                return Ok(ControlFlow::Break(()));
            }
            (self.current, self.revision_records, self.revision_bytes) = (revision.main, 0, 0);
            self.budget.revisions_max -= 1;
        }

        let mut bytes = record.len();
        let kv = decode_record(revision, record)?;
        if self.watched.matches(&kv.key) {
            let with_previous = self.with_previous.matches(&kv.key);
            let event = read_event(self.view, kv, revision.main, deleted, with_previous, self.account)?;
            bytes = event.cost();
            self.revision_bytes += bytes;
            self.events.push(event);
        }
        self.budget.bytes_max = self.budget.bytes_max.saturating_sub(bytes);

        // A window must not split a large revision either, so it ends without any of its events.
        self.revision_records += 1;
        if self.revision_records > self.budget.records_max || self.revision_bytes > REVISION_BYTES_MAX {
            self.events.retain(|event| event.kv.mod_revision < revision.main);
            self.end = revision.main - 1;
            return Ok(ControlFlow::Break(()));
        }
        Ok(ControlFlow::Continue(()))
    }
}
