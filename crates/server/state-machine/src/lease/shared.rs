//! Shares the lessor between threads: entries change it, keep-alives renew leases, and requests read it.
//!
//! Invariant: no method calls other components or returns while holding the lock.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use proto::leasepb;

use crate::mvcc::Change;

use super::{Deadlines, Leadership, LeaseConfig, LeaseEntry, LeaseInfo, Lessor, Renewal, Totals, Uptime};

/// A handle to the lessor. Clones share the same lessor.
#[derive(Debug, Clone)]
pub struct Leases {
    table: Arc<RwLock<Lessor>>,
}

impl Leases {
    pub fn new(config: LeaseConfig) -> Leases {
        Leases {
            table: Arc::new(RwLock::new(Lessor::new(config))),
        }
    }

    /// See [`Lessor::renew`].
    pub fn renew(&self, id: i64, arrived: Uptime, now: Uptime) -> Renewal {
        self.write().renew(id, arrived, now)
    }

    /// See [`Lessor::set_leadership`].
    pub fn set_leadership(&self, leadership: Option<Leadership>) {
        self.write().set_leadership(leadership);
    }

    /// See [`Lessor::deadlines`].
    pub fn deadlines(&self, now: Uptime) -> Deadlines {
        self.read().deadlines(now)
    }

    /// See [`Lessor::inherit`].
    pub fn inherit(&self, deadlines: &Deadlines, time_min: Uptime, now: Uptime) {
        self.write().inherit(deadlines, time_min, now);
    }

    /// See [`Lessor::add_unapplied`].
    pub fn add_unapplied(&self, entry: LeaseEntry) {
        self.write().add_unapplied(entry);
    }

    /// See [`Lessor::remove_unapplied`].
    pub fn remove_unapplied(&self, entry: &LeaseEntry) {
        self.write().remove_unapplied(entry);
    }

    pub fn info(&self, id: i64) -> Option<LeaseInfo> {
        self.read().info(id)
    }

    /// See [`Lessor::ids_by_expiry`].
    pub fn ids_by_expiry(&self) -> Vec<i64> {
        self.read().ids_by_expiry()
    }

    /// The sorted keys of a lease; `None` if it does not exist.
    pub fn attached_keys(&self, id: i64) -> Option<Vec<Bytes>> {
        self.read().keys(id).ok()
    }

    /// See [`Lessor::owned_by`].
    pub fn owned_by(&self, owner: &str) -> usize {
        self.read().owned_by(owner)
    }

    pub fn key_count(&self, id: i64) -> usize {
        self.read().key_count(id)
    }

    pub fn contains(&self, id: i64) -> bool {
        self.read().contains(id)
    }

    pub fn len(&self) -> usize {
        self.read().len()
    }

    pub fn is_empty(&self) -> bool {
        self.read().is_empty()
    }

    pub fn totals(&self) -> Totals {
        self.read().totals()
    }

    /// Replaces all leases and their keys with stored ones.
    pub(crate) fn recover(&self, records: Vec<leasepb::Lease>, keys: BTreeMap<Bytes, i64>) {
        let mut table = self.write();
        table.recover(records);
        for (key, id) in keys {
            // Ignore keys whose lease no longer exists, as etcd does.
            let _missing_lease = table.attach(id, key);
        }
    }

    /// Attaches and detaches keys after a transaction. If it changed a key several times, the last change counts.
    pub(crate) fn apply_changes(&self, changes: &[Change]) {
        if changes.iter().all(|change| change.previous_lease == change.kv.lease) {
            return;
        }
        let mut table = self.write();
        for change in changes {
            if change.previous_lease == change.kv.lease {
                continue;
            }
            table.detach(change.previous_lease, &change.kv.key);
            if change.kv.lease != 0 {
                // The transaction has been checked, so the lease exists.
                let _missing_lease = table.attach(change.kv.lease, change.kv.key.clone());
            }
        }
    }

    /// Locks the lessor for reading. Keep it short: keep-alives wait for it.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Lessor> {
        self.table.read()
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Lessor> {
        self.table.write()
    }
}
