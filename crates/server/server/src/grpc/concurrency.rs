//! The basis of locks and elections (etcd client/v3/concurrency): keys with a common prefix, owned by leases and
//! ordered by creation.
//!
//! Invariants:
//! - Every step runs on behalf of the caller and is authenticated again: waiting for a lock may outlast tokens and
//!   permissions.
//! - Errors of the steps reach the client with their text and the code `Unknown`, as from etcd's in-process client.

use std::sync::Arc;

use bytes::Bytes;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::response_op::Response as OpResponse;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse,
    RequestOp, TxnRequest, TxnResponse, WatchCreateRequest,
};
use proto::range::prefix_end;
use replica::state_machine::Error as Refusal;
use replica::state_machine::mvcc::{Delivery, Event, StreamOptions, UnreadEvents};
use tonic::metadata::MetadataMap;

use super::Api;
use super::barrier::Precondition;
use super::watch::{ClientWatchers, Unread};
use crate::auth::Caller;
use crate::clients::demand::Demand;
use crate::error::Error;
use crate::metadata::Metadata;
use crate::method::Method;

/// The TTL in seconds of a lease that is created because the request names none.
const LEASE_TTL: i64 = 60;

/// An in-process client that acts on behalf of a caller.
#[derive(Debug, Clone)]
pub(super) struct LocalClient {
    pub api: Api,
    metadata: Metadata,
}

impl LocalClient {
    pub fn new(api: &Api, metadata: &MetadataMap) -> LocalClient {
        LocalClient {
            api: api.clone(),
            metadata: metadata.into(),
        }
    }

    pub async fn caller(&self) -> Caller {
        self.api.caller(&self.metadata).await
    }

    /// Returns the requested lease, or a new one if it is 0.
    pub async fn lease(&self, requested: i64) -> Result<i64, Error> {
        if requested != 0 {
            return Ok(requested);
        }
        let request = LeaseGrantRequest {
            ttl: LEASE_TTL,
            ..LeaseGrantRequest::default()
        };
        let barrier = self
            .api
            .pass_barrier(Method::LeaseGrant, &self.metadata, &Precondition::None);
        barrier.await?;
        let caller = self.caller().await;
        let grant = self.api.do_lease_grant(&caller, &self.metadata, request);
        let granted = self.api.charged(&caller, &self.metadata, Demand::Lease, grant).await?;
        Ok(granted.id)
    }

    pub async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        self.api
            .execute_whole(self.caller().await, &self.metadata, request.clone())
            .await
    }

    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Error> {
        self.api
            .execute_whole(self.caller().await, &self.metadata, request)
            .await
    }

    pub async fn delete(&self, key: Bytes) -> Result<DeleteRangeResponse, Error> {
        let request = DeleteRangeRequest {
            key,
            ..DeleteRangeRequest::default()
        };
        self.api
            .execute_whole(self.caller().await, &self.metadata, request)
            .await
    }

    /// Watches a key or a range from a revision on.
    pub async fn watch(&self, key: Bytes, range_end: Bytes, start_revision: i64) -> Result<Watcher, Error> {
        let mut watchers = ClientWatchers::open(&self.api, self.metadata.clone(), StreamOptions::default());
        watchers
            .create(&WatchCreateRequest {
                key,
                range_end,
                start_revision,
                ..WatchCreateRequest::default()
            })
            .await?;
        Ok(Watcher {
            watchers,
            unread: Default::default(),
        })
    }

    /// Waits until the key that was created at `revision` is the oldest one with the prefix. Returns the read that
    /// proves it, or `None` if the key was deleted meanwhile, as when its lease has ended.
    pub async fn wait_for_turn(
        &self,
        prefix: &Bytes,
        key: &Bytes,
        revision: i64,
    ) -> Result<Option<RangeResponse>, Error> {
        self.wait_deletes(prefix, revision - 1).await?;
        let own = self
            .range(&RangeRequest {
                key: key.clone(),
                ..RangeRequest::default()
            })
            .await?;
        // A key that was created again is at the end of the queue.
        Ok(own.kvs.iter().any(|kv| kv.create_revision == revision).then_some(own))
    }

    /// Waits until all keys with the prefix that were created at or before a revision are deleted.
    async fn wait_deletes(&self, prefix: &Bytes, max_create_revision: i64) -> Result<(), Error> {
        loop {
            let request = RangeRequest {
                max_create_revision,
                ..first_by_creation(prefix, SortOrder::Descend)
            };
            let found = self.range(&request).await?;
            let Some(last) = found.kvs.into_iter().next() else {
                return Ok(());
            };
            let revision = found.header.map_or(0, |header| header.revision);
            let mut watcher = self.watch(last.key, Bytes::new(), revision).await?;
            while !watcher.next().await?.1.iter().any(|event| event.deleted) {}
        }
    }
}

/// Selects the oldest key with a prefix.
pub(super) fn oldest_key(prefix: &Bytes) -> RangeRequest {
    first_by_creation(prefix, SortOrder::Ascend)
}

fn first_by_creation(prefix: &Bytes, order: SortOrder) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix).into(),
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}

/// The prefix of the keys of a lock or election. The slash separates it from longer names.
pub(super) fn key_prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// The key of a lease in a lock or election.
pub(super) fn lease_key(prefix: &[u8], lease: i64) -> Bytes {
    let lease = match lease {
        // Go formats a negative number as a sign and its absolute value.
        negative if negative < 0 => format!("-{:x}", negative.unsigned_abs()),
        lease => format!("{lease:x}"),
    };
    [prefix, lease.as_bytes()].concat().into()
}

/// Compares a key's create revision; 0 means that the key does not exist.
pub(super) fn was_created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    }
}

pub(super) fn op(request: Op) -> RequestOp {
    RequestOp { request: Some(request) }
}

pub(super) fn put(key: &Bytes, value: Bytes, lease: i64) -> RequestOp {
    op(Op::RequestPut(PutRequest {
        key: key.clone(),
        value,
        lease,
        ..PutRequest::default()
    }))
}

pub(super) fn get(key: &Bytes) -> RequestOp {
    op(Op::RequestRange(RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    }))
}

/// The first key in the response to operation `index`, a range, of a transaction.
pub(super) fn first_key(response: &TxnResponse, index: usize) -> Option<&proto::mvccpb::KeyValue> {
    match response.responses.get(index)?.response.as_ref()? {
        OpResponse::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}

pub(super) fn header_revision(response: &TxnResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

/// Converts the error of a step as etcd's in-process client does.
pub(super) fn client_error(error: Error) -> Error {
    match error {
        Error::DeadlineExceeded => error,
        _ => Error::Internal(error.to_string()),
    }
}

pub(super) struct Watcher {
    watchers: ClientWatchers,
    /// The rest of a large revision, and the store's revision at its delivery.
    unread: (Unread, i64),
}

impl Watcher {
    /// The next events, and the store's revision.
    ///
    /// # Errors
    /// The start revision is compacted, or the watch is rejected or its permission revoked.
    pub async fn next(&mut self) -> Result<(i64, Vec<Arc<Event>>), Error> {
        let (revision, events) = self.next_events().await?;
        let bytes = events.iter().map(|event| event.kv.value.len()).sum();
        self.watchers.pace(bytes).await?;
        Ok((revision, events))
    }

    async fn next_events(&mut self) -> Result<(i64, Vec<Arc<Event>>), Error> {
        loop {
            let member = &self.watchers.api.member;
            if let Some(events) = self.unread.0.next(member, UnreadEvents::read_decoded).await? {
                return Ok((self.unread.1, events));
            }
            match self.watchers.next().await? {
                Delivery::Events { revision, events, .. } => return Ok((revision, events)),
                Delivery::Unread { revision, events, .. } => self.unread = (events.into(), revision),
                Delivery::Compacted { .. } => return Err(Error::Refused(Refusal::Compacted)),
                Delivery::Refused { reason, .. } => return Err(Error::Internal(reason)),
                Delivery::Canceled { .. } => return Err(Error::Refused(Refusal::PermissionDenied)),
                Delivery::Created { .. } | Delivery::Progress { .. } => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_match_etcds_client() {
        assert_eq!(lease_key(&key_prefix(b"job"), 0x694d_7a1f), "job/694d7a1f");
        assert_eq!(lease_key(b"job/", -1), "job/-1");
    }
}
