//! The messages of the calls that are served directly.

use std::sync::Arc;

use http2::Connection;
use prost::Message;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};

use super::DirectCalls;
use super::encode::{Part, Sender};
use crate::auth::Caller;
use crate::grpc::Api;
use crate::grpc::call::Call;
use crate::grpc::kv::{Execute, KvRequest as _};
use crate::grpc::limits::Billable;
use crate::grpc::propose::unexpected;
use crate::handle::{Error, Response};
use crate::member::Member;

pub(super) trait Unary: Execute + Default + 'static {
    /// Sends the message of a response of the service.
    fn send_response(
        response: Self::Response,
        member: &Member,
        sender: &Sender,
    ) -> impl Future<Output = Result<(), Error>> + Send;
}

macro_rules! whole {
    ($($request:ty),*) => {
        $(impl Unary for $request {
            async fn send_response(response: Self::Response, member: &Member, sender: &Sender) -> Result<(), Error> {
                sender.whole(response, &member.long_reads).await
            }
        })*
    };
}
whole!(PutRequest, DeleteRangeRequest, TxnRequest);

impl Unary for RangeRequest {
    async fn send_response(listing: Self::Response, member: &Member, sender: &Sender) -> Result<(), Error> {
        sender.listing(listing, &member.long_reads).await
    }
}

pub(super) trait Write: Unary {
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
    let error = match api.complete(response).await {
        Ok(Response::Put(response)) => return send(&api, call, response, &sender).await,
        Ok(Response::DeleteRange(response)) => return send(&api, call, response, &sender).await,
        Ok(Response::Txn(response)) => return send(&api, call, response, &sender).await,
        Ok(other) => unexpected(&other),
        Err(error) => error,
    };
    sender.send(Part::Rejected(api.fail_unary(call, error)));
}

/// Serves a short range that needs the disk.
pub(super) async fn range_later(api: Arc<Api>, call: Call, caller: Caller, request: RangeRequest, sender: Sender) {
    match api.member.range_later(call.started(), &caller, &request).await {
        Ok(response) => {
            api.origin(&caller).inspect(|origin| origin.reads(request.operation()));
            send(&api, call, response, &sender).await;
        }
        Err(error) => sender.send(Part::Rejected(api.fail_unary(call, error))),
    }
}

async fn send(api: &Api, mut call: Call, response: impl Message + Billable + 'static, sender: &Sender) {
    call.read(response.receipt());
    api.finish_unary(call);
    sender.send(Part::End(sender.whole(response, &api.member.long_reads).await));
}
