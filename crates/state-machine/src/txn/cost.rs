//! What the reads of a transaction will cost, estimated before it is proposed.

use disk::Disk;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};

use super::{Budget, compare};
use crate::mvcc::cost::KEY_BYTES;
use crate::mvcc::{KeyRange, ReadCost, ReadView};

/// The cost of the compares, and of the ranges in the branch that the view selects. If the index cannot decide that
/// with one lookup for each compare, the more expensive branch counts.
pub fn read_cost<D: Disk>(view: &ReadView<D>, txn: &TxnRequest) -> ReadCost {
    let (mut cost, mut succeeds) = (ReadCost::default(), Some(true));
    for compare in &txn.compare {
        let needs_records = compare::needs_records(compare);
        let mut holds = None;
        if compare.range_end.is_empty() && !needs_records {
            holds = compare::evaluate(view, &mut compare.clone(), &mut Budget::new(1)).unwrap_or(None);
        } else {
            let totals = view.totals(KeyRange::new(&compare.key, &compare.range_end));
            cost.keys += totals.keys;
            cost.scanned_bytes += if needs_records {
                totals.live_bytes
            } else {
                totals.keys as u64 * KEY_BYTES
            };
        }
        succeeds = succeeds.zip(holds).map(|(others, holds)| others && holds);
    }
    let (success, failure) = (branch_cost(view, &txn.success), branch_cost(view, &txn.failure));
    cost += if succeeds.unwrap_or(success.bytes() >= failure.bytes()) {
        success
    } else {
        failure
    };
    cost
}

fn branch_cost<D: Disk>(view: &ReadView<D>, ops: &[RequestOp]) -> ReadCost {
    let mut cost = ReadCost::default();
    for op in ops {
        match &op.request {
            Some(Request::RequestRange(range)) => cost += view.range_cost(range),
            Some(Request::RequestTxn(txn)) => cost += read_cost(view, txn),
            Some(Request::RequestDeleteRange(delete)) => cost += deletion_cost(view, delete),
            Some(Request::RequestPut(_)) | None => {}
        }
    }
    cost
}

/// Only the memory counts, because a previous value can be read only once for each write.
pub fn deletion_cost<D: Disk>(view: &ReadView<D>, delete: &DeleteRangeRequest) -> ReadCost {
    if !delete.prev_kv {
        return ReadCost::default();
    }
    let range = RangeRequest {
        key: delete.key.clone(),
        range_end: delete.range_end.clone(),
        ..RangeRequest::default()
    };
    ReadCost {
        memory_bytes: view.range_cost(&range).memory_bytes,
        ..ReadCost::default()
    }
}
