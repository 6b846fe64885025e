//! What the reads of a transaction will cost, estimated before it is proposed.

use disk::Disk;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};

use super::{Budget, compare};
use crate::mvcc::cost::KEY_BYTES;
use crate::mvcc::{KeyRange, ReadCost, ReadView};

/// A deletion is one commit, so all its tombstones are in memory at once: as uncommitted records, and as items of the
/// new pages.
const DELETED_KEY_BYTES: u64 = 300;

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
    let range = RangeRequest {
        key: delete.key.clone(),
        range_end: delete.range_end.clone(),
        ..RangeRequest::default()
    };
    let read = view.range_cost(&range);
    let previous_bytes = if delete.prev_kv { read.memory_bytes } else { 0 };
    ReadCost {
        memory_bytes: read.keys as u64 * DELETED_KEY_BYTES + previous_bytes,
        ..ReadCost::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::{Backend, Options};
    use crate::mvcc::Store;

    #[test]
    fn a_deletion_needs_memory_for_each_key_but_counts_as_no_read() {
        let mut backend = Backend::open(disk::MemoryDisk::new(0), "/db".as_ref(), Options::default()).unwrap();
        let (mut store, _) = Store::open(&backend).unwrap();
        let mut write = store.write(&mut backend);
        for key in ["a", "b", "c"] {
            write.put(key.into(), "value".into(), 0);
        }
        write.end();

        let delete = DeleteRangeRequest {
            key: "a".into(),
            range_end: "c".into(),
            prev_kv: false,
        };
        let cost = branch_cost(
            &store.reader().view(),
            &[RequestOp {
                request: Some(Request::RequestDeleteRange(delete)),
            }],
        );
        assert_eq!((cost.memory_bytes, cost.bytes()), (2 * DELETED_KEY_BYTES, 0));
    }
}
