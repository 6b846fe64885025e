//! The renewals of one keep-alive stream, for the service and the direct path alike.
//!
//! Invariants:
//! - A renewal starts when it arrives, however many earlier ones wait.
//! - Responses keep the order of their requests, as in etcd, except that a slow one delays later ones for at most
//!   [`ORDER_WAIT`].

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{FuturesOrdered, FuturesUnordered};
use proto::etcdserverpb::LeaseKeepAliveResponse;
use replica::state_machine::Error as Refusal;

use super::Api;
use crate::error::Error;
use crate::member::ForwardLimit;
use crate::metadata::Metadata;

const ORDER_WAIT: Duration = Duration::from_millis(50);
/// Renewals of a stream that wait at the same time. Further requests are not read until some have finished.
const WAITING_MAX: usize = 16_384;

/// An administrator may change several users in a row, and an error would end the stream for all its leases.
const CATCH_UPS_MAX: usize = 8;

type Outcome = Result<LeaseKeepAliveResponse, Error>;
type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

pub(super) struct Renewals {
    api: Arc<Api>,
    metadata: Metadata,
    /// Created on demand: most streams to the leader never need it.
    waiting: Option<Waiting>,
}

#[derive(Default)]
struct Waiting {
    in_order: FuturesOrdered<Boxed<Turn>>,
    slow: FuturesUnordered<Boxed<Outcome>>,
    limit: Arc<ForwardLimit>,
}

/// How a renewal has used its place in the order.
enum Turn {
    Finished(Outcome),
    Slow(Boxed<Outcome>),
}

impl Renewals {
    pub fn new(api: Arc<Api>, metadata: Metadata) -> Renewals {
        Renewals {
            api,
            metadata,
            waiting: None,
        }
    }

    fn len(&self) -> usize {
        let waiting = self.waiting.as_ref();
        waiting.map_or(0, |waiting| waiting.in_order.len() + waiting.slow.len())
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn is_full(&self) -> bool {
        self.len() >= WAITING_MAX
    }

    /// Starts a renewal. Returns its response if that can be sent now; otherwise [`Renewals::poll_next`] returns it.
    pub fn start(&mut self, id: i64) -> Option<LeaseKeepAliveResponse> {
        // The header is taken before the renewal: the client must not see a revision at which the lease may already be
        // revoked.
        let header = Some(self.api.member.header());
        let response = move |ttl| LeaseKeepAliveResponse { header, id, ttl };

        // The token may expire and permissions may change during the stream, so authenticate each renewal.
        let caller = self.api.caller_now(&self.metadata);
        let renewed = caller.and_then(|caller| self.api.member.renew_lease_now(&caller, id));
        let is_first = self.waiting.as_ref().is_none_or(|waiting| waiting.in_order.is_empty());
        if is_first && renewed.is_some() {
            return renewed.map(response);
        }

        let waiting = self.waiting.get_or_insert_default();
        if let Some(ttl) = renewed {
            let turn = std::future::ready(Turn::Finished(Ok(response(ttl))));
            waiting.in_order.push_back(Box::pin(turn));
            return None;
        }

        let (api, metadata, limit) = (self.api.clone(), self.metadata.clone(), waiting.limit.clone());
        let mut renewal: Boxed<Outcome> = Box::pin(async move {
            match renew(&api, &metadata, id, &limit).await {
                // A TTL of 0 reports that the lease is gone. An error would end the stream for all its leases.
                Err(Error::Refused(Refusal::LeaseNotFound)) => Ok(response(0)),
                result => result.map(response),
            }
        });
        waiting.in_order.push_back(Box::pin(async move {
            match tokio::time::timeout(ORDER_WAIT, &mut renewal).await {
                Ok(outcome) => Turn::Finished(outcome),
                Err(_) => Turn::Slow(renewal),
            }
        }));
        None
    }

    /// The next response of a renewal that has waited. An error ends the stream. Stays pending while none waits.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Outcome> {
        let Some(waiting) = &mut self.waiting else {
            return Poll::Pending;
        };
        loop {
            if let Poll::Ready(Some(outcome)) = waiting.slow.poll_next_unpin(cx) {
                return Poll::Ready(outcome);
            }
            match waiting.in_order.poll_next_unpin(cx) {
                Poll::Ready(Some(Turn::Finished(outcome))) => return Poll::Ready(outcome),
                Poll::Ready(Some(Turn::Slow(renewal))) => waiting.slow.push(renewal),
                Poll::Ready(None) | Poll::Pending => return Poll::Pending,
            }
        }
    }
}

/// Returns the lease's TTL. If the caller was checked against an outdated state, this member catches up first.
async fn renew(api: &Api, metadata: &Metadata, id: i64, limit: &ForwardLimit) -> Result<i64, Error> {
    let mut caller = api.caller(metadata).await;
    for _ in 0..CATCH_UPS_MAX {
        match api.member.renew_lease(&caller, id, limit).await {
            // Boxed, so that the rare wait does not enlarge the future of every renewal.
            Err(Error::Refused(Refusal::AuthOldRevision)) => {
                caller = Box::pin(api.caller_after_barrier(metadata)).await?
            }
            result => return result,
        }
    }
    api.member.renew_lease(&caller, id, limit).await
}
