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
use std::sync::{Arc, OnceLock};

use disk::{Disk, File, LockKind, Open, Pacer};
use mutant::Bug;
use parking_lot::{Mutex, MutexGuard};

use crate::cache::Cache;
use crate::check::Problem;
use crate::compact::Compaction;
use crate::error::Error;
use crate::freelist::{Extent, Freelist};
use crate::link::Link;
use crate::meta::{Meta, NO_FREELIST};
use crate::page::{FREELIST, HEADER, Header, LEAF};
use crate::reachable::PageSet;
use crate::read::ReadTx;
use crate::verify::OnDamage;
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
    /// Beyond this size, items do not share leaves that would extend the file. The file may still exceed it.
    pub size_limit: u64,
    pub on_damage: OnDamage,
    /// Open read-only: the file must exist and is never written.
    pub read_only: bool,
    /// For a file beside a log: splits the writes of a commit over several syncs. The read-ahead is then limited too.
    pub pacer: Option<Arc<dyn Pacer>>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            page_size: 4096,
            cache_bytes: 8 << 20,
            fill_percent: 0.5,
            growth_bytes: 16 << 20,
            size_limit: u64::MAX,
            on_damage: OnDamage::Stop,
            read_only: false,
            pacer: None,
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
    syncs: AtomicU64,
    pub damage: OnceLock<Problem>,
    state: Mutex<State>,
    writer: Mutex<Writer>,
}

/// State published by commits.
#[derive(Debug)]
pub(crate) struct State {
    pub meta: Meta,
    /// Number of open read transactions per snapshot (transaction id).
    pub readers: BTreeMap<u64, usize>,
    /// Number of open [`Stream`](crate::Stream)s.
    pub streams: usize,
    /// Pages below the high-water mark that are not used by the newest snapshot.
    pub unused_pages: u64,
    pub poisoned: Option<String>,
}

/// State protected by the write lock.
#[derive(Debug)]
pub(crate) struct Writer {
    pub freelist: Freelist,
    /// The pages of a freelist that another program has stored. The next commit frees them.
    pub freelist_extent: Option<Extent>,
    /// A compaction in progress.
    pub compaction: Option<Compaction>,
}

impl<D: Disk> Db<D> {
    /// Opens a database, creating it if the file is missing or empty.
    ///
    /// Errors: [`Error::Locked`], [`Error::Invalid`] if neither meta page is valid, [`Error::Corrupt`] if the free
    /// pages cannot be derived from the tree, [`Error::Io`].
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
        let mut file = disk.open(path, mode).map_err(io("open"))?;

        // A member's database has a pacer. Its leaves become scattered, so most pages that the system reads ahead may
        // be evicted before they are needed (decision 0031).
        if options.pacer.is_some() {
            file.limit_read_ahead();
        }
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
        let shared = Arc::new(Shared::<D> {
            page_size: meta.page_size as usize,
            path: path.into(),
            cache: Cache::new(options.cache_bytes),
            file_len: AtomicU64::new(len),
            syncs: AtomicU64::new(0),
            damage: OnceLock::new(),
            state: Mutex::new(State {
                meta,
                readers: BTreeMap::new(),
                streams: 0,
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

        if !shared.options.read_only {
            shared.find_free_pages(&meta)?;
            // A killed process may have left its last meta page unsynced. The next commit reuses pages of the previous
            // tree, which a power cut must not bring back.
            shared.file.sync_data().map_err(io("sync"))?;
        }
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

    /// The number of syncs that commits have finished. It shows the progress of a long commit.
    pub fn syncs(&self) -> u64 {
        self.shared.syncs.load(Ordering::Relaxed)
    }
}

impl<D: Disk> Shared<D> {
    /// Derives the free pages from the tree. A stored freelist has no checksum, so it could name pages in use.
    fn find_free_pages(&self, meta: &Meta) -> Result<(), Error> {
        let mut used = PageSet::reachable(self, meta)?;
        let mut writer = self.writer();
        // bbolt reads the stored list until another meta page is durable.
        if meta.freelist != NO_FREELIST
            && let Ok((run, _)) = self.stored_freelist(meta)
            && !(run.start..run.end()).any(|id| used.contains(id))
        {
            used.insert(run);
            writer.freelist_extent = Some(run);
        }
        writer.freelist = Freelist::new(used.complement(meta));
        self.state().unused_pages = writer.freelist.free().pages();
        Ok(())
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn writer(&self) -> MutexGuard<'_, Writer> {
        // A write transaction returns its pages when it is dropped during a panic.
        self.writer.lock()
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

    /// Records a write. Returns whether the pacer requires a sync before the next one.
    pub fn pace(&self, offset: u64, len: usize) -> bool {
        let pacer = self.options.pacer.as_ref();
        pacer.is_some_and(|pacer| pacer.written(offset, len as u64))
    }

    /// Syncs the file, and poisons the database if that fails.
    pub fn sync(&self, verb: &'static str) -> Result<(), Error> {
        self.file.sync_data().map_err(|source| self.poison(verb, source))?;
        self.syncs.fetch_add(1, Ordering::Relaxed);
        if let Some(pacer) = &self.options.pacer {
            pacer.synced();
        }
        Ok(())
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
        let (root, freelist, high_water) = (Link::unverified(3), 2, 4);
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
        // The smallest page size is enough for all fields of a meta page.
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
            // Page sizes are powers of two from 512 to 65536. The second page starts at an offset equal to its size.
            for shift in 9..=16 {
                second = match second {
                    Ok(meta) => Ok(meta),
                    Err(_) => read(1 << shift)?.and_then(|meta| {
                        if meta.page_size == 1 << shift {
                            Ok(meta)
                        } else {
                            Err(format!("page size {} at byte {}", meta.page_size, 1 << shift))
                        }
                    }),
                };
            }
            second
        }
    };

    match (first, second) {
        // A file's page size never changes, so a second meta page with another size is invalid.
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
