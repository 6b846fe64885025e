//! The messages of the calls that are served directly.

use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use http2::Connection;
use prost::Message;
use proto::etcdserverpb::kv_server::Kv;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use replica::state_machine::quota::{put_cost, txn_cost};
use replica::state_machine::txn;
use tonic::{Request, Status};

use super::{Api, DirectCalls, encode};
use crate::grpc::call::Call;
use crate::grpc::method::Method;
use crate::grpc::propose::unexpected;
use crate::handle::Response;
use crate::member::Member;

pub(super) trait Unary: Message + Default + Send + 'static {
    const METHOD: Method;
    /// The field of `InternalRaftRequest` for this request.
    const FIELD: u32;

    /// Whether it is a valid write that fits the quota.
    fn is_plain_write(&self, member: &Member) -> bool;

    /// Calls the service, and encodes the response.
    fn call(api: &Arc<Api>, request: Request<Self>) -> impl Future<Output = Result<Vec<Bytes>, Status>> + Send;
}

impl Unary for PutRequest {
    const METHOD: Method = Method::Put;
    const FIELD: u32 = 4;

    fn is_plain_write(&self, member: &Member) -> bool {
        member.fits_quota(put_cost(self)) && txn::check_put(self).is_ok()
    }

    async fn call(api: &Arc<Api>, request: Request<PutRequest>) -> Result<Vec<Bytes>, Status> {
        Ok(encode::whole(api.put(request).await?.get_ref()))
    }
}

impl Unary for DeleteRangeRequest {
    const METHOD: Method = Method::DeleteRange;
    const FIELD: u32 = 5;

    fn is_plain_write(&self, _: &Member) -> bool {
        txn::check_delete_range(self).is_ok()
    }

    async fn call(api: &Arc<Api>, request: Request<DeleteRangeRequest>) -> Result<Vec<Bytes>, Status> {
        Ok(encode::whole(api.delete_range(request).await?.get_ref()))
    }
}

impl Unary for TxnRequest {
    const METHOD: Method = Method::Txn;
    const FIELD: u32 = 6;

    fn is_plain_write(&self, member: &Member) -> bool {
        let ops_max = usize::try_from(member.config.max_txn_ops).unwrap_or(usize::MAX);
        !txn::is_read_only(self) && member.fits_quota(txn_cost(self)) && txn::check_txn(self, ops_max).is_ok()
    }

    async fn call(api: &Arc<Api>, request: Request<TxnRequest>) -> Result<Vec<Bytes>, Status> {
        Ok(encode::whole(api.txn(request).await?.get_ref()))
    }
}

impl Unary for RangeRequest {
    const METHOD: Method = Method::Range;
    const FIELD: u32 = 3;

    fn is_plain_write(&self, _: &Member) -> bool {
        false
    }

    async fn call(api: &Arc<Api>, request: Request<RangeRequest>) -> Result<Vec<Bytes>, Status> {
        Ok(encode::range(api.range(request).await?.into_inner()).await)
    }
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
