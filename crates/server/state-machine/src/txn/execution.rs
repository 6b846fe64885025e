//! Executes a transaction or a deletion in steps of bounded work.
//!
//! Invariants:
//! - The writes and the response do not depend on where the steps end.
//! - Only the member that responds executes ranges and reads previous values. It defers large and uncached reads to
//!   another thread.

use disk::Disk;
use prost::Message as _;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseHeader,
    ResponseOp, TxnResponse,
};

use super::deferred::{Deferred, DeferredRead};
use super::plan::{Plan, Step};
use super::{Budget, LeaseExists, header, write_value};
use crate::apply;
use crate::error::Error;
use crate::mvcc::{KeyRange, WriteTxn, cost};

/// The work of the reads that one request may execute on the thread that applies entries.
const READ_WORK_MAX: usize = 1024;

#[derive(Debug)]
pub(crate) struct Execution {
    plan: Plan,
    responds: bool,
    /// The transactions that contain the next step, outermost first.
    open: Vec<OpenTxn>,
    /// The response to the next step, if that is a deletion that has started.
    deletion: Option<DeleteRangeResponse>,
    read_budget: Budget,
    /// The size of the keys that the response may still keep in memory.
    read_bytes_left: u64,
    deferred: Vec<DeferredRead>,
}

#[derive(Debug)]
struct OpenTxn {
    response: TxnResponse,
    operations: usize,
}

impl Execution {
    /// Unless this member `responds` to the client, the response lacks the keys that the request reads.
    pub fn new(request: Request, responds: bool) -> Execution {
        Execution {
            plan: Plan::new(request),
            responds,
            open: Vec::new(),
            deletion: None,
            read_budget: Budget::new(READ_WORK_MAX),
            read_bytes_left: cost::TINY_READ_BYTES,
            deferred: Vec::new(),
        }
    }

    /// Returns the response, or `None` if the budget ends first.
    ///
    /// # Errors
    /// See [`super::txn`].
    pub fn advance<D: Disk>(
        &mut self,
        write: &mut WriteTxn<'_, D>,
        leases: LeaseExists<'_>,
        budget: &mut Budget,
    ) -> Result<Option<apply::Response>, Error> {
        // Planning stops early only if the budget is spent, so the loop below never executes an incomplete plan.
        if !self.plan.is_complete() {
            self.plan.advance(&write.view(), leases, budget)?;
        }

        while !budget.is_spent()
            && let Some(step) = self.plan.steps.pop_front()
        {
            let response = match step {
                Step::Txn { succeeded, operations } => {
                    // Nested responses have an empty header.
                    let response = TxnResponse {
                        header: Some(ResponseHeader::default()),
                        succeeded,
                        responses: Vec::with_capacity(operations),
                    };
                    // The following steps fill in the response. Without operations, it is already complete.
                    if operations > 0 {
                        self.open.push(OpenTxn { response, operations });
                        continue;
                    }
                    Some(Response::ResponseTxn(response))
                }
                Step::Range(range) => Some(Response::ResponseRange(self.read(write, range, budget)?)),
                // An unfinished put or deletion returns `None`, and has queued itself as the next step.
                Step::Put(put) => match self.put(write, put, budget)? {
                    Some(response) => Some(Response::ResponsePut(response)),
                    None => continue,
                },
                Step::Delete(delete) => match self.delete(write, delete, budget)? {
                    Some(response) => Some(Response::ResponseDeleteRange(response)),
                    None => continue,
                },
                Step::Nothing => None,
            };

            // Only the last step yields the response to the whole request.
            if let Some(mut response) = self.add_response(response) {
                if let Response::ResponseTxn(txn) = &mut response {
                    txn.header = header(write.revision());
                }
                return Ok(Some(Deferred::response(response, std::mem::take(&mut self.deferred))));
            }
        }
        Ok(None)
    }

    /// Adds the response of a step to its transaction. Returns the response to the whole request once it is complete.
    fn add_response(&mut self, mut response: Option<Response>) -> Option<Response> {
        while let Some(txn) = self.open.last_mut() {
            txn.response.responses.push(ResponseOp { response });
            let complete = self.open.pop_if(|txn| txn.response.responses.len() == txn.operations)?;
            response = Some(Response::ResponseTxn(complete.response));
        }
        response
    }

    /// The response is empty if the read is skipped or deferred.
    fn read<D: Disk>(
        &mut self,
        write: &mut WriteTxn<'_, D>,
        request: RangeRequest,
        budget: &mut Budget,
    ) -> Result<RangeResponse, Error> {
        let view = write.read();
        budget.spend(1);
        if self.responds {
            let cost = view.range_cost(&request);
            let read = || view.range_within(&request, self.read_bytes_left).transpose();
            if cost.work() < self.read_budget.left()
                && let Some(response) = disk::briefly(read).flatten().transpose()?
            {
                self.read_budget.spend(cost.work());
                budget.spend(cost.work());
                self.read_bytes_left = self.read_bytes_left.saturating_sub(response.encoded_len() as u64);
                return Ok(response);
            }

            let path = self.open.iter().map(|txn| txn.response.responses.len()).collect();
            self.deferred.push(DeferredRead::new(path, cost, view, request));
        }
        Ok(RangeResponse::default())
    }

    /// Returns `None` if the previous value must be prefetched, and makes the put the next step.
    fn put<D: Disk>(
        &mut self,
        write: &mut WriteTxn<'_, D>,
        mut request: PutRequest,
        budget: &mut Budget,
    ) -> Result<Option<PutResponse>, Error> {
        let returns_previous = request.prev_kv && self.responds;
        if request.ignore_value || request.ignore_lease {
            // The metrics must count only one range for a put. Unlike `view`, `read` counts one, and so does the read
            // of `prev_kv` below.
            let view = if returns_previous { write.view() } else { write.read() };
            let key = request.key.clone();
            let Some(previous) = budget.read(&view, move |view, _| view.get(&key))? else {
                self.plan.steps.push_front(Step::Put(request));
                return Ok(None);
            };

            // The plan has checked that the key exists, so it is missing only if this transaction has deleted it.
            // Servers reject such requests before proposing them; one that is in the log anyway gets empty defaults.
            let previous = previous.unwrap_or_default();
            budget.spend(cost::work(0, previous.value.len() as u64));
            if request.ignore_value {
                request.value = previous.value;
            }
            if request.ignore_lease {
                request.lease = previous.lease;
            }
        }

        let mut prev_kv = None;
        if returns_previous {
            let range = RangeRequest {
                key: request.key.clone(),
                ..RangeRequest::default()
            };
            prev_kv = self.read(write, range, budget)?.kvs.pop();
        }

        Ok(Some(PutResponse {
            prev_kv,
            ..write_value(write, request, budget)
        }))
    }

    /// Returns `None` if keys are left, and makes their deletion the next step.
    fn delete<D: Disk>(
        &mut self,
        write: &mut WriteTxn<'_, D>,
        request: DeleteRangeRequest,
        budget: &mut Budget,
    ) -> Result<Option<DeleteRangeResponse>, Error> {
        let DeleteRangeRequest {
            key,
            range_end,
            prev_kv,
        } = request;

        let mut response = self.deletion.take().unwrap_or_default();
        if prev_kv {
            let range = RangeRequest {
                key: key.clone(),
                range_end: range_end.clone(),
                ..RangeRequest::default()
            };
            response.prev_kvs = self.read(write, range, budget)?.kvs;
        }

        let before = write.changes().len();
        let next = write.delete_first(KeyRange::new(&key, &range_end), budget.left().max(1));
        let deleted = &write.changes()[before..];
        budget.spend(cost::work(
            deleted.len().max(1),
            deleted.iter().map(|change| change.kv.key.len() as u64).sum(),
        ));
        response.deleted += deleted.len() as i64;
        response.header = header(write.revision());

        let Some(key) = next else {
            return Ok(Some(response));
        };
        self.deletion = Some(response);
        self.plan.steps.push_front(Step::Delete(DeleteRangeRequest {
            key,
            range_end,
            // The first step has read the previous values of the whole range.
            prev_kv: false,
        }));
        Ok(None)
    }
}
