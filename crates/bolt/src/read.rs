//! Read transactions, and the set of pages reachable from a snapshot.
//!
//! Invariant: pages reachable from a [`Snapshot`] are not written until it is dropped.

use std::sync::Arc;

use bytes::Bytes;
use disk::Disk;

use crate::bucket::{Bucket, BucketHeader, Root, Tree};
use crate::db::Shared;
use crate::error::Error;
use crate::freelist::{Extent, Extents};
use crate::meta::Meta;
use crate::page::{self, BUCKET_FLAG, ELEMENT, HEADER, Header, Kind, LEAF, Page};

/// A consistent snapshot of the database. It is released when the last clone is dropped.
#[derive(Debug)]
pub struct ReadTx<D: Disk> {
    snapshot: Arc<Snapshot<D>>,
}

impl<D: Disk> Clone for ReadTx<D> {
    fn clone(&self) -> ReadTx<D> {
        ReadTx {
            snapshot: Arc::clone(&self.snapshot),
        }
    }
}

#[derive(Debug)]
struct Snapshot<D: Disk> {
    shared: Arc<Shared<D>>,
    meta: Meta,
}

impl<D: Disk> Drop for Snapshot<D> {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        if let Some(count) = state.readers.get_mut(&self.meta.txid) {
            *count -= 1;
            if *count == 0 {
                state.readers.remove(&self.meta.txid);
            }
        }
    }
}

impl<D: Disk> ReadTx<D> {
    pub(crate) fn begin(shared: &Arc<Shared<D>>) -> ReadTx<D> {
        let mut state = shared.state();
        let meta = state.meta;
        *state.readers.entry(meta.txid).or_default() += 1;
        drop(state);
        ReadTx {
            snapshot: Arc::new(Snapshot {
                shared: Arc::clone(shared),
                meta,
            }),
        }
    }

    pub(crate) fn shared(&self) -> &Shared<D> {
        &self.snapshot.shared
    }

    pub(crate) fn meta(&self) -> &Meta {
        &self.snapshot.meta
    }

    /// Id of the transaction that committed this snapshot.
    pub fn txid(&self) -> u64 {
        self.meta().txid
    }

    /// Size of the snapshot: high-water mark times page size. [`ReadTx::stream`] returns the same number of bytes.
    pub fn size(&self) -> u64 {
        self.meta().high_water * self.shared().page_size as u64
    }

    /// The top-level bucket `name`.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Bucket<'_, D>>, Error> {
        self.root().bucket(name)
    }

    /// The names of the top-level buckets, sorted.
    pub fn buckets(&self) -> Result<Vec<Bytes>, Error> {
        self.root().buckets()
    }

    pub(crate) fn root(&self) -> Bucket<'_, D> {
        root(self.shared(), self.meta())
    }
}

/// The root bucket, which contains the top-level buckets.
pub(crate) fn root<'tx, D: Disk>(shared: &'tx Shared<D>, meta: &Meta) -> Bucket<'tx, D> {
    let tree = Tree {
        shared,
        high_water: meta.high_water,
        root: Root::Page(meta.root),
    };
    Bucket::new(tree)
}

/// A set of pages, as a bitmap.
#[derive(Debug)]
pub(crate) struct PageSet {
    bits: Vec<u64>,
}

/// Limit of the tree depth. With two children per branch, a deeper tree would have more than 2^64 leaves.
pub(crate) const MAX_DEPTH: usize = 64;

/// Coalesce reads of pages closer together than this.
const MAX_GAP_PAGES: u64 = 8;
/// Maximum number of children per read.
const MAX_READ_PAGES: usize = 64;

impl PageSet {
    /// Returns all pages reachable from a snapshot. Fails if a page is corrupt or has several references.
    pub fn reachable<D: Disk>(shared: &Shared<D>, meta: &Meta) -> Result<PageSet, Error> {
        let mut pages = PageSet::new(meta)?;
        pages.walk(shared, meta.root, meta.high_water, 0)?;
        Ok(pages)
    }

    pub fn new(meta: &Meta) -> Result<PageSet, Error> {
        let words = usize::try_from(meta.high_water / 64 + 1)
            .ok()
            .filter(|words| *words <= 1 << 32)
            .ok_or_else(|| Error::corrupt(meta.slot(), format!("invalid high-water mark {}", meta.high_water)))?;
        let mut bits = Vec::new();
        bits.try_reserve_exact(words)
            .map_err(|_| Error::corrupt(meta.slot(), format!("invalid high-water mark {}", meta.high_water)))?;
        bits.resize(words, 0);
        Ok(PageSet { bits })
    }

    pub fn contains(&self, id: u64) -> bool {
        self.bits
            .get((id / 64) as usize)
            .is_some_and(|word| word & (1 << (id % 64)) != 0)
    }

    /// Adds pages. Returns false if any of them was already present.
    pub fn insert(&mut self, run: Extent) -> bool {
        let mut new = true;
        for id in run.start..run.end() {
            let word = &mut self.bits[(id / 64) as usize];
            new &= *word & (1 << (id % 64)) == 0;
            *word |= 1 << (id % 64);
        }
        new
    }

    fn mark(&mut self, id: u64, span: u64) -> Result<(), Error> {
        match self.insert(Extent { start: id, len: span }) {
            true => Ok(()),
            false => Err(Error::corrupt(id, "the page has several references")),
        }
    }

    fn walk<D: Disk>(&mut self, shared: &Shared<D>, id: u64, high_water: u64, depth: usize) -> Result<(), Error> {
        if depth > MAX_DEPTH {
            return Err(Error::corrupt(id, "the tree is too deep, probably a cycle"));
        }
        let page = shared.page(id, high_water)?;
        self.mark(id, page.span())?;
        match page.kind {
            Kind::Branch => self.walk_children(shared, &page, high_water, depth),
            Kind::Leaf => {
                for index in (0..page.count()).filter(|index| page.is_bucket(*index)) {
                    let header = BucketHeader::read(page.id, &page.value_bytes(index))?;
                    if header.root != 0 {
                        self.walk(shared, header.root, high_water, depth + 1)?;
                    }
                }
                Ok(())
            }
        }
    }

    /// Reads the first pages of all children in file order, with few large reads. For a leaf without nested buckets,
    /// which is the most common page by far, this is sufficient.
    fn walk_children<D: Disk>(
        &mut self,
        shared: &Shared<D>,
        branch: &Page,
        high_water: u64,
        depth: usize,
    ) -> Result<(), Error> {
        let mut children: Vec<u64> = (0..branch.count()).map(|index| branch.child(index)).collect();
        children.sort_unstable();
        if let Some(id) = children.iter().find(|id| !(2..high_water).contains(*id)) {
            return Err(Error::corrupt(
                *id,
                format!("page {} refers to it, but it is outside the database", branch.id),
            ));
        }
        let near = |a: &u64, b: &u64| b - a <= MAX_GAP_PAGES;
        for group in children.chunk_by(near).flat_map(|run| run.chunks(MAX_READ_PAGES)) {
            let (first, last) = (group[0], group[group.len() - 1]);
            let data = shared.read_pages(first, last - first + 1)?;
            for &id in group {
                let at = (id - first) as usize * shared.page_size;
                match leaf_span(id, &data[at..at + shared.page_size], high_water) {
                    Some(span) => self.mark(id, span)?,
                    None => self.walk(shared, id, high_water, depth + 1)?,
                }
            }
        }
        Ok(())
    }

    /// All pages below the high-water mark that are neither meta pages nor in this set.
    pub fn complement(&self, meta: &Meta) -> Extents {
        let mut free = Extents::default();
        let mut id = 2;
        while id < meta.high_water {
            let start = id;
            while id < meta.high_water && !self.contains(id) {
                id += 1;
            }
            free.insert(Extent { start, len: id - start });
            id += 1;
        }
        free
    }
}

/// Number of pages of a leaf, if `data`, its first page, contains a leaf without nested buckets.
fn leaf_span(id: u64, data: &[u8], high_water: u64) -> Option<u64> {
    let header = Header::read(data);
    let elements = data.get(HEADER..HEADER + usize::from(header.count) * ELEMENT)?;
    let plain = elements
        .chunks_exact(ELEMENT)
        .all(|element| page::u32_at(element, 0) & BUCKET_FLAG == 0);
    let span = u64::from(header.overflow) + 1;
    (header.id == id && header.flags == LEAF && plain && span <= high_water - id).then_some(span)
}
