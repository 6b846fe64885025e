//! The store: index and records, with access for writes, reads and compactions.
//!
//! Invariants:
//! - The store belongs to the thread that applies entries. Other threads read through [`KvReader`]s, which stay valid
//!   after [`Store::restore`].
//! - A write updates the index and stores the record, then the current revision, so that readers of a revision find its
//!   records.
//! - A compaction updates the compacted revision before it deletes records.

mod rebuild;
#[cfg(test)]
mod scan_tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use disk::Disk;
use mutant::Bug;
use parking_lot::{Mutex, MutexGuard, RwLock};
use prost::Message;
use proto::mvccpb::KeyValue;

use self::rebuild::Rebuilt;
use super::compact::Compaction;
use super::counts::Counts;
use super::hash::CompactionHashes;
use super::index::Index;
use super::read::KvReader;
use super::revision::Revision;
use super::watch::{Backlog, WatchHub, Watchers};
use super::write::WriteTxn;
use crate::backend::{Backend, Reader};
use crate::error::Error;
use crate::schema::{Bucket, FINISHED_COMPACT, SCHEDULED_COMPACT};

#[derive(Debug)]
pub struct Store<D: Disk> {
    pub(super) shared: Arc<Shared<D>>,
    /// Accepted compactions that have not finished, oldest first.
    pub(super) compactions: VecDeque<Compaction>,
    /// Whether a [`CompactJob`](super::CompactJob) is running.
    pub(super) compact_job_running: bool,
    pub(super) records_compacted: u64,
    /// Incremented when the store switches to another database.
    pub(super) epoch: u64,
}

/// State shared between the store and its readers.
#[derive(Debug)]
pub(super) struct Shared<D: Disk> {
    state: RwLock<StoreState<D>>,
    pub(super) hashes: Mutex<CompactionHashes>,
    pub(super) counts: Counts,
    /// The records that compactions have read.
    pub(super) records_scanned: AtomicU64,
    /// Lock order: never take this lock while holding `state`.
    pub(super) watchers: Mutex<Watchers>,
    pub(super) backlog: Backlog<D>,
    /// An entry is being applied in several steps.
    pub(super) is_applying: AtomicBool,
    /// Held while watchers catch up, so that only one thread does it.
    pub(super) catching_up: Mutex<()>,
}

/// The state of the store at one revision; readers take a consistent copy.
#[derive(Debug)]
pub(super) struct StoreState<D: Disk> {
    pub(super) index: Index,
    /// The revision of the last transaction.
    pub(super) current: i64,
    /// The revision of the last accepted compaction; -1 if there was none.
    pub(super) compacted: i64,
    pub(super) backend: Reader<D>,
}

/// The lease of each key that has one, to rebuild the lessor's state.
pub type LeasedKeys = BTreeMap<Bytes, i64>;

impl<D: Disk> Shared<D> {
    pub(super) fn with<R>(&self, read: impl FnOnce(&StoreState<D>) -> R) -> R {
        read(&self.state.read())
    }

    pub(super) fn with_mut<R>(&self, write: impl FnOnce(&mut StoreState<D>) -> R) -> R {
        write(&mut self.state.write())
    }

    pub(super) fn watchers(&self) -> MutexGuard<'_, Watchers> {
        self.watchers.lock()
    }
}

impl<D: Disk> Store<D> {
    /// Opens a database. Also returns the keys with leases.
    ///
    /// # Errors
    /// See [`LoadedStore::read`].
    pub fn open(backend: &Backend<D>) -> Result<(Store<D>, LeasedKeys), Error> {
        let loaded = LoadedStore::read(backend)?;
        let current = loaded.state.current;
        let state = RwLock::new(loaded.state);
        let watchers = Mutex::new(Watchers::new(current));
        let shared = Arc::new(Shared {
            state,
            hashes: Mutex::default(),
            counts: Counts::default(),
            records_scanned: AtomicU64::new(0),
            watchers,
            backlog: Backlog::default(),
            is_applying: AtomicBool::new(false),
            catching_up: Mutex::default(),
        });
        Ok((
            Store {
                shared,
                compactions: loaded.compaction.into_iter().collect(),
                compact_job_running: false,
                records_compacted: 0,
                epoch: 0,
            },
            loaded.leased,
        ))
    }

    /// Switches to the database of a snapshot from the leader. Readers and watchers stay valid. Returns the keys with
    /// leases.
    pub fn restore(&mut self, loaded: LoadedStore<D>) -> LeasedKeys {
        let current = loaded.state.current;
        self.shared.backlog.clear();
        self.shared.with_mut(|state| *state = loaded.state);
        self.shared.watchers().restore(current);
        *self.shared.hashes.lock() = CompactionHashes::default();
        self.compactions = loaded.compaction.into_iter().collect();
        self.compact_job_running = false;
        self.epoch += 1;
        loaded.leased
    }

    /// Starts a write transaction. `backend` must be the one that the store was opened with.
    pub fn write<'a>(&'a mut self, backend: &'a mut Backend<D>) -> WriteTxn<'a, D> {
        WriteTxn::new(&self.shared, backend)
    }

    /// See [`KvReader::is_applying_long_entry`].
    pub(crate) fn set_applying(&self, is_applying: bool) {
        self.shared.is_applying.store(is_applying, Ordering::Relaxed);
    }

    /// Returns a reader that can be used from any thread.
    pub fn reader(&self) -> KvReader<D> {
        KvReader::new(self.shared.clone())
    }

    /// Returns the hub for watch streams. [`WriteTxn::end`] notifies it of changes.
    pub fn watch_hub(&self) -> WatchHub<D> {
        WatchHub::new(self.shared.clone())
    }

    /// The revision of the last transaction; 1 in an empty store.
    pub fn current_revision(&self) -> i64 {
        self.shared.with(|state| state.current)
    }

    /// The revision of the last compaction; -1 if there was none.
    pub fn compact_revision(&self) -> i64 {
        self.shared.with(|state| state.compacted)
    }
}

/// The state read from a database: the rebuilt index and an interrupted compaction.
pub struct LoadedStore<D: Disk> {
    state: StoreState<D>,
    leased: LeasedKeys,
    compaction: Option<Compaction>,
}

impl<D: Disk> LoadedStore<D> {
    /// Reads all records. This takes seconds for gigabytes of data.
    ///
    /// # Errors
    /// [`Error::Storage`] if the file cannot be read, [`Error::StorageCorrupt`] if it contains a malformed record.
    pub fn read(backend: &Backend<D>) -> Result<Self, Error> {
        let backend = backend.reader();
        let finished = read_compact_revision(&backend, FINISHED_COMPACT)?;
        let scheduled = read_compact_revision(&backend, SCHEDULED_COMPACT)?;
        let Rebuilt { index, leased, newest } = Rebuilt::read(&backend.snapshot(Bucket::Key))?;

        // Compactions may have removed all records, including the latest, so their revisions are needed to find the
        // current one.
        let mut current = newest.max(finished.unwrap_or(0)).max(scheduled.unwrap_or(0));
        if mutant::planted(Bug::LowerRevisionAfterCompactedTombstone) {
            current = newest;
        }
        if mutant::planted(Bug::LowerRevisionAfterUnfinishedCompaction) {
            current = newest.max(finished.unwrap_or(0));
        }
        let mut compacted = finished.unwrap_or(-1);
        let mut compaction = None;
        if let Some(due) = scheduled
            && due > compacted
        {
            // After a restart, the hash misses the records deleted before, so it cannot be compared with other members.
            compaction = Some(Compaction::new(due, compacted, false));
            compacted = due;
        }
        Ok(LoadedStore {
            state: StoreState {
                index,
                current,
                compacted,
                backend,
            },
            leased,
            compaction,
        })
    }
}

/// Reads the main revision of a compaction from the bucket `meta`.
pub(super) fn read_compact_revision<D: Disk>(backend: &Reader<D>, name: &[u8]) -> Result<Option<i64>, Error> {
    match backend.get(Bucket::Meta, name)? {
        Some(bytes) => Ok(Some(Revision::decode(&bytes)?.0.main)),
        None => Ok(None),
    }
}

#[cfg(test)]
thread_local! {
    /// The records that this thread has read, for the tests of what an operation costs.
    pub(super) static RECORDS_READ: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Decodes a record of the `key` bucket.
pub(super) fn decode_record(revision: Revision, record: Bytes) -> Result<KeyValue, Error> {
    #[cfg(test)]
    RECORDS_READ.set(RECORDS_READ.get() + 1);
    KeyValue::decode(record).map_err(|error| {
        let Revision { main, sub } = revision;
        Error::StorageCorrupt(format!(
            "the record of revision {main}/{sub} is corrupt ({error}): restore the member from a snapshot"
        ))
    })
}
