//! Responses to requests in the log.

use proto::etcdserverpb as pb;
use proto::etcdserverpb::response_op::Response as OpResponse;

use crate::error::Error;
use crate::txn::Deferred;

/// The response to a request. Headers contain the revision; the server adds cluster, member and term.
#[derive(Debug, Clone, PartialEq)]
pub enum Response {
    /// For requests without a response message: attributes, cluster version, downgrade info.
    Empty,
    Range(pb::RangeResponse),
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    /// A deletion or transaction that reads many keys; see [`Response::complete`].
    Deferred(Box<Deferred>),
    Compaction(pb::CompactionResponse),
    LeaseGrant(pb::LeaseGrantResponse),
    LeaseRevoke(pb::LeaseRevokeResponse),
    LeaseCheckpoint(pb::LeaseCheckpointResponse),
    Alarm(pb::AlarmResponse),
    AuthEnable(pb::AuthEnableResponse),
    AuthDisable(pb::AuthDisableResponse),
    AuthStatus(pb::AuthStatusResponse),
    Authenticate(pb::AuthenticateResponse),
    AuthUserAdd(pb::AuthUserAddResponse),
    AuthUserDelete(pb::AuthUserDeleteResponse),
    AuthUserGet(pb::AuthUserGetResponse),
    AuthUserChangePassword(pb::AuthUserChangePasswordResponse),
    AuthUserGrantRole(pb::AuthUserGrantRoleResponse),
    AuthUserRevokeRole(pb::AuthUserRevokeRoleResponse),
    AuthUserList(pb::AuthUserListResponse),
    AuthRoleList(pb::AuthRoleListResponse),
    AuthRoleAdd(pb::AuthRoleAddResponse),
    AuthRoleDelete(pb::AuthRoleDeleteResponse),
    AuthRoleGet(pb::AuthRoleGetResponse),
    AuthRoleGrantPermission(pb::AuthRoleGrantPermissionResponse),
    AuthRoleRevokePermission(pb::AuthRoleRevokePermissionResponse),
}

impl Response {
    /// Executes the deferred reads, if there are any.
    ///
    /// # Errors
    /// See [`Deferred::list`].
    pub fn complete(self) -> Result<Response, Error> {
        match self {
            Response::Deferred(deferred) => Ok(deferred.list()?.load()?.into()),
            complete => Ok(complete),
        }
    }
}

impl From<OpResponse> for Response {
    fn from(response: OpResponse) -> Response {
        match response {
            OpResponse::ResponseRange(range) => Response::Range(range),
            OpResponse::ResponsePut(put) => Response::Put(put),
            OpResponse::ResponseDeleteRange(delete) => Response::DeleteRange(delete),
            OpResponse::ResponseTxn(txn) => Response::Txn(txn),
        }
    }
}
