//! The operations of KV requests, for statistics, limits and the audit log.

use bytes::Bytes;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

#[derive(Debug, Clone, Copy)]
pub enum Operation<'a> {
    Range(&'a RangeRequest),
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
    Txn(&'a TxnRequest),
}

impl<'a> Operation<'a> {
    pub fn of(op: &'a RequestOp) -> Option<Operation<'a>> {
        Some(match op.request.as_ref()? {
            Request::RequestRange(range) => Operation::Range(range),
            Request::RequestPut(put) => Operation::Put(put),
            Request::RequestDeleteRange(delete) => Operation::Delete(delete),
            Request::RequestTxn(txn) => Operation::Txn(txn),
        })
    }

    /// Visits all ranges, puts and deletions, in both branches of transactions.
    pub fn for_each(self, visit: &mut impl FnMut(Operation<'a>)) {
        match self {
            Operation::Txn(txn) => {
                let ops = txn.success.iter().chain(&txn.failure).filter_map(Operation::of);
                ops.for_each(|op| op.for_each(visit));
            }
            other => visit(other),
        }
    }

    /// The most puts that it can execute.
    pub fn puts(self) -> u64 {
        let branch = |ops: &[RequestOp]| ops.iter().filter_map(Operation::of).map(Operation::puts).sum::<u64>();
        match self {
            Operation::Put(_) => 1,
            Operation::Txn(txn) => branch(&txn.success).max(branch(&txn.failure)),
            Operation::Range(_) | Operation::Delete(_) => 0,
        }
    }

    /// What statistics count it as: its first change, or else its first read.
    pub fn subject(self) -> Subject {
        let (mut written, mut read, mut written_bytes) = (None, None, 0);
        self.for_each(&mut |op| match op {
            Operation::Put(put) => {
                written.get_or_insert((&put.key, None));
                written_bytes += put.key.len() + put.value.len();
            }
            Operation::Delete(delete) => {
                written.get_or_insert((&delete.key, Some(&delete.range_end)));
                written_bytes += delete.key.len();
            }
            Operation::Range(range) => read = read.or(Some((&range.key, Some(&range.range_end)))),
            Operation::Txn(_) => {}
        });
        let (key, range_end) = written.or(read).unzip();
        Subject {
            key: key.cloned().unwrap_or_default(),
            range_end: range_end.flatten().cloned().unwrap_or_default(),
            written_bytes: written.map(|_| written_bytes as u64),
        }
    }
}

/// What a call is about.
#[derive(Debug, Clone, Default)]
pub struct Subject {
    /// Empty for calls without a key.
    pub key: Bytes,
    pub range_end: Bytes,
    /// `None` unless it writes.
    pub written_bytes: Option<u64>,
}
