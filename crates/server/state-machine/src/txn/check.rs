//! Validation of requests before they are proposed (`etcd server/etcdserver/api/v3rpc/key.go`).
//!
//! Invariants: the first problem in etcd's order determines the error. Quirks of etcd that clients can observe are
//! preserved and documented.

use std::collections::{BTreeMap, BTreeSet};

use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

use super::keeps_part_of_deleted_key;
use crate::error::Error;
use crate::mvcc::selection::{has_revision_filter, is_in_key_order};

/// # Errors
/// [`Error::EmptyKey`], [`Error::InvalidSortOption`].
pub fn check_range(request: &RangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err() {
        return Err(Error::InvalidSortOption);
    }
    Ok(())
}

/// # Errors
/// Those of [`check_range`], [`Error::RangeStreamSort`], [`Error::RangeStreamFilter`].
pub fn check_range_stream(request: &RangeRequest) -> Result<(), Error> {
    check_range(request)?;
    // As in etcd, a sort target without an order is accepted.
    if request.sort_order() != SortOrder::None && !is_in_key_order(request) {
        return Err(Error::RangeStreamSort);
    }
    if has_revision_filter(request) {
        return Err(Error::RangeStreamFilter);
    }
    Ok(())
}

/// # Errors
/// [`Error::EmptyKey`], [`Error::ValueProvided`], [`Error::LeaseProvided`].
pub fn check_put(request: &PutRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    Ok(())
}

/// # Errors
/// [`Error::EmptyKey`].
pub fn check_delete_range(request: &DeleteRangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        Err(Error::EmptyKey)
    } else {
        Ok(())
    }
}

/// Validates a transaction: each operation, the number of operations (`--max-txn-ops`), and that no key is written
/// twice.
///
/// # Errors
/// Those of the operations; [`Error::TooManyOps`], [`Error::KeyNotFound`] for an operation without a request,
/// [`Error::DuplicateKey`].
pub fn check_txn(request: &TxnRequest, ops_max: usize) -> Result<(), Error> {
    check_ops(request, ops_max)?;
    Writes::of(&request.success)?;
    Writes::of(&request.failure)?;
    if keeps_part_of_deleted_key(request) {
        return Err(Error::DuplicateKey);
    }
    Ok(())
}

fn check_ops(request: &TxnRequest, ops_max: usize) -> Result<(), Error> {
    let ops = request
        .compare
        .len()
        .max(request.success.len())
        .max(request.failure.len());
    // The limit for nested transactions.
    let rest = ops_max.checked_sub(ops).ok_or(Error::TooManyOps)?;
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Error::EmptyKey);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(range)?,
            Some(Request::RequestPut(put)) => check_put(put)?,
            Some(Request::RequestDeleteRange(delete)) => check_delete_range(delete)?,
            Some(Request::RequestTxn(txn)) => check_ops(txn, rest)?,
            None => return Err(Error::KeyNotFound),
        }
    }
    Ok(())
}

/// The end of a deletion: exclusive, or inclusive if the flag is set.
type End<'a> = (&'a [u8], bool);

/// The keys that a branch of a transaction may write.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    /// By first key. No range contains another, so of those that start before a key, the last one extends furthest.
    deletes: BTreeMap<&'a [u8], End<'a>>,
}

impl<'a> Writes<'a> {
    /// Collects the writes of a branch, including nested transactions. Fails if a key is put twice, or put and deleted.
    fn of(ops: &'a [RequestOp]) -> Result<Writes<'a>, Error> {
        // Only adding a put checks for conflicts, so the branch's deletions are added first and its puts last.
        let mut writes = Writes::default();
        for op in ops {
            if let Some(Request::RequestDeleteRange(delete)) = &op.request {
                writes.add_delete(&delete.key, end_of(delete));
            }
        }

        for op in ops {
            if let Some(Request::RequestTxn(txn)) = &op.request {
                let success = Writes::of(&txn.success)?;
                let failure = Writes::of(&txn.failure)?;
                for key in &success.puts {
                    writes.add_put(key)?;
                }
                for key in &failure.puts {
                    // Only one of the branches is executed, so both may write the same key.
                    if success.puts.contains(key) {
                        writes.check_deletes(key)?;
                    } else {
                        writes.add_put(key)?;
                    }
                }
                for (from, end) in success.deletes.into_iter().chain(failure.deletes) {
                    writes.add_delete(from, end);
                }
            }
        }

        for op in ops {
            if let Some(Request::RequestPut(put)) = &op.request {
                writes.add_put(&put.key)?;
            }
        }
        Ok(writes)
    }

    fn add_put(&mut self, key: &'a [u8]) -> Result<(), Error> {
        if !self.puts.insert(key) {
            return Err(Error::DuplicateKey);
        }
        self.check_deletes(key)
    }

    fn check_deletes(&self, key: &[u8]) -> Result<(), Error> {
        if self.reach(key).is_some_and(|end| (key, false) < end) {
            Err(Error::DuplicateKey)
        } else {
            Ok(())
        }
    }

    /// Adds a deletion. A range whose end is not after its start is empty.
    fn add_delete(&mut self, from: &'a [u8], end: End<'a>) {
        if end <= (from, false) || self.reach(from).is_some_and(|other| end <= other) {
            return;
        }
        while let Some((&within, _)) = self
            .deletes
            .range::<&[u8], _>(from..)
            .next()
            .filter(|(_, other)| **other <= end)
        {
            self.deletes.remove(within);
        }
        self.deletes.insert(from, end);
    }

    /// The furthest end of the deletions that start at or before a key.
    fn reach<'b>(&'b self, key: &'b [u8]) -> Option<End<'b>> {
        self.deletes.range::<&[u8], _>(..=key).next_back().map(|(_, end)| *end)
    }
}

/// The end of a deletion. Like etcd, this check treats the end of an open range (one zero byte) as a key, so such a
/// deletion is empty.
fn end_of(delete: &DeleteRangeRequest) -> End<'_> {
    if delete.range_end.is_empty() {
        (&delete.key, true)
    } else {
        (&delete.range_end, false)
    }
}

/// Whether a transaction contains only ranges, so that it need not go through the log. Nested transactions count as
/// writes.
pub fn is_read_only(request: &TxnRequest) -> bool {
    let mut ops = request.success.iter().chain(&request.failure);
    ops.all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}
