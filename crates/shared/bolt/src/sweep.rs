//! Scans a bucket in file order.
//!
//! The leaves of an aged file are scattered, so a scan in key order needs a request for each. A sweep passes over the
//! file once, in large requests. The caller reduces each leaf to a small summary, and gets the summaries in key order.
//!
//! Invariants:
//! - Each leaf is read once.
//! - The summaries that wait for their turn have a memory limit. Beyond it, the other leaves are read in key order.
//! - Only trees with trusted digests are swept. Their key order was checked when the digests were added, and a sweep
//!   cannot compare neighbouring leaves.

use std::collections::BTreeMap;

use bytes::Bytes;
use disk::Disk;
use disk::crc::Piece;

use crate::bucket::{Root, Tree};
use crate::error::Error;
use crate::link::Link;
use crate::page::{Kind, Page};
use crate::read::MAX_DEPTH;
use crate::read_ahead::{Order, ReadAhead};

/// Waiting summaries may take this fraction of the database's size, up to [`WAITING_BYTES_MAX`].
const FILE_BYTES_PER_WAITING_BYTE: u64 = 32;
const WAITING_BYTES_MAX: u64 = 128 << 20;

/// What the caller of a sweep keeps of consecutive pairs.
pub trait Summary: Default {
    /// The memory that it has allocated.
    fn heap_bytes(&self) -> usize;
}

impl Summary for Piece {
    fn heap_bytes(&self) -> usize {
        0
    }
}

/// A scan in file order, from [`Bucket::sweep`](crate::Bucket::sweep).
#[derive(Debug)]
pub struct Sweep<'tx, D: Disk> {
    tree: Tree<'tx, D>,
    /// In key order. An index into this list is the *position* of a leaf.
    leaves: Vec<Link>,
}

impl<'tx, D: Disk> Sweep<'tx, D> {
    /// Reads the branches. `None` if the tree is a single leaf or has no trusted digests.
    pub(crate) fn new(tree: &Tree<'tx, D>, to: Option<&[u8]>) -> Result<Option<Self>, Error> {
        let has_digests = matches!(tree.root, Root::Page(link) if link.digest.is_some());
        let root = tree.root_page()?;
        if !has_digests || !tree.shared.trusts_digests() || root.kind == Kind::Leaf {
            return Ok(None);
        }

        let mut sweep = Sweep {
            tree: tree.clone(),
            leaves: Vec::new(),
        };
        sweep.collect(&root, to, 0)?;
        Ok(Some(sweep))
    }

    fn collect(&mut self, branch: &Page, to: Option<&[u8]>, depth: usize) -> Result<(), Error> {
        let Tree { shared, high_water, .. } = self.tree;
        if depth > MAX_DEPTH || self.leaves.len() as u64 > high_water {
            return Err(Error::corrupt(
                branch.id,
                "the tree is larger than the file, probably a cycle",
            ));
        }

        let count = to.map_or(branch.count(), |to| branch.search_child(to) + 1);
        let mut children = branch.children_from(0).take(count);
        while let Some(link) = children.next() {
            if !link.is_plain_leaf() {
                let child = shared.page_before(link, children.clone(), high_water)?;
                if child.kind == Kind::Branch {
                    self.collect(&child, to, depth + 1)?;
                    continue;
                }
            }
            self.leaves.push(link);
        }
        Ok(())
    }

    /// Calls `add` for the pairs of each leaf, with a new summary, and `consume` for the summaries in key order. Nested
    /// buckets are skipped. The inner error is that of `add`.
    pub fn run<S: Summary, E>(
        self,
        mut add: impl FnMut(&mut S, Bytes, Bytes) -> Result<(), E>,
        consume: impl FnMut(S),
    ) -> Result<Result<(), E>, Error> {
        let summarize = |summary: &mut S, leaf: &Page| {
            pairs(leaf).try_for_each(|index| add(summary, leaf.key_bytes(index), leaf.value_bytes(index)))
        };
        self.run_on_leaves(summarize, consume)
    }

    /// The CRC of the keys and values in key order, for the keys that `includes` accepts. Nested buckets are skipped.
    /// The inner error is that of `includes`.
    pub fn checksum<E>(self, mut includes: impl FnMut(&[u8]) -> Result<bool, E>) -> Result<Result<Piece, E>, Error> {
        let summarize = |piece: &mut Piece, leaf: &Page| {
            // Pairs are adjacent in their leaf, and one long CRC is several times faster than many short ones.
            let mut run = 0..0;
            for index in pairs(leaf) {
                if includes(leaf.key(index))? {
                    let pair = leaf.pair_range(index);
                    if pair.start != run.end {
                        piece.append(&leaf.data()[run.clone()]);
                        run.start = pair.start;
                    }
                    run.end = pair.end;
                }
            }
            // The last run usually covers most of the leaf, whose checksum was verified when it was read.
            match leaf.digest {
                Some(digest) => piece.append_piece(Piece::within(leaf.data(), digest.checksum, run)),
                None => piece.append(&leaf.data()[run]),
            }
            Ok(())
        };
        let mut whole = Piece::default();
        let result = self.run_on_leaves(summarize, |piece| whole.append_piece(piece))?;
        Ok(result.map(|()| whole))
    }

    fn run_on_leaves<S: Summary, E>(
        self,
        mut summarize: impl FnMut(&mut S, &Page) -> Result<(), E>,
        mut consume: impl FnMut(S),
    ) -> Result<Result<(), E>, Error> {
        let Tree { shared, high_water, .. } = self.tree;
        let waiting_bytes_max = (shared.offset(high_water) / FILE_BYTES_PER_WAITING_BYTE).min(WAITING_BYTES_MAX);
        let mut positions: Vec<usize> = (0..self.leaves.len()).collect();
        positions.sort_unstable_by_key(|position| self.leaves[*position].id);

        let (mut ahead, mut order, mut waiting) = (ReadAhead::default(), Order::File, Waiting::default());
        for turn in 0..positions.len() {
            if order == Order::File && waiting.bytes > waiting_bytes_max {
                order = Order::Key;
                positions[turn..].sort_unstable();
            }
            let following = positions[turn + 1..].iter().map(|position| self.leaves[*position]);
            let leaf = ahead.page(shared, high_water, self.leaves[positions[turn]], following, order)?;
            leaf.ensure_leaf()?;

            let mut summary = S::default();
            if let Err(error) = summarize(&mut summary, &leaf) {
                return Ok(Err(error));
            }

            waiting.insert(positions[turn], summary);
            while let Some(summary) = waiting.pop_next() {
                consume(summary);
            }
        }
        Ok(Ok(()))
    }
}

/// The elements of a leaf that are not nested buckets.
fn pairs(leaf: &Page) -> impl Iterator<Item = usize> {
    (0..leaf.count()).filter(|index| !leaf.is_bucket(*index))
}

/// The summaries that wait for one with a lower position.
#[derive(Default)]
struct Waiting<S> {
    summaries: BTreeMap<usize, S>,
    next_position: usize,
    bytes: u64,
}

impl<S: Summary> Waiting<S> {
    fn insert(&mut self, position: usize, summary: S) {
        self.bytes += Self::memory(&summary);
        self.summaries.insert(position, summary);
    }

    fn pop_next(&mut self) -> Option<S> {
        let summary = self.summaries.remove(&self.next_position)?;
        self.next_position += 1;
        self.bytes -= Self::memory(&summary);
        Some(summary)
    }

    /// The nodes of the map may be half empty.
    fn memory(summary: &S) -> u64 {
        (2 * size_of::<(usize, S)>() + summary.heap_bytes()) as u64
    }
}
