//! Writes databases in a temporary directory beside the output file, and turns one of them into the snapshot.
//!
//! Invariants: the output file appears complete and durable or not at all, and never replaces another file.

use std::cell::Cell;
use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use bolt::Db;
use bytes::Bytes;
use disk::{Disk, RealDisk};
use proto::etcdserverpb::RangeRequest;
use ring::digest::{self, SHA256};
use state_machine::backend::{self, Pair};
use state_machine::quota::Quota;
use state_machine::schema::Bucket;
use state_machine::{Config, StateMachine};

use super::{Error, Progress, Report, io_error};

/// Size of the keys and values in one transaction.
const BATCH_BYTES: usize = 16 << 20;
/// Approximate memory of a pending write besides its key and value.
const WRITE_OVERHEAD_BYTES: usize = 200;
/// Nothing is inserted between revisions later. With full pages, the copy does not exceed a quota that the original
/// met.
const FILL: f64 = 1.0;

/// The temporary directory, which is removed when this is dropped.
pub(super) struct Workspace {
    output: PathBuf,
    parent: PathBuf,
    dir: PathBuf,
    files: Cell<u32>,
    _lock: fs::File,
}

impl Workspace {
    /// Checks the output path, and removes what an interrupted run has left behind.
    pub fn create(output: &Path, inputs: &[&Path]) -> Result<Workspace, Error> {
        let path = output.to_owned();
        // A path without a file name, such as `..`, is a directory. Even a dangling symlink must not be replaced.
        let Some(name) = output.file_name().filter(|_| output.symlink_metadata().is_err()) else {
            return Err(Error::OutputExists { path });
        };

        let parent = output
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        let parent = parent
            .canonicalize()
            .map_err(io_error("open the output directory", parent))?;
        let mut dir = parent.join(name).into_os_string();
        dir.push(".salvaging");
        let dir = PathBuf::from(dir);

        for input in inputs {
            let input = input.canonicalize().map_err(io_error("open", input))?;
            // The inputs must not change, so nothing may be written inside them.
            if parent.starts_with(&input) {
                return Err(Error::OutputInside { path, dir: input });
            }
            // The temporary directory is emptied below, which must not delete an input or the files at a link's target.
            if input.starts_with(&dir) || dir.is_symlink() {
                return Err(Error::OutputExists { path: dir });
            }
        }

        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&dir)
            .map_err(io_error("create", &dir))?;
        // Without the lock, a second run would remove the files of one that is still in progress.
        let lock = fs::File::open(&dir).map_err(io_error("open", &dir))?;
        if let Err(fs::TryLockError::WouldBlock) = lock.try_lock() {
            return Err(Error::Locked { path: dir });
        }
        for name in RealDisk.list(&dir).map_err(io_error("list", &dir))? {
            RealDisk.remove(&dir.join(name)).map_err(io_error("empty", &dir))?;
        }

        Ok(Workspace {
            output: path,
            parent,
            dir,
            files: Cell::new(0),
            _lock: lock,
        })
    }

    /// An unused path.
    pub fn new_file(&self) -> PathBuf {
        self.dir
            .join(format!("replayed-{}.db", self.files.replace(self.files.get() + 1)))
    }

    /// Frees the space of a database early. If that fails, it is removed with the directory.
    pub fn discard(&self, path: &Path) {
        let _ignored = fs::remove_file(path);
    }

    /// Appends the checksum to a closed database and gives it the output name. Returns its size without the checksum.
    pub fn publish(&self, path: &Path, progress: &Progress) -> Result<u64, Error> {
        let size = append_checksum(path, progress).map_err(io_error("write", path))?;
        // Unlike a rename, a link fails if the name exists. Not all file systems have links.
        if fs::hard_link(path, &self.output).is_err() {
            if self.output.symlink_metadata().is_ok() {
                return Err(Error::OutputExists {
                    path: self.output.clone(),
                });
            }
            fs::rename(path, &self.output).map_err(io_error("create", &self.output))?;
        }
        let synced = RealDisk
            .sync_dir(&self.parent)
            .inspect_err(|_| self.discard(&self.output));
        synced.map_err(io_error("sync", &self.parent))?;
        Ok(size)
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        // The next run removes what is left.
        let _ignored = fs::remove_dir_all(&self.dir);
    }
}

fn append_checksum(path: &Path, progress: &Progress) -> io::Result<u64> {
    let mut file = fs::OpenOptions::new().read(true).write(true).open(path)?;
    let (mut hash, mut size, mut chunk) = (digest::Context::new(&SHA256), 0, vec![0; 1 << 20]);
    loop {
        let read = file.read(&mut chunk)?;
        if read == 0 {
            break;
        }
        hash.update(&chunk[..read]);
        size += read as u64;
        progress.show(format_args!("computing the checksum: {} MiB", size >> 20));
    }
    file.write_all(hash.finish().as_ref())?;
    file.sync_all()?;
    Ok(size)
}

fn file_options() -> bolt::Options {
    bolt::Options {
        growth_bytes: 0,
        ..bolt::Options::default()
    }
}

/// Fills a new database in transactions of limited size.
pub(super) struct DatabaseWriter {
    db: Db<RealDisk>,
    pending: Vec<(Bucket, Pair)>,
    pending_bytes: usize,
}

impl DatabaseWriter {
    pub fn create(path: &Path) -> Result<DatabaseWriter, Error> {
        Ok(DatabaseWriter {
            db: Db::open(RealDisk, path, file_options())?,
            pending: Vec::new(),
            pending_bytes: 0,
        })
    }

    pub fn put(&mut self, bucket: Bucket, key: Bytes, value: Bytes) -> Result<(), Error> {
        self.pending_bytes += key.len() + value.len() + WRITE_OVERHEAD_BYTES;
        // A slice would keep its whole page in memory.
        self.pending
            .push((bucket, (Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value))));
        if self.pending_bytes >= BATCH_BYTES {
            self.commit()?;
        }
        Ok(())
    }

    pub fn put_all(&mut self, bucket: Bucket, pairs: impl IntoIterator<Item = Pair>) -> Result<(), Error> {
        pairs
            .into_iter()
            .try_for_each(|(key, value)| self.put(bucket, key, value))
    }

    pub fn close(mut self) -> Result<(), Error> {
        self.commit()
    }

    fn commit(&mut self) -> Result<(), Error> {
        let mut write = self.db.write()?;
        for bucket in Bucket::REQUIRED {
            write.create_bucket(bucket.name())?;
        }
        write.set_fill_percent(Bucket::Key.name(), FILL)?;
        for (bucket, (key, value)) in self.pending.drain(..) {
            write.put_bytes(bucket.name(), key, value)?;
        }
        self.pending_bytes = 0;
        Ok(write.commit()?)
    }
}

/// Opens or creates a database for a replay. The member's own limits are unknown, so there are none.
pub(super) fn open_machine(path: &Path) -> Result<StateMachine<RealDisk>, Error> {
    let config = Config {
        quota: Quota::Unlimited,
        learners_max: usize::MAX,
        backend: backend::Options {
            file: file_options(),
            batch_bytes_max: BATCH_BYTES,
            ..backend::Options::default()
        },
        ..Config::default()
    };
    Ok(StateMachine::open(RealDisk, path, config).map_err(Box::new)?)
}

/// Commits and closes a database, and adds its figures to the report.
pub(super) fn close_machine(mut machine: StateMachine<RealDisk>, report: &mut Report) -> Result<(), Error> {
    // etcd does not open a database that has neither a configuration nor a storage version.
    machine.set_conf_state(machine.membership().conf_state().unwrap_or_default());
    machine.commit()?;
    let all = RangeRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        count_only: true,
        ..RangeRequest::default()
    };
    report.total_key = machine.reader().range(&all)?.count.unsigned_abs();
    report.revision = machine.store().current_revision();
    report.auth_enabled = machine.auth().is_enabled();
    Ok(())
}
