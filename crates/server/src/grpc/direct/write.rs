//! The messages of the calls that are served directly.

use http2::Connection;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};

use super::DirectCalls;
use super::encode::Sender;
use crate::grpc::call::Call;
use crate::grpc::kv::Execute;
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
            async fn send_response(response: Self::Response, _: &Member, sender: &Sender) -> Result<(), Error> {
                sender.whole(&response);
                Ok(())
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
pub(super) fn respond(calls: &DirectCalls, stream: u32, call: Call, response: Response, http: &mut Connection) {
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
        other => calls.reject(stream, call, unexpected(&other), http),
    }
}
