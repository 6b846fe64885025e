//! The requests in log entries, and the writes that they may perform.

use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp};
use proto::raftpb::Entry;
use state_machine::apply::{DecodedRequest, Request};

pub(super) enum Write<'a> {
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
}

/// The request of a normal entry.
pub(super) fn request(entry: &Entry) -> Option<Request> {
    let has_request = entry.r#type == 0 && !entry.data.is_empty();
    has_request
        .then(|| DecodedRequest::read(&entry.data).ok())?
        .map(|decoded| decoded.request)
}

/// The puts and deletions of a request, in all branches.
pub(super) fn writes(request: &Request) -> Vec<Write<'_>> {
    match request {
        Request::Put(put) => vec![Write::Put(put)],
        Request::DeleteRange(delete) => vec![Write::Delete(delete)],
        Request::Txn(txn) => [&txn.success, &txn.failure]
            .into_iter()
            .flat_map(|branch| branch_writes(branch))
            .collect(),
        _ => Vec::new(),
    }
}

/// The puts and deletions in one branch of a transaction, including both branches of nested ones.
pub(super) fn branch_writes(branch: &[RequestOp]) -> Vec<Write<'_>> {
    let mut found = Vec::new();
    let mut pending: Vec<&RequestOp> = branch.iter().collect();
    while let Some(operation) = pending.pop() {
        match &operation.request {
            Some(Operation::RequestPut(put)) => found.push(Write::Put(put)),
            Some(Operation::RequestDeleteRange(delete)) => found.push(Write::Delete(delete)),
            Some(Operation::RequestTxn(txn)) => pending.extend(txn.success.iter().chain(&txn.failure)),
            Some(Operation::RequestRange(_)) | None => {}
        }
    }
    found
}

/// Whether a request changes users, roles or whether authentication is enabled.
pub(super) fn changes_auth(request: &Request) -> bool {
    matches!(
        request,
        Request::AuthEnable(_)
            | Request::AuthDisable(_)
            | Request::AuthUserAdd(_)
            | Request::AuthUserDelete(_)
            | Request::AuthUserChangePassword(_)
            | Request::AuthUserGrantRole(_)
            | Request::AuthUserRevokeRole(_)
            | Request::AuthRoleAdd(_)
            | Request::AuthRoleGrantPermission(_)
            | Request::AuthRoleRevokePermission(_)
            | Request::AuthRoleDelete(_)
    )
}
