//! Lease sessions, and helpers for locks and elections.

use std::time::Duration;

use proto::etcdserverpb as pb;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::request_op::Request;
use proto::mvccpb::event::EventType;
use proto::range::prefix_end;
use tokio::sync::watch;
use tokio::time::Instant;

use super::client::{CallError, Client, Policy};
use super::lease::Renewal;

/// A lease that is renewed in the background.
pub(super) struct LeaseSession {
    pub id: i64,
    /// Closed when the lease has expired.
    lost: watch::Receiver<()>,
}

impl LeaseSession {
    /// Grants a lease with a TTL of `ttl` seconds and starts to renew it.
    ///
    /// # Errors
    /// The error returned by the server.
    pub async fn start(client: &Client, ttl: i64) -> Result<LeaseSession, CallError> {
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        let method = "/etcdserverpb.Lease/LeaseGrant";
        let sent = Instant::now();
        let lease: pb::LeaseGrantResponse = client.call(method, Policy::Repeatable, &request, None).await?;
        let (alive, lost) = watch::channel(());
        let expires = sent + Duration::from_secs(lease.ttl.unsigned_abs());
        let mut renewal = Renewal::new(client, lease.id, expires);
        tokio::spawn(async move {
            let _alive = alive;
            while let Ok(Some(_)) = renewal.next().await {
                renewal.pause().await;
            }
        });
        Ok(LeaseSession { id: lease.id, lost })
    }

    pub fn is_lost(&self) -> bool {
        self.lost.has_changed().is_err()
    }

    /// Waits until the lease has expired.
    pub async fn lost(&mut self) {
        while self.lost.changed().await.is_ok() {}
    }
}

/// Compares the create revision of a key; 0 means that the key does not exist.
pub(super) fn created_at(key: &[u8], revision: i64) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.to_vec().into(),
        range_end: Default::default(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

pub(super) fn op(request: Request) -> pb::RequestOp {
    let request = Some(request);
    pb::RequestOp { request }
}

pub(super) fn get_key(key: &[u8]) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.to_vec().into(),
        ..Default::default()
    }
}

pub(super) fn put_key(key: &[u8], value: &[u8], lease: i64) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_vec().into(),
        value: value.to_vec().into(),
        lease,
        ..Default::default()
    }
}

/// Requests the key with a prefix that was created first or last, depending on the order, up to a create revision.
pub(super) fn by_creation(prefix: &[u8], order: SortOrder, max_create_revision: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        key: prefix.to_vec().into(),
        range_end: prefix_end(prefix).into(),
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        max_create_revision,
        ..Default::default()
    }
}

pub(super) async fn range(client: &Client, request: &pb::RangeRequest) -> Result<pb::RangeResponse, CallError> {
    client
        .call("/etcdserverpb.KV/Range", Policy::Repeatable, request, None)
        .await
}

pub(super) async fn transact(client: &Client, request: &pb::TxnRequest) -> Result<pb::TxnResponse, CallError> {
    client.call("/etcdserverpb.KV/Txn", Policy::Once, request, None).await
}

pub(super) fn revision(header: Option<&pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Waits until all keys with a prefix and at most this create revision have been deleted. It watches only the latest of
/// them, so that each deletion wakes only one client.
///
/// # Errors
/// The error returned by the server.
pub(super) async fn wait_deletes(client: &Client, prefix: &[u8], up_to: i64) -> Result<(), CallError> {
    loop {
        let last = range(client, &by_creation(prefix, SortOrder::Descend, up_to)).await?;
        let Some(kv) = last.kvs.first() else { return Ok(()) };
        let mut stream = client.watch(pb::WatchCreateRequest {
            key: kv.key.clone(),
            start_revision: revision(last.header.as_ref()),
            ..Default::default()
        });
        'deleted: loop {
            let Some(response) = stream.next().await? else {
                return Err(CallError::Other("lost watcher waiting for delete".into()));
            };
            if response.canceled {
                let text = "etcdserver: mvcc: required revision has been compacted";
                return Err(CallError::Other(text.into()));
            }
            if response.events.iter().any(|event| event.r#type() == EventType::Delete) {
                break 'deleted;
            }
        }
    }
}
