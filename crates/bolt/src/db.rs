//! An open database: one file, one writer at a time, any number of readers.
//!
//! Invariants:
//! - `State` changes only when a commit is durable. A reader registers while holding the lock under which it reads the
//!   meta page, so pages that it can reach are not reused before it is closed.
//! - After a failed sync, or a failed write of a meta page, nothing is written any more (`State::poisoned`).
//! - `file_len` never exceeds the length of the file.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use disk::{Disk, File, LockKind, Open};
use mutant::Bug;

use crate::cache::Cache;
use crate::compact::Compaction;
use crate::error::Error;
use crate::freelist::{self, Extent, Extents, Freelist};
use crate::meta::{Meta, NO_FREELIST};
use crate::page::{FREELIST, HEADER, Header, Kind, LEAF, Page};
use crate::read::{PageSet, ReadTx};
use crate::write::WriteTx;

/// Options for opening a database.
#[derive(Debug, Clone)]
pub struct Options {
    /// Page size of a new file: a power of two from 512 to 65536. Existing files keep their page size.
    pub page_size: usize,
    /// Size of the page cache.
    pub cache_bytes: usize,
    /// Fill percentage of pages after a split, from 0.1 to 1.0, unless set per bucket.
    pub fill_percent: f64,
    /// The file is extended by this many additional bytes, so that it need not grow with each commit.
    pub growth_bytes: u64,
    /// The freelist is stored with each commit if it needs at most this many pages. A longer one is only stored by
    /// [`Db::close`]. If none is stored, opening the database scans the tree.
    pub max_freelist_pages: u64,
    /// Open read-only: the file must exist and is never written.
    pub read_only: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            page_size: 4096,
            cache_bytes: 8 << 20,
            fill_percent: 0.5,
            growth_bytes: 16 << 20,
            max_freelist_pages: 64,
            read_only: false,
        }
    }
}

/// An open database. The file remains locked (flock) until the `Db` and all transactions are dropped.
#[derive(Debug)]
pub struct Db<D: Disk> {
    pub(crate) shared: Arc<Shared<D>>,
}

/// State shared between the `Db` and its transactions.
#[derive(Debug)]
pub(crate) struct Shared<D: Disk> {
    pub file: D::File,
    pub path: PathBuf,
    pub options: Options,
    pub page_size: usize,
    pub cache: Cache,
    pub file_len: AtomicU64,
    state: Mutex<State>,
    writer: Mutex<Writer>,
}

/// State published by commits.
#[derive(Debug)]
pub(crate) struct State {
    pub meta: Meta,
    /// Number of open read transactions per snapshot (transaction id).
    pub readers: BTreeMap<u64, usize>,
    /// Pages below the high-water mark that are not used by the newest snapshot.
    pub unused_pages: u64,
    pub poisoned: Option<String>,
}

/// State protected by the write lock.
#[derive(Debug)]
pub(crate) struct Writer {
    pub freelist: Freelist,
    /// The pages of the stored freelist.
    pub freelist_extent: Option<Extent>,
    /// A compaction in progress.
    pub compaction: Option<Compaction>,
}

impl<D: Disk> Db<D> {
    /// Opens a database, creating it if the file is missing or empty.
    ///
    /// Errors: [`Error::Locked`], [`Error::Invalid`] if neither meta page is valid, [`Error::Corrupt`] if the freelist
    /// must be rebuilt and the tree is corrupt, [`Error::Io`].
    pub fn open(disk: D, path: &Path, options: Options) -> Result<Db<D>, Error> {
        let io = |verb| {
            move |source| Error::Io {
                verb,
                path: path.into(),
                source,
            }
        };
        let mode = if options.read_only {
            Open::Read
        } else {
            Open::WriteOrCreate
        };
        let file = disk.open(path, mode).map_err(io("open"))?;
        file.try_lock(LockKind::Flock).map_err(|source| match source.kind() {
            io::ErrorKind::WouldBlock => Error::Locked { path: path.into() },
            _ => Error::Io {
                verb: "lock",
                path: path.into(),
                source,
            },
        })?;
        let mut len = file.len().map_err(io("get the length of"))?;
        if !options.read_only && is_uninitialized(&file, len, path, options.page_size)? {
            initialize(&file, path, options.page_size)?;
            if let Some(parent) = path.parent() {
                disk.sync_dir(parent).map_err(io("sync the directory of"))?;
            }
            len = file.len().map_err(io("get the length of"))?;
        }
        let mut meta = newest_meta(&file, path, options.page_size)?;
        // The high-water mark can be too high if this is the older meta page and the file was truncated, or if it is
        // corrupt. No tree uses pages beyond the end of the file.
        meta.high_water = meta.high_water.min(len / u64::from(meta.page_size));
        let shared = Arc::new(Shared {
            page_size: meta.page_size as usize,
            path: path.into(),
            cache: Cache::new(options.cache_bytes),
            file_len: AtomicU64::new(len),
            state: Mutex::new(State {
                meta,
                readers: BTreeMap::new(),
                unused_pages: 0,
                poisoned: None,
            }),
            writer: Mutex::new(Writer {
                freelist: Freelist::default(),
                freelist_extent: None,
                compaction: None,
            }),
            options,
            file,
        });
        // A corrupt freelist is not a problem, because it can be rebuilt from the tree.
        let stored = if meta.freelist == NO_FREELIST {
            None
        } else {
            shared.stored_freelist(&meta).ok()
        };
        let (run, free) = match stored {
            Some((run, free)) => (Some(run), free),
            None if shared.options.read_only => (None, Extents::default()),
            None => (None, PageSet::reachable(&shared, &meta)?.complement(&meta)),
        };
        shared.state().unused_pages = free.pages();
        *shared.writer() = Writer {
            freelist: Freelist::new(free),
            freelist_extent: run,
            compaction: None,
        };
        Ok(Db { shared })
    }

    /// A consistent snapshot of the committed data. Its pages are not modified until it and its clones are dropped.
    pub fn read(&self) -> Result<ReadTx<D>, Error> {
        Ok(ReadTx::begin(&self.shared))
    }

    /// Number of open read transactions.
    pub fn open_reads(&self) -> usize {
        self.shared.state().readers.values().sum()
    }

    /// Starts a write transaction, waiting for the current one to finish. Dropping it rolls it back.
    pub fn write(&self) -> Result<WriteTx<'_, D>, Error> {
        WriteTx::begin(&self.shared)
    }

    /// Size of the database: high-water mark times page size, as reported by etcd.
    pub fn size(&self) -> u64 {
        self.shared.state().meta.high_water * self.shared.page_size as u64
    }

    /// Size of the pages used by the newest snapshot.
    pub fn size_in_use(&self) -> u64 {
        let state = self.shared.state();
        (state.meta.high_water.saturating_sub(state.unused_pages)) * self.shared.page_size as u64
    }

    pub fn page_size(&self) -> usize {
        self.shared.page_size
    }

    /// Stores the freelist if the last commit did not, so that the next [`Db::open`] is fast. This is optional, and the
    /// database remains usable.
    pub fn close(&self) -> Result<(), Error> {
        if self.shared.options.read_only || self.shared.state().meta.freelist != NO_FREELIST {
            return Ok(());
        }
        let mut tx = self.write()?;
        tx.store_freelist();
        tx.commit()
    }
}

impl<D: Disk> Shared<D> {
    pub fn state(&self) -> MutexGuard<'_, State> {
        // Every change of the state is a single step, so a panic cannot leave it inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn writer(&self) -> MutexGuard<'_, Writer> {
        // A write transaction returns its pages when it is dropped during a panic.
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn io(&self, verb: &'static str) -> impl Fn(io::Error) -> Error + '_ {
        move |source| Error::Io {
            verb,
            path: self.path.clone(),
            source,
        }
    }

    pub fn offset(&self, id: u64) -> u64 {
        id * self.page_size as u64
    }

    /// Returns the tree page `id` of a database with `high_water` pages.
    pub fn page(&self, id: u64, high_water: u64) -> Result<Page, Error> {
        self.page_of_span(id, high_water, 1)
    }

    /// Like [`Shared::page`], with a single read if the page has the expected number of pages.
    pub fn page_of_span(&self, id: u64, high_water: u64, span: u64) -> Result<Page, Error> {
        if let Some(page) = self.cache.get(id) {
            return Ok(page);
        }
        let page = Page::parse(id, Bytes::from(self.run(id, high_water, span)?.1))?;
        // A few large values would evict all branches, and they are in the page cache of the system.
        if page.kind == Kind::Branch || page.overflow == 0 {
            self.cache.insert(page.clone());
        }
        Ok(page)
    }

    /// Reads page `id` and its overflow pages. The first read takes `span` pages.
    fn run(&self, id: u64, high_water: u64, span: u64) -> Result<(Header, Vec<u8>), Error> {
        if !(2..high_water).contains(&id) {
            return Err(Error::corrupt(
                id,
                format!("the page is outside the database of {high_water} pages"),
            ));
        }
        let file_pages = self.file_len.load(Ordering::Relaxed) / self.page_size as u64;
        let span = span.min(high_water.min(file_pages).saturating_sub(id)).max(1);
        let mut data = self.read_pages(id, span)?;
        let header = Header::read(&data);
        let end = id + 1 + u64::from(header.overflow);
        // Check the length before allocating memory: a corrupt count can mean 16 TiB.
        if header.overflow > 0 && (header.id != id || end > high_water.min(file_pages)) {
            let reason = format!(
                "invalid number of overflow pages: {} in a database of {high_water} pages",
                header.overflow
            );
            return Err(Error::corrupt(id, reason));
        }
        let read = data.len();
        data.resize((header.overflow as usize + 1) * self.page_size, 0);
        match data.get_mut(read..) {
            Some(rest) => self.fill(id, rest, self.offset(id + span))?,
            None => data.shrink_to_fit(),
        }
        Ok((header, data))
    }

    /// Reads `count` pages starting at `id`.
    pub fn read_pages(&self, id: u64, count: u64) -> Result<Vec<u8>, Error> {
        let mut data = vec![0; count as usize * self.page_size];
        self.fill(id, &mut data, self.offset(id))?;
        Ok(data)
    }

    fn fill(&self, id: u64, buf: &mut [u8], offset: u64) -> Result<(), Error> {
        self.file
            .read_exact_at(buf, offset)
            .map_err(|source| match source.kind() {
                io::ErrorKind::UnexpectedEof => Error::corrupt(id, "the page is beyond the end of the file"),
                _ => Error::Io {
                    verb: "read",
                    path: self.path.clone(),
                    source,
                },
            })
    }

    /// The stored freelist of a snapshot, and the pages that contain it.
    pub fn stored_freelist(&self, meta: &Meta) -> Result<(Extent, Extents), Error> {
        let (header, data) = self.run(meta.freelist, meta.high_water, 1)?;
        let run = Extent {
            start: meta.freelist,
            len: u64::from(header.overflow) + 1,
        };
        let free = freelist::decode(meta.freelist, &data, meta.high_water)?;
        if free.overlap(run).is_some() {
            return Err(Error::corrupt(run.start, "the freelist contains its own pages"));
        }
        Ok((run, free))
    }

    /// Prevents all further writes after a disk failure.
    pub fn poison(&self, verb: &'static str, source: io::Error) -> Error {
        let error = self.io(verb)(source);
        self.state().poisoned = Some(error.to_string());
        error
    }
}

/// The contents of an empty database: two meta pages, an empty freelist and an empty root leaf.
fn empty_database(page_size: usize) -> Vec<u8> {
    let mut data = Vec::with_capacity(4 * page_size);
    for id in 0..2 {
        let (root, freelist, high_water) = (3, 2, 4);
        let meta = Meta {
            page_size: page_size as u32,
            flags: 0,
            root,
            sequence: 0,
            freelist,
            high_water,
            txid: id,
        };
        data.extend(meta.encode(id, page_size));
    }
    for (id, flags) in [(2, FREELIST), (3, LEAF)] {
        let mut page = vec![0; page_size];
        Header {
            id,
            flags,
            count: 0,
            overflow: 0,
        }
        .write(&mut page[..HEADER]);
        data.extend(page);
    }
    data
}

fn initialize<F: File>(file: &F, path: &Path, page_size: usize) -> Result<(), Error> {
    if !page_size.is_power_of_two() || !(512..=1 << 16).contains(&page_size) {
        let reason = format!("page size {page_size} is not a power of two from 512 to 65536");
        return Err(Error::Invalid {
            path: path.into(),
            reason,
        });
    }
    let io = |verb| {
        move |source| Error::Io {
            verb,
            path: path.into(),
            source,
        }
    };
    file.write_all_at(&empty_database(page_size), 0).map_err(io("write"))?;
    file.sync_data().map_err(io("sync"))
}

/// Whether the file is empty or [`initialize`] was interrupted by a crash. In the latter case it is not longer than an
/// empty database, each byte is either zero or that of an empty database, and some are missing. A commit would have
/// changed a meta page.
fn is_uninitialized<F: File>(file: &F, len: u64, path: &Path, page_size: usize) -> Result<bool, Error> {
    if len == 0 {
        return Ok(true);
    }
    let empty = empty_database(page_size);
    if len > empty.len() as u64 {
        return Ok(false);
    }
    let mut data = vec![0; len as usize];
    file.read_exact_at(&mut data, 0).map_err(|source| Error::Io {
        verb: "read",
        path: path.into(),
        source,
    })?;
    let matches = |(byte, expected): (&u8, &u8)| *byte == 0 || byte == expected;
    Ok(data != empty && data.iter().zip(&empty).all(matches))
}

/// Returns the newest valid meta page.
fn newest_meta<F: File>(file: &F, path: &Path, page_size: usize) -> Result<Meta, Error> {
    let read = |offset: u64| {
        let mut data = vec![0; 512];
        let n = file.read_at(&mut data, offset).map_err(|source| Error::Io {
            verb: "read",
            path: path.into(),
            source,
        })?;
        data.truncate(n);
        Ok(Meta::read(&data))
    };
    let first = read(0)?;
    let second = match first {
        Ok(meta) => read(u64::from(meta.page_size))?,
        // If the first page is corrupt, the page size is unknown, so try all possible positions of the second.
        Err(_) => {
            let mut second = read(page_size as u64)?;
            for shift in 9..=16 {
                second = match second {
                    Ok(meta) => Ok(meta),
                    Err(_) => read(1 << shift)?.and_then(|meta| match meta.page_size == 1 << shift {
                        true => Ok(meta),
                        false => Err(format!("page size {} at byte {}", meta.page_size, 1 << shift)),
                    }),
                };
            }
            second
        }
    };
    match (first, second) {
        (Ok(first), Ok(second)) if second.txid > first.txid && second.page_size == first.page_size => Ok(second),
        (Ok(first), _) => Ok(first),
        (Err(_), Ok(second)) if !mutant::planted(Bug::RequireFirstMetaPage) => Ok(second),
        (Err(first), Ok(_)) => Err(Error::Invalid {
            path: path.into(),
            reason: first,
        }),
        (Err(first), Err(second)) => Err(Error::Invalid {
            path: path.into(),
            reason: format!("meta page 0: {first}; meta page 1: {second}"),
        }),
    }
}

#[cfg(test)]
mod tests {
    use disk::MemoryDisk;

    use super::*;

    /// A crash while creating a database can leave any of its sectors, and the file can have any length. Even a valid
    /// meta page does not mean that the rest exists.
    #[test]
    fn recreates_partially_created_database() {
        let complete = empty_database(4096);
        let sectors = complete.len() / 512;
        for length in 1..=sectors {
            for missing in (0..sectors).map(Some).chain([None]) {
                let mut data = complete[..length * 512].to_vec();
                if let Some(sector) = missing.filter(|sector| *sector < length) {
                    data[sector * 512..(sector + 1) * 512].fill(0);
                }
                let disk = MemoryDisk::new(1);
                let path = Path::new("/db");
                let file = disk.open(path, Open::CreateNew).unwrap();
                file.write_all_at(&data, 0).unwrap();
                drop(file);
                let db = Db::open(disk.clone(), path, Options::default()).unwrap();
                let mut tx = db.write().unwrap();
                tx.create_bucket(b"bucket").unwrap();
                tx.commit().unwrap();
                drop(db);
                let db = Db::open(disk, path, Options::default()).unwrap();
                let tx = db.read().unwrap();
                assert!(
                    tx.bucket(b"bucket").unwrap().is_some(),
                    "{length} sectors without {missing:?}"
                );
            }
        }
    }
}
