//! Tells whether a request adds to a prefix that floods the store of Kubernetes. The replica chooses those prefixes.
//!
//! Invariant: deletions and small updates pass, so that Kubernetes can write the timestamps and finalizers with which it
//! deletes the objects.

use bytes::Bytes;
use disk::RealDisk;
use proto::etcdserverpb::compare::{CompareResult, TargetUnion};
use proto::etcdserverpb::{Compare, PutRequest};
use replica::state_machine::mvcc::ReadView;

use super::operations::Operation;
use super::storage::Growth;

const UPDATE_BYTES_MAX: u64 = 4 << 10;

pub fn adds_to_flood(view: &ReadView<RealDisk>, refused: &[Bytes], request: Operation<'_>) -> bool {
    let compares = match request {
        Operation::Txn(txn) => &txn.compare[..],
        _ => &[],
    };
    let adds = |put: &PutRequest| {
        let growth = Growth::of(view, Operation::Put(put));
        if growth.creates_key {
            // The key of an update may be deleted, or this member may not have applied it yet. The API server expects a
            // failed comparison or a success then.
            !compares.iter().any(|compare| demands_key(compare, &put.key))
        } else {
            growth.live_bytes > UPDATE_BYTES_MAX
        }
    };

    let mut is_refused = false;
    request.for_each(&mut |operation| {
        if let Operation::Put(put) = operation {
            is_refused |= refused.iter().any(|prefix| put.key.starts_with(prefix)) && adds(put);
        }
    });
    is_refused
}

fn demands_key(compare: &Compare, key: &[u8]) -> bool {
    let has_revision = matches!(compare.target_union, Some(TargetUnion::ModRevision(revision)) if revision > 0);
    has_revision && compare.result() == CompareResult::Equal && compare.key == key
}
