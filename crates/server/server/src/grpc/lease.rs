//! Lease service (etcd server/etcdserver/api/v3rpc/lease.go).

use std::future::poll_fn;
use std::sync::Arc;

use proto::etcdserverpb::lease_server::Lease;
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use replica::state_machine::Error as Refusal;
use replica::state_machine::mvcc::cost::KEY_BYTES;
use replica::state_machine::mvcc::listing::Part;
use replica::state_machine::quota::LEASE_COST;
use tonic::{Code, Request, Response, Status, Streaming};

use super::barrier::Precondition;
use super::call::{Call, Stream, close_reason, count_stream_failure, status};
use super::generator::{Generator, Items};
use super::limits::patience;
use super::propose::propose;
use super::renewals::Renewals;
use super::{Api, encoded, streaming};
use crate::auth::Caller;
use crate::clients::demand::Demand;
use crate::error::Error;
use crate::member::BUFFER_BYTES;
use crate::memory::SMALL_READ_BYTES;
use crate::metadata::Metadata;
use crate::method::Method;

/// The estimated memory for a key or a lease in a list and in its encoding.
const LISTED_ITEM_BYTES: u64 = 96;

#[tonic::async_trait]
impl Lease for Api {
    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> Result<Response<LeaseGrantResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let metadata = &Metadata::from(&metadata);
        self.unary(Method::LeaseGrant, metadata.clone(), |caller| async move {
            self.charged(
                &caller,
                metadata,
                Demand::Lease,
                self.do_lease_grant(&caller, metadata, request),
            )
            .await
        })
        .await
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let metadata = &Metadata::from(&metadata);
        self.unary(Method::LeaseRevoke, metadata.clone(), |caller| async move {
            // The caller is identified again, because the auth revision may change during a delay.
            let revoke = async {
                let caller = self.caller(metadata).await;
                propose!(self, &caller, LeaseRevoke, lease_revoke: request)
            };
            self.charged(&caller, metadata, Demand::Entry, revoke).await
        })
        .await
    }

    type LeaseKeepAliveStream = Generator<Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let (call, _) = self.stream(Method::LeaseKeepAlive, request.metadata()).await?;
        let metadata = Metadata::from(request.metadata());
        let mut requests = request.into_inner();
        let api = Arc::new(self.clone());
        let stream = Generator::new(|responses| async move {
            let closed = close_reason(api.member.clone(), Stream::Renewals, call.requires_leader);
            let code = tokio::select! {
                code = keep_alive(api, metadata, &mut requests, &responses, &call) => code,
                error = closed => {
                    let status = status(error);
                    let code = status.code();
                    responses.send(Err(status)).await;
                    code
                }
            };
            call.finish(code);
        });
        Ok(Response::new(stream.wait_for_first_item().await))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let metadata = &Metadata::from(&metadata);
        let id = request.id;
        let keys = if request.keys {
            self.member.leases.key_count(id)
        } else {
            0
        };
        let precondition = Precondition::LookUpLease(request);
        self.unary_list(
            precondition,
            Method::LeaseTimeToLive,
            metadata,
            keys,
            |caller| async move {
                let lookup = self.member.lease_time_to_live(&caller, request);
                let mut response = match self.charged(&caller, metadata, list_of(keys), lookup).await {
                    Err(Error::Refused(Refusal::LeaseNotFound)) => LeaseTimeToLiveResponse {
                        id,
                        ttl: -1,
                        ..LeaseTimeToLiveResponse::default()
                    },
                    response => response?,
                };
                // A forwarded response has the leader's header, but the client expects this member's.
                response.header = None;
                self.member.fill_header(&mut response.header);
                Ok(response)
            },
        )
        .await
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let metadata = &Metadata::from(request.metadata());
        let leases = self.member.leases.len();
        let precondition = Precondition::ListLeases;
        self.unary_list(
            precondition,
            Method::LeaseLeases,
            metadata,
            leases,
            |caller| async move {
                self.charged(&caller, metadata, list_of(leases), self.list_leases(caller.clone()))
                    .await
            },
        )
        .await
    }
}

fn list_of(items: usize) -> Demand<'static> {
    Demand::Read(items as u64 * KEY_BYTES)
}

impl Api {
    /// Runs a call that returns a list of keys or leases. A long one waits for memory.
    async fn unary_list<T: prost::Message + Default + 'static, H: Future<Output = Result<T, Error>>>(
        &self,
        precondition: Precondition,
        method: Method,
        metadata: &Metadata,
        items: usize,
        handler: impl FnOnce(Caller) -> H,
    ) -> Result<Response<T>, Status> {
        let (member, bytes) = (&self.member, items as u64 * LISTED_ITEM_BYTES);
        if bytes <= SMALL_READ_BYTES {
            return self.unary_if(precondition, method, metadata.clone(), handler).await;
        }

        let encode = |caller| async {
            let grant = member.memory.reserve_response(bytes, &self.connection.turn).await;
            let response = handler(caller).await?;
            let message = member.read_threads.encode(move || encoded::message(&response)).await?;
            Ok((grant.settle(message.len() as u64 + BUFFER_BYTES), message))
        };
        let (flow, message) = self
            .unary_if(precondition, method, metadata.clone(), encode)
            .await?
            .into_inner();
        Ok(streaming::respond(member.clone(), flow, vec![Part::Encoded(message)]))
    }

    pub(super) async fn list_leases(&self, caller: Caller) -> Result<LeaseLeasesResponse, Error> {
        let member = self.member.clone();
        let list = move || {
            let ids = member.leases.ids_by_expiry();
            member.check_lease_list(&caller, &ids)?;
            Ok(LeaseLeasesResponse {
                header: Some(member.header()),
                leases: ids.into_iter().map(|id| LeaseStatus { id }).collect(),
            })
        };
        self.member.read_threads.small(false, list).await?
    }

    pub(super) async fn do_lease_grant(
        &self,
        caller: &Caller,
        metadata: &Metadata,
        mut request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Error> {
        self.member.wait_for_room(LEASE_COST, patience(metadata)).await?;
        while request.id == 0 {
            request.id = (self.member.handle.next_id() & (i64::MAX as u64)) as i64;
        }
        let ttl = request.ttl;
        caller.user()?;
        let response = propose!(self, caller, LeaseGrant, lease_grant: request)?;
        self.member.metrics.lease_ttl.observe(ttl as f64);
        Ok(response)
    }
}

/// Serves keep-alives until the client closes the stream. Returns the final status code.
async fn keep_alive(
    api: Arc<Api>,
    metadata: Metadata,
    requests: &mut Streaming<LeaseKeepAliveRequest>,
    responses: &Items<Result<LeaseKeepAliveResponse, Status>>,
    call: &Call,
) -> Code {
    let mut renewals = Renewals::new(api.clone(), metadata);
    let mut is_open = true;
    while is_open || !renewals.is_empty() {
        let may_read = is_open && !renewals.is_full();
        let outcome = tokio::select! {
            // Requests come first, so that those which have arrived together are forwarded together.
            biased;
            request = requests.message(), if may_read => match request {
                Ok(Some(request)) => {
                    call.received();
                    renewals.start(request.id).map(Ok)
                }
                Ok(None) => {
                    is_open = false;
                    None
                }
                Err(status) => {
                    count_stream_failure(&api.member, &status, "lease-keepalive");
                    return status.code();
                }
            },
            outcome = poll_fn(|cx| renewals.poll_next(cx)) => Some(outcome),
        };

        match outcome {
            None => {}
            Some(Ok(response)) => {
                call.sent();
                responses.send(Ok(response)).await;
            }
            Some(Err(error)) => {
                let status = status(error);
                let code = status.code();
                responses.send(Err(status)).await;
                return code;
            }
        }
    }
    Code::Ok
}
