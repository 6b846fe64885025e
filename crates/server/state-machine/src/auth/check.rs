//! Permission checks (etcd server/auth/store.go, server/etcdserver/apply/auth.go).
//!
//! Invariant: the result depends only on the users, the roles, the keys of leases and the request. It is therefore the
//! same before a request is proposed and when it is applied. If permissions changed in between, the user must
//! authenticate again.

use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

use super::permissions::Access;
use super::table::has_role;
use super::{AuthInfo, AuthTable, ROOT};
use crate::error::Error;
use crate::lease::Lessor;

impl AuthTable {
    /// Checks that the user is an administrator.
    ///
    /// # Errors
    /// [`Error::UserEmpty`], [`Error::UserNotFound`], [`Error::PermissionDenied`].
    pub fn check_admin(&self, info: &AuthInfo) -> Result<(), Error> {
        if !self.enabled {
            return Ok(());
        }
        if info.username.is_empty() {
            return Err(Error::UserEmpty);
        }
        let user = self.user(&info.username).ok_or(Error::UserNotFound)?;
        if has_role(user, ROOT) {
            Ok(())
        } else {
            Err(Error::PermissionDenied)
        }
    }

    pub fn has_role(&self, user: &str, role: &str) -> bool {
        self.user(user)
            .is_some_and(|user| user.roles.iter().any(|have| have == role))
    }

    fn check(&self, info: &AuthInfo, key: &[u8], range_end: &[u8], access: Access) -> Result<(), Error> {
        if !self.enabled {
            return Ok(());
        }
        if info.revision == 0 {
            return Err(Error::UserEmpty);
        }
        if info.revision < self.revision() {
            return Err(Error::AuthOldRevision);
        }
        let user = self.user(&info.username).ok_or(Error::PermissionDenied)?;
        let permitted = has_role(user, ROOT)
            || self
                .permissions_of(&info.username)
                .is_some_and(|own| own.cover(key, range_end, access));
        if permitted {
            Ok(())
        } else {
            Err(Error::PermissionDenied)
        }
    }

    /// Checks that the user may read or watch a range.
    ///
    /// # Errors
    /// [`Error::UserEmpty`], [`Error::AuthOldRevision`], [`Error::PermissionDenied`].
    pub fn check_read(&self, info: &AuthInfo, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        self.check(info, key, range_end, Access::Read)
    }

    /// # Errors
    /// See [`AuthTable::check_read`].
    pub fn check_range(&self, info: &AuthInfo, request: &RangeRequest) -> Result<(), Error> {
        self.check_read(info, &request.key, &request.range_end)
    }

    /// Checks a put. To attach a key to a lease, the user needs write permission for all keys of the lease, because
    /// revoking it deletes them.
    ///
    /// # Errors
    /// See [`AuthTable::check_read`].
    pub fn check_put(&self, info: &AuthInfo, leases: &Lessor, request: &PutRequest) -> Result<(), Error> {
        self.check(info, &request.key, &[], Access::Write)?;
        self.check_lease(info, leases, request.lease)?;
        if request.prev_kv {
            self.check(info, &request.key, &[], Access::Read)?;
        }
        Ok(())
    }

    /// # Errors
    /// See [`AuthTable::check_read`].
    pub fn check_delete(&self, info: &AuthInfo, request: &DeleteRangeRequest) -> Result<(), Error> {
        self.check(info, &request.key, &request.range_end, Access::Write)?;
        if request.prev_kv {
            self.check(info, &request.key, &request.range_end, Access::Read)?;
        }
        Ok(())
    }

    /// Checks that the user may revoke or renew a lease, which requires write permission for all its keys.
    ///
    /// # Errors
    /// See [`AuthTable::check_read`].
    pub fn check_lease(&self, info: &AuthInfo, leases: &Lessor, id: i64) -> Result<(), Error> {
        self.check_lease_keys(info, leases, id, Access::Write)
    }

    /// Checks one key for each permitted range that the lease uses, however many keys it has.
    pub(super) fn check_lease_keys(
        &self,
        info: &AuthInfo,
        leases: &Lessor,
        id: i64,
        access: Access,
    ) -> Result<(), Error> {
        if self.check_admin(info).is_ok() {
            return Ok(());
        }
        let mut from: &[u8] = b"";
        // A missing lease is reported when the request is executed.
        while let Some(key) = leases.keys_from(id, from).ok().and_then(|mut keys| keys.next()) {
            self.check(info, key, &[], access)?;
            match self
                .permissions_of(&info.username)
                .and_then(|own| own.end_of_range_with(key, access))
            {
                None | Some([]) => break,
                Some(end) => from = end,
            }
        }
        Ok(())
    }

    /// Checks all compares and operations of a transaction, in both branches and in nested transactions.
    ///
    /// # Errors
    /// See [`AuthTable::check_read`].
    pub fn check_txn(&self, info: &AuthInfo, leases: &Lessor, request: &TxnRequest) -> Result<(), Error> {
        if !self.enabled {
            return Ok(());
        }
        for compare in &request.compare {
            self.check(info, &compare.key, &compare.range_end, Access::Read)?;
        }
        let ops = request.success.iter().chain(&request.failure);
        ops.into_iter().try_for_each(|op| self.check_op(info, leases, op))
    }

    fn check_op(&self, info: &AuthInfo, leases: &Lessor, op: &RequestOp) -> Result<(), Error> {
        match &op.request {
            Some(Op::RequestRange(range)) => self.check_range(info, range),
            Some(Op::RequestPut(put)) => self.check_put(info, leases, put),
            Some(Op::RequestDeleteRange(delete)) => self.check_delete(info, delete),
            Some(Op::RequestTxn(txn)) => self.check_txn(info, leases, txn),
            None => Ok(()),
        }
    }
}
