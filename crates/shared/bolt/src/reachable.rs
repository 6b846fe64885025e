//! Finds the pages that a snapshot uses.
//!
//! Invariant: every page that the result depends on is verified. A leaf with a digest is not read, because its parent
//! knows its size.

use disk::Disk;

use crate::bucket::link_at;
use crate::db::Shared;
use crate::error::Error;
use crate::freelist::{Extent, Extents};
use crate::link::{Digest, Link};
use crate::meta::Meta;
use crate::page::{Kind, Page};
use crate::read::MAX_DEPTH;
use crate::read_ahead::ReadAhead;

/// Calls `visit` once for each tree page of a snapshot, and returns all of them. Fails if a page is corrupt or has
/// several references.
pub(crate) fn walk<D: Disk>(
    shared: &Shared<D>,
    meta: &Meta,
    visit: impl FnMut(Extent, Option<Digest>),
) -> Result<PageSet, Error> {
    let mut walk = Walk {
        shared,
        high_water: meta.high_water,
        pages: PageSet::new(meta)?,
        ahead: ReadAhead::default(),
        visit,
    };
    walk.descend(&shared.page(meta.root, meta.high_water)?, 0)?;
    Ok(walk.pages)
}

struct Walk<'a, D: Disk, V> {
    shared: &'a Shared<D>,
    high_water: u64,
    pages: PageSet,
    ahead: ReadAhead,
    visit: V,
}

impl<D: Disk, V: FnMut(Extent, Option<Digest>)> Walk<'_, D, V> {
    fn descend(&mut self, page: &Page, depth: usize) -> Result<(), Error> {
        if depth > MAX_DEPTH {
            return Err(Error::corrupt(page.id, "the tree is too deep, probably a cycle"));
        }
        self.mark(
            Link {
                id: page.id,
                digest: page.digest,
            },
            page.span(),
        )?;
        for index in 0..page.count() {
            let Some(link) = link_at(page, index)? else { continue };
            if let Some(digest) = link
                .digest
                .filter(|digest| !digest.has_links && self.shared.trusts_digests())
            {
                self.mark(link, digest.span.into())?;
                continue;
            }
            let child = match page.kind {
                Kind::Branch => self.ahead.child(self.shared, self.high_water, page, index)?,
                Kind::Leaf => self.shared.page(link, self.high_water)?,
            };
            self.descend(&child, depth + 1)?;
        }
        Ok(())
    }

    fn mark(&mut self, link: Link, span: u64) -> Result<(), Error> {
        if link.id < 2 || link.id.saturating_add(span) > self.high_water {
            let reason = format!("the page is outside the database of {} pages", self.high_water);
            return Err(Error::corrupt(link.id, reason));
        }
        let run = Extent {
            start: link.id,
            len: span,
        };
        if !self.pages.insert(run) {
            return Err(Error::corrupt(link.id, "the page has several references"));
        }
        (self.visit)(run, link.digest);
        Ok(())
    }
}

/// A set of pages, as a bitmap.
#[derive(Debug)]
pub(crate) struct PageSet {
    bits: Vec<u64>,
}

impl PageSet {
    pub fn reachable<D: Disk>(shared: &Shared<D>, meta: &Meta) -> Result<PageSet, Error> {
        walk(shared, meta, |_, _| ())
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
