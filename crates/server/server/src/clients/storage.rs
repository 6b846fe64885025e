//! The space that a client uses: its keys, its leases and its history.
//!
//! Invariants:
//! - A member that compacts early limits no history. It frees that space itself, and a client cannot.
//! - Elsewhere, the history of a client is limited by the space that is still free. While there is plenty, no client is
//!   affected. When it runs out, the client with the largest history is stopped first, before the quota is reached.

use std::time::{Duration, Instant};

use bytes::Bytes;
use disk::RealDisk;
use prost::Message as _;
use proto::etcdserverpb::{PutRequest, RequestOp};
use proto::mvccpb::KeyValue;
use proto::quoratepb::ClientLimits;
use proto::range::prefix_end;
use replica::state_machine::mvcc::{KeyRange, ReadView};
use replica::state_machine::quota::{LEASE_COST, Quota};

use super::Store;
use super::operations::Operation;
use crate::error::Limit;

/// Existing keys may grow until the limit is exceeded by this part: Kubernetes updates many objects before it deletes
/// them.
const UPDATE_RESERVE_DIVISOR: u64 = 10;
/// This part of the quota does not count as free.
const QUOTA_RESERVE_DIVISOR: u64 = 10;
/// A history may be this many times the free space, so a single one ends at 80% of the quota.
const HISTORY_PER_FREE_BYTE: u64 = 8;
/// A history of this part of the quota is always allowed.
const SMALL_HISTORY_DIVISOR: u64 = 200;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// What a request adds at most.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Growth {
    /// To the live keys and leases.
    pub live_bytes: u64,
    /// To the file, until the next compaction.
    stored_bytes: u64,
    pub creates_key: bool,
}

#[derive(Debug, Default)]
pub(super) struct Storage {
    /// 0 means no limit.
    pub bytes_max: u64,
    user: String,
    /// Keys and range ends, without overlaps.
    ranges: Vec<(Bytes, Bytes)>,
    /// The sum of the requests that are in progress at this member.
    reserved: Growth,
    /// When the log last reported that the history stops this client.
    warned_at: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct Usage {
    pub live_bytes: u64,
    pub history_bytes: u64,
    /// `None` without a quota, and if the member compacts early.
    pub history_bytes_max: Option<u64>,
}

impl Storage {
    pub fn configure(&mut self, limits: &ClientLimits) {
        let mut prefixes = limits.prefixes.clone();
        prefixes.sort();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        self.ranges = prefixes
            .iter()
            .map(|prefix| (prefix.clone(), prefix_end(prefix).into()))
            .collect();
        self.user.clone_from(&limits.name);
        self.bytes_max = limits.storage_bytes;
    }

    pub fn usage(&self, store: Store<'_>) -> Usage {
        let mut live_bytes = store.leases.owned_by(&self.user) as u64 * LEASE_COST;
        let mut history_bytes = 0;
        for (key, end) in &self.ranges {
            let totals = store.kv.totals(KeyRange::new(key, end));
            live_bytes += totals.live_bytes;
            history_bytes += totals.history_bytes();
        }
        let history_bytes_max = match store.quota {
            Quota::Unlimited => None,
            Quota::Bytes(_) if store.compacts_for_room => None,
            Quota::Bytes(quota) => {
                // Writes that are not in the file yet may leave half of their pages empty.
                let used = 2 * (self.reserved.stored_bytes + store.kv.uncommitted_bytes()) + store.kv.size_in_use();
                let free = (quota - quota / QUOTA_RESERVE_DIVISOR).saturating_sub(used);
                Some(
                    free.saturating_mul(HISTORY_PER_FREE_BYTE)
                        .max(quota / SMALL_HISTORY_DIVISOR),
                )
            }
        };
        Usage {
            live_bytes,
            history_bytes,
            history_bytes_max,
        }
    }

    /// Fails with the limit that a request would exceed.
    pub fn check(&mut self, store: Store<'_>, growth: Growth) -> Result<(), Limit> {
        if growth.live_bytes == 0 && growth.stored_bytes == 0 {
            return Ok(());
        }
        let usage = self.usage(store);
        let reserve = if growth.creates_key {
            0
        } else {
            self.bytes_max / UPDATE_RESERVE_DIVISOR
        };
        let live_bytes = usage.live_bytes + self.reserved.live_bytes + growth.live_bytes;
        if self.bytes_max > 0 && growth.live_bytes > 0 && live_bytes > self.bytes_max.saturating_add(reserve) {
            return Err(Limit::Storage);
        }
        let history_bytes = usage.history_bytes + self.reserved.stored_bytes.saturating_sub(self.reserved.live_bytes);
        if growth.stored_bytes > 0 && usage.history_bytes_max.is_some_and(|max| history_bytes > max) {
            // The client sees only etcd's error for a full database, because Go's client matches its text.
            if self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                self.warned_at = Some(Instant::now());
                tracing::warn!(
                    client = self.user,
                    history_bytes,
                    "refusing the puts of a client whose history fills the quota; compact with `kubectl quorate defrag \
                     --compact` or `etcdctl compact`, or let the member compact early with --auto-compaction-retention \
                     and --quota-compaction"
                );
            }
            return Err(Limit::History);
        }
        Ok(())
    }

    pub fn reserve(&mut self, store: Store<'_>, growth: Growth) -> Result<(), Limit> {
        self.check(store, growth)?;
        self.reserved.add(growth);
        Ok(())
    }

    pub fn release(&mut self, growth: Growth) {
        self.reserved.live_bytes -= growth.live_bytes;
        self.reserved.stored_bytes -= growth.stored_bytes;
    }
}

impl Growth {
    pub const LEASE: Growth = Growth {
        live_bytes: LEASE_COST,
        stored_bytes: 0,
        creates_key: false,
    };

    pub fn of(view: &ReadView<RealDisk>, request: Operation<'_>) -> Growth {
        let mut estimate = Estimate {
            view,
            deleted: Vec::new(),
            freed_bytes: 0,
        };
        match request {
            Operation::Txn(txn) => estimate.net(&txn.success).max(estimate.net(&txn.failure)),
            _ => estimate.gross(request),
        }
    }

    fn add(&mut self, other: Growth) {
        self.live_bytes += other.live_bytes;
        self.stored_bytes += other.stored_bytes;
        self.creates_key |= other.creates_key;
    }

    fn max(self, other: Growth) -> Growth {
        Growth {
            live_bytes: self.live_bytes.max(other.live_bytes),
            stored_bytes: self.stored_bytes.max(other.stored_bytes),
            creates_key: self.creates_key || other.creates_key,
        }
    }
}

struct Estimate<'a> {
    view: &'a ReadView<RealDisk>,
    /// The deletions in the current branch, without overlaps.
    deleted: Vec<KeyRange<'a>>,
    /// What these deletions and smaller values free.
    freed_bytes: u64,
}

impl<'a> Estimate<'a> {
    /// The growth of an outermost branch, minus what it certainly frees.
    fn net(&mut self, ops: &'a [RequestOp]) -> Growth {
        self.deleted.clear();
        for op in ops.iter().filter_map(Operation::of) {
            if let Operation::Delete(delete) = op {
                let range = KeyRange::new(&delete.key, &delete.range_end);
                if !self.deleted.iter().any(|other| other.overlaps(&range)) {
                    self.deleted.push(range);
                }
            }
        }
        self.freed_bytes = self
            .deleted
            .iter()
            .map(|range| self.view.totals(*range).live_bytes)
            .sum();
        let mut growth = self.sum(ops);
        growth.live_bytes = growth.live_bytes.saturating_sub(self.freed_bytes);
        growth
    }

    fn sum(&mut self, ops: &[RequestOp]) -> Growth {
        let mut growth = Growth::default();
        ops.iter()
            .filter_map(Operation::of)
            .for_each(|op| growth.add(self.gross(op)));
        growth
    }

    fn gross(&mut self, op: Operation<'_>) -> Growth {
        match op {
            Operation::Put(put) => self.put(put),
            Operation::Txn(txn) => {
                // What a nested branch frees is not certain.
                let freed_bytes = self.freed_bytes;
                let growth = self.sum(&txn.success).max(self.sum(&txn.failure));
                self.freed_bytes = freed_bytes;
                growth
            }
            Operation::Range(_) | Operation::Delete(_) => Growth::default(),
        }
    }

    fn put(&mut self, put: &PutRequest) -> Growth {
        let (key, revision) = (KeyRange::Key(&put.key), self.view.current_revision());
        let is_deleted = self.deleted.iter().any(|range| range.contains(&put.key));
        let current = self.view.totals(key).live_bytes;
        // With the revisions of the current record, a value of the same size is no growth.
        let mut record = self.view.all_without_values(key).pop().unwrap_or_else(|| KeyValue {
            key: put.key.clone(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            ..KeyValue::default()
        });
        record.value = put.value.clone();
        // The index does not know the current lease, so assume the longest id.
        record.lease = if put.ignore_lease { -1 } else { put.lease };
        let new = if put.ignore_value {
            current
        } else {
            record.encoded_len() as u64
        };
        let old = if is_deleted { 0 } else { current };
        self.freed_bytes += old.saturating_sub(new);
        Growth {
            live_bytes: new.saturating_sub(old),
            stored_bytes: new,
            creates_key: old == 0,
        }
    }
}
