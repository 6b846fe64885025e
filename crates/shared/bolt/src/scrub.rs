//! Verifies all pages in use against the disk, in small steps and without any cache.
//!
//! Invariants:
//! - No snapshot stays open between steps, so a slow scrub neither grows the file nor delays a compaction. The position
//!   is a key, which stays valid when pages move.
//! - A pass covers every page that exists from its start to its end. It stops at the key that was the last one when it
//!   entered the bucket, so it ends however fast keys are appended.
//! - A mismatch counts only if an ordinary read confirms it after the system's cached copy was dropped. A restart then
//!   finds the same damage.

use bytes::Bytes;
use disk::{Disk, File};

use crate::bucket::{Root, Tree, find_bucket};
use crate::cursor::TreeCursor;
use crate::db::Db;
use crate::error::Error;
use crate::freelist::Extent;
use crate::link::Link;
use crate::page::{Kind, Page};
use crate::read::MAX_DEPTH;

/// A smaller read is charged this much, so that the budget also limits the number of reads.
const MIN_READ_COST: u64 = 32 << 10;
/// Neighbouring pages are read together up to this size.
const MAX_READ_BYTES: u64 = 256 << 10;

/// The position of a pass. The default is its start.
#[derive(Debug, Clone, Default)]
pub struct Scrub {
    /// The top-level bucket to continue with.
    bucket: Bytes,
    /// The keys that remain in it, unless it was not entered yet.
    keys: Option<Keys>,
}

/// An inclusive range of keys.
#[derive(Debug, Clone)]
struct Keys {
    first: Bytes,
    last: Bytes,
}

/// The result of [`Db::scrub_step`].
#[derive(Debug)]
pub struct ScrubProgress {
    pub verified_bytes: u64,
    /// Where to continue; `None` if the pass is complete.
    pub next: Option<Scrub>,
}

impl<D: Disk> Db<D> {
    /// Verifies about `budget_bytes`, and at least one leaf. Buckets within buckets are skipped (etcd has none).
    ///
    /// Errors: [`Error::Corrupt`], which [`Db::damage`] remembers, and [`Error::Io`].
    pub fn scrub_step(&self, from: &Scrub, budget_bytes: u64) -> Result<ScrubProgress, Error> {
        let tx = self.read()?;
        let top = Tree {
            shared: tx.shared(),
            high_water: tx.meta().high_water,
            root: Root::Page(tx.meta().root),
        };
        let mut step = Step {
            tree: top.clone(),
            budget: budget_bytes,
            verified_bytes: 0,
            first: 0,
            piece: Bytes::new(),
        };

        for bucket in tx.buckets()?.into_iter().filter(|name| *name >= from.bucket) {
            // An inline bucket has no pages of its own. It is verified with the root tree below.
            let Some(root) = find_bucket(&top, &bucket)?.and_then(|header| header.link()) else {
                continue;
            };
            let keys = match &from.keys {
                Some(keys) if bucket == from.bucket => keys.clone(),
                _ => step.all_keys(root)?,
            };

            // If the budget runs out, `first` is the key at which the next step starts.
            if let Some(first) = step.verify_tree(root, &keys)? {
                let next = Some(Scrub {
                    bucket,
                    keys: Some(Keys { first, ..keys }),
                });
                return Ok(ScrubProgress {
                    verified_bytes: step.verified_bytes,
                    next,
                });
            }
        }

        // The root tree contains the inline buckets, and is small.
        step.budget = u64::MAX;
        step.verify_tree(tx.meta().root, &step.all_keys(tx.meta().root)?)?;
        Ok(ScrubProgress {
            verified_bytes: step.verified_bytes,
            next: None,
        })
    }
}

struct Step<'tx, D: Disk> {
    tree: Tree<'tx, D>,
    budget: u64,
    verified_bytes: u64,
    /// The pages of the last read, and the id of the first one.
    piece: Bytes,
    first: u64,
}

impl<D: Disk> Step<'_, D> {
    fn all_keys(&self, root: Link) -> Result<Keys, Error> {
        let mut cursor = TreeCursor::new(Tree {
            root: Root::Page(root),
            ..self.tree
        });
        let mut keys = Keys {
            first: Bytes::new(),
            last: Bytes::new(),
        };
        if cursor.last()? {
            let (leaf, index) = cursor.item();
            keys.last = Bytes::copy_from_slice(leaf.key(index));
        }
        Ok(keys)
    }

    /// Returns the key to continue with if the budget is used up.
    fn verify_tree(&mut self, root: Link, keys: &Keys) -> Result<Option<Bytes>, Error> {
        let page = self.verify(root, std::iter::empty())?;
        self.verify_children(&page, keys, 0)
    }

    fn verify_children(&mut self, page: &Page, keys: &Keys, depth: usize) -> Result<Option<Bytes>, Error> {
        if page.kind == Kind::Leaf {
            return Ok(None);
        }
        if depth > MAX_DEPTH {
            return Err(Error::corrupt(page.id, "the tree is too deep, probably a cycle"));
        }
        let (first, last) = (page.search_child(&keys.first), page.search_child(&keys.last));
        for index in first..=last {
            if index > first && self.budget == 0 {
                return Ok(Some(Bytes::copy_from_slice(page.key(index))));
            }
            let child = self.verify(page.child(index), (index + 1..=last).map(|next| page.child(next)))?;
            if let Some(key) = self.verify_children(&child, keys, depth + 1)? {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    /// Reads a page from the disk, together with the `following` ones as far as they are its neighbours.
    fn verify(&mut self, link: Link, following: impl Iterator<Item = Link>) -> Result<Page, Error> {
        let (shared, high_water) = (self.tree.shared, self.tree.high_water);
        let (Some(digest), Some(run)) = (link.digest, extent(link, high_water)) else {
            self.budget = self.budget.saturating_sub(MIN_READ_COST);
            return shared.load(link, high_water);
        };
        if self.find(run).is_none() {
            self.read(run, following.map_while(|next| extent(next, high_water)))?;
        }
        self.verified_bytes += shared.offset(run.len);
        if let Some(data) = self.find(run).filter(|data| digest.matches(data)) {
            return Page::parse(link, data);
        }
        shared.file.evict(shared.offset(run.start), shared.offset(run.len));
        shared.load(link, high_water)
    }

    fn find(&self, run: Extent) -> Option<Bytes> {
        let start = self.tree.shared.offset(run.start.checked_sub(self.first)?);
        let end = start + self.tree.shared.offset(run.len);
        (end <= self.piece.len() as u64).then(|| self.piece.slice(start as usize..end as usize))
    }

    fn read(&mut self, mut run: Extent, following: impl Iterator<Item = Extent>) -> Result<(), Error> {
        let shared = self.tree.shared;
        for next in following {
            let is_near = next.start >= run.end() && shared.offset(next.start - run.end()) < MIN_READ_COST;
            if !is_near || shared.offset(next.end() - run.start) > MAX_READ_BYTES.min(self.budget.saturating_sub(1)) {
                break;
            }
            run.len = next.end() - run.start;
        }
        let mut data = vec![0; shared.offset(run.len) as usize];
        // After a short read, the missing pages do not match their checksums.
        shared
            .file
            .read_uncached_at(&mut data, shared.offset(run.start))
            .map_err(shared.io("read"))?;
        self.budget = self.budget.saturating_sub(MIN_READ_COST.max(data.len() as u64));
        (self.first, self.piece) = (run.start, data.into());
        Ok(())
    }
}

/// The pages of a link, if they are known and within the database.
fn extent(link: Link, high_water: u64) -> Option<Extent> {
    let len = u64::from(link.digest?.span);
    (link.id.saturating_add(len) <= high_water).then_some(Extent { start: link.id, len })
}
