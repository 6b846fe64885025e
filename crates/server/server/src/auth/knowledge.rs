//! The state from which each call takes its response and its permissions. Any member may be behind the others.
//!
//! Invariants:
//! - Unless a call is [`Knows::Local`], it reflects everything that was acknowledged before it, or it fails. That
//!   includes revoked permissions, changed passwords and the enabling of authentication.
//! - A local call succeeds without a quorum. Other calls may be refused without one, but only as etcd does.
//! - The match below has no wildcard, and `tests/behind` sends every method to a member that is behind.

use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{MemberListRequest, RangeRequest, RequestOp, TxnRequest};

use crate::method::Method;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Knows {
    /// This member's state, also for the permission check. Users and the operator need these calls in an outage.
    Local,
    Acknowledged(Through),
}

/// How a call learns of everything that was acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Through {
    /// The common checks wait for a read barrier before they identify the caller.
    Barrier,
    /// The same, for a call that then proposes an entry.
    BarrierBeforeEntry,
    /// The handler waits for the barrier, unless the request [is local](Form::is_local), and checks the caller
    /// afterwards. The common checks would make each of these frequent calls wait on a task of its own.
    Read,
    /// The request is executed as a log entry, which is rejected if the caller was identified at an older auth revision.
    /// Only entries for keys make that comparison, and what an entry does cannot change.
    Log,
    /// The leader repeats the permission check. A renewal must not wait for this member's disk.
    Leader,
}

pub fn of(method: Method) -> Knows {
    let through = match method {
        Method::Watch
        | Method::Status
        | Method::Snapshot
        | Method::Hash
        | Method::HashKv
        | Method::Defragment
        | Method::HealthCheck
        | Method::HealthWatch
        | Method::SetLimits
        | Method::Statistics => return Knows::Local,
        Method::Range
        | Method::RangeStream
        | Method::MemberList
        | Method::Authenticate
        | Method::Leader
        | Method::Observe => Through::Read,
        // A transaction that only reads is served like a range.
        Method::Put
        | Method::DeleteRange
        | Method::Txn
        | Method::Lock
        | Method::Unlock
        | Method::Campaign
        | Method::Proclaim
        | Method::Resign => Through::Log,
        Method::LeaseKeepAlive => Through::Leader,
        Method::AuthDisable
        | Method::AuthEnable
        | Method::AuthStatus
        | Method::RoleAdd
        | Method::RoleDelete
        | Method::RoleGet
        | Method::RoleGrantPermission
        | Method::RoleList
        | Method::RoleRevokePermission
        | Method::UserAdd
        | Method::UserChangePassword
        | Method::UserDelete
        | Method::UserGet
        | Method::UserGrantRole
        | Method::UserList
        | Method::UserRevokeRole
        | Method::MemberAdd
        | Method::MemberPromote
        | Method::MemberRemove
        | Method::MemberUpdate
        | Method::Compact
        | Method::LeaseGrant
        | Method::LeaseRevoke
        | Method::Alarm => Through::BarrierBeforeEntry,
        Method::LeaseLeases | Method::LeaseTimeToLive | Method::Downgrade | Method::MoveLeader => Through::Barrier,
    };
    Knows::Acknowledged(through)
}

/// A read whose client can choose the local state.
pub trait Form {
    fn is_local(&self) -> bool;
}

impl Form for RangeRequest {
    fn is_local(&self) -> bool {
        self.serializable
    }
}

impl Form for MemberListRequest {
    fn is_local(&self) -> bool {
        !self.linearizable
    }
}

impl Form for TxnRequest {
    /// Only a range can ask for the local state, so a transaction that only compares is linearizable.
    fn is_local(&self) -> bool {
        let is_local = |op: &RequestOp| matches!(&op.request, Some(Op::RequestRange(range)) if range.is_local());
        let mut ops = self.success.iter().chain(&self.failure).peekable();
        ops.peek().is_some() && ops.all(is_local)
    }
}
