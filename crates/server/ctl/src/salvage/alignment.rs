//! Checks with the log that a tree without a current meta page is the state at the index that it claims.
//!
//! A commit that a crash interrupted can have reused pages of such a tree for other versions of the same leaves. The
//! tree then looks intact, but has more or fewer records than its index says, and a replay would assign wrong
//! revisions.

use disk::RealDisk;
use proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, TxnRequest};
use state_machine::StateMachine;
use state_machine::apply::Request;

use super::Context;
use super::records::Change;
use super::requests::{Write, branch_writes, request, writes};
use super::roots::Root;

/// Whether `newest`, the last record of the tree, was written by an entry up to the tree's index, and no entry between
/// the two can have changed a key. `machine` has the content of the tree.
pub(super) fn is_aligned(context: &Context, root: &Root, newest: &Change, machine: &StateMachine<RealDisk>) -> bool {
    let mut reader = context.log.reader();

    // The last record is evidence only for the last leaf. A compaction also changes other leaves, so nothing can be
    // proved if one was unfinished in this tree or came later.
    let mut later = context.log.indexes().filter(|index| *index > root.index);
    let is_compaction = |index| {
        matches!(
            reader.get(index).as_ref().and_then(request),
            Some(Request::Compaction(_))
        )
    };
    let is_compacting = root.compacted != root.finished;
    if is_compacting || later.any(is_compaction) {
        return false;
    }

    // The log must contain the tree's last entry, or it may be another history. A tree's term is 0 if it is unknown.
    let log_term = context.log.term(root.index);
    let is_in_log = log_term.is_some_and(|term| root.term == 0 || term == root.term);
    if !is_in_log {
        return false;
    }

    // Search backwards for the entry that wrote the newest record.
    for index in (1..=root.index).rev() {
        // A lost entry may have changed a key.
        let Some(entry) = reader.get(index) else { return false };
        let Some(request) = request(&entry) else { continue };
        if may_have_written(&request, newest) {
            return true;
        }
        if may_change_keys(&request, machine) {
            return false;
        }
    }
    false
}

fn may_have_written(request: &Request, change: &Change) -> bool {
    let matches = |write: &Write| match (write, change) {
        (Write::Put(put), Change::Put(kv)) => put.key == kv.key && (put.ignore_value || put.value == kv.value),
        (Write::Delete(delete), Change::Delete(key)) => match &delete.range_end[..] {
            [] => delete.key == key,
            [0] => delete.key <= key,
            end => delete.key <= key && key[..] < *end,
        },
        _ => false,
    };
    matches!((request, change), (Request::LeaseRevoke(_), Change::Delete(_))) || writes(request).iter().any(matches)
}

/// Whether a request would change a key in this state. A revocation is not examined: the caller checks that every key
/// has its lease.
fn may_change_keys(request: &Request, machine: &StateMachine<RealDisk>) -> bool {
    let reader = machine.reader();
    let deletes = |delete: &DeleteRangeRequest| {
        let range = RangeRequest {
            key: delete.key.clone(),
            range_end: delete.range_end.clone(),
            count_only: true,
            ..RangeRequest::default()
        };
        !reader.range(&range).is_ok_and(|response| response.count == 0)
    };
    let writes = match request {
        Request::Txn(txn) => {
            let comparison = TxnRequest {
                compare: txn.compare.clone(),
                ..TxnRequest::default()
            };
            let Ok(response) = reader.txn_read_only(&comparison) else {
                return true;
            };
            branch_writes(if response.succeeded { &txn.success } else { &txn.failure })
        }
        _ => writes(request),
    };
    writes.iter().any(|write| match write {
        Write::Put(put) => put.lease == 0 || machine.leases().contains(put.lease),
        Write::Delete(delete) => deletes(delete),
    })
}
