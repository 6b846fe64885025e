//! Builds a commit: allocates, frees and writes pages.
//!
//! Invariants:
//! - An unfinished `CommitBuilder` returns its allocated pages when dropped. Live pages are never modified, because
//!   only free pages and pages beyond the high-water mark are written.
//! - Write order: data pages, sync, meta page, sync. A pacer adds syncs between the data pages. A failed write of a
//!   data page rolls back cleanly; a failed sync or write of the meta page poisons the database.
//! - Every page is parsed before it is written, so that neither a bug here nor corrupt input can produce an invalid
//!   page.
//! - A page is encoded after the pages that it refers to, because it contains their digests.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use disk::{Disk, File};
use mutant::Bug;

use crate::bucket::{root_link, with_root};
use crate::db::{Shared, Writer};
use crate::error::Error;
use crate::freelist::Extent;
use crate::link::{Digest, Link};
use crate::meta::{Meta, NO_FREELIST};
use crate::node::{MAX_SHARED_PAGES, Node};
use crate::page::{BUCKET_FLAG, Kind, Page};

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
    /// The contents of the allocated pages that are not written yet. Children precede their parents.
    images: Vec<Image>,
    /// The digests of the written pages, by id.
    digests: HashMap<u64, Digest>,
    /// Whether to allocate the lowest suitable pages, even if finding them is slow.
    pub lowest: bool,
    /// The pacer requires a sync before the next write.
    is_sync_due: bool,
    finished: bool,
}

/// A node is encoded only when it is written, so that its values are copied once.
#[derive(Debug)]
struct Image {
    run: Extent,
    node: Node,
    has_links: bool,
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
            images: Vec::new(),
            digests: HashMap::new(),
            lowest: false,
            is_sync_due: false,
            finished: false,
        }
    }

    /// Returns a page of the base snapshot.
    pub fn page(&self, link: Link) -> Result<Page, Error> {
        self.shared.page(link, self.base.high_water)
    }

    /// Like [`CommitBuilder::page`], if the `following` pages are read next.
    pub fn page_before(&self, link: Link, following: impl Iterator<Item = Link>) -> Result<Page, Error> {
        self.shared.paced_page_before(link, following, self.base.high_water)
    }

    /// Frees a page of the base snapshot and its overflow pages.
    pub fn free(&mut self, page: &Page) {
        self.freed.push(Extent {
            start: page.id,
            len: page.span(),
        });
    }

    fn allocate(&mut self, pages: u64) -> Extent {
        let found = if self.lowest {
            self.writer.freelist.allocate_below(pages, u64::MAX)
        } else if self.writer.compaction.is_some() {
            // The long extents are then at the end of the file, which is being emptied.
            self.writer.freelist.allocate(pages)
        } else {
            self.writer
                .freelist
                .allocate_after(pages, self.allocated.last().copied(), self.high_water)
        };
        let extent = found.unwrap_or_else(|| {
            let start = self.high_water;
            self.high_water += pages;
            Extent { start, len: pages }
        });
        self.allocated.push(extent);
        extent
    }

    /// Whether a node of several pages would extend the file beyond [`crate::Options::size_limit`]. A defragmentation
    /// has its own rules.
    pub fn would_exceed_limit(&self, node: &Node) -> bool {
        let limit = self.shared.options.size_limit;
        // No shared leaf is longer.
        if self.lowest || self.shared.offset(self.high_water + MAX_SHARED_PAGES) <= limit {
            return false;
        }
        let pages = node.pages(self.shared.page_size);
        pages > self.writer.freelist.free().longest().max(1)
    }

    /// Allocates pages for a node. The link gets its digest when the page that contains it is written.
    pub fn write(&mut self, node: Node) -> Result<Link, Error> {
        let pages = node.pages(self.shared.page_size);
        if node.len() >= 0xFFFF || pages > u64::from(u32::MAX / 2) {
            return Err(Error::corrupt(
                0,
                format!("cannot store a node with {} items in {pages} pages", node.len()),
            ));
        }
        let (run, has_links) = (self.allocate(pages), node.has_links());
        self.images.push(Image { run, node, has_links });
        Ok(Link::unverified(run.start))
    }

    /// Writes the waiting pages early if there are more than `max`, to limit the memory of a large commit.
    pub fn spill(&mut self, max: usize) -> Result<(), Error> {
        if self.images.len() > max {
            self.write_images()
        } else {
            Ok(())
        }
    }

    /// Makes the commit durable and visible, unless nothing has changed. `root` is the root page of the root bucket.
    pub fn finish(self, root: Link) -> Result<(), Error> {
        if self.allocated.is_empty() && self.freed.is_empty() {
            return Ok(());
        }
        self.force(root)
    }

    /// Like [`CommitBuilder::finish`], even if no page has changed.
    pub fn force(mut self, root: Link) -> Result<(), Error> {
        // The new meta page refers to no freelist, so one that another program has stored is freed.
        if let Some(extent) = self.writer.freelist_extent {
            self.freed.push(extent);
        }
        self.check_double_frees()?;

        // Free pages at the end leave the database. They count as allocated, so that a failed commit returns them.
        let (high_water, trimmed) = self.writer.freelist.trim(self.high_water);
        self.high_water = high_water;
        self.allocated.extend(trimmed);
        self.write_images()?;
        let meta = Meta {
            root: self.resolve(root),
            freelist: NO_FREELIST,
            high_water: self.high_water,
            txid: self.base.txid + 1,
            ..self.base
        };

        // The pages must be durable first, or a power cut could leave a meta page that refers to unwritten ones.
        let shared = self.shared;
        if !mutant::planted(Bug::WriteMetaBeforePageSync) {
            shared.sync("sync")?;
        }

        // The slots alternate, so that a torn write leaves the previous meta page intact.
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
        shared.pace(shared.offset(slot), page.len());
        if !mutant::planted(Bug::SkipMetaSync) {
            shared.sync("sync the meta page of")?;
        }

        self.publish(meta);
        Ok(())
    }

    fn publish(mut self, meta: Meta) {
        self.finished = true;
        let mut state = self.shared.state();
        let readers = !state.readers.is_empty();
        self.writer
            .freelist
            .record_commit(meta.txid, &self.allocated, &self.freed, readers);
        self.writer.freelist_extent = None;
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

    /// Adds the digest to a link to a page that this commit has written.
    fn resolve(&self, link: Link) -> Link {
        let digest = link.digest.or_else(|| self.digests.get(&link.id).copied());
        Link { digest, ..link }
    }

    fn resolve_links(&self, node: &mut Node) {
        match node {
            Node::Branch(items) => items.iter_mut().for_each(|item| item.child = self.resolve(item.child)),
            Node::Leaf(items) => {
                for item in items.iter_mut().filter(|item| item.flags & BUCKET_FLAG != 0) {
                    // A header that this commit has created has room for the digest, so the size does not change.
                    if let Some(root) = root_link(&item.value).filter(|root| self.digests.contains_key(&root.id)) {
                        item.value = with_root(&item.value, self.resolve(root));
                    }
                }
            }
        }
    }

    fn write_images(&mut self) -> Result<(), Error> {
        self.grow()?;
        let page_size = self.shared.page_size;
        let mut images = std::mem::take(&mut self.images);
        // Plain leaves are written in file order. The sort is stable, so all other pages still follow their children.
        images.sort_by_key(|image| if image.has_links { u64::MAX } else { image.run.start });
        self.digests.reserve(images.len());

        let mut images = images.into_iter().peekable();
        let mut buffer = Vec::new();
        while let Some(first) = images.peek() {
            // The pacer limits the unsynced data, which would delay the syncs of the log (decision 0031).
            if self.is_sync_due {
                self.shared.sync("sync")?;
            }

            // Adjacent pages share one write.
            let start = self.shared.offset(first.run.start);
            let mut nodes = Vec::new();
            while buffer.len() < MAX_WRITE_BYTES
                && let Some(mut image) =
                    images.next_if(|image| self.shared.offset(image.run.start) == start + buffer.len() as u64)
            {
                if image.has_links {
                    self.resolve_links(&mut image.node);
                }
                let (id, from) = (image.run.start, buffer.len());
                image.node.encode(id, image.run.len, page_size, &mut buffer);
                let digest = Digest::of(&buffer[from..], page_size, image.has_links);
                self.digests.insert(id, digest);
                nodes.push((
                    Link {
                        id,
                        digest: Some(digest),
                    },
                    from..buffer.len(),
                ));
            }

            let data = Bytes::from(buffer);
            // No reader can reach these pages yet, so the cache may change even if the commit fails.
            for (link, range) in nodes {
                match Page::parse(link, data.slice(range.clone()))?.kind {
                    // A slice would keep the whole buffer in the cache.
                    Kind::Branch => self
                        .shared
                        .cache
                        .insert(Page::parse(link, Bytes::copy_from_slice(&data[range]))?),
                    // Most leaves are not read again soon, and until then they are in the page cache of the system.
                    Kind::Leaf => self.shared.cache.remove(link.id),
                }
            }

            self.shared
                .file
                .write_all_at(&data, start)
                .map_err(|error| self.write_error("write", data.len() as u64, error))?;
            self.is_sync_due = self.shared.pace(start, data.len());
            buffer = data.into();
            buffer.clear();
        }
        Ok(())
    }

    fn write_error(&self, verb: &'static str, bytes: u64, error: io::Error) -> Error {
        if is_full(&error) {
            Error::NoSpace {
                verb,
                path: self.shared.path.clone(),
                bytes,
            }
        } else {
            self.shared.io(verb)(error)
        }
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge
    )
}
