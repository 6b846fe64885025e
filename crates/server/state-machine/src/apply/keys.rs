//! The requests that change keys. Their work depends on the stored data, so they may need several steps.

use bytes::Bytes;
use disk::Disk;
use mutant::Bug;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;

use super::Response;
use crate::error::Error;
use crate::lease::{Leases, lease_key};
use crate::machine::StateMachine;
use crate::mvcc::write::Suspended;
use crate::mvcc::{KeyRange, WriteTxn};
use crate::schema::Bucket;
use crate::txn::{self, Budget, Execution};

/// A request, and the write transaction that executes it.
#[derive(Debug)]
pub(super) struct KeyChange {
    request: Kind,
    write: Suspended,
}

#[derive(Debug)]
enum Kind {
    /// The most frequent request needs no plan.
    Put(pb::PutRequest),
    Planned(Execution),
    Revoke(Revocation),
}

/// Deletes the keys of a lease in key order.
#[derive(Debug)]
struct Revocation {
    lease: i64,
    next_key: Bytes,
}

impl Revocation {
    /// Deletes as many keys as the budget allows. Returns whether all are deleted.
    fn advance<D: Disk>(
        &mut self,
        write: &mut WriteTxn<'_, D>,
        leases: &Leases,
        member_id: u64,
        budget: &mut Budget,
    ) -> Result<bool, Error> {
        let mut keys = self.next_keys(leases, budget.left() + 1)?;
        let is_complete = keys.len() <= budget.left();
        if !is_complete || mutant::planted(Bug::LeaveLastKeyOfRevokedLease) {
            self.next_key = keys.pop().unwrap_or_default();
        }
        if mutant::planted(Bug::ReorderLeaseDeletions) && member_id % 2 == 1 {
            keys.reverse();
        }
        for key in &keys {
            write.delete_range(KeyRange::Key(key));
        }
        budget.spend(keys.len());
        Ok(is_complete)
    }

    fn next_keys(&self, leases: &Leases, limit: usize) -> Result<Vec<Bytes>, Error> {
        let lessor = leases.read();
        let keys = lessor.keys_from(self.lease, &self.next_key)?;
        Ok(keys.take(limit).cloned().collect())
    }
}

impl KeyChange {
    pub fn new(request: Op, responds: bool) -> KeyChange {
        let request = match request {
            Op::RequestPut(put) if !txn::reads_previous(&put) => Kind::Put(put),
            other => Kind::Planned(Execution::new(other, responds)),
        };
        KeyChange {
            request,
            write: Suspended::default(),
        }
    }

    pub fn revoke(id: i64) -> KeyChange {
        KeyChange {
            request: Kind::Revoke(Revocation {
                lease: id,
                next_key: Bytes::new(),
            }),
            write: Suspended::default(),
        }
    }
}

impl<D: Disk> StateMachine<D> {
    /// Returns the response, or `None` if the budget ends first.
    pub(super) fn change_keys(
        &mut self,
        change: &mut KeyChange,
        term: u64,
        budget: &mut Budget,
    ) -> Result<Option<Response>, Error> {
        let lease_exists = &|id| self.leases.contains(id);
        let mut write = self
            .store
            .write(&mut self.backend)
            .resume(std::mem::take(&mut change.write));

        // A resumed write includes the changes of earlier steps, which have been applied to the leases already.
        let before = write.changes().len();
        let response = match &mut change.request {
            Kind::Put(put) => Some(Response::Put(txn::put(&mut write, put, lease_exists, budget)?)),
            Kind::Planned(execution) => execution.advance(&mut write, lease_exists, budget)?,
            // `Empty` only signals that the lease's keys are deleted. `remove_lease` below returns the real response.
            Kind::Revoke(revocation) => revocation
                .advance(&mut write, &self.leases, self.config.member_id, budget)?
                .then_some(Response::Empty),
        };
        self.leases.apply_changes(&write.changes()[before..]);

        if response.is_none() {
            change.write = write.suspend();
            return Ok(None);
        }
        write.end();
        match &change.request {
            Kind::Revoke(revocation) => self.remove_lease(revocation.lease, term).map(Some),
            Kind::Put(_) | Kind::Planned(_) => Ok(response),
        }
    }

    fn remove_lease(&mut self, id: i64, term: u64) -> Result<Response, Error> {
        if !mutant::planted(Bug::KeepRevokedLease) {
            self.leases.write().remove(id)?;
        }
        self.backend.delete(Bucket::Lease, lease_key(id));
        Ok(Response::LeaseRevoke(pb::LeaseRevokeResponse {
            header: Some(self.header(term)),
        }))
    }
}
