//! The checks of KV requests, for the service and the direct path alike.
//!
//! Invariant: a check has no side effects, so the service can repeat it for a call that the direct path passes on.

use prost::Message;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use replica::state_machine::Error as Refusal;
use replica::state_machine::quota::{put_cost, txn_cost};
use replica::state_machine::txn;

use crate::auth::knowledge::Form as _;
use crate::clients::operations::Operation;
use crate::error::Error;
use crate::member::{Member, is_short};
use crate::method::Method;

pub(in crate::grpc) trait KvRequest: Message {
    const METHOD: Method;

    fn operation(&self) -> Operation<'_>;

    /// Whether the request is valid, and need not wait for room in the quota.
    fn is_ready(&self, member: &Member) -> bool {
        member.handle.has_room(self.cost_bytes()) && self.validate(member).is_ok()
    }

    /// What it takes of the quota.
    fn cost_bytes(&self) -> u64 {
        match self.operation() {
            Operation::Put(put) => put_cost(put),
            Operation::Txn(txn) => txn_cost(txn),
            Operation::Range(_) | Operation::Delete(_) => 0,
        }
    }

    /// Checks what does not depend on the caller or on the keys in the store.
    fn validate(&self, member: &Member) -> Result<(), Error>;

    /// Whether admission control applies. Serializable reads depend on no other member, and long reads have a limit of
    /// their own.
    fn needs_permit(&self) -> bool;
}

impl KvRequest for RangeRequest {
    const METHOD: Method = Method::Range;

    fn operation(&self) -> Operation<'_> {
        Operation::Range(self)
    }

    fn validate(&self, member: &Member) -> Result<(), Error> {
        if member.is_learner() && !self.is_local() {
            return Err(Error::Refused(Refusal::NotSupportedForLearner));
        }
        Ok(txn::check_range(self)?)
    }

    fn needs_permit(&self) -> bool {
        !self.is_local() && is_short(self)
    }
}

impl KvRequest for PutRequest {
    const METHOD: Method = Method::Put;

    fn operation(&self) -> Operation<'_> {
        Operation::Put(self)
    }

    fn validate(&self, _: &Member) -> Result<(), Error> {
        Ok(txn::check_put(self)?)
    }

    fn needs_permit(&self) -> bool {
        true
    }
}

impl KvRequest for DeleteRangeRequest {
    const METHOD: Method = Method::DeleteRange;

    fn operation(&self) -> Operation<'_> {
        Operation::Delete(self)
    }

    fn validate(&self, member: &Member) -> Result<(), Error> {
        txn::check_delete_range(self)?;
        check_memory(member, self.operation())
    }

    fn needs_permit(&self) -> bool {
        true
    }
}

impl KvRequest for TxnRequest {
    const METHOD: Method = Method::Txn;

    fn operation(&self) -> Operation<'_> {
        Operation::Txn(self)
    }

    fn validate(&self, member: &Member) -> Result<(), Error> {
        let ops_max = usize::try_from(member.config.max_txn_ops).unwrap_or(usize::MAX);
        txn::check_txn(self, ops_max)?;
        check_memory(member, self.operation())
    }

    fn needs_permit(&self) -> bool {
        !txn::is_read_only(self)
    }
}

/// A write cannot be refused once it is in the log, where it would end every member, also after a restart.
fn check_memory(member: &Member, request: Operation<'_>) -> Result<(), Error> {
    // Most writes concern single keys, and need no view.
    let mut has_ranges = false;
    request.for_each(&mut |op| {
        has_ranges |= match op {
            Operation::Range(range) => !range.range_end.is_empty(),
            Operation::Delete(delete) => !delete.range_end.is_empty(),
            Operation::Put(_) | Operation::Txn(_) => false,
        }
    });

    let cost = match request {
        Operation::Delete(delete) if has_ranges => txn::deletion_cost(&member.kv.view(), delete),
        Operation::Txn(request) if has_ranges => txn::read_cost(&member.kv.view(), request),
        _ => return Ok(()),
    };
    member.memory.check_fits(cost.memory_bytes)
}
