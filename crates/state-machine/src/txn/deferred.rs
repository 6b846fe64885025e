//! Responses to writes whose large or uncached reads are executed later, on another thread.
//!
//! Invariant: each read keeps a view from its position in the transaction, so later writes and compactions do not affect it.

use std::fmt;
use std::sync::Arc;

use disk::Disk;
use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::{RangeRequest, RangeResponse};

use crate::apply;
use crate::error::Error;
use crate::mvcc::ReadView;

/// A response that lacks keys. It pins pages of the file until it is completed or dropped.
#[derive(Debug, Clone, PartialEq)]
pub struct Deferred {
    partial: Response,
    reads: Vec<DeferredRead>,
}

#[derive(Clone)]
pub(super) struct DeferredRead {
    /// The position of the operation in each transaction that contains it, outermost first.
    path: Vec<usize>,
    read: Arc<dyn Fn() -> Result<RangeResponse, Error> + Send + Sync>,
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

    /// Executes the reads, which may take long.
    ///
    /// # Errors
    /// [`Error::Storage`], [`Error::StorageCorrupt`].
    pub fn complete(mut self) -> Result<apply::Response, Error> {
        for DeferredRead { path, read } in self.reads {
            let target = path
                .iter()
                .try_fold(&mut self.partial, |response, position| match response {
                    Response::ResponseTxn(txn) => txn.responses[*position].response.as_mut(),
                    _ => None,
                });
            match target {
                Some(Response::ResponseRange(range)) => *range = read()?,
                Some(Response::ResponseDeleteRange(delete)) => delete.prev_kvs = read()?.kvs,
                Some(Response::ResponsePut(put)) => put.prev_kv = read()?.kvs.pop(),
                _ => unreachable!("the path leads to an operation that reads"),
            }
        }
        Ok(self.partial.into())
    }
}

impl DeferredRead {
    pub fn new<D: Disk>(path: Vec<usize>, view: ReadView<D>, request: RangeRequest) -> DeferredRead {
        DeferredRead {
            path,
            read: Arc::new(move || view.range(&request)),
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
