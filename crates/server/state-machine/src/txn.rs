//! KV requests: validation before they are proposed, and execution (`etcd server/etcdserver/txn`).
//!
//! Invariants:
//! - A transaction is planned and checked against the previous state before it is executed. It therefore cannot fail
//!   halfway, and a rejected transaction does not change the revision.
//! - The writes depend only on the state, not on the client, so they are the same on every member (etcd #18667).
//! - Servers validate requests with the functions in [`check`]; execution also handles requests that were not
//!   validated.

mod budget;
mod check;
mod compare;
mod cost;
mod deferred;
mod disputed;
mod execution;
mod plan;

use disk::Disk;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::{PutRequest, PutResponse, ResponseHeader, ResponseOp, TxnRequest, TxnResponse};

pub use budget::{Budget, Prefetch, STEP_WORK};
pub use check::{check_delete_range, check_put, check_range, check_range_stream, check_txn, is_read_only};
pub use cost::{deletion_cost, read_cost};
pub use deferred::Deferred;
pub use disputed::keeps_part_of_deleted_key;
pub(crate) use execution::Execution;

use crate::apply;
use crate::error::Error;
use crate::mvcc::cost::work;
use crate::mvcc::{Listing, ReadView, WriteTxn};
use plan::{Plan, Step};

/// Returns whether a lease exists.
pub type LeaseExists<'a> = &'a dyn Fn(i64) -> bool;

/// Whether a put reads the key's previous value. Otherwise [`put`] can execute it.
pub(crate) fn reads_previous(request: &PutRequest) -> bool {
    request.ignore_value || request.ignore_lease || request.prev_kv
}

/// Executes a put that reads nothing.
///
/// # Errors
/// [`Error::LeaseNotFound`]. Nothing changes then.
pub(crate) fn put<D: Disk>(
    write: &mut WriteTxn<'_, D>,
    request: &PutRequest,
    leases: LeaseExists<'_>,
    budget: &mut Budget,
) -> Result<PutResponse, Error> {
    // Fast path: most puts need no view.
    if request.lease != 0 {
        plan::check_put(&write.view(), request, leases)?;
    }
    Ok(write_value(write, request.clone(), budget))
}

fn write_value<D: Disk>(write: &mut WriteTxn<'_, D>, request: PutRequest, budget: &mut Budget) -> PutResponse {
    budget.spend(work(1, request.value.len() as u64));
    PutResponse {
        header: header(write.put(request.key, request.value, request.lease)),
        prev_kv: None,
    }
}

/// Executes a whole transaction, including its reads.
///
/// # Errors
/// [`Error::Compacted`], [`Error::FutureRevision`], [`Error::LeaseNotFound`], [`Error::KeyNotFound`]: nothing has
/// changed. [`Error::Storage`]: the member must stop.
pub fn txn<D: Disk>(
    write: &mut WriteTxn<'_, D>,
    request: &TxnRequest,
    leases: LeaseExists<'_>,
) -> Result<TxnResponse, Error> {
    let mut execution = Execution::new(Request::RequestTxn(request.clone()), true);
    loop {
        if let Some(response) = execution.advance(write, leases, &mut Budget::new(STEP_WORK))? {
            match response.complete()? {
                apply::Response::Txn(response) => return Ok(response),
                other => unreachable!("a transaction returned {other:?}"),
            }
        }
    }
}

/// Executes a read-only transaction on a consistent view.
///
/// # Errors
/// [`Error::Compacted`], [`Error::FutureRevision`], [`Error::Storage`]; [`Error::Other`] if the transaction would
/// write.
pub fn read_only<D: Disk>(view: &ReadView<D>, request: &TxnRequest) -> Result<TxnResponse, Error> {
    match list(view, request)?.load()? {
        Response::ResponseTxn(response) => Ok(response),
        other => unreachable!("a transaction returned {other:?}"),
    }
}

/// Like [`read_only`], but does not read the values yet.
///
/// # Errors
/// See [`read_only`].
pub fn list<D: Disk>(view: &ReadView<D>, request: &TxnRequest) -> Result<Listing, Error> {
    let mut plan = Plan::new(Request::RequestTxn(request.clone()));
    while !plan.is_complete() {
        plan.advance(view, &|_| false, &mut Budget::new(STEP_WORK))?;
    }

    let (mut response, mut ranges) = (TxnResponse::default(), Vec::new());
    for (position, step) in plan.steps.iter().enumerate() {
        match step {
            Step::Txn { succeeded, .. } if position == 0 => response.succeeded = *succeeded,
            Step::Range(range) => ranges.push(range),
            _ => return Err(Error::Other("a transaction with writes must go through the log".into())),
        }
    }
    response.header = header(view.current_revision());
    response.responses = vec![
        ResponseOp {
            response: Some(Response::ResponseRange(Default::default()))
        };
        ranges.len()
    ];

    let mut listing = Listing::from(Response::ResponseTxn(response));
    for (position, range) in ranges.into_iter().enumerate() {
        listing.insert(vec![position], view.list(range)?);
    }
    Ok(listing)
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

#[cfg(test)]
mod tests;
