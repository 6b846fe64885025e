//! File system access for a member: the interface, the real one, and one in memory that simulates crashes.
//!
//! Invariants:
//! - Members store all data through [`Disk`] and [`File`], so that a simulator can crash, tear or lose writes between
//!   any two calls.
//! - Nothing is durable until [`File::sync_data`] (contents, length) or [`Disk::sync_dir`] (names) has returned `Ok`.
//! - A failed sync is fatal to the process: the pages may look clean and still be lost. Never retry it.

mod cached;
pub mod crc;
pub mod memory;
mod real;

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::path::Path;

pub use cached::{briefly, without_waiting};
pub use memory::{MemoryDisk, MemoryFile};
pub use real::{RealDisk, RealFile, disable_sync, finished_reads};

/// Cloud volumes count a request of up to this size as one operation.
pub const REQUEST_BYTES: u64 = 256 << 10;

/// The byte ranges that a scan reads from now on, in its order. Each is one request to the device.
pub type Upcoming<'a> = &'a mut dyn Iterator<Item = Range<u64>>;

/// Whether a call failed because the file system or the user's quota is full.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// How [`Disk::open`] treats a missing or existing file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Open {
    /// Read only; the file must exist.
    Read,
    /// Read and write; the file must exist.
    Write,
    /// Read and write; created with mode 0600 if missing.
    WriteOrCreate,
    /// Read and write; created with mode 0600, an error if it exists.
    CreateNew,
}

/// The type of a file lock. The types do not exclude each other, so a file must always use the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockKind {
    /// flock(2), as bbolt locks its file.
    Flock,
    /// An open-file-description lock (`F_OFD_SETLK`), as etcd locks WAL segments.
    OpenFileDescription,
}

/// Decides when a background writer syncs. A device serves its queue in order, so the log waits for everything that one
/// sync of another file submits.
pub trait Pacer: Debug + Send + Sync {
    /// Records a write. Returns whether the file must be synced before the next one.
    fn written(&self, offset: u64, len: u64) -> bool;
    /// Records the end of a sync that has started right after the last write. It may let the writer pause.
    fn synced(&self);
    /// Records the start of a read by the writer. Returns how many requests it may submit at once, if it has to wait.
    fn start_read(&self) -> usize {
        usize::MAX
    }
    /// Records the end of that read. It may let the writer pause.
    fn finish_read(&self) {}
}

/// The file system operations that a member needs. Cheap to clone.
pub trait Disk: Clone + Debug + Send + Sync + 'static {
    type File: File;

    /// Whether syncs are skipped on purpose, so that their success proves nothing.
    fn skips_syncs(&self) -> bool {
        false
    }
    fn open(&self, path: &Path, mode: Open) -> io::Result<Self::File>;
    /// Atomically renames `from` to `to`, replacing it. Durable only after [`Disk::sync_dir`] of the parent.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory and its contents. A missing directory is not an error.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Creates a directory and its missing parents, with mode 0700.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// The names in a directory, sorted.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    fn exists(&self, path: &Path) -> io::Result<bool>;
    /// The space that is left on the file system of a directory.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;
    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// The contents of a small file.
    fn read_file(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path, Open::Read)?;
        let mut content = vec![0; file.len()? as usize];
        file.read_exact_at(&mut content, 0)?;
        Ok(content)
    }
    /// Replaces a small file atomically and durably.
    fn replace_file(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let temporary = path.with_extension("tmp");
        let file = self.open(&temporary, Open::WriteOrCreate)?;
        file.set_len(0)?;
        file.write_all_at(content, 0)?;
        file.sync_data()?;
        self.rename(&temporary, path)?;
        path.parent().map_or(Ok(()), |dir| self.sync_dir(dir))
    }
    /// Closes removed files without waiting until their space is free.
    fn close_removed(&self, files: Vec<Self::File>) {
        drop(files);
    }
}

/// An open file. Methods take `&self`, so that readers and one writer can share it.
pub trait File: Debug + Send + Sync + 'static {
    /// Reads up to `buf.len()` bytes at `offset`, fewer only at the end of the file. Respects [`without_waiting`].
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Like [`File::read_at`], but from the device instead of the system's page cache, as far as the file system
    /// allows.
    fn read_uncached_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.read_at(buf, offset)
    }
    /// Like [`File::read_at`], for a scan. If the read needs the device, the first `upcoming` ranges are loaded into
    /// the page cache with it. Otherwise the iterator is not used, so it may be expensive.
    fn scan_at(&self, buf: &mut [u8], offset: u64, upcoming: Upcoming<'_>) -> io::Result<usize>;
    /// Limits read-ahead to the ranges passed to [`File::scan_at`], as far as the file system allows.
    fn limit_read_ahead(&mut self) {}
    /// Advises the system to drop its cached copy of a range.
    fn evict(&self, _offset: u64, _len: u64) {}
    /// Writes all of `buf` at `offset` and extends the file if necessary.
    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;
    /// Sets the length. Added bytes read as zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Reserves space so that writes below `len` cannot fail for lack of it, and extends the file to at least `len`.
    fn preallocate(&self, len: u64) -> io::Result<()>;
    /// Makes the bytes in `[from, to)` zero and the file `to` bytes long. The range keeps its space if the file system
    /// supports that.
    fn zero(&self, from: u64, to: u64) -> io::Result<()> {
        self.set_len(from)?;
        self.preallocate(to)
    }
    /// Makes contents and length durable (fdatasync).
    fn sync_data(&self) -> io::Result<()>;
    fn len(&self) -> io::Result<u64>;
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Takes an exclusive lock without blocking. `ErrorKind::WouldBlock` if another open file holds it.
    fn try_lock(&self, kind: LockKind) -> io::Result<()>;

    /// Fills `buf` from `offset`. `ErrorKind::UnexpectedEof` if the file is too short.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        match self.read_at(buf, offset)? {
            n if n == buf.len() => Ok(()),
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}
