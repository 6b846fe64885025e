//! Read transactions.
//!
//! Invariant: pages reachable from a [`Snapshot`] are not written until it is dropped.

use std::sync::Arc;

use bytes::Bytes;
use disk::Disk;

use crate::bucket::{Bucket, Root, Tree};
use crate::db::Shared;
use crate::error::Error;
use crate::meta::Meta;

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

/// Limit of the tree depth. With two children per branch, a deeper tree would have more than 2^64 leaves.
pub(crate) const MAX_DEPTH: usize = 64;
