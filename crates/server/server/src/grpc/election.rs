//! Election service (etcd server/etcdserver/api/v3election).
//!
//! Invariants: the oldest key under the election's name is the leader, and its value is the proclaimed one. The key is
//! deleted when the leader resigns or its lease ends.

use std::pin::Pin;

use bytes::Bytes;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{DeleteRangeRequest, ResponseHeader, TxnRequest};
use proto::mvccpb::KeyValue;
use proto::range::prefix_end;
use proto::v3electionpb::election_server::Election;
use proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use super::Api;
use super::call::{Call, close_reason, status};
use super::concurrency::{
    LocalClient, client_error, first_key, get, header_revision, key_prefix, lease_key, oldest_key, op, put,
    was_created_at,
};
use super::key_guard::KeyGuard;
use crate::error::Error;
use crate::method::Method;

const MISSING_LEADER: &str = "\"leader\" field must be provided";
const NOT_LEADER: &str = "election: not leader";
const EXPIRED: &str = "election: session is expired";
const NO_LEADER: &str = "election: no leader";

#[tonic::async_trait]
impl Election for Api {
    async fn campaign(&self, request: Request<CampaignRequest>) -> Result<Response<CampaignResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let client = LocalClient::new(self, &metadata);
        self.unary(Method::Campaign, &metadata, |_| async move {
            campaign(&client, request).await.map_err(client_error)
        })
        .await
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Result<Response<ProclaimResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let client = LocalClient::new(self, &metadata);
        self.unary(Method::Proclaim, &metadata, |_| async move {
            let leader = request.leader.ok_or_else(|| Error::Internal(MISSING_LEADER.into()))?;
            let header = proclaim(&client, &leader, request.value).await.map_err(client_error)?;
            Ok(ProclaimResponse { header })
        })
        .await
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let client = LocalClient::new(self, &metadata);
        self.unary(Method::Leader, &metadata, |_| async move {
            let response = client
                .range(&oldest_key(&key_prefix(&request.name)))
                .await
                .map_err(client_error)?;
            let kv = response.kvs.into_iter().next();
            let kv = kv.ok_or_else(|| Error::Internal(NO_LEADER.into()))?;
            Ok(LeaderResponse {
                header: response.header,
                kv: Some(kv),
            })
        })
        .await
    }

    type ObserveStream = Pin<Box<dyn Stream<Item = Result<LeaderResponse, Status>> + Send>>;

    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<Self::ObserveStream>, Status> {
        let (mut call, _) = self.stream(Method::Observe, request.metadata()).await?;
        call.received();
        let (metadata, _, request) = request.into_parts();
        let client = LocalClient::new(self, &metadata);
        let member = self.member.clone();
        let (responses, stream) = mpsc::channel(16);
        let prefix = key_prefix(&request.name);
        tokio::spawn(async move {
            let code = tokio::select! {
                // As in etcd, errors end the stream without a status.
                result = observe(&client, &prefix, &responses, &call) => {
                    call.error = result.err();
                    Code::Ok
                }
                error = close_reason(member, super::call::Stream::Watch(None), call.requires_leader) => {
                    let status = status(error);
                    let code = status.code();
                    responses.send(Err(status)).await.ok();
                    code
                }
                () = responses.closed() => Code::Cancelled,
            };
            call.finish(code);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let client = LocalClient::new(self, &metadata);
        self.unary(Method::Resign, &metadata, |_| async move {
            let leader = request.leader.ok_or_else(|| Error::Internal(MISSING_LEADER.into()))?;
            let request = TxnRequest {
                compare: vec![was_created_at(&leader.key, leader.rev)],
                success: vec![op(Op::RequestDeleteRange(DeleteRangeRequest {
                    key: leader.key,
                    ..DeleteRangeRequest::default()
                }))],
                ..TxnRequest::default()
            };
            let response = client.txn(request).await.map_err(client_error)?;
            Ok(ResignResponse {
                header: response.header,
            })
        })
        .await
    }
}

async fn campaign(client: &LocalClient, request: CampaignRequest) -> Result<CampaignResponse, Error> {
    let lease = client.lease(request.lease).await?;
    let prefix = key_prefix(&request.name);
    let key = lease_key(&prefix, lease);
    let caller = client.caller().await;
    let txn = client
        .txn(TxnRequest {
            compare: vec![was_created_at(&key, 0)],
            success: vec![put(&key, request.value.clone(), lease)],
            failure: vec![get(&key)],
        })
        .await?;

    let mut leader = LeaderKey {
        name: request.name,
        key: key.clone(),
        rev: header_revision(&txn),
        lease,
    };
    // A lease that campaigns again keeps its key, and with it its place in the queue.
    let existing = if txn.succeeded { None } else { first_key(&txn, 0) };
    if let Some(kv) = existing {
        leader.rev = kv.create_revision;
    }

    // If the call is cancelled, the guard removes its key from the queue.
    let guard = KeyGuard::new(&client.api, caller, &prefix, &key, leader.rev);
    if existing.is_some_and(|kv| kv.value != request.value) {
        proclaim(client, &leader, request.value).await?;
    }
    let current = client.wait_for_turn(&prefix, &key, leader.rev).await?;
    guard.disarm();
    // `None` means that the key was deleted during the wait, as when its lease has ended.
    current.ok_or_else(|| Error::Internal(EXPIRED.into()))?;

    // As in etcd, this is the header of the first transaction even if a value was proclaimed afterwards.
    Ok(CampaignResponse {
        header: txn.header,
        leader: Some(leader),
    })
}

async fn proclaim(client: &LocalClient, leader: &LeaderKey, value: Bytes) -> Result<Option<ResponseHeader>, Error> {
    // A key that does not exist has the creation revision 0, so a comparison with 0 would let anybody become the leader.
    let created = if leader.rev == 0 { -1 } else { leader.rev };
    let request = TxnRequest {
        compare: vec![was_created_at(&leader.key, created)],
        success: vec![put(&leader.key, value, leader.lease)],
        ..TxnRequest::default()
    };
    let response = client.txn(request).await?;
    if response.succeeded {
        Ok(response.header)
    } else {
        Err(Error::Internal(NOT_LEADER.into()))
    }
}

/// Streams every leader and the values that it proclaims, until the client disconnects or a step fails.
async fn observe(
    client: &LocalClient,
    prefix: &Bytes,
    responses: &mpsc::Sender<Result<LeaderResponse, Status>>,
    call: &Call,
) -> Result<(), Error> {
    let send = async |header: ResponseHeader, kv: KeyValue| {
        let sent = responses.send(Ok(LeaderResponse {
            header: Some(header),
            kv: Some(kv),
        }));
        sent.await.map_err(|_| Error::Stopped)?;
        call.sent();
        Ok::<(), Error>(())
    };
    let header = |revision| ResponseHeader {
        revision,
        ..client.api.member.header_without_revision()
    };

    loop {
        let first = client.range(&oldest_key(prefix)).await?;
        let current = first.header.map_or(0, |header| header.revision);
        let (revision, leader) = match first.kvs.into_iter().next() {
            Some(leader) => (current, leader),
            None => {
                // There is no candidate, so the next key that is created becomes the leader.
                let mut watcher = client.watch(prefix.clone(), prefix_end(prefix).into(), current).await?;
                loop {
                    let (_, events) = watcher.next().await?;
                    if let Some(event) = events.iter().find(|event| !event.deleted) {
                        break (event.kv.mod_revision, event.kv.clone());
                    }
                }
            }
        };

        let key = leader.key.clone();
        send(header(revision), leader).await?;

        // Each later write to the key proclaims a value, and its deletion ends this leadership.
        let mut watcher = client.watch(key, Bytes::new(), revision + 1).await?;
        'leader: loop {
            let (revision, events) = watcher.next().await?;
            for event in events {
                if event.deleted {
                    break 'leader;
                }
                send(header(revision), event.kv.clone()).await?;
            }
        }
    }
}
