//! The calls of the recorder and of the history commands: watches, reads at old revisions, and guarded writes.
//!
//! They use generated clients, because `etcd_client` has neither `AuthStatus` nor the fragment flag of a watch
//! response.

use super::{Error, Member};
use crate::system::clock;
use bytes::Bytes;
use etcd_client::Channel;
use history::filter::Range;
use planner::ClusterId;
use planner::access::prefix_range;
use proto::etcdserverpb::{self as pb, request_op, response_op, watch_request};
use proto::mvccpb::KeyValue;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};

/// Timeout of calls with small responses, and of those that carry values.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
const DATA_TIMEOUT: Duration = Duration::from_secs(60);
const PAGE_KEYS: i64 = 5000;

#[derive(Clone, Debug)]
pub struct KeySpace {
    channel: Channel,
    endpoint: String,
}

/// An open watch. It ends when it is dropped.
pub struct Watch {
    keys: KeySpace,
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

/// A write that takes effect only if the key still has the revision `expected`; 0 if it must be missing.
#[derive(Clone)]
pub struct GuardedPut {
    pub key: Bytes,
    pub value: Bytes,
    pub lease: i64,
    pub expected: i64,
}

fn bounds(range: &Range) -> (Bytes, Bytes) {
    match range {
        Range::Key(key) => (key.clone().into(), Bytes::new()),
        Range::Prefix(prefix) => {
            let (from, end) = prefix_range(prefix.as_bytes());
            (from.into(), end.into())
        }
    }
}

fn operation(request: request_op::Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

impl KeySpace {
    pub fn new(member: &Member) -> Result<KeySpace, Error> {
        Ok(KeySpace {
            channel: member.channel(),
            endpoint: member.endpoint().to_owned(),
        })
    }

    fn refused(&self, what: &'static str, status: Status) -> Error {
        let source = Box::new(etcd_client::Error::GRpcStatus(status));
        Error::Refused {
            endpoint: self.endpoint.clone(),
            what,
            source,
        }
    }

    async fn call<T>(
        &self,
        what: &'static str,
        after: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Error> {
        match clock::timeout(after, call).await {
            Ok(response) => response
                .map(Response::into_inner)
                .map_err(|status| self.refused(what, status)),
            Err(_) => Err(Error::Timeout {
                endpoint: self.endpoint.clone(),
                what,
                after,
            }),
        }
    }

    fn kv(&self) -> pb::kv_client::KvClient<Channel> {
        pb::kv_client::KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Counts one key, which costs the member almost nothing.
    async fn touch(&self, range: &Range, revision: i64) -> Result<pb::ResponseHeader, Error> {
        let request = pb::RangeRequest {
            key: bounds(range).0,
            count_only: true,
            serializable: revision != 0,
            revision,
            ..Default::default()
        };
        let response = self.call("read", PROBE_TIMEOUT, self.kv().range(request)).await?;
        Ok(response.header.unwrap_or_default())
    }

    /// The cluster id and the latest committed revision. The client needs the permission to read `range`.
    pub async fn head(&self, range: &Range) -> Result<(ClusterId, i64), Error> {
        let header = self.touch(range, 0).await?;
        Ok((ClusterId(header.cluster_id), header.revision))
    }

    /// The oldest revision from `known` to `head` that can be read. No call returns it, so it is found by bisection.
    pub async fn oldest(&self, range: &Range, known: i64, head: i64) -> Result<i64, Error> {
        let (mut low, mut high) = (known.max(1), head);
        let mut middle = low;
        while low < high {
            match self.touch(range, middle).await {
                Ok(_) => high = middle,
                Err(error) if error.is_compacted() => low = middle + 1,
                Err(error) => return Err(error),
            }
            middle = low + (high - low) / 2;
        }
        Ok(low)
    }

    pub async fn auth_status(&self) -> Result<pb::AuthStatusResponse, Error> {
        let mut client = pb::auth_client::AuthClient::new(self.channel.clone());
        self.call(
            "auth status",
            PROBE_TIMEOUT,
            client.auth_status(pb::AuthStatusRequest {}),
        )
        .await
    }

    /// A number that changes whenever users or roles do, or authentication is switched.
    pub async fn auth_state(&self) -> Result<u64, Error> {
        let status = self.auth_status().await?;
        Ok(status.auth_revision << 1 | u64::from(status.enabled))
    }

    /// The granted TTL in seconds; `None` if the lease has ended.
    pub async fn lease_ttl(&self, id: i64) -> Result<Option<i64>, Error> {
        let mut client = pb::lease_client::LeaseClient::new(self.channel.clone());
        let call = client.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false });
        let response = self.call("lease query", PROBE_TIMEOUT, call).await?;
        Ok(Some(response.granted_ttl).filter(|granted| *granted > 0))
    }

    /// The next keys of a range after `last`. Empty at the end.
    pub async fn keys(&self, range: &Range, last: Option<&Bytes>, revision: i64) -> Result<Vec<Bytes>, Error> {
        let (key, range_end) = bounds(range);
        if last.is_some() && range_end.is_empty() {
            return Ok(Vec::new());
        }
        let request = pb::RangeRequest {
            key: last.map_or(key, |last| [&last[..], &[0]].concat().into()),
            range_end,
            limit: PAGE_KEYS,
            keys_only: true,
            revision,
            ..Default::default()
        };
        let page = self.call("range", DATA_TIMEOUT, self.kv().range(request)).await?;
        Ok(page.kvs.into_iter().map(|kv| kv.key).collect())
    }

    async fn transaction(
        &self,
        success: Vec<pb::RequestOp>,
    ) -> Result<impl Iterator<Item = Option<response_op::Response>>, Error> {
        let request = pb::TxnRequest {
            success,
            ..Default::default()
        };
        let response = self.call("transaction", DATA_TIMEOUT, self.kv().txn(request)).await?;
        Ok(response.responses.into_iter().map(|one| one.response))
    }

    /// Reads up to 128 keys at a revision; 0 is the latest.
    pub async fn get(&self, keys: &[Bytes], revision: i64) -> Result<Vec<Option<KeyValue>>, Error> {
        let get = |key: &Bytes| {
            let request = pb::RangeRequest {
                key: key.clone(),
                revision,
                ..Default::default()
            };
            operation(request_op::Request::RequestRange(request))
        };
        let responses = self.transaction(keys.iter().map(get).collect()).await?;
        let found = responses.map(|response| match response {
            Some(response_op::Response::ResponseRange(mut range)) => range.kvs.pop(),
            _ => None,
        });
        Ok(found.collect())
    }

    /// Sends up to 64 writes in one transaction. Returns for each whether it took effect.
    pub async fn put_guarded(&self, puts: Vec<GuardedPut>) -> Result<Vec<bool>, Error> {
        // Each write is a nested transaction, so that a key that has changed does not block the others.
        let guarded = |GuardedPut {
                           key,
                           value,
                           lease,
                           expected,
                       }| {
            let compare = pb::Compare {
                key: key.clone(),
                target: pb::compare::CompareTarget::Mod as i32,
                target_union: Some(pb::compare::TargetUnion::ModRevision(expected)),
                ..Default::default()
            };
            let put = pb::PutRequest {
                key,
                value,
                lease,
                ..Default::default()
            };
            operation(request_op::Request::RequestTxn(pb::TxnRequest {
                compare: vec![compare],
                success: vec![operation(request_op::Request::RequestPut(put))],
                failure: Vec::new(),
            }))
        };

        let responses = self.transaction(puts.into_iter().map(guarded).collect()).await?;
        let has_succeeded =
            |response| matches!(response, Some(response_op::Response::ResponseTxn(txn)) if txn.succeeded);
        Ok(responses.map(has_succeeded).collect())
    }

    pub async fn watch(&self, range: &Range, start_revision: i64) -> Result<Watch, Error> {
        let (key, range_end) = bounds(range);
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            fragment: true,
            ..Default::default()
        };
        let (requests, receiver) = mpsc::channel(2);
        let request_union = Some(watch_request::RequestUnion::CreateRequest(create));
        // The channel is empty, and its receiver exists.
        let _ = requests.try_send(pb::WatchRequest { request_union });
        let mut client = pb::watch_client::WatchClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        let responses = self
            .call("watch", PROBE_TIMEOUT, client.watch(ReceiverStream::new(receiver)))
            .await?;
        Ok(Watch {
            keys: self.clone(),
            requests,
            responses,
        })
    }
}

impl Watch {
    /// The next response. It can be cancelled without losing one. A compaction is a response, not an error.
    pub async fn next(&mut self) -> Result<pb::WatchResponse, Error> {
        let status = match self.responses.message().await {
            Ok(Some(response)) if !response.canceled || response.compact_revision > 0 => return Ok(response),
            Ok(Some(response)) => Status::cancelled(response.cancel_reason),
            Ok(None) => Status::unavailable("the member ended the watch"),
            Err(status) => status,
        };
        Err(self.keys.refused("watch", status))
    }

    /// Requests an empty response, which the member sends only if the watch has caught up.
    pub fn request_progress(&self) {
        let request_union = Some(watch_request::RequestUnion::ProgressRequest(
            pb::WatchProgressRequest {},
        ));
        // If the channel is full, a request is on its way.
        let _ = self.requests.try_send(pb::WatchRequest { request_union });
    }
}
