//! The messages of the calls that are served directly.

use std::sync::Arc;

use http2::Connection;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};

use super::DirectCalls;
use super::encode::Sender;
use crate::auth::Caller;
use crate::grpc::Api;
use crate::grpc::call::Call;
use crate::grpc::kv::{Execute, KvRequest as _};
use crate::grpc::propose::unexpected;
use crate::handle::Response;

pub(super) trait Write: Execute {
    /// The field of `InternalRaftRequest` for this request.
    const FIELD: u32;
}

impl Write for PutRequest {
    const FIELD: u32 = 4;
}

impl Write for DeleteRangeRequest {
    const FIELD: u32 = 5;
}

impl Write for TxnRequest {
    const FIELD: u32 = 6;
}

/// Answers a write with the state machine's response.
pub(super) fn respond(calls: &mut DirectCalls, stream: u32, call: Call, response: Response, http: &mut Connection) {
    let member = &calls.api.member;
    match response {
        Response::Put(mut response) => {
            member.fill_header(&mut response.header);
            calls.respond(stream, call, &response, http);
        }
        Response::DeleteRange(mut response) => {
            member.fill_header(&mut response.header);
            calls.respond(stream, call, &response, http);
        }
        Response::Txn(mut response) => {
            member.fill_header(&mut response.header);
            calls.respond(stream, call, &response, http);
        }
        Response::Deferred(_) => {
            calls.continue_on_task(stream, |api, sender| respond_later(api, call, response, sender))
        }
        other => calls.reject(stream, call, unexpected(&other), http),
    }
}

/// Executes the deferred reads of a write, and sends its response.
async fn respond_later(api: Arc<Api>, call: Call, response: Response, sender: Sender) {
    let reply = api.finish_reply(call, api.complete(response).await);
    sender.respond(&api.member, reply).await;
}

/// Serves a short range that needs the disk, or has large values.
pub(super) async fn range_later(api: Arc<Api>, call: Call, caller: Caller, request: RangeRequest, sender: Sender) {
    let result = api
        .member
        .range_later(call.started(), &api.connection, &caller, &request)
        .await;
    if result.is_ok() {
        api.origin(&caller).inspect(|origin| origin.reads(request.operation()));
    }
    sender.respond(&api.member, api.finish_reply(call, result)).await;
}
