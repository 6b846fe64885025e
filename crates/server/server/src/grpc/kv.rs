//! KV service (etcd server/etcdserver/api/v3rpc/key.go).

mod checks;
mod range_stream;

use proto::etcdserverpb::kv_server::Kv;
use proto::etcdserverpb::response_op::Response as OpResponse;
use proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, InternalRaftRequest, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use replica::state_machine::{Error as Refusal, txn};
use tonic::{Request, Response, Status};

pub(super) use self::checks::KvRequest;
use super::barrier::Precondition;
use super::call::{Call, status};
use super::encoded::{self, NoMessages};
use super::limits::{Billable, patience, settle};
use super::propose::unexpected;
use super::{Api, streaming};
use crate::admission::Permit;
use crate::auth::Caller;
use crate::clients::demand::Demand;
use crate::clients::floods::adds_to_flood;
use crate::error::Error;
use crate::handle::Response as Applied;
use crate::member::{Order, Reply, Stage};
use crate::metadata::Metadata;
use crate::method::Method;

#[tonic::async_trait]
impl Kv for Api {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        self.respond(request).await
    }

    type RangeStreamStream = NoMessages<RangeStreamResponse>;

    async fn range_stream(&self, request: Request<RangeRequest>) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (metadata, _, request) = request.into_parts();
        range_stream::serve(self, (&metadata).into(), request).await
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.respond(request).await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        self.respond(request).await
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        self.respond(request).await
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        self.unary(Method::Compact, &metadata, |caller| async move {
            let request = InternalRaftRequest {
                compaction: Some(request),
                ..InternalRaftRequest::default()
            };
            match self
                .member
                .propose("Compaction", &caller, self.origin(&caller), request.into())
                .await?
            {
                Applied::Compaction(_) => Ok(CompactionResponse {
                    header: Some(self.member.header()),
                }),
                other => Err(unexpected(&other)),
            }
        })
        .await
    }
}

impl Api {
    async fn respond<R: Execute>(&self, request: Request<R>) -> Result<Response<R::Response>, Status> {
        let (metadata, _, request) = request.into_parts();
        let Reply { listing, flow } = self.serve((&metadata).into(), request).await?;
        match flow {
            Some(flow) => Ok(streaming::respond(self.member.clone(), flow, encoded::parts(listing)?)),
            None => R::message(listing.response).map(Response::new).map_err(status),
        }
    }

    /// Executes a request of the Lock and Election services, which read single keys, and returns its whole response.
    pub(super) async fn execute_whole<R: Execute>(
        &self,
        caller: Caller,
        metadata: &Metadata,
        request: R,
    ) -> Result<R::Response, Error> {
        let Reply { listing, flow } = self.execute(caller, metadata, request).await?;
        R::message(match flow {
            Some(_reserved) => self.member.read_threads.stream(|| listing.load()).await??,
            None => listing.response,
        })
    }

    /// Serves a call from the common checks to its response.
    pub(super) async fn serve<R: Execute>(&self, metadata: Metadata, request: R) -> Result<Reply, Status> {
        let (call, caller) = self
            .start_unary(R::METHOD, &metadata, request.operation().subject(), &Precondition::None)
            .await?;
        let result = call.scope(self.execute(caller, &metadata, request)).await;
        self.finish_reply(call, result)
    }

    pub(super) fn finish_reply(&self, mut call: Call, result: Result<Reply, Error>) -> Result<Reply, Status> {
        match result {
            Ok(response) => {
                call.read(response.receipt());
                self.finish_unary(call);
                Ok(response)
            }
            Err(error) => Err(self.fail_unary(call, error)),
        }
    }

    /// Checks and executes a request after the common checks.
    async fn execute<R: Execute>(&self, mut caller: Caller, metadata: &Metadata, request: R) -> Result<Reply, Error> {
        // The limits do not estimate an invalid request: it may have any number of operations. As in etcd, the quota's
        // error comes first.
        let (cost_bytes, patience) = (request.cost_bytes(), patience(metadata));
        if let Err(invalid) = request.validate(&self.member) {
            return self.member.wait_for_room(cost_bytes, patience).await.and(Err(invalid));
        }

        // This refusal raises no alarm, which would stop all other resources too.
        if let Some(floods) = self.member.handle.floods().filter(|_| cost_bytes > 0)
            && adds_to_flood(&self.member.kv.view(), &floods, request.operation())
        {
            return Err(Error::Refused(Refusal::NoSpace));
        }

        // Limits come before the quota and the queue, so that a client beyond its limit raises no alarm and holds no
        // permit.
        let charge = self.admit(&caller, Demand::Kv(request.operation()), patience).await?;
        let is_delayed = charge.as_ref().is_some_and(|charge| charge.delayed_by.is_some());
        let may_wait = !self.member.handle.has_room(cost_bytes);

        let result = async {
            self.member.wait_for_room(cost_bytes, patience).await?;
            if is_delayed || may_wait {
                // The auth revision may have changed meanwhile.
                caller = self.caller(metadata).await;
            }
            let permit = if request.needs_permit() {
                Some(self.queue.acquire(request.encoded_len()).await?)
            } else {
                None
            };
            request.execute(self, &caller, permit).await
        };
        settle(charge, result.await)
    }

    /// Proposes a write, and executes its reads if they were deferred.
    async fn write(
        &self,
        kind: &'static str,
        caller: &Caller,
        request: Box<InternalRaftRequest>,
        permit: Option<Permit>,
    ) -> Result<Reply, Error> {
        let response = self.member.propose(kind, caller, self.origin(caller), request).await?;
        // Other writes need the permit, and must not wait while a large response does.
        drop(permit);
        self.complete(response).await
    }

    /// Adds the deferred reads and the header to the response to a write.
    pub(super) async fn complete(&self, response: Applied) -> Result<Reply, Error> {
        let mut reply: Reply = match response {
            Applied::Put(put) => OpResponse::ResponsePut(put).into(),
            Applied::DeleteRange(delete) => OpResponse::ResponseDeleteRange(delete).into(),
            Applied::Txn(txn) => OpResponse::ResponseTxn(txn).into(),
            Applied::Deferred(deferred) => {
                let order = Order {
                    client: &self.connection,
                    cost: deferred.cost(),
                    stage: Stage::Applied,
                };
                self.member.list(order, move || Ok((deferred.list()?, ()))).await?.0
            }
            other => return Err(unexpected(&other)),
        };
        self.member.fill_header(reply.listing.header_mut());
        Ok(reply)
    }
}

/// How the service executes a request that has passed its checks.
pub(super) trait Execute: KvRequest + Default + 'static {
    type Response: Default;

    fn execute(
        self,
        api: &Api,
        caller: &Caller,
        permit: Option<Permit>,
    ) -> impl Future<Output = Result<Reply, Error>> + Send;

    fn message(response: OpResponse) -> Result<Self::Response, Error>;
}

impl Execute for RangeRequest {
    type Response = RangeResponse;

    async fn execute(self, api: &Api, caller: &Caller, permit: Option<Permit>) -> Result<Reply, Error> {
        let reply = api.member.range(&api.connection, caller, &self, permit).await?;
        api.origin(caller).inspect(|origin| origin.reads(self.operation()));
        Ok(reply)
    }

    fn message(response: OpResponse) -> Result<RangeResponse, Error> {
        match response {
            OpResponse::ResponseRange(message) => Ok(message),
            other => Err(unexpected(&other.into())),
        }
    }
}

impl Execute for PutRequest {
    type Response = PutResponse;

    async fn execute(self, api: &Api, caller: &Caller, permit: Option<Permit>) -> Result<Reply, Error> {
        let request = InternalRaftRequest {
            put: Some(self),
            ..InternalRaftRequest::default()
        };
        api.write("Put", caller, request.into(), permit).await
    }

    fn message(response: OpResponse) -> Result<PutResponse, Error> {
        match response {
            OpResponse::ResponsePut(message) => Ok(message),
            other => Err(unexpected(&other.into())),
        }
    }
}

impl Execute for DeleteRangeRequest {
    type Response = DeleteRangeResponse;

    async fn execute(self, api: &Api, caller: &Caller, permit: Option<Permit>) -> Result<Reply, Error> {
        let request = InternalRaftRequest {
            delete_range: Some(self),
            ..InternalRaftRequest::default()
        };
        api.write("DeleteRange", caller, request.into(), permit).await
    }

    fn message(response: OpResponse) -> Result<DeleteRangeResponse, Error> {
        match response {
            OpResponse::ResponseDeleteRange(message) => Ok(message),
            other => Err(unexpected(&other.into())),
        }
    }
}

impl Execute for TxnRequest {
    type Response = TxnResponse;

    async fn execute(self, api: &Api, caller: &Caller, permit: Option<Permit>) -> Result<Reply, Error> {
        if txn::is_read_only(&self) {
            let audited = api.origin(caller).map(|origin| (origin, self.clone()));
            let reply = api.member.txn_read_only(&api.connection, caller, self).await?;
            audited.inspect(|(origin, request)| origin.reads(request.operation()));
            return Ok(reply);
        }

        let request = InternalRaftRequest {
            txn: Some(self),
            ..InternalRaftRequest::default()
        };
        api.write("Txn", caller, request.into(), permit).await
    }

    fn message(response: OpResponse) -> Result<TxnResponse, Error> {
        match response {
            OpResponse::ResponseTxn(message) => Ok(message),
            other => Err(unexpected(&other.into())),
        }
    }
}
