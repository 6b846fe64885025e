//! The storage backend: in-memory tables on top of a bolt file, so that applying an entry never waits for the disk.
//!
//! Invariants:
//! - Writes go to the *active* table. [`Backend::freeze`] makes that table immutable (*frozen*), a [`CommitJob`] writes
//!   it to the file in one bolt transaction on any thread, and [`Backend::finish`] drops it. At most one table is
//!   frozen at a time.
//! - The file always contains a prefix of all writes, ending at a freeze. A consistent index written before each freeze
//!   is therefore committed atomically with its data.
//! - Readers look in the active table, then in the frozen one, then in the file. A [`Snapshot`] is consistent and
//!   immutable; taking one is O(1) and blocks neither writes nor commits.
//! - After a failed commit, nothing may be frozen or committed: the caller must stop the member. A commit without space
//!   has changed nothing and can be repeated.
//! - A caller that stops writing while [`Backend::is_full`] keeps the tables in memory small, however slow the disk is.

mod commit;
mod snapshot;
mod table;

use std::path::Path;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use disk::Disk;
use parking_lot::RwLock;

pub use commit::{CommitJob, CommitResult};
pub use snapshot::{Lookup, Snapshot};

use crate::error::Error;
use crate::schema::Bucket;
use table::Tables;

pub type Pair = (Bytes, Bytes);

/// Backend settings.
#[derive(Debug, Clone)]
pub struct Options {
    pub file: bolt::Options,
    /// Number of writes after which a commit is due (etcd's `--backend-batch-limit`).
    pub batch_ops_max: usize,
    /// Size of written keys and values after which a commit is due. If another commit is still running by then, the
    /// backend is full.
    pub batch_bytes_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            file: bolt::Options::default(),
            batch_ops_max: 10_000,
            batch_bytes_max: 64 << 20,
        }
    }
}

/// Approximate memory of a write besides its key and value.
const WRITE_OVERHEAD_BYTES: usize = 200;

/// What the file stores for a pair besides its key and value.
const ELEMENT_BYTES: u64 = 16;

/// Size of the allocations that small messages share.
const ARENA_BYTES: usize = 8 * 1024;

/// The storage backend. It belongs to the thread that applies entries.
#[derive(Debug)]
pub struct Backend<D: Disk> {
    db: Arc<bolt::Db<D>>,
    reader: Reader<D>,
    options: Options,
    ops: usize,
    bytes: usize,
    /// See [`Backend::written_bytes`], and its value at the last freeze.
    written: u64,
    written_at_freeze: u64,
    committing: bool,
    /// Unused space for [`Backend::put_message`].
    arena: BytesMut,
    /// A hash of the writes since it was last taken; only the simulator enables it.
    writes: Option<u64>,
}

/// Reads the backend from any thread. Cheap to clone.
#[derive(Debug)]
pub struct Reader<D: Disk> {
    db: Arc<bolt::Db<D>>,
    layers: Arc<RwLock<Layers<D>>>,
}

impl<D: Disk> Clone for Reader<D> {
    fn clone(&self) -> Self {
        Reader {
            db: self.db.clone(),
            layers: self.layers.clone(),
        }
    }
}

/// The layers that a reader sees, from newest to oldest.
#[derive(Debug)]
struct Layers<D: Disk> {
    active: Tables,
    frozen: Option<Arc<Tables>>,
    /// The size of the keys and values in each of them.
    active_bytes: usize,
    frozen_bytes: usize,
    file: bolt::ReadTx<D>,
}

/// Converts an error of the file. The variant keeps the cause: corruption, a full disk, or any other failure.
pub fn storage_error(error: bolt::Error) -> Error {
    match &error {
        bolt::Error::NoSpace { .. } => Error::DiskFull(error.to_string()),
        bolt::Error::Io { source, .. } if disk::is_full(source) => Error::StorageFull(error.to_string()),
        bolt::Error::Invalid { .. }
        | bolt::Error::Corrupt { .. }
        | bolt::Error::IsBucket { .. }
        | bolt::Error::NotBucket { .. } => Error::StorageCorrupt(error.to_string()),
        _ => Error::Storage(error.to_string()),
    }
}

impl<D: Disk> Backend<D> {
    /// Opens or creates the file, and creates missing buckets of [`Bucket::REQUIRED`].
    ///
    /// # Errors
    /// [`Error::Storage`] if the file cannot be opened or is locked, [`Error::StorageCorrupt`] if it is not a bolt
    /// file.
    pub fn open(disk: D, path: &Path, options: Options) -> Result<Backend<D>, Error> {
        let db = Arc::new(bolt::Db::open(disk, path, options.file.clone()).map_err(storage_error)?);
        let file = db.read().map_err(storage_error)?;
        let mut missing = Vec::new();
        for bucket in Bucket::REQUIRED {
            if file.bucket(bucket.name()).map_err(storage_error)?.is_none() {
                missing.push(bucket);
            }
        }
        drop(file);

        // Offline tools open files read-only; missing buckets read as empty.
        if !missing.is_empty() && !options.file.read_only {
            let mut tx = db.write().map_err(storage_error)?;
            for bucket in missing {
                tx.create_bucket(bucket.name()).map_err(storage_error)?;
            }
            tx.commit().map_err(storage_error)?;
        }

        let file = db.read().map_err(storage_error)?;
        let layers = Layers {
            active: Tables::default(),
            frozen: None,
            active_bytes: 0,
            frozen_bytes: 0,
            file,
        };
        let reader = Reader {
            db: db.clone(),
            layers: Arc::new(RwLock::new(layers)),
        };
        Ok(Backend {
            db,
            reader,
            options,
            ops: 0,
            bytes: 0,
            written: 0,
            written_at_freeze: 0,
            committing: false,
            arena: BytesMut::new(),
            writes: None,
        })
    }

    /// Adds the checksums that are missing after another program has written the file, which reads all of it. On a
    /// full disk, the first commit does that instead.
    ///
    /// # Errors
    /// [`Error::Storage`], [`Error::StorageCorrupt`].
    pub fn add_checksums(&mut self) -> Result<(), Error> {
        match self.db.add_checksums() {
            Ok(()) => self.refresh(),
            Err(bolt::Error::NoSpace { .. } | bolt::Error::ReadOnly) => Ok(()),
            Err(error) => Err(storage_error(error)),
        }
    }

    /// # Errors
    /// [`Error::StorageCorrupt`] once any thread has found a damaged page.
    pub fn ensure_intact(&self) -> Result<(), Error> {
        self.db.ensure_intact().map_err(storage_error)
    }

    pub fn put(&mut self, bucket: Bucket, key: Bytes, value: Bytes) {
        self.bytes += key.len() + value.len();
        self.written += (key.len() + value.len()) as u64 + ELEMENT_BYTES;
        self.set(bucket, key, Some(value));
    }

    /// Like [`Backend::put`], for frequent writes. They share allocations, because one commit frees them all.
    pub(crate) fn put_message(&mut self, bucket: Bucket, key: &[u8], message: &impl prost::Message) {
        let len = key.len() + message.encoded_len();
        if self.arena.capacity() < len {
            // A multiple, so that messages of one size leave nothing unused.
            self.arena = BytesMut::with_capacity(ARENA_BYTES.next_multiple_of(len));
        }
        self.arena.extend_from_slice(key);
        message.encode_raw(&mut self.arena);
        let mut value = self.arena.split().freeze();
        self.put(bucket, value.split_to(key.len()), value);
    }

    /// Deletes a key. Does nothing if it does not exist.
    pub fn delete(&mut self, bucket: Bucket, key: Bytes) {
        self.bytes += key.len();
        self.set(bucket, key, None);
    }

    fn set(&mut self, bucket: Bucket, key: Bytes, value: Option<Bytes>) {
        self.ops += 1;
        if let Some(hash) = &mut self.writes {
            *hash = mix(*hash, bucket.name());
            *hash = mix(*hash, &key);
            *hash = match &value {
                Some(value) => mix(*hash, value),
                None => hash.rotate_left(7),
            };
        }
        self.reader.with_mut(|layers| {
            layers.active.set(bucket, key, value);
            layers.active_bytes = self.bytes;
        });
    }

    /// Enables or disables hashing of writes.
    pub(crate) fn hash_writes(&mut self, wanted: bool) {
        self.writes = wanted.then_some(0);
    }

    pub(crate) fn without_hashing<R>(&mut self, write: impl FnOnce(&mut Self) -> R) -> R {
        let hash = self.writes.take();
        let result = write(self);
        self.writes = hash;
        result
    }

    /// Returns the hash of the writes since the last call; 0 if disabled.
    pub(crate) fn take_writes_hash(&mut self) -> u64 {
        self.writes.as_mut().map_or(0, std::mem::take)
    }

    /// # Errors
    /// [`Error::Storage`] if the file cannot be read.
    pub fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.reader.get(bucket, key)
    }

    /// Returns up to `limit` pairs in `[from, to)`, in order. Without `to`, the range has no end; `limit` 0 means no
    /// limit.
    ///
    /// # Errors
    /// [`Error::Storage`] if the file cannot be read.
    pub fn scan(&self, bucket: Bucket, from: &[u8], to: Option<&[u8]>, limit: usize) -> Result<Vec<Pair>, Error> {
        self.reader.scan(bucket, from, to, limit)
    }

    /// Returns a reader for other threads.
    pub fn reader(&self) -> Reader<D> {
        self.reader.clone()
    }

    /// Whether enough changes are pending to commit before the regular interval.
    pub fn commit_due(&self) -> bool {
        self.ops >= self.options.batch_ops_max || self.bytes >= self.options.batch_bytes_max
    }

    /// Number of writes since the last freeze.
    pub fn pending_ops(&self) -> usize {
        self.ops
    }

    /// Approximate memory of the writes since the last freeze.
    pub fn pending_bytes(&self) -> usize {
        self.bytes + self.ops * WRITE_OVERHEAD_BYTES
    }

    /// The size of all pairs that were put since the file was opened.
    pub fn written_bytes(&self) -> u64 {
        self.written
    }

    /// The part of [`Backend::written_bytes`] that is in the file. `None` during a commit.
    pub fn committed_bytes(&self) -> Option<u64> {
        (!self.committing).then_some(self.written_at_freeze)
    }

    /// Whether the next commit has reached its size. Unless another one is still running, because the disk is slower
    /// than the writes, it can start now.
    pub fn is_full(&self) -> bool {
        let max = self.options.batch_bytes_max;
        self.bytes >= max || (self.committing && self.pending_bytes() >= max)
    }

    /// Whether a running commit is so slow that half of the next one is waiting already.
    pub fn is_half_full(&self) -> bool {
        self.committing && self.pending_bytes() >= self.options.batch_bytes_max / 2
    }

    /// Whether a table is frozen; the next freeze must then wait for [`Backend::finish`].
    pub fn is_committing(&self) -> bool {
        self.committing
    }

    /// Freezes the active table and returns a job that commits it. `None` if nothing is pending or a commit is running.
    pub fn freeze(&mut self) -> Option<CommitJob<D>> {
        if self.committing || self.ops == 0 {
            return None;
        }
        self.committing = true;
        self.written_at_freeze = self.written;
        self.ops = 0;
        self.bytes = 0;
        let tables = self.reader.with_mut(|layers| {
            let tables = Arc::new(std::mem::take(&mut layers.active));
            layers.frozen = Some(tables.clone());
            layers.frozen_bytes = std::mem::take(&mut layers.active_bytes);
            tables
        });
        Some(CommitJob::new(self.db.clone(), tables))
    }

    /// Drops the frozen table after its commit.
    pub fn finish(&mut self, committed: CommitResult<D>) {
        self.reader.with_mut(|layers| {
            layers.file = committed.into_file();
            layers.frozen = None;
            layers.frozen_bytes = 0;
        });
        self.committing = false;
    }

    /// Commits on the current thread, for opening, closing and tests. A job that runs on another thread must be
    /// finished first.
    ///
    /// # Errors
    /// [`Error::Storage`] if the commit fails (fatal) or another one is running.
    pub fn commit(&mut self) -> Result<(), Error> {
        if self.committing {
            return Err(Error::Storage("another commit is running: finish it first".into()));
        }
        if let Some(job) = self.freeze() {
            let committed = job.run()?;
            self.finish(committed);
        }
        Ok(())
    }

    /// The size up to the highest page ever used, as of the last commit. etcd reports this as the database size.
    pub fn size(&self) -> u64 {
        self.reader.size()
    }

    /// [`Backend::size`] without free pages.
    pub fn size_in_use(&self) -> u64 {
        self.reader.size_in_use()
    }

    /// The bolt file, for online defragmentation ([`bolt::Db::compact_step`]) and copies. It allows one writer at a
    /// time, so other writers belong on the thread that runs [`CommitJob`]s.
    pub fn db(&self) -> &Arc<bolt::Db<D>> {
        &self.db
    }

    /// Updates the view of the file after online defragmentation, so that the moved pages can be freed.
    ///
    /// # Errors
    /// [`Error::Storage`] if the file cannot be read.
    pub fn refresh(&mut self) -> Result<(), Error> {
        if !self.committing {
            let file = self.db.read().map_err(storage_error)?;
            self.reader.with_mut(|layers| layers.file = file);
        }
        Ok(())
    }

    /// A consistent view of the file as of the last commit. Commit first to include everything.
    pub fn snapshot(&self) -> bolt::ReadTx<D> {
        self.reader.with(|layers| layers.file.clone())
    }
}

/// FNV-1a over eight bytes at a time, including the length. Not collision resistant; used only to compare members.
fn mix(hash: u64, bytes: &[u8]) -> u64 {
    let step = |hash: u64, word: u64| (hash ^ word).wrapping_mul(0x0100_0000_01b3).rotate_left(23);
    let mut hash = step(hash ^ 0xcbf2_9ce4_8422_2325, bytes.len() as u64);
    for chunk in bytes.chunks(8) {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        hash = step(hash, u64::from_le_bytes(word));
    }
    hash
}

impl<D: Disk> Reader<D> {
    fn with<R>(&self, read: impl FnOnce(&Layers<D>) -> R) -> R {
        read(&self.layers.read())
    }

    fn with_mut<R>(&self, write: impl FnOnce(&mut Layers<D>) -> R) -> R {
        write(&mut self.layers.write())
    }

    /// Returns a consistent view of one bucket.
    pub fn snapshot(&self, bucket: Bucket) -> Snapshot<D> {
        self.with(|layers| {
            let frozen = layers.frozen.as_ref().map(|tables| tables.of(bucket).clone());
            Snapshot::new(bucket, layers.active.of(bucket).clone(), frozen, layers.file.clone())
        })
    }

    /// # Errors
    /// [`Error::Storage`] if the file cannot be read.
    pub fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Error> {
        // Fast path without a snapshot.
        if let Some(found) = self.with(|layers| layers.active.of(bucket).get(key).cloned()) {
            return Ok(found);
        }
        self.snapshot(bucket).get(key)
    }

    /// See [`Backend::scan`].
    ///
    /// # Errors
    /// [`Error::Storage`] if the file cannot be read.
    pub fn scan(&self, bucket: Bucket, from: &[u8], to: Option<&[u8]>, limit: usize) -> Result<Vec<Pair>, Error> {
        self.snapshot(bucket).scan(from, to, limit)
    }

    pub(crate) fn db(&self) -> &Arc<bolt::Db<D>> {
        &self.db
    }

    /// The size of the keys and values that are not in the file yet.
    pub fn uncommitted_bytes(&self) -> u64 {
        self.with(|layers| layers.active_bytes + layers.frozen_bytes) as u64
    }

    /// See [`Backend::size`].
    pub fn size(&self) -> u64 {
        self.db.size()
    }

    /// See [`Backend::size_in_use`].
    pub fn size_in_use(&self) -> u64 {
        self.db.size_in_use()
    }
}

#[cfg(test)]
mod tests;
