//! Shares users and roles between threads: entries change them, and requests are checked against them.

use std::sync::Arc;
use std::time::Duration;

use super::permissions::Access;
use super::{AuthInfo, AuthTable, ROOT};
use crate::error::Error;
use crate::lease::{Leases, Uptime};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use proto::authpb::permission::Type;
use proto::authpb::{Permission, User};
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};

/// A handle to users and roles. Clones share the same tables. Permission checks also read the leases.
#[derive(Debug, Clone)]
pub struct Auth {
    table: Arc<RwLock<AuthTable>>,
    leases: Leases,
}

impl Auth {
    pub(crate) fn new(leases: Leases, token_ttl: Duration) -> Auth {
        Auth {
            table: Arc::new(RwLock::new(AuthTable::new(token_ttl))),
            leases,
        }
    }

    pub fn is_enabled(&self) -> bool {
        self.read().is_enabled()
    }

    pub fn revision(&self) -> u64 {
        self.read().revision()
    }

    /// The revision; `None` while authentication is disabled. Permissions are unchanged as long as this is.
    pub fn enforced_revision(&self) -> Option<u64> {
        let table = self.read();
        table.is_enabled().then(|| table.revision())
    }

    /// Returns a user with its password hash, and the current auth revision. After checking the password, compare the
    /// revision to detect changes in the meantime.
    pub fn user(&self, name: &str) -> (Option<User>, u64) {
        let table = self.read();
        (table.user(name).cloned(), table.revision())
    }

    /// Whether a role has a permission for exactly the range of `granted` that allows more than it.
    pub fn has_wider_permission(&self, role: &str, granted: &Permission) -> bool {
        let is_wider = |have: &Permission| {
            (&have.key, &have.range_end) == (&granted.key, &granted.range_end)
                && have.perm_type != granted.perm_type
                && granted.perm_type != Type::Readwrite as i32
        };
        let table = self.read();
        // The role `root` permits everything, whatever it lists.
        table
            .role(role)
            .filter(|_| role != ROOT)
            .is_some_and(|role| role.key_permission.iter().any(is_wider))
    }

    /// Returns the user of a simple token and renews the token.
    pub fn token_holder(&self, token: &str, now: Uptime) -> Option<AuthInfo> {
        self.write().token_holder(token, now)
    }

    /// # Errors
    /// See [`AuthTable::check_admin`].
    pub fn check_admin(&self, info: &AuthInfo) -> Result<(), Error> {
        self.read().check_admin(info)
    }

    /// # Errors
    /// See [`AuthTable::check_read`].
    pub fn check_read(&self, info: &AuthInfo, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        self.read().check_read(info, key, range_end)
    }

    /// # Errors
    /// See [`AuthTable::check_range`].
    pub fn check_range(&self, info: &AuthInfo, request: &RangeRequest) -> Result<(), Error> {
        self.read().check_range(info, request)
    }

    /// # Errors
    /// See [`AuthTable::check_put`].
    pub fn check_put(&self, info: &AuthInfo, request: &PutRequest) -> Result<(), Error> {
        self.read().check_put(info, &self.leases.read(), request)
    }

    /// # Errors
    /// See [`AuthTable::check_delete`].
    pub fn check_delete(&self, info: &AuthInfo, request: &DeleteRangeRequest) -> Result<(), Error> {
        self.read().check_delete(info, request)
    }

    /// # Errors
    /// See [`AuthTable::check_lease`].
    pub fn check_lease(&self, info: &AuthInfo, id: i64) -> Result<(), Error> {
        self.read().check_lease(info, &self.leases.read(), id)
    }

    /// Checks that the user may read all keys of a lease.
    ///
    /// # Errors
    /// See [`AuthTable::check_read`].
    pub fn check_lease_read(&self, info: &AuthInfo, id: i64) -> Result<(), Error> {
        self.read()
            .check_lease_keys(info, &self.leases.read(), id, Access::Read)
    }

    /// # Errors
    /// See [`AuthTable::check_txn`].
    pub fn check_txn(&self, info: &AuthInfo, request: &TxnRequest) -> Result<(), Error> {
        self.read().check_txn(info, &self.leases.read(), request)
    }

    // Lock order: this lock
    // before that of the leases.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, AuthTable> {
        self.table.read()
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, AuthTable> {
        self.table.write()
    }
}
