//! Lock service (etcd server/etcdserver/api/v3lock).
//!
//! Invariant: the oldest key under the lock's name owns the lock, until the key is deleted or its lease ends.

use proto::etcdserverpb::TxnRequest;
use proto::etcdserverpb::request_op::Request as Op;
use proto::v3lockpb::lock_server::Lock;
use proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::{Request, Response, Status};

use super::Api;
use super::concurrency::{
    LocalClient, client_error, first_key, get, header_revision, key_prefix, lease_key, oldest_key, op, put,
    was_created_at,
};
use super::key_guard::KeyGuard;
use crate::error::Error;
use crate::method::Method;

#[tonic::async_trait]
impl Lock for Api {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let client = LocalClient::new(self, &metadata);
        self.unary(Method::Lock, &metadata, |_| async move {
            acquire(&client, request).await.map_err(client_error)
        })
        .await
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let client = LocalClient::new(self, &metadata);
        self.unary(Method::Unlock, &metadata, |_| async move {
            let response = client.delete(request.key).await.map_err(client_error)?;
            Ok(UnlockResponse {
                header: response.header,
            })
        })
        .await
    }
}

async fn acquire(client: &LocalClient, request: LockRequest) -> Result<LockResponse, Error> {
    let lease = client.lease(request.lease).await?;
    let prefix = key_prefix(&request.name);
    let key = lease_key(&prefix, lease);
    let caller = client.caller().await;
    let owner = op(Op::RequestRange(oldest_key(&prefix)));
    let txn = client
        .txn(TxnRequest {
            compare: vec![was_created_at(&key, 0)],
            success: vec![put(&key, Vec::new().into(), lease), owner.clone()],
            // The lease may already be in the queue, or own the lock.
            failure: vec![get(&key), owner],
        })
        .await?;

    let revision = if txn.succeeded {
        header_revision(&txn)
    } else {
        first_key(&txn, 0).map_or(0, |kv| kv.create_revision)
    };
    // The second operation has read the oldest key. If that is this lease's key, it owns the lock already.
    if first_key(&txn, 1).is_none_or(|owner| owner.create_revision == revision) {
        let header = txn.header;
        return Ok(LockResponse { header, key });
    }

    // If the call is cancelled, the guard removes its key from the queue.
    let guard = KeyGuard::new(&client.api, caller, &prefix, &key, revision);
    let current = client.wait_for_turn(&prefix, &key, revision).await?;
    guard.disarm();
    let current = current.ok_or_else(|| Error::Internal("mutex: session is expired".into()))?;
    Ok(LockResponse {
        header: current.header,
        key,
    })
}
