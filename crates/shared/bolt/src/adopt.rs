//! Adds checksums to the trees that bbolt or an earlier release has written.
//!
//! Invariants:
//! - This is one ordinary commit. It reads the trees without a digest, and rewrites only their branches.
//! - Existing digests are kept, so known damage never gets a valid checksum. Earlier damage to a value without a digest
//!   cannot be recognized here; only a comparison with other members finds it.
//! - A tree in which a lookup would miss a key is rejected.

use disk::Disk;

use crate::bucket::{link_at, with_root};
use crate::commit::CommitBuilder;
use crate::db::Db;
use crate::error::Error;
use crate::link::{Digest, Link};
use crate::node::{BranchItem, Node, leaf_item};
use crate::page::{Kind, Page};
use crate::read::MAX_DEPTH;
use crate::read_ahead::ReadAhead;
use crate::update::NewRoot;

/// Branches grow by their digests, and are split only if they no longer fit.
const FILL: f64 = 1.0;
/// Number of rewritten pages that may wait in memory.
const MAX_WAITING_PAGES: usize = 256;

/// The keys that a lookup expects below a page: at least `from` and less than `to`.
#[derive(Clone, Copy, Default)]
struct Bounds<'a> {
    from: &'a [u8],
    to: Option<&'a [u8]>,
}

impl<D: Disk> Db<D> {
    /// Adds missing checksums now instead of with the first write. Errors: the same as [`crate::WriteTx::commit`].
    pub fn add_checksums(&self) -> Result<(), Error> {
        self.write().map(drop)
    }

    /// Whether all pages of the newest snapshot have checksums.
    pub fn has_checksums(&self) -> bool {
        self.shared.state().meta.root.digest.is_some()
    }

    /// Makes the next read of each page verify it in the file.
    pub fn clear_cache(&self) {
        self.shared.cache.clear();
    }
}

impl<D: Disk> CommitBuilder<'_, D> {
    pub fn add_checksums(mut self) -> Result<(), Error> {
        let root = self.adopt_tree(self.base.root, 0)?;
        self.force(root)
    }

    fn adopt_tree(&mut self, root: Link, depth: usize) -> Result<Link, Error> {
        if root.digest.is_some() {
            return Ok(root);
        }
        let page = self.page(root)?;
        if !page.has_links() {
            return Ok(self.adopt_leaf(&page));
        }
        let node = self.adopt_parent(&page, Bounds::default(), &mut ReadAhead::default(), depth)?;
        match self.write_root(node, FILL, false)? {
            NewRoot::Page(link) => Ok(link),
            NewRoot::Unchanged | NewRoot::Inline(_) => Err(Error::corrupt(page.id, "the tree has no root page")),
        }
    }

    fn adopt_leaf(&self, leaf: &Page) -> Link {
        Link {
            id: leaf.id,
            digest: Some(Digest::of(leaf.data(), self.shared.page_size, false)),
        }
    }

    /// Frees a page with links, and returns its new contents.
    fn adopt_parent(
        &mut self,
        page: &Page,
        bounds: Bounds<'_>,
        ahead: &mut ReadAhead,
        depth: usize,
    ) -> Result<Node, Error> {
        if depth > MAX_DEPTH {
            return Err(Error::corrupt(page.id, "the tree is too deep, probably a cycle"));
        }
        self.spill(MAX_WAITING_PAGES)?;
        self.free(page);

        // The links of a leaf are the roots of its buckets.
        if page.kind == Kind::Leaf {
            let items = (0..page.count()).map(|index| {
                let mut item = leaf_item(page, index);
                if let Some(root) = link_at(page, index)? {
                    item.value = with_root(&item.value, self.adopt_tree(root, depth + 1)?);
                }
                Ok(item)
            });
            return items.collect::<Result<_, _>>().map(Node::Leaf);
        }

        let mut items = Vec::with_capacity(page.count());
        for index in 0..page.count() {
            let child = ahead.child(self.shared, self.base.high_water, page, index)?;
            let bounds = Bounds {
                // Lookups also descend into the first child for keys that are less than its own key.
                from: if index == 0 { bounds.from } else { page.key(index) },
                to: (index + 1 < page.count()).then(|| page.key(index + 1)).or(bounds.to),
            };
            bounds.check(&child)?;

            if child.has_links() {
                let node = self.adopt_parent(&child, bounds, ahead, depth + 1)?;
                items.extend(self.write_split(node, FILL)?);
            } else {
                // A slice would keep all pages in memory that were read together with this one.
                let key = page.key(index).to_vec().into();
                items.push(BranchItem {
                    key,
                    child: self.adopt_leaf(&child),
                });
            }
        }
        Ok(Node::Branch(items))
    }
}

impl Bounds<'_> {
    fn check(&self, page: &Page) -> Result<(), Error> {
        match page.count().checked_sub(1) {
            None => Err(Error::corrupt(page.id, "empty page below a branch")),
            Some(last) if page.key(0) < self.from || self.to.is_some_and(|to| page.key(last) >= to) => {
                Err(Error::corrupt(page.id, "its keys are outside the range in its parent"))
            }
            Some(_) => Ok(()),
        }
    }
}
