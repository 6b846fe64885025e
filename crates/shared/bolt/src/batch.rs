//! Looks up many sorted keys in one pass over a tree.
//!
//! The branches lead a batch of keys to their leaves before any leaf is read. That lets neighbouring leaves be read
//! together.
//!
//! Invariant: only leaves that may contain one of the keys are visited.

use bytes::Bytes;
use disk::Disk;

use crate::bucket::Tree;
use crate::error::Error;
use crate::link::Link;
use crate::page::{Kind, Page, compare};
use crate::read::MAX_DEPTH;
use crate::read_ahead::{Order, ReadAhead};

/// Limits the memory for keys that wait for their leaves.
const BATCH_KEYS: usize = 4096;
/// A batch may fill one in so many pages of the cache. A larger one adds none: it would evict what other reads need.
const CACHE_PAGES_PER_LEAF: usize = 4;

/// Keys with the positions by which the caller knows them.
type Keys<'a, K> = &'a [(usize, K)];

impl<D: Disk> Tree<'_, D> {
    /// See [`Bucket::get_sorted`](crate::Bucket::get_sorted). `root` must be a branch.
    pub fn get_sorted<K: AsRef<[u8]>, E>(
        &self,
        root: &Page,
        mut keys: impl Iterator<Item = (usize, K)>,
        mut visit: impl FnMut(usize, Option<Bytes>) -> Result<(), E>,
    ) -> Result<Result<(), E>, Error> {
        let cached_leaves_max = self.shared.options.cache_bytes / self.shared.page_size / CACHE_PAGES_PER_LEAF;
        let mut ahead = ReadAhead::default();
        loop {
            let batch: Vec<_> = keys.by_ref().take(BATCH_KEYS).collect();
            if batch.is_empty() {
                return Ok(Ok(()));
            }
            let mut leaves = Vec::new();
            self.assign(root, &batch, 0, &mut leaves)?;
            ahead.spares_cache |= leaves.len() > cached_leaves_max;

            for (turn, (link, keys)) in leaves.iter().enumerate() {
                let following = leaves[turn + 1..].iter().map(|(link, _)| *link);
                let leaf = match self.shared.cached_page(*link) {
                    Some(leaf) => leaf,
                    None => ahead.page(self.shared, self.high_water, *link, following, Order::Key)?,
                };
                leaf.ensure_leaf()?;
                for (position, key) in *keys {
                    if let Err(error) = visit(*position, leaf.get(key.as_ref())?) {
                        return Ok(Err(error));
                    }
                }
            }
        }
    }

    /// Appends the leaves below a branch that may contain one of the keys, each with its keys.
    fn assign<'k, K: AsRef<[u8]>>(
        &self,
        branch: &Page,
        mut keys: Keys<'k, K>,
        depth: usize,
        leaves: &mut Vec<(Link, Keys<'k, K>)>,
    ) -> Result<(), Error> {
        if depth > MAX_DEPTH {
            return Err(Error::corrupt(branch.id, "the tree is too deep, probably a cycle"));
        }
        while let [(_, first), others @ ..] = keys {
            let index = branch.search_child(first.as_ref());
            let end = (index + 1 < branch.count()).then(|| branch.key(index + 1));
            let is_inside = |key: &K| end.is_none_or(|end| compare(key.as_ref(), end).is_lt());
            let (inside, rest) = keys.split_at(1 + others.iter().take_while(|(_, key)| is_inside(key)).count());
            keys = rest;

            let link = branch.child(index);
            if !self.is_known_leaf(link) {
                let child = self.page(link)?;
                if child.kind == Kind::Branch {
                    self.assign(&child, inside, depth + 1, leaves)?;
                    continue;
                }
            }
            leaves.push((link, inside));
        }
        Ok(())
    }
}
