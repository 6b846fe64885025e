//! Watch service (etcd server/etcdserver/api/v3rpc/watch.go).
//!
//! Invariants:
//! - Responses keep the order of the hub's queue: "created" before the first event, progress never before an event it
//!   covers.
//! - Nothing accumulates here for a slow client: the hub marks its watchers as slow, and no more requests are read from
//!   it.
//! - As in etcd, the stream stays open when the client closes only its sending half.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use disk::RealDisk;
use prost::Message as _;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::watch_server::Watch;
use proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use replica::state_machine::Error as Refusal;
use replica::state_machine::mvcc::{Delivery, Notify, StreamOptions, WatchStream};
use tokio_stream::Stream;
use tonic::{Code, Request, Response, Status, Streaming};

use super::call::{Call, close_reason, count_stream_failure, status};
use super::method::Method;
use super::{Api, OVERHEAD_BYTES};
use crate::auth::Credentials;
use crate::clients::audit::Origin;
use crate::clients::statistics::WatchLag;
use crate::handle::Error;
use crate::listener::Connection;
use crate::member::Member;
use crate::metadata::Metadata;

/// Queued deliveries above which no more requests are read from the client.
const QUEUED_MAX: usize = 1024;

/// Wakes the task that polls the response stream.
#[derive(Default)]
struct StreamWaker(Mutex<Option<Waker>>);

impl StreamWaker {
    fn register(&self, waker: &Waker) {
        let mut slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if slot.as_ref().is_none_or(|known| !known.will_wake(waker)) {
            *slot = Some(waker.clone());
        }
    }
}

impl Notify for StreamWaker {
    fn notify(&self) {
        let waker = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// See [`close_reason`].
type CloseReason = Pin<Box<dyn Future<Output = Error> + Send>>;

/// The response stream of one client.
pub(super) struct WatchResponses {
    member: Arc<Member>,
    metadata: Metadata,
    connection: Arc<Connection>,
    /// `None` after the client has closed its half.
    requests: Option<Streaming<WatchRequest>>,
    watchers: WatchStream<RealDisk>,
    waker: Arc<StreamWaker>,
    /// The rest of a delivery that was split into several messages.
    fragments: VecDeque<WatchResponse>,
    closed: CloseReason,
    /// `None` after the end of the stream.
    call: Option<Call>,
    fragment_bytes: usize,
    /// `None` without statistics.
    lag: Option<WatchLag>,
    origin: Option<Origin>,
}

#[tonic::async_trait]
impl Watch for Api {
    type WatchStream = WatchResponses;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Response<WatchResponses>, Status> {
        let (call, caller) = self.stream(Method::Watch, request.metadata()).await?;
        let member = self.member.clone();
        let waker = Arc::new(StreamWaker::default());
        let options = StreamOptions {
            progress_interval: with_jitter(member.config.watch_progress_interval()),
            ..StreamOptions::default()
        };
        let watchers = member.watches.open(options, waker.clone(), member.uptime());
        let fragment_bytes = usize::try_from(member.config.max_request_bytes).unwrap_or(usize::MAX);
        Ok(Response::new(WatchResponses {
            closed: Box::pin(close_reason(member.clone(), call.requires_leader)),
            metadata: request.metadata().into(),
            connection: self.connection.clone(),
            requests: Some(request.into_inner()),
            watchers,
            lag: member.clients.statistics.clone().map(WatchLag::new),
            origin: self.origin(&caller),
            waker,
            fragments: VecDeque::new(),
            call: Some(call),
            fragment_bytes: fragment_bytes.saturating_add(OVERHEAD_BYTES),
            member,
        }))
    }
}

/// Adds up to 10 %, so that watches created together do not all report progress at once.
fn with_jitter(interval: Duration) -> Duration {
    interval + interval.mul_f64(rand::random_range(0.0..0.1))
}

impl WatchResponses {
    /// Handles the client's requests. Fails if its half of the stream ended with an error.
    fn read_requests(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        while self.watchers.queued() < QUEUED_MAX {
            let Some(requests) = &mut self.requests else {
                return Ok(());
            };
            match Pin::new(requests).poll_next(cx) {
                Poll::Ready(Some(Ok(request))) => self.handle_request(request),
                Poll::Ready(Some(Err(status))) => {
                    self.requests = None;
                    count_stream_failure(&self.member, &status, "watch");
                    return Err(match status.code() {
                        Code::Cancelled => Status::cancelled("etcdserver: watch canceled"),
                        _ => status,
                    });
                }
                Poll::Ready(None) => self.requests = None,
                Poll::Pending => return Ok(()),
            }
        }
        // No waker is needed: the stream is polled again after each response that the client takes.
        Ok(())
    }

    fn handle_request(&mut self, request: WatchRequest) {
        if let Some(call) = &self.call {
            call.received();
        }
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => match self.permission_error(&request) {
                Some(reason) => self.watchers.refuse(reason),
                None => {
                    if let Some(origin) = &self.origin {
                        origin.read("Watch", &request.key, &request.range_end);
                    }
                    self.watchers.create(&request);
                }
            },
            Some(RequestUnion::CancelRequest(request)) => self.watchers.cancel(request.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.watchers.request_progress(),
            None => tracing::info!("invalid watch request received in gRPC stream"),
        }
    }

    /// The reason to reject a watch, if the client lacks permission. As in etcd, revoking a permission does not cancel
    /// existing watches.
    fn permission_error(&self, request: &WatchCreateRequest) -> Option<String> {
        if request.start_revision < 0 {
            // The hub rejects it with an error that takes precedence.
            return None;
        }
        let credentials = Credentials {
            metadata: &self.metadata,
            connection: &self.connection,
        };
        let auth = &self.member.auth;
        let caller = auth.caller_without_wait(&credentials, self.member.uptime());
        let key = if request.key.is_empty() {
            b"\0"
        } else {
            &request.key[..]
        };
        let result = caller
            .info()
            .and_then(|info| Ok(auth.table.check_read(&info, key, &request.range_end)?));
        let error = match result {
            Ok(()) => return None,
            Err(Error::Refused(
                error @ (Refusal::InvalidAuthToken | Refusal::AuthOldRevision | Refusal::UserEmpty),
            )) => error,
            Err(_) => Refusal::PermissionDenied,
        };
        Some(format!("rpc error: code = {:?} desc = {error}", error.code()))
    }

    fn next_response(&mut self) -> Option<WatchResponse> {
        if let Some(fragment) = self.fragments.pop_front() {
            return Some(fragment);
        }
        let started = Instant::now();
        let delivery = self.watchers.pop()?;
        let metrics = &self.member.metrics;
        let events = match &delivery {
            Delivery::Events { events, .. } => events.len(),
            _ => 0,
        };
        let progress = matches!(delivery, Delivery::Progress { .. });
        let mut responses = delivery
            .into_responses(self.member.header_without_revision(), self.fragment_bytes)
            .into_iter();
        let first = responses.next();
        self.fragments.extend(responses);
        let duration = started.elapsed();
        if events > 0 {
            metrics.events.add(events as u64);
            metrics.watch_send.observe_duration(duration);
            metrics.watch_send_event.observe(duration.as_secs_f64() / events as f64);
        } else if progress {
            metrics.watch_send_progress.observe_duration(duration);
        } else {
            metrics.watch_send_control.observe_duration(duration);
        }
        first
    }

    fn finish(&mut self, status: Status) -> Poll<Option<Result<WatchResponse, Status>>> {
        if let Some(call) = self.call.take() {
            call.finish(status.code());
        }
        Poll::Ready(Some(Err(status)))
    }
}

impl Stream for WatchResponses {
    type Item = Result<WatchResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.call.is_none() {
            return Poll::Ready(None);
        }
        if let Poll::Ready(error) = this.closed.as_mut().poll(cx) {
            return this.finish(status(error));
        }
        // Register before checking the queue, or a notification in between would be lost.
        this.waker.register(cx.waker());
        if let Err(status) = this.read_requests(cx) {
            return this.finish(status);
        }
        match this.next_response() {
            Some(response) => {
                if let Some(call) = &this.call {
                    call.sent();
                    let key = response.events.first().and_then(|event| Some(&event.kv.as_ref()?.key));
                    if let (Some(lag), Some(key)) = (&mut this.lag, key) {
                        lag.sent(Instant::now(), &call.client, key, response.encoded_len() as u64);
                    }
                }
                Poll::Ready(Some(Ok(response)))
            }
            None => {
                if let Some(lag) = &mut this.lag {
                    lag.caught_up();
                }
                Poll::Pending
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_is_at_most_ten_percent() {
        for _ in 0..100 {
            let interval = with_jitter(Duration::from_secs(10));
            assert!(interval >= Duration::from_secs(10) && interval <= Duration::from_secs(11));
        }
    }
}
