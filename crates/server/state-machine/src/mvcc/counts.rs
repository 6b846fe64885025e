//! Operation counters with the semantics of etcd's metrics (server/storage/mvcc/metrics_txn.go): they include all
//! applied entries and the reads served by this member, but not the compares of transactions.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Totals since the store was opened.
#[derive(Debug, Default)]
pub struct Counts {
    /// Includes ranges in transactions and reads of previous values.
    pub ranges: AtomicU64,
    pub puts: AtomicU64,
    /// Size of all keys and values that were put.
    pub put_bytes: AtomicU64,
    /// Delete requests, regardless of the number of deleted keys.
    pub deletes: AtomicU64,
    /// Transactions with more than one operation.
    pub txns: AtomicU64,
}

impl Counts {
    pub fn read_only_txn(&self, ranges: usize) {
        self.read(ranges);
        self.txn(ranges);
    }

    pub fn read(&self, ranges: usize) {
        self.ranges.fetch_add(ranges as u64, Relaxed);
    }

    pub(super) fn put(&self, bytes: usize) {
        self.puts.fetch_add(1, Relaxed);
        self.put_bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(super) fn delete(&self) {
        self.deletes.fetch_add(1, Relaxed);
    }

    pub(super) fn txn(&self, operations: usize) {
        if operations > 1 {
            self.txns.fetch_add(1, Relaxed);
        }
    }
}
