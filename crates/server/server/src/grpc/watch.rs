//! Watch service (etcd server/etcdserver/api/v3rpc/watch.go).
//!
//! Invariants:
//! - Responses keep the order of the hub's queue: "created" before the first event, progress never before an event it
//!   covers.
//! - Nothing accumulates here for a slow client: the hub marks its watchers as slow, and no more requests are read from
//!   it.
//! - As in etcd, the stream stays open when the client closes only its sending half.

mod events;
mod message;
mod output;
mod watchers;

use std::sync::Arc;
use std::time::{Duration, Instant};

use mutant::failpoint::{self, Point};
use prost::Message as _;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::watch_server::Watch;
use proto::etcdserverpb::{WatchRequest, WatchResponse};
use replica::state_machine::mvcc::{Delivery, StreamOptions};
use tonic::{Code, Request, Response, Status, Streaming};

use self::events::Events;
pub(super) use self::events::Unread;
use self::message::{EventView, Messages};
use self::output::Output;
pub(super) use self::watchers::ClientWatchers;
use super::call::{Call, Stream, close_reason, count_stream_failure, status};
use super::encoded::{self, Item, NoMessages};
use super::generator::Generator;
use super::{Api, message_bytes_max};
use crate::clients::statistics::WatchLag;
use crate::error::Error;
use crate::member::Member;
use crate::method::Method;

/// Queued deliveries above which no more requests are read from the client.
const QUEUED_MAX: usize = 1024;

/// The stream of one client.
struct Session {
    member: Arc<Member>,
    watchers: ClientWatchers,
    output: Output,
    call: Call,
    /// `None` without statistics.
    lag: Option<WatchLag>,
}

#[tonic::async_trait]
impl Watch for Api {
    type WatchStream = NoMessages<WatchResponse>;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Response<Self::WatchStream>, Status> {
        Ok(encoded::respond(tokio_stream::empty(), serve(self, request).await?))
    }
}

async fn serve(api: &Api, request: Request<Streaming<WatchRequest>>) -> Result<Generator<Item>, Status> {
    let (metadata, _, requests) = request.into_parts();
    let (call, _) = api.stream(Method::Watch, &metadata).await?;
    let member = api.member.clone();
    let options = StreamOptions {
        // Without jitter, streams that were opened together would all report progress at once.
        progress_interval: with_jitter(member.config.watch_progress_interval()),
        ..StreamOptions::default()
    };
    let client = api.identity(&(&metadata).into()).zip(api.connection.origin);
    let watchers = ClientWatchers::open(api, (&metadata).into(), options);
    let lag = member.clients.statistics.clone().map(WatchLag::new);
    let flow = member.memory.flow();

    Ok(Generator::new(|items| async move {
        let closed = close_reason(member.clone(), Stream::Watch(client), call.requires_leader);
        let mut session = Session {
            member,
            watchers,
            output: Output::new(items, flow),
            call,
            lag,
        };
        let status = tokio::select! {
            biased;
            error = closed => status(error),
            status = session.run(requests) => status,
        };
        session.call.finish(status.code());
        session.output.close(status).await;
    }))
}

/// Adds up to 10 %, so that watches created together do not all report progress at once.
fn with_jitter(interval: Duration) -> Duration {
    interval + interval.mul_f64(rand::random_range(0.0..0.1))
}

impl Session {
    /// Returns only if the stream fails.
    async fn run(&mut self, mut requests: Streaming<WatchRequest>) -> Status {
        let mut is_open = true;
        loop {
            let queued = self.watchers.stream.queued();
            if let Some(lag) = self.lag.as_mut().filter(|_| queued == 0) {
                lag.caught_up();
            }
            tokio::select! {
                biased;
                request = requests.message(), if is_open && queued < QUEUED_MAX => match request {
                    Ok(Some(request)) => self.handle_request(request).await,
                    Ok(None) => is_open = false,
                    Err(status) => return self.receive_error(status),
                },
                delivery = self.watchers.next() => {
                    let sent = async { self.send(delivery.map_err(status)?).await };
                    if let Err(status) = sent.await {
                        return status;
                    }
                }
                () = std::future::ready(()), if !self.output.is_flushed() => self.output.flush().await,
            }
            // A stream with many requests or responses must not keep its thread.
            tokio::task::coop::consume_budget().await;
        }
    }

    fn receive_error(&self, status: Status) -> Status {
        count_stream_failure(&self.member, &status, "watch");
        match status.code() {
            Code::Cancelled => Status::cancelled("etcdserver: watch canceled"),
            _ => status,
        }
    }

    async fn handle_request(&mut self, request: WatchRequest) {
        self.call.received();
        // A new watcher may wait for the limits of its client.
        self.output.flush().await;
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                if let Err(error) = self.watchers.create(&request).await {
                    self.watchers.stream.refuse(watchers::reason(&error));
                }
            }
            Some(RequestUnion::CancelRequest(request)) => self.watchers.cancel(request.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.watchers.stream.request_progress(self.member.uptime()),
            None => tracing::info!("invalid watch request received in gRPC stream"),
        }
    }

    async fn send(&mut self, delivery: Delivery) -> Result<(), Status> {
        let Messages {
            heads,
            mut events,
            prev_kv,
        } = to_messages(&self.member, delivery).await.map_err(resumable)?;
        for head in heads {
            if head.events > 0 {
                if self.watchers.has_limits() {
                    self.output.flush().await;
                }
                self.watchers.pace(head.len).await.map_err(status)?;
            }
            if let Some(delay) = failpoint::reach_without_sleep(Point::BeforeWatchResponse) {
                tokio::time::sleep(delay).await;
            }
            self.call.sent();
            self.output.start(&head)?;

            if let Some(lag) = self.lag.as_mut().filter(|_| head.events > 0) {
                lag.sent(Instant::now(), &self.call.client, events.changed_key(), head.len as u64);
            }
            match &mut events {
                Events::Read(events) => {
                    for event in events.take(head.events) {
                        self.output.write(EventView { event: &event, prev_kv }).await;
                    }
                }
                Events::Unread(events) => {
                    let mut missing = head.len - head.response.encoded_len();
                    while missing > 0 {
                        let bytes = events.next(&self.member, missing).await.map_err(resumable)?;
                        self.output.write_encoded(&bytes).await;
                        missing -= bytes.len();
                    }
                }
            }
            self.output.end().await;
        }
        Ok(())
    }
}

/// Ends the stream if the events of a large revision cannot be read. Its client then resumes each watcher, and learns
/// which of them a compaction has overtaken.
fn resumable(error: Error) -> Status {
    Status::unavailable(format!("cannot read the events of a large revision: {error}"))
}

async fn to_messages(member: &Member, delivery: Delivery) -> Result<Messages, Error> {
    let (started, metrics) = (Instant::now(), &member.metrics);
    let histogram = match &delivery {
        Delivery::Events { .. } | Delivery::Unread { .. } => &metrics.watch_send,
        Delivery::Progress { .. } => &metrics.watch_send_progress,
        _ => &metrics.watch_send_control,
    };

    let (header, fragment_bytes) = (member.header_without_revision(), message_bytes_max(&member.config));
    let messages = message::of_delivery(delivery, header, fragment_bytes, &member.read_threads).await?;

    let events: usize = messages.heads.iter().map(|head| head.events).sum();
    let duration = started.elapsed();
    histogram.observe_duration(duration);
    if events > 0 {
        metrics.events.add(events as u64);
        metrics.watch_send_event.observe(duration.as_secs_f64() / events as f64);
    }
    Ok(messages)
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
