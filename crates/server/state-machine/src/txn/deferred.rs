//! Responses to writes whose large or uncached reads are executed later, on another thread.
//!
//! Invariant: each read keeps a view from its position in the transaction, so later writes and compactions do not
//! affect it.

use std::fmt;
use std::sync::Arc;

use disk::Disk;
use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::{RangeRequest, RangeResponse};

use crate::apply;
use crate::error::Error;
use crate::mvcc::listing::Path;
use crate::mvcc::{Listing, ReadCost, ReadView, Records};

/// A response that lacks keys. It pins pages of the file until it is dropped.
#[derive(Debug, Clone, PartialEq)]
pub struct Deferred {
    partial: Response,
    reads: Vec<DeferredRead>,
}

#[derive(Clone)]
pub(super) struct DeferredRead {
    path: Path,
    cost: ReadCost,
    read: Arc<dyn Fn() -> Result<(RangeResponse, Records), Error> + Send + Sync>,
}

impl Deferred {
    pub(super) fn response(partial: Response, reads: Vec<DeferredRead>) -> apply::Response {
        if reads.is_empty() {
            partial.into()
        } else {
            apply::Response::Deferred(Box::new(Deferred { partial, reads }))
        }
    }

    /// The results of the compares and writes.
    pub fn partial(&self) -> apply::Response {
        self.partial.clone().into()
    }

    /// The cost of [`Deferred::list`].
    pub fn cost(&self) -> ReadCost {
        let mut cost = ReadCost::default();
        self.reads.iter().for_each(|read| cost += read.cost);
        cost
    }

    /// Selects the keys of the reads, which may take long.
    ///
    /// # Errors
    /// [`Error::Storage`], [`Error::StorageCorrupt`].
    pub fn list(&self) -> Result<Listing, Error> {
        let mut listing = Listing::from(self.partial.clone());
        for DeferredRead { path, read, .. } in &self.reads {
            listing.insert(path.clone(), read()?);
        }
        Ok(listing)
    }
}

impl DeferredRead {
    pub fn new<D: Disk>(path: Path, cost: ReadCost, view: ReadView<D>, request: RangeRequest) -> DeferredRead {
        DeferredRead {
            path,
            cost,
            read: Arc::new(move || view.list(&request)),
        }
    }
}

impl PartialEq for DeferredRead {
    fn eq(&self, other: &DeferredRead) -> bool {
        Arc::ptr_eq(&self.read, &other.read)
    }
}

impl fmt::Debug for DeferredRead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DeferredRead({:?})", self.path)
    }
}
