//! The unstable part of the log: entries and a snapshot that are not known to be in the storage.
//!
//! Invariants:
//! - `entries[i]` has index `offset + i`. `offset` may be before the end of the storage, whose tail is then about to be
//!   replaced.
//! - `offset <= offset_in_progress`: entries below `offset_in_progress` are being written.
//! - Entries are removed only once the storage holds them and no write in progress can replace them.

use std::collections::VecDeque;
use std::sync::Arc;

use proto::raftpb::{Entry, Snapshot};

use crate::entry::EntryId;
use crate::logger::{Logger, info};

/// The buffer is never shrunk below this capacity. Larger buffers shrink once they are mostly empty.
const MIN_CAPACITY: usize = 1024;

pub(crate) struct Unstable {
    snapshot: Option<Snapshot>,
    entries: VecDeque<Entry>,
    pub(crate) offset: u64,
    snapshot_in_progress: bool,
    pub(crate) offset_in_progress: u64,
    logger: Arc<dyn Logger>,
}

impl Unstable {
    pub(crate) fn new(offset: u64, logger: Arc<dyn Logger>) -> Unstable {
        Unstable {
            snapshot: None,
            entries: VecDeque::new(),
            offset,
            snapshot_in_progress: false,
            offset_in_progress: offset,
            logger,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_ref()
    }

    /// The first index of the log, if determined by the snapshot.
    pub(crate) fn first_index(&self) -> Option<u64> {
        self.snapshot.as_ref().map(|snapshot| snapshot_id(snapshot).index + 1)
    }

    /// The last index of the log, if it is not in the storage.
    pub(crate) fn last_index(&self) -> Option<u64> {
        if !self.entries.is_empty() {
            return Some(self.offset + self.entries.len() as u64 - 1);
        }
        self.snapshot.as_ref().map(|snapshot| snapshot_id(snapshot).index)
    }

    pub(crate) fn term(&self, index: u64) -> Option<u64> {
        if index < self.offset {
            let id = snapshot_id(self.snapshot.as_ref()?);
            return (id.index == index).then_some(id.term);
        }
        self.entries.get((index - self.offset) as usize).map(|entry| entry.term)
    }

    /// Entries that are not being written yet.
    pub(crate) fn next_entries(&self) -> Vec<Entry> {
        let in_progress = (self.offset_in_progress - self.offset) as usize;
        self.entries
            .range(in_progress.min(self.entries.len())..)
            .cloned()
            .collect()
    }

    pub(crate) fn has_next_entries(&self) -> bool {
        self.entries.len() as u64 > self.offset_in_progress - self.offset
    }

    /// The snapshot, unless it is already being written.
    pub(crate) fn next_snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_ref().filter(|_| !self.snapshot_in_progress)
    }

    /// Marks all entries and the snapshot as being written.
    pub(crate) fn accept_in_progress(&mut self) {
        if let Some(last) = self.entries.back() {
            self.offset_in_progress = last.index + 1;
        }
        if self.snapshot.is_some() {
            self.snapshot_in_progress = true;
        }
    }

    /// Removes the entries up to `id`: the storage holds them, and no write in progress replaces them.
    pub(crate) fn stable_to(&mut self, id: EntryId) {
        let index = id.index;
        let Some(term) = self.term(index) else {
            info!(
                self.logger,
                "entry at index {index} missing from unstable log; ignoring"
            );
            return;
        };
        if index < self.offset {
            info!(
                self.logger,
                "entry at index {index} matched unstable snapshot; ignoring"
            );
            return;
        }

        // A new leader may have replaced the entry while it was being written. The replacement is not stable yet.
        if term != id.term {
            info!(
                self.logger,
                "entry at (index,term)=({index},{}) mismatched with entry at ({index},{term}) in unstable log; \
                 ignoring",
                id.term
            );
            return;
        }

        self.entries.drain(..(index + 1 - self.offset) as usize);
        self.offset = index + 1;
        self.offset_in_progress = self.offset_in_progress.max(self.offset);

        let is_mostly_unused = self.entries.len() < self.entries.capacity() / 4;
        if self.entries.capacity() > MIN_CAPACITY && is_mostly_unused {
            self.entries.shrink_to(MIN_CAPACITY);
        }
    }

    pub(crate) fn stable_snapshot_to(&mut self, index: u64) {
        if self
            .snapshot
            .as_ref()
            .is_some_and(|snapshot| snapshot_id(snapshot).index == index)
        {
            self.snapshot = None;
            self.snapshot_in_progress = false;
        }
    }

    pub(crate) fn restore(&mut self, snapshot: Snapshot) {
        self.offset = snapshot_id(&snapshot).index + 1;
        self.offset_in_progress = self.offset;
        self.entries.clear();
        self.snapshot = Some(snapshot);
        self.snapshot_in_progress = false;
    }

    /// Appends contiguous entries, replacing existing ones from `from_index` on.
    pub(crate) fn truncate_and_append(&mut self, entries: impl IntoIterator<Item = Entry>, from_index: u64) {
        if from_index == self.offset + self.entries.len() as u64 {
            // The common case: the entries extend the log.
        } else if from_index <= self.offset {
            info!(self.logger, "replace the unstable entries from index {from_index}");
            self.entries.clear();
            self.offset = from_index;
            self.offset_in_progress = from_index;
        } else {
            info!(self.logger, "truncate the unstable entries before index {from_index}");
            self.entries.truncate((from_index - self.offset) as usize);
            self.offset_in_progress = self.offset_in_progress.min(from_index);
        }
        self.entries.extend(entries);
    }

    /// Entries `[lo, hi)`, which must be present.
    pub(crate) fn range(&self, lo: u64, hi: u64) -> impl Iterator<Item = &Entry> {
        let position = |index: u64| (index.saturating_sub(self.offset) as usize).min(self.entries.len());
        self.entries.range(position(lo)..position(hi))
    }
}

/// Term and index of a snapshot; zero if it is empty.
pub(crate) fn snapshot_id(snapshot: &Snapshot) -> EntryId {
    snapshot
        .metadata
        .as_ref()
        .map_or_else(EntryId::default, |metadata| EntryId {
            term: metadata.term,
            index: metadata.index,
        })
}
