//! The interface to the stable log, and an in-memory implementation.
//!
//! Invariants of a storage:
//! - It holds a snapshot (index, term, configuration) and the entries directly after it: `first_index` is the
//!   snapshot's index + 1, and the term of `first_index - 1` is known.
//! - Only the application writes to it, never the node.
//! - Entries up to the applied index may be compacted at any time between two calls to the node.

use std::collections::VecDeque;

use bytes::Bytes;
use proto::raftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};

use crate::StorageError;
use crate::entry::limit_size;

/// Read access to the stable log.
pub trait Storage {
    /// The stored hard state and configuration; both are empty if nothing was stored yet.
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError>;
    /// Entries `[lo, hi)`, limited to `max_size` encoded bytes but at least one. [`StorageError::Compacted`] if `lo` is
    /// before the first index, [`StorageError::Unavailable`] if `hi` is after the last one.
    ///
    /// Applied entries are only read for followers. A storage that must fetch them may return fewer, or none, and call
    /// [`RawNode::send_entries`](crate::RawNode::send_entries) once it has them.
    fn entries(&self, lo: u64, hi: u64, max_size: u64) -> Result<Vec<Entry>, StorageError>;
    /// Term of the entry at `index`, which must be in `[first_index - 1, last_index]`.
    fn term(&self, index: u64) -> Result<u64, StorageError>;
    /// Index of the first entry; without entries, the one after the snapshot. Must not need I/O.
    fn first_index(&self) -> u64;
    /// Index of the last entry; without entries, that of the snapshot. Must not need I/O.
    fn last_index(&self) -> u64;
    /// The latest snapshot, which is never empty, or [`StorageError::SnapshotTemporarilyUnavailable`] while it is being
    /// created; the node retries.
    fn snapshot(&self) -> Result<Snapshot, StorageError>;
}

/// An in-memory storage, for tests and as the read side of a log that is also written to disk.
#[derive(Debug, Clone, Default)]
pub struct MemoryStorage {
    hard_state: HardState,
    snapshot: Snapshot,
    /// Index and term of the entry before the first one in `entries`.
    base_index: u64,
    base_term: u64,
    entries: VecDeque<Entry>,
}

impl MemoryStorage {
    pub fn new() -> MemoryStorage {
        MemoryStorage::default()
    }

    pub fn set_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = hard_state;
    }

    pub fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// Replaces all content with the snapshot. [`StorageError::SnapshotOutOfDate`] if the current one is at least as
    /// new.
    pub fn apply_snapshot(&mut self, snapshot: Snapshot) -> Result<(), StorageError> {
        let (index, term) = snapshot
            .metadata
            .as_ref()
            .map_or((0, 0), |metadata| (metadata.index, metadata.term));
        let current = self.snapshot_index();
        if current != 0 && current >= index {
            return Err(StorageError::SnapshotOutOfDate);
        }
        self.snapshot = snapshot;
        self.base_index = index;
        self.base_term = term;
        self.entries.clear();
        Ok(())
    }

    /// Creates a snapshot at `index` with `conf_state` (`None`: unchanged) and `data`, without discarding entries.
    pub fn create_snapshot(
        &mut self,
        index: u64,
        conf_state: Option<ConfState>,
        data: Bytes,
    ) -> Result<Snapshot, StorageError> {
        if index <= self.snapshot_index() {
            return Err(StorageError::SnapshotOutOfDate);
        }
        let term = self.term(index)?;
        let metadata = self.snapshot.metadata.get_or_insert_default();
        metadata.index = index;
        metadata.term = term;
        if let Some(conf_state) = conf_state {
            metadata.conf_state = Some(conf_state);
        }
        self.snapshot.data = data;
        Ok(self.snapshot.clone())
    }

    /// Discards the entries up to and including `index`, but keeps the term of that index. Only compact applied
    /// entries.
    pub fn compact(&mut self, index: u64) -> Result<(), StorageError> {
        if index <= self.base_index {
            return Err(StorageError::Compacted);
        }
        self.base_term = self.term(index)?;
        self.entries.drain(..(index - self.base_index) as usize);
        self.base_index = index;
        Ok(())
    }

    /// Appends contiguous entries. They replace existing ones from the first new index on; compacted ones are skipped.
    /// [`StorageError::Gap`] if they do not connect to the log.
    pub fn append(&mut self, entries: &[Entry]) -> Result<(), StorageError> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return Ok(());
        };
        if last.index <= self.base_index {
            return Ok(());
        }
        let skip = (self.base_index + 1).saturating_sub(first.index) as usize;
        let Some(first) = entries.get(skip) else { return Ok(()) };
        let keep = (first.index - self.base_index - 1) as usize;
        if keep > self.entries.len() {
            return Err(StorageError::Gap {
                last: self.last_index(),
                at: first.index,
            });
        }
        self.entries.truncate(keep);
        self.entries.extend(entries[skip..].iter().cloned());
        Ok(())
    }

    /// Payload bytes of the entries after `index`, up to and including `last`.
    pub fn payload_size(&self, index: u64, last: u64) -> u64 {
        let position = |index: u64| (index.saturating_sub(self.base_index) as usize).min(self.entries.len());
        let (from, to) = (position(index), position(last));
        let entries = self.entries.range(from..to.max(from));
        entries.map(|entry| entry.data.len() as u64).sum()
    }

    fn snapshot_index(&self) -> u64 {
        self.snapshot.metadata.as_ref().map_or(0, |metadata| metadata.index)
    }
}

impl Storage for MemoryStorage {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        let metadata = self.snapshot.metadata.as_ref();
        let conf_state = metadata
            .and_then(|metadata| metadata.conf_state.clone())
            .unwrap_or_default();
        Ok((self.hard_state, conf_state))
    }

    fn entries(&self, lo: u64, hi: u64, max_size: u64) -> Result<Vec<Entry>, StorageError> {
        if lo <= self.base_index {
            return Err(StorageError::Compacted);
        }
        if hi > self.last_index() + 1 || lo > hi {
            return Err(StorageError::Unavailable);
        }
        let position = |index| (index - self.base_index - 1) as usize;
        Ok(limit_size(self.entries.range(position(lo)..position(hi)), max_size))
    }

    fn term(&self, index: u64) -> Result<u64, StorageError> {
        if index < self.base_index {
            return Err(StorageError::Compacted);
        }
        if index == self.base_index {
            return Ok(self.base_term);
        }
        let entry = self
            .entries
            .get((index - self.base_index - 1) as usize)
            .ok_or(StorageError::Unavailable)?;
        Ok(entry.term)
    }

    fn first_index(&self) -> u64 {
        self.base_index + 1
    }

    fn last_index(&self) -> u64 {
        self.base_index + self.entries.len() as u64
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        let mut snapshot = self.snapshot.clone();
        snapshot
            .metadata
            .get_or_insert_with(SnapshotMetadata::default)
            .conf_state
            .get_or_insert_default();
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(term: u64, index: u64) -> Entry {
        Entry {
            term,
            index,
            ..Entry::default()
        }
    }

    fn storage(entries: &[(u64, u64)]) -> MemoryStorage {
        let mut storage = MemoryStorage::new();
        let (term, index) = entries[0];
        storage.base_index = index;
        storage.base_term = term;
        storage.entries = entries[1..].iter().map(|&(term, index)| entry(term, index)).collect();
        storage
    }

    fn ids(storage: &MemoryStorage) -> Vec<(u64, u64)> {
        let base = (storage.base_term, storage.base_index);
        std::iter::once(base)
            .chain(storage.entries.iter().map(|entry| (entry.term, entry.index)))
            .collect()
    }

    #[test]
    fn knows_terms_from_snapshot_to_last_entry() {
        let storage = storage(&[(3, 3), (4, 4), (5, 5)]);
        assert_eq!(storage.term(2), Err(StorageError::Compacted));
        assert_eq!(storage.term(3), Ok(3));
        assert_eq!(storage.term(5), Ok(5));
        assert_eq!(storage.term(6), Err(StorageError::Unavailable));
    }

    #[test]
    fn rejects_entries_out_of_range() {
        let storage = storage(&[(3, 3), (4, 4), (5, 5)]);
        assert_eq!(storage.entries(3, 5, u64::MAX), Err(StorageError::Compacted));
        assert_eq!(storage.entries(4, 7, u64::MAX), Err(StorageError::Unavailable));
        assert_eq!(storage.entries(4, 6, u64::MAX).unwrap(), [entry(4, 4), entry(5, 5)]);
        assert_eq!(storage.entries(4, 6, 0).unwrap(), [entry(4, 4)]);
    }

    #[test]
    fn append_replaces_tail_skips_compacted_and_rejects_gap() {
        let original = [(3, 3), (4, 4), (5, 5)];
        let appended = |entries: &[Entry]| {
            let mut storage = storage(&original);
            storage.append(entries).map(|()| ids(&storage))
        };
        assert_eq!(appended(&[entry(1, 1), entry(2, 2)]).unwrap(), original);
        assert_eq!(appended(&[entry(3, 3), entry(6, 4)]).unwrap(), [(3, 3), (6, 4)]);
        assert_eq!(
            appended(&[entry(2, 2), entry(3, 3), entry(5, 4)]).unwrap(),
            [(3, 3), (5, 4)]
        );
        assert_eq!(appended(&[entry(5, 6)]).unwrap(), [(3, 3), (4, 4), (5, 5), (5, 6)]);
        assert_eq!(appended(&[entry(5, 7)]), Err(StorageError::Gap { last: 5, at: 7 }));
    }

    #[test]
    fn compaction_keeps_term_of_last_discarded_entry() {
        let mut storage = storage(&[(3, 3), (4, 4), (5, 5)]);
        assert_eq!(storage.compact(3), Err(StorageError::Compacted));
        storage.compact(4).unwrap();
        assert_eq!(ids(&storage), [(4, 4), (5, 5)]);
        assert_eq!(storage.compact(6), Err(StorageError::Unavailable));
    }

    #[test]
    fn rejects_older_snapshot() {
        let snapshot = |index| Snapshot {
            metadata: Some(SnapshotMetadata {
                index,
                term: index,
                conf_state: None,
            }),
            data: Bytes::new(),
        };
        let mut storage = MemoryStorage::new();
        storage.apply_snapshot(snapshot(4)).unwrap();
        assert_eq!(
            storage.apply_snapshot(snapshot(3)),
            Err(StorageError::SnapshotOutOfDate)
        );
        assert_eq!((storage.first_index(), storage.last_index()), (5, 4));
    }
}
