//! KV service (etcd server/etcdserver/api/v3rpc/key.go).

mod checks;
mod range_stream;

use disk::RealDisk;
use proto::etcdserverpb::kv_server::Kv;
use proto::etcdserverpb::{
    AlarmType, CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, InternalRaftRequest,
    PutRequest, PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use replica::state_machine::mvcc::Listing;
use replica::state_machine::quota::txn_cost;
use replica::state_machine::{Error as Refusal, txn};
use tonic::{Request, Response, Status};

pub(super) use self::checks::KvRequest;
use super::Api;
use super::call::status;
use super::generator::Generator;
use super::limits::{Billable, patience, settle};
use super::method::Method;
use super::propose::unexpected;
use crate::auth::Caller;
use crate::clients::demand::Demand;
use crate::handle::{Error, Response as Applied};
use crate::metadata::Metadata;

#[tonic::async_trait]
impl Kv for Api {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let listing = self.serve((&metadata).into(), request).await?.into_inner();
        self.member.read_all(listing).await.map(Response::new).map_err(status)
    }

    type RangeStreamStream = Generator<Result<RangeStreamResponse, Status>>;

    async fn range_stream(&self, request: Request<RangeRequest>) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (metadata, _, request) = request.into_parts();
        range_stream::serve(self, (&metadata).into(), request)
            .await
            .map(Response::new)
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        self.serve((&metadata).into(), request).await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        self.serve((&metadata).into(), request).await
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        self.serve((&metadata).into(), request).await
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
                .propose("Compaction", &caller, self.origin(&caller), request)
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
    /// Serves a call from the common checks to its response.
    pub(super) async fn serve<R: Execute>(
        &self,
        metadata: Metadata,
        request: R,
    ) -> Result<Response<R::Response>, Status> {
        let (mut call, caller) = self
            .start_unary(R::METHOD, &metadata, request.operation().subject())
            .await?;
        match call.scope(self.execute(caller, &metadata, request)).await {
            Ok(response) => {
                call.read(response.receipt());
                self.finish_unary(call);
                Ok(Response::new(response))
            }
            Err(error) => Err(self.fail_unary(call, error)),
        }
    }

    /// Checks and executes a request after the common checks. The Lock and Election services use it too.
    pub(super) async fn execute<R: Execute>(
        &self,
        mut caller: Caller,
        metadata: &Metadata,
        request: R,
    ) -> Result<R::Response, Error> {
        // The cost of an invalid request is not estimated: it may have any number of operations.
        if request.validate(&self.member).is_err() {
            self.member.raise_if_no_space(request.check(&self.member)).await?;
        }
        // Limits come before the quota and the queue, so that a client beyond its limit raises no alarm and holds no permit.
        let charge = self
            .admit(&caller, Demand::Kv(request.operation()), patience(metadata))
            .await?;
        if charge.as_ref().is_some_and(|charge| charge.delayed_by.is_some()) {
            // The auth revision may have changed meanwhile.
            caller = self.caller(metadata).await;
        }
        let result = async {
            let _permit = if request.needs_permit() {
                Some(self.queue.acquire(request.encoded_len()).await?)
            } else {
                None
            };
            self.member.raise_if_no_space(request.check_quota(&self.member)).await?;
            request.execute(self, &caller).await
        };
        settle(charge, result.await)
    }

    /// Denies a transaction here that the members would otherwise deny when they apply it. If the permissions change in between, all
    /// members reject its auth revision.
    async fn check_disputed(&self, caller: &Caller, request: &TxnRequest) -> Result<(), Error> {
        // A signed token may be newer than the permissions that this member has applied.
        self.member.handle.read_barrier().await?;
        let Err(denied) = self.member.auth.table.check_txn(&caller.info()?, request) else {
            return Ok(());
        };
        // In the log, alarms are checked before permissions.
        let alarms = self.member.alarms();
        let is_active = |kind| alarms.iter().any(|alarm| alarm.alarm() == kind);
        Err(Error::Refused(if is_active(AlarmType::Corrupt) {
            Refusal::Corrupt
        } else if is_active(AlarmType::Nospace) && txn_cost(request) > 0 {
            Refusal::NoSpace
        } else {
            denied
        }))
    }

    /// Proposes a write, and executes its reads if they were deferred.
    async fn write(&self, kind: &'static str, caller: &Caller, request: InternalRaftRequest) -> Result<Applied, Error> {
        let response = self.member.propose(kind, caller, self.origin(caller), request).await?;
        self.complete(response).await
    }

    /// Adds the deferred reads and the header to the response to a deletion or a transaction.
    pub(super) async fn complete(&self, response: Applied) -> Result<Applied, Error> {
        let mut response = self.member.complete(response).await?;
        if let Applied::Put(PutResponse { header, .. })
        | Applied::DeleteRange(DeleteRangeResponse { header, .. })
        | Applied::Txn(TxnResponse { header, .. }) = &mut response
        {
            self.member.fill_header(header);
        }
        Ok(response)
    }
}

/// How the service executes a request that has passed its checks.
pub(super) trait Execute: KvRequest {
    type Response: Billable;

    fn execute(self, api: &Api, caller: &Caller) -> impl Future<Output = Result<Self::Response, Error>> + Send;
}

impl Execute for RangeRequest {
    type Response = Listing<RealDisk>;

    async fn execute(self, api: &Api, caller: &Caller) -> Result<Listing<RealDisk>, Error> {
        let listing = api.member.range(caller, &self).await?;
        api.origin(caller).inspect(|origin| origin.reads(self.operation()));
        Ok(listing)
    }
}

impl Execute for PutRequest {
    type Response = PutResponse;

    async fn execute(self, api: &Api, caller: &Caller) -> Result<PutResponse, Error> {
        let request = InternalRaftRequest {
            put: Some(self),
            ..InternalRaftRequest::default()
        };
        match api.write("Put", caller, request).await? {
            Applied::Put(response) => Ok(response),
            other => Err(unexpected(&other)),
        }
    }
}

impl Execute for DeleteRangeRequest {
    type Response = DeleteRangeResponse;

    async fn execute(self, api: &Api, caller: &Caller) -> Result<DeleteRangeResponse, Error> {
        let request = InternalRaftRequest {
            delete_range: Some(self),
            ..InternalRaftRequest::default()
        };
        match api.write("DeleteRange", caller, request).await? {
            Applied::DeleteRange(response) => Ok(response),
            other => Err(unexpected(&other)),
        }
    }
}

impl Execute for TxnRequest {
    type Response = TxnResponse;

    async fn execute(self, api: &Api, caller: &Caller) -> Result<TxnResponse, Error> {
        if !txn::is_read_only(&self) {
            if self.is_disputed(&api.member) {
                api.check_disputed(caller, &self).await?;
            }
            let request = InternalRaftRequest {
                txn: Some(self),
                ..InternalRaftRequest::default()
            };
            return match api.write("Txn", caller, request).await? {
                Applied::Txn(response) => Ok(response),
                other => Err(unexpected(&other)),
            };
        }
        let audited = api.origin(caller).map(|origin| (origin, self.clone()));
        let mut response = api.member.txn_read_only(caller, self).await?;
        audited.inspect(|(origin, request)| origin.reads(request.operation()));
        api.member.fill_header(&mut response.header);
        Ok(response)
    }
}
