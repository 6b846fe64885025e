//! Builds a commit: allocates, frees and writes pages.
//!
//! Invariants:
//! - An unfinished `CommitBuilder` returns its allocated pages when dropped. Live pages are never modified, because
//!   only free pages and pages beyond the high-water mark are written.
//! - Write order: data pages, sync, meta page, sync. An error before the first sync rolls back cleanly; any later error
//!   poisons the database.
//! - Every page is parsed before it is written, so that neither a bug here nor corrupt input can produce an invalid
//!   page.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use disk::{Disk, File};
use mutant::Bug;

use crate::db::{Shared, Writer};
use crate::error::Error;
use crate::freelist::{self, Extent};
use crate::meta::{Meta, NO_FREELIST};
use crate::node::Node;
use crate::page::{Kind, Page};

/// Adjacent pages are combined into writes of about this size.
const MAX_WRITE_BYTES: usize = 128 << 10;

/// A commit that is being built.
#[derive(Debug)]
pub(crate) struct CommitBuilder<'a, D: Disk> {
    pub shared: &'a Shared<D>,
    pub writer: &'a mut Writer,
    /// The snapshot that the commit is based on.
    pub base: Meta,
    high_water: u64,
    allocated: Vec<Extent>,
    freed: Vec<Extent>,
    /// The contents of the allocated pages, by their first id.
    images: BTreeMap<u64, Image>,
    /// Whether to allocate the lowest suitable pages, even if finding them is slow.
    pub lowest: bool,
    finished: bool,
}

#[derive(Debug)]
enum Image {
    /// Encoded only when it is written, so that its values are copied once.
    Node {
        node: Node,
        pages: u64,
    },
    Freelist(Vec<u8>),
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CommitOptions {
    /// Commit even if nothing has changed.
    pub force: bool,
    /// Store the freelist regardless of its length.
    pub store_freelist: bool,
}

impl<D: Disk> Drop for CommitBuilder<'_, D> {
    fn drop(&mut self) {
        if !self.finished {
            for extent in &self.allocated {
                let end = extent.end().min(self.base.high_water);
                if extent.start < end {
                    self.writer.freelist.deallocate(Extent {
                        start: extent.start,
                        len: end - extent.start,
                    });
                }
            }
        }
    }
}

impl<'a, D: Disk> CommitBuilder<'a, D> {
    pub fn new(shared: &'a Shared<D>, writer: &'a mut Writer, base: Meta) -> CommitBuilder<'a, D> {
        CommitBuilder {
            shared,
            writer,
            base,
            high_water: base.high_water,
            allocated: Vec::new(),
            freed: Vec::new(),
            images: BTreeMap::new(),
            lowest: false,
            finished: false,
        }
    }

    /// Returns a page of the base snapshot.
    pub fn page(&self, id: u64) -> Result<Page, Error> {
        self.shared.page(id, self.base.high_water)
    }

    /// Frees a page of the base snapshot and its overflow pages.
    pub fn free(&mut self, page: &Page) {
        self.freed.push(Extent {
            start: page.id,
            len: page.span(),
        });
    }

    fn allocate(&mut self, pages: u64) -> Extent {
        let found = match self.lowest {
            true => self.writer.freelist.allocate_below(pages, u64::MAX),
            false => self.writer.freelist.allocate(pages),
        };
        let extent = found.unwrap_or_else(|| {
            let start = self.high_water;
            self.high_water += pages;
            Extent { start, len: pages }
        });
        self.allocated.push(extent);
        extent
    }

    /// Writes a node to new pages and returns the id of the first one.
    pub fn write(&mut self, node: Node) -> Result<u64, Error> {
        let pages = node.size().div_ceil(self.shared.page_size) as u64;
        if node.len() >= 0xFFFF || pages > u64::from(u32::MAX) {
            return Err(Error::corrupt(
                0,
                format!("cannot store a node with {} items in {pages} pages", node.len()),
            ));
        }
        let extent = self.allocate(pages);
        self.images.insert(extent.start, Image::Node { node, pages });
        Ok(extent.start)
    }

    /// Makes the commit durable and visible. `root` is the root page of the root bucket.
    pub fn finish(mut self, root: u64, options: CommitOptions) -> Result<(), Error> {
        if self.images.is_empty() && self.freed.is_empty() && !options.force && !options.store_freelist {
            return Ok(());
        }
        if let Some(extent) = self.writer.freelist_extent {
            self.freed.push(extent);
        }
        self.check_double_frees()?;
        let (high_water, trimmed) = self.writer.freelist.trim(self.high_water);
        self.high_water = high_water;
        self.allocated.extend(trimmed);
        let freelist_extent = self.store_freelist(options.store_freelist)?;
        let meta = Meta {
            root,
            freelist: freelist_extent.map_or(NO_FREELIST, |extent| extent.start),
            high_water: self.high_water,
            txid: self.base.txid + 1,
            ..self.base
        };
        self.grow()?;
        let branches = self.write_images()?;
        let shared = self.shared;
        if !mutant::planted(Bug::WriteMetaBeforePageSync) {
            shared
                .file
                .sync_data()
                .map_err(|source| shared.poison("sync", source))?;
        }
        let slot = if mutant::planted(Bug::WriteBothMetasToOneSlot) {
            0
        } else {
            meta.slot()
        };
        let page = meta.encode(slot, shared.page_size);
        shared
            .file
            .write_all_at(&page, shared.offset(slot))
            .map_err(|source| shared.poison("write the meta page of", source))?;
        if !mutant::planted(Bug::SkipMetaSync) {
            shared
                .file
                .sync_data()
                .map_err(|source| shared.poison("sync the meta page of", source))?;
        }
        self.publish(meta, freelist_extent, branches);
        Ok(())
    }

    fn publish(mut self, meta: Meta, freelist_extent: Option<Extent>, branches: Vec<Page>) {
        // Most leaves are not read again soon, and until then they are in the page cache of the system.
        self.images.keys().for_each(|id| self.shared.cache.remove(*id));
        branches.into_iter().for_each(|page| self.shared.cache.insert(page));
        self.finished = true;
        let mut state = self.shared.state();
        let readers = !state.readers.is_empty();
        self.writer
            .freelist
            .record_commit(meta.txid, &self.allocated, &self.freed, readers);
        self.writer.freelist_extent = freelist_extent;
        state.meta = meta;
        state.unused_pages = self.writer.freelist.free().pages() + self.writer.freelist.pending_pages();
    }

    /// Pages that are freed twice, or freed while already free, have several references: the tree is corrupt.
    fn check_double_frees(&self) -> Result<(), Error> {
        let mut all: Vec<Extent> = self.freed.iter().chain(&self.allocated).copied().collect();
        all.sort_unstable();
        for pair in all.windows(2) {
            if pair[0].end() > pair[1].start {
                return Err(Error::corrupt(pair[1].start, "the page has several references"));
            }
        }
        match self
            .freed
            .iter()
            .find(|extent| self.writer.freelist.free().overlap(**extent).is_some())
        {
            Some(extent) => Err(Error::corrupt(extent.start, "the page is in use and in the freelist")),
            None => Ok(()),
        }
    }

    fn store_freelist(&mut self, always: bool) -> Result<Option<Extent>, Error> {
        let freed: u64 = self.freed.iter().map(|extent| extent.len).sum();
        let count = self.writer.freelist.free().pages() + self.writer.freelist.pending_pages() + freed;
        let pages = freelist::stored_pages(count, self.shared.page_size);
        if !always && pages > self.shared.options.max_freelist_pages {
            return Ok(None);
        }
        // The freelist may be stored in its own free pages. It then becomes shorter and may leave some of the allocated
        // space unused.
        let extent = self.allocate(pages);
        let free = self.writer.freelist.free().iter();
        let mut all: Vec<Extent> = free
            .chain(self.writer.freelist.pending())
            .chain(self.freed.iter().copied())
            .collect();
        all.sort_unstable();
        let image = freelist::encode(extent, &all, self.shared.page_size);
        self.images.insert(extent.start, Image::Freelist(image));
        Ok(Some(extent))
    }

    fn grow(&self) -> Result<(), Error> {
        let shared = self.shared;
        let required = shared.offset(self.high_water);
        if required <= shared.file_len.load(Ordering::Relaxed) {
            return Ok(());
        }
        let with_reserve = required.next_multiple_of(4096) + shared.options.growth_bytes;
        let len = match shared.file.preallocate(with_reserve) {
            Ok(()) => with_reserve,
            // The reserve is best effort.
            Err(error) if is_full(&error) => {
                self.release_partial_growth()?;
                if let Err(error) = shared.file.preallocate(required) {
                    self.release_partial_growth()?;
                    return Err(self.write_error("grow", required, error));
                }
                required
            }
            Err(error) => return Err(shared.io("grow")(error)),
        };
        shared.file_len.store(len, Ordering::Relaxed);
        Ok(())
    }

    /// A failed allocation may keep what did fit, which the log needs more.
    fn release_partial_growth(&self) -> Result<(), Error> {
        let shared = self.shared;
        let len = shared.file_len.load(Ordering::Relaxed);
        shared.file.set_len(len).map_err(shared.io("truncate"))
    }

    /// Returns the branches, for the cache.
    fn write_images(&self) -> Result<Vec<Page>, Error> {
        let (mut buffer, mut branches) = (Vec::new(), Vec::new());
        let mut images = self.images.iter().peekable();
        while let Some(&(&first, _)) = images.peek() {
            let start = self.shared.offset(first);
            let mut nodes = Vec::new();
            while buffer.len() < MAX_WRITE_BYTES
                && let Some((&id, image)) =
                    images.next_if(|(id, _)| self.shared.offset(**id) == start + buffer.len() as u64)
            {
                let from = buffer.len();
                match image {
                    Image::Node { node, pages } => {
                        node.encode(id, *pages, self.shared.page_size, &mut buffer);
                        nodes.push((id, from..buffer.len()));
                    }
                    Image::Freelist(data) => buffer.extend_from_slice(data),
                }
            }
            let data = Bytes::from(buffer);
            for (id, range) in nodes {
                if Page::parse(id, data.slice(range.clone()))?.kind == Kind::Branch {
                    // A slice would keep the whole buffer in the cache.
                    branches.push(Page::parse(id, Bytes::copy_from_slice(&data[range]))?);
                }
            }
            self.shared
                .file
                .write_all_at(&data, start)
                .map_err(|error| self.write_error("write", data.len() as u64, error))?;
            buffer = data.into();
            buffer.clear();
        }
        Ok(branches)
    }

    fn write_error(&self, verb: &'static str, bytes: u64, error: io::Error) -> Error {
        match is_full(&error) {
            true => Error::NoSpace {
                verb,
                path: self.shared.path.clone(),
                bytes,
            },
            false => self.shared.io(verb)(error),
        }
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge
    )
}
