//! The messages of the calls that are served directly.

use bytes::Bytes;
use http2::Connection;
use prost::Message;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, TxnRequest};

use super::{DirectCalls, encode};
use crate::grpc::call::Call;
use crate::grpc::kv::Execute;
use crate::grpc::propose::unexpected;
use crate::handle::Response;

pub(super) trait Unary: Execute<Response: Message> + Default + 'static {
    /// Encodes a response of the service.
    fn encode_response(response: Self::Response) -> impl Future<Output = Vec<Bytes>> + Send {
        std::future::ready(encode::whole(&response))
    }
}

impl Unary for PutRequest {}
impl Unary for DeleteRangeRequest {}
impl Unary for TxnRequest {}

impl Unary for RangeRequest {
    async fn encode_response(response: RangeResponse) -> Vec<Bytes> {
        encode::range(response).await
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
