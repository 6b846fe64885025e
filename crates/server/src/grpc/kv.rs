//! KV service (etcd server/etcdserver/api/v3rpc/key.go).

mod checks;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use disk::RealDisk;
use prost::Message as _;
use proto::etcdserverpb::kv_server::Kv;
use proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, InternalRaftRequest, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use replica::state_machine::mvcc::{Listing, RangeStream};
use replica::state_machine::txn;
use tokio_stream::Stream;
use tonic::{Code, Request, Response, Status};

pub(super) use self::checks::KvRequest;
use super::Api;
use super::call::{Call, status};
use super::method::Method;
use super::propose::{propose, unexpected};
use crate::auth::Caller;
use crate::clients::ClientName;
use crate::handle::{Error, Response as Applied};
use crate::member::Member;
use crate::metadata::Metadata;

#[tonic::async_trait]
impl Kv for Api {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let listing = self.serve((&metadata).into(), request).await?.into_inner();
        self.member.read_all(listing).await.map(Response::new).map_err(status)
    }

    type RangeStreamStream = RangeChunks;

    async fn range_stream(&self, request: Request<RangeRequest>) -> Result<Response<RangeChunks>, Status> {
        let (metadata, _, request) = request.into_parts();
        let (mut call, caller) = self.stream(Method::RangeStream, &metadata).await?;
        call.subject = request.operation().subject();
        call.received();
        let open = async {
            txn::check_range_stream(&request)?;
            self.admit(&call.client, &request)?;
            if !request.serializable {
                self.member.handle.read_barrier().await?;
            }
            let origin = self.origin(&caller);
            let caller = caller.info()?;
            self.member.auth.table.check_range(&caller, &request)?;
            self.member.check_not_corrupt()?;
            origin.inspect(|origin| origin.reads(request.operation()));
            let chunk_bytes = usize::try_from(self.member.config.max_request_bytes).unwrap_or(usize::MAX);
            Ok::<_, Error>((self.member.kv.range_stream(request, chunk_bytes)?, caller.revision))
        };
        match open.await {
            Ok((chunks, auth_revision)) => Ok(Response::new(RangeChunks {
                chunks,
                auth_revision,
                call: Some(call),
                member: self.member.clone(),
            })),
            Err(error) => Err(call.fail(error)),
        }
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
        let result = async {
            let _permit = match request.needs_permit() {
                true => Some(self.queue.acquire(request.encoded_len()).await?),
                false => None,
            };
            self.execute(&caller, request).await
        };
        match result.await {
            Ok(response) => {
                call.read(response.size());
                self.finish_unary(call);
                Ok(Response::new(response))
            }
            Err(error) => Err(self.fail_unary(call, error)),
        }
    }

    /// Checks and executes a request after the common checks. The Lock and Election services use it too.
    pub(super) async fn execute<R: Execute>(&self, caller: &Caller, request: R) -> Result<R::Response, Error> {
        // First, so that a client beyond its own limit raises no alarm.
        self.admit(&self.client(caller), &request)?;
        self.member.raise_if_no_space(request.check(&self.member)).await?;
        request.execute(self, caller).await
    }

    /// Checks the limits of a client, and counts the request against them.
    pub(super) fn admit(&self, client: &ClientName, request: &impl KvRequest) -> Result<(), Error> {
        self.member
            .clients
            .limits
            .admit(client, &self.member.kv, request.operation())
    }
}

pub(super) trait KvResponse: Send {
    fn size(&self) -> usize;
}

impl KvResponse for Listing<RealDisk> {
    fn size(&self) -> usize {
        self.encoded_len()
    }
}

macro_rules! messages {
    ($($response:ty),*) => {
        $(impl KvResponse for $response {
            fn size(&self) -> usize {
                self.encoded_len()
            }
        })*
    };
}
messages!(PutResponse, DeleteRangeResponse, TxnResponse);

/// How the service executes a request that has passed its checks.
pub(super) trait Execute: KvRequest {
    type Response: KvResponse;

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
        propose!(api, caller, Put, put: self)
    }
}

impl Execute for DeleteRangeRequest {
    type Response = DeleteRangeResponse;

    async fn execute(self, api: &Api, caller: &Caller) -> Result<DeleteRangeResponse, Error> {
        propose!(api, caller, DeleteRange, delete_range: self)
    }
}

impl Execute for TxnRequest {
    type Response = TxnResponse;

    async fn execute(self, api: &Api, caller: &Caller) -> Result<TxnResponse, Error> {
        if !txn::is_read_only(&self) {
            return propose!(api, caller, Txn, txn: self);
        }
        let audited = api.origin(caller).map(|origin| (origin, self.clone()));
        let mut response = api.member.txn_read_only(caller, self).await?;
        audited.inspect(|(origin, request)| origin.reads(request.operation()));
        api.member.fill_header(&mut response.header);
        Ok(response)
    }
}

/// The responses of RangeStream. Each chunk is read once the client has taken the previous one.
#[derive(Debug)]
pub(super) struct RangeChunks {
    chunks: RangeStream<RealDisk>,
    /// The auth revision at which the caller was authorized; 0 without authentication.
    auth_revision: u64,
    /// `None` after the end of the stream.
    call: Option<Call>,
    member: Arc<Member>,
}

impl Stream for RangeChunks {
    type Item = Result<RangeStreamResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.call.is_none() {
            return Poll::Ready(None);
        }
        Poll::Ready(match this.chunks.next() {
            Some(Ok(mut chunk)) => {
                if chunk.header.is_some() {
                    this.member.fill_header(&mut chunk.header);
                }
                if let Some(call) = &mut this.call {
                    call.read(chunk.encoded_len());
                    call.sent();
                }
                Some(Ok(RangeStreamResponse {
                    range_response: Some(chunk),
                }))
            }
            Some(Err(error)) => {
                let status = status(Error::Refused(error));
                if let Some(call) = this.call.take() {
                    call.finish(status.code());
                }
                Some(Err(status))
            }
            None => {
                // Permissions may have changed during the read.
                let result = this.member.check_auth_revision(this.auth_revision).map_err(status);
                if let Some(call) = this.call.take() {
                    call.finish(result.as_ref().map_or_else(Status::code, |()| Code::Ok));
                }
                result.err().map(Err)
            }
        })
    }
}
