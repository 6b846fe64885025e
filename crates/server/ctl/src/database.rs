//! Opens, hashes and defragments the database of a stopped member.

use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use bolt::{Db, Options};
use disk::{Disk, RealDisk};
use serde::Serialize;
use state_machine::backend::{self, Backend};
use state_machine::mvcc::Store;

use crate::snapshot::FileError;
use crate::snapshot::verify;

/// Interval between attempts to lock the file.
const LOCK_RETRY: Duration = Duration::from_millis(50);

/// The memory of one transaction while defragmenting.
const REWRITE_BATCH_BYTES: usize = 8 << 20;
/// The memory that a transaction needs for each pair, besides its key and value.
const PAIR_BYTES: usize = 400;
/// A defragmentation passes over both files in key order, so it needs only a few branches again.
const REWRITE_CACHE_BYTES: usize = 256 << 10;

/// etcd's fill percentage for sequential keys; defragmentation writes all keys in order.
const REWRITE_FILL: f64 = 0.9;

/// Why a database cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Bolt(#[from] bolt::Error),
    #[error("{}: {error}", path.display())]
    Contents { path: PathBuf, error: state_machine::Error },
    #[error(transparent)]
    File(#[from] FileError),
    /// The structure of the file is corrupt.
    #[error(
        "snapshot file integrity check failed. {} errors found.\n{}\n{} is damaged: use another copy of it",
        problems.len(),
        problems.join("\n"),
        path.display()
    )]
    Corrupt { path: PathBuf, problems: Vec<String> },
    /// etcd does not create nested buckets.
    #[error("{}: bucket {bucket:?} contains other buckets: this is not an etcd database", path.display())]
    NestedBucket { path: PathBuf, bucket: String },
    #[error("{doing} {}: {source}", path.display())]
    Io {
        doing: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

/// The hash of all keys up to a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HashKv {
    /// CRC-32C, computed like etcd's.
    pub hash: u32,
    pub hash_revision: i64,
    /// The compaction from which the hash starts; -1 if there was none.
    pub compact_revision: i64,
}

pub(crate) fn io_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::Io {
        doing,
        path: path.to_owned(),
        source,
    }
}

/// Opens an existing database and waits for its lock, without a limit if `timeout` is `None`.
///
/// # Errors
/// [`Error::Io`] if the file does not exist, and the errors of [`bolt::Db::open`].
pub fn open(path: &Path, options: &Options, timeout: Option<Duration>) -> Result<Db<RealDisk>, Error> {
    std::fs::metadata(path).map_err(io_error("open", path))?;
    let started = Instant::now();
    loop {
        match Db::open(RealDisk, path, options.clone()) {
            Err(bolt::Error::Locked { .. }) if timeout.is_none_or(|timeout| started.elapsed() < timeout) => {
                thread::sleep(LOCK_RETRY);
            }
            result => return Ok(result?),
        }
    }
}

/// Options for read-only access.
pub fn read_only() -> Options {
    Options {
        read_only: true,
        ..Options::default()
    }
}

/// Computes the hash of all keys at a revision (0 means the latest) in a database, a snapshot or a data directory.
///
/// # Errors
/// [`Error::File`] if a snapshot is truncated or modified, [`Error::Contents`] if the revision does not exist.
pub fn hash_kv(path: &Path, revision: i64, timeout: Option<Duration>) -> Result<HashKv, Error> {
    let path = if path.is_dir() {
        database_of(path)
    } else {
        path.to_owned()
    };
    verify(&path)?;
    // Wait for the lock here, because the backend does not wait.
    drop(open(&path, &read_only(), timeout)?);
    let options = backend::Options {
        file: read_only(),
        ..backend::Options::default()
    };
    let contents = |error| Error::Contents {
        path: path.clone(),
        error,
    };
    let backend = Backend::open(RealDisk, &path, options).map_err(contents)?;
    let (store, _leases) = Store::open(&backend).map_err(contents)?;
    let (hash, _) = store.reader().hash_kv(revision).map_err(contents)?;
    Ok(HashKv {
        hash: hash.hash,
        hash_revision: hash.revision,
        compact_revision: hash.compact_revision,
    })
}

/// The path of the database in a data directory.
pub fn database_of(data_dir: &Path) -> PathBuf {
    data_dir.join("member").join("snap").join("db")
}

/// Rewrites the database in a data directory without free pages. The new file replaces the old one once it is durable.
///
/// # Errors
/// If the member is still running after `timeout`, the file is corrupt, or there is no space for a second file.
pub fn defragment(data_dir: &Path, timeout: Option<Duration>) -> Result<(), Error> {
    let path = database_of(data_dir);
    let options = Options {
        cache_bytes: REWRITE_CACHE_BYTES,
        ..Options::default()
    };
    let old = open(&path, &options, timeout)?;
    let new_path = path.with_file_name("db.tmp.defrag");
    let result = rewrite(&old, &path, &new_path);
    if result.is_err() {
        // Report the original error, even if the incomplete file cannot be removed.
        let _unused = RealDisk.remove(&new_path);
    }
    result
}

/// Copies `old` to the temporary file `new_path`, and renames that to `path`.
fn rewrite(old: &Db<RealDisk>, path: &Path, new_path: &Path) -> Result<(), Error> {
    // A run that was killed before the rename has left its copy, whose keys must not end up in this one.
    if RealDisk.exists(new_path).map_err(io_error("look for", new_path))? {
        RealDisk.remove(new_path).map_err(io_error("remove", new_path))?;
    }
    let options = Options {
        // Space reserved for later commits would make the defragmented file larger.
        growth_bytes: 0,
        page_size: old.page_size(),
        cache_bytes: REWRITE_CACHE_BYTES,
        ..Options::default()
    };
    let new = Db::open(RealDisk, new_path, options)?;

    let read = old.read()?;
    for name in read.buckets()? {
        let Some(bucket) = read.bucket(&name)? else { continue };
        // Only keys and values are copied, so a nested bucket would be lost. etcd does not create any.
        if !bucket.buckets()?.is_empty() {
            let bucket = String::from_utf8_lossy(&name).into_owned();
            return Err(Error::NestedBucket {
                path: path.to_owned(),
                bucket,
            });
        }

        let start_batch = || {
            let mut write = new.write()?;
            write.create_bucket(&name)?;
            write.set_fill_percent(&name, REWRITE_FILL)?;
            Ok::<_, Error>(write)
        };
        let mut write = start_batch()?;
        let mut bytes = 0;
        let mut cursor = bucket.cursor();
        let mut pair = cursor.first()?;
        while let Some((key, value)) = pair {
            bytes += PAIR_BYTES + key.len() + value.len();
            write.put_bytes(&name, key, value)?;
            if bytes >= REWRITE_BATCH_BYTES {
                write.commit()?;
                write = start_batch()?;
                bytes = 0;
            }
            pair = cursor.next()?;
        }
        write.commit()?;
    }

    drop(new);
    RealDisk.rename(new_path, path).map_err(io_error("rename", new_path))?;
    let dir = path.parent().unwrap_or(path);
    RealDisk.sync_dir(dir).map_err(io_error("sync", dir))
}
