//! The execution plan of a transaction.
//!
//! Invariant: all compares, including those of nested transactions, are evaluated and all operations are checked before
//! the first write. Executing the plan involves no further decisions.

use std::collections::VecDeque;

use disk::Disk;
use mutant::Bug;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};

use super::{Budget, LeaseExists, compare};
use crate::error::Error;
use crate::mvcc::{KeyRange, ReadView};

/// The operations that a request will execute.
#[derive(Debug)]
pub(super) struct Plan {
    /// A stack: the last operation is planned next.
    unplanned: Vec<Option<Request>>,
    pub steps: VecDeque<Step>,
}

#[derive(Debug)]
pub(super) enum Step {
    /// The operations of the selected branch follow.
    Txn {
        succeeded: bool,
        operations: usize,
    },
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    /// An operation without a request. Servers reject it, so it only occurs in requests that were not validated.
    Nothing,
}

impl Plan {
    pub fn new(request: Request) -> Plan {
        Plan {
            unplanned: vec![Some(request)],
            steps: VecDeque::new(),
        }
    }

    pub fn is_complete(&self) -> bool {
        self.unplanned.is_empty()
    }

    /// Selects branches and checks their operations, until the plan is complete or the budget ends.
    pub fn advance<D: Disk>(
        &mut self,
        view: &ReadView<D>,
        leases: LeaseExists<'_>,
        budget: &mut Budget,
    ) -> Result<(), Error> {
        while !budget.is_spent()
            && let Some(request) = self.unplanned.pop()
        {
            let step = match request {
                Some(Request::RequestRange(range)) => check_range(view, &range).map(|()| Step::Range(range))?,
                Some(Request::RequestPut(put)) => check_put(view, &put, leases).map(|()| Step::Put(put))?,
                Some(Request::RequestDeleteRange(delete)) => Step::Delete(delete),
                Some(Request::RequestTxn(mut txn)) => match decide(view, &mut txn, budget)? {
                    Some(succeeded) => self.select_branch(txn, succeeded),
                    None => {
                        self.unplanned.push(Some(Request::RequestTxn(txn)));
                        continue;
                    }
                },
                None => Step::Nothing,
            };
            self.steps.push_back(step);
        }
        Ok(())
    }

    fn select_branch(&mut self, txn: TxnRequest, succeeded: bool) -> Step {
        let branch = if succeeded || mutant::planted(Bug::IgnoreFailedCompares) {
            txn.success
        } else {
            txn.failure
        };
        let operations = branch.len();
        self.unplanned.extend(branch.into_iter().rev().map(|op| op.request));
        Step::Txn { succeeded, operations }
    }
}

/// Whether all compares hold. Returns `None` if the budget ends first, and leaves the remaining ones in the request.
fn decide<D: Disk>(view: &ReadView<D>, txn: &mut TxnRequest, budget: &mut Budget) -> Result<Option<bool>, Error> {
    for position in 0..txn.compare.len() {
        let holds = if budget.is_spent() {
            None
        } else {
            compare::evaluate(view, &mut txn.compare[position], budget)?
        };
        if holds != Some(true) {
            txn.compare.drain(..position);
            return Ok(holds);
        }
    }
    Ok(Some(true))
}

/// Checks a range in a transaction. Unlike in a plain range request, negative revisions count as compacted.
fn check_range<D: Disk>(view: &ReadView<D>, request: &RangeRequest) -> Result<(), Error> {
    match request.revision {
        0 => Ok(()),
        revision if revision > view.current_revision() => Err(Error::FutureRevision),
        revision if revision < view.compact_revision() => Err(Error::Compacted),
        _ => Ok(()),
    }
}

/// Checks a put: its lease must exist, and so must the key if its value or lease is to be kept.
pub(super) fn check_put<D: Disk>(
    view: &ReadView<D>,
    request: &PutRequest,
    leases: LeaseExists<'_>,
) -> Result<(), Error> {
    if request.lease != 0 && !leases(request.lease) {
        return Err(Error::LeaseNotFound);
    }
    if (request.ignore_value || request.ignore_lease) && view.count(KeyRange::Key(&request.key), 0)? == 0 {
        return Err(Error::KeyNotFound);
    }
    Ok(())
}
