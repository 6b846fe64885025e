//! HTTP/2 connections: one task reads, writes and serves the frequent calls of a connection.
//!
//! Invariants:
//! - All responses that are ready leave with one write.
//! - Reading and writing alternate, so a large response delays no ping, cancellation or other call. Reading pauses only
//!   while the connection is congested, while its burst of requests has no more memory, or after too many cancellations.
//! - The socket is closed after the client has closed it: input that arrives later would reset it, and discard output
//!   in transit.
//! - Requests that may wait for long, and streams, have a task of their own. It ends with its stream.
//! - A connection has one timer, for the keepalive, the oldest call, a delayed acknowledgement, the end of a pause and
//!   the check for stalled streams.
//!
//! Up to three of the 145 tests of `h2spec` fail in a run. An invalid preface gets an HTTP/1.1 error, as from etcd, and
//! a response may end before the invalid frame of a test arrives.

mod calls;
mod keepalive;
mod memory;
mod refusal;
mod request;
mod response;

use std::collections::HashMap;
use std::convert::Infallible;
use std::error::Error as StdError;
use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes, BytesMut};
use http::{Request, Response};
use http_body::Body;
use http2::{Config, Connection, ErrorCode, Event};
use hyper::service::Service;
use tokio::io::{AsyncWrite as _, AsyncWriteExt as _};
use tokio::time::Sleep;
use tokio_util::io::{poll_read_buf, poll_write_buf};
use tokio_util::task::AbortOnDropHandle;

pub use self::calls::{Calls, Served};
use self::keepalive::Keepalive;
use self::memory::{BUFFER_BYTES, ConnectionMemory};
pub use self::refusal::{Detour, KEEP_ALIVE_PATH, Refusal, send_away};
use self::response::Credit;
pub(super) use self::response::Mail;
pub use self::response::owned_fields;
use super::body::{BodyQueue, RequestBody, StreamBody};
use super::serve::{HttpOptions, Stop, stopped};
use super::stream::ClientStream;
use crate::error::Error;
use crate::inbox::Inbox;
use crate::memory::SMALL_REQUEST_BYTES;

/// Metadata of a request. Tokens of identity providers can have tens of KB; Go's limit is the same.
const HEADERS_BYTES_MAX: u32 = 1 << 20;
/// Streams that a client may reset in a second before it is slowed down. A Go client resets hundreds of calls at once
/// when their context is cancelled.
const RESETS_MAX: u32 = 4096;
/// Room for the next read.
const INPUT_BYTES: usize = 8 * 1024;
/// Input after which calls are submitted although more has arrived.
const UNSUBMITTED_BYTES_MAX: usize = 64 * 1024;

/// Serves a connection until the client closes it or, after a stop signal, all requests are answered. If the server
/// refuses clients, they have as much time as after a stop signal.
pub(super) async fn serve<S, B>(
    io: ClientStream,
    remote: Option<SocketAddr>,
    options: &HttpOptions,
    service: S,
    calls: Option<Box<dyn Calls>>,
    mut stop: Stop,
) -> io::Result<()>
where
    S: Service<Request<RequestBody>, Response = Response<B>, Error = Infallible> + Send + Sync + 'static,
    S::Future: Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn StdError + Send + Sync>>,
{
    let mut refuses = options.refuses.clone();
    let mut current_refusal = || {
        refuses
            .as_mut()
            .map_or(Refusal::Nothing, |refuses| *refuses.borrow_and_update())
    };
    // Without a response to its preface, the client uses its other endpoints meanwhile.
    let was_sent_away = calls.as_ref().is_some_and(|calls| calls.was_sent_away());
    if was_sent_away || matches!(current_refusal(), Refusal::AllButRenewals { .. }) {
        refusal::delay_connection().await;
    }
    let refusal = current_refusal();
    if refusal == Refusal::Everything {
        return Ok(());
    }

    let http = Connection::new(Config {
        streams_max: options.concurrent_streams_max,
        header_list_bytes_max: HEADERS_BYTES_MAX,
        stream_window: SMALL_REQUEST_BYTES as u32,
        resets_max: RESETS_MAX,
        ping_interval_min: options.ping_interval_min,
    });
    let now = Instant::now();
    let mut connection = ConnectionTask {
        io,
        http,
        memory: ConnectionMemory::new(options.memory.clone(), remote, options.message_bytes_max),
        input: BytesMut::new(),
        service: Arc::new(service),
        calls,
        requests: HashMap::new(),
        inbox: Arc::default(),
        mail: Vec::new(),
        has_yielded: false,
        started: now,
        keepalive: Keepalive::new(options, now),
        timer: Box::pin(tokio::time::sleep(Duration::MAX)),
        refusal,
        unsubmitted_bytes: 0,
        burst_pause: None,
        end: None,
    };

    let result = loop {
        let before = connection.refusal.detour();
        connection.refusal = tokio::select! {
            biased;
            result = poll_fn(|cx| connection.poll(cx)) => break result,
            () = stopped(&mut stop) => {
                connection.shut_down();
                break poll_fn(|cx| connection.poll(cx)).await;
            }
            refusal = refusal::changed(&mut refuses) => refusal,
        };

        // Both refusals ask the client to use another connection. Only `Everything` also ends the keep-alive streams
        // that this task serves.
        match connection.refusal {
            Refusal::Nothing => continue,
            Refusal::Detour(detour) => {
                connection.follow(detour, before);
                continue;
            }
            Refusal::AllButRenewals { .. } => connection.http.shut_down(),
            Refusal::Everything => connection.shut_down(),
        }
        if let Ok(result) = tokio::time::timeout(options.grace_period, poll_fn(|cx| connection.poll(cx))).await {
            break result;
        }
        // Calls that outlast the grace period are ended, or watches would hang for as long as this member does. The
        // connection stays open only for streams that are not refused, such as lease renewals.
        if connection.refusal == Refusal::Everything || !connection.end_all_but_renewals() {
            return Ok(());
        }
    };

    // A client that does not close its side in time is disconnected, which is not an error.
    tokio::time::timeout(options.grace_period, close(connection.into_stream()))
        .await
        .ok();
    result
}

/// Whether an empty buffer is too large to keep. Its capacity does not show what was consumed.
fn is_large(buffer: &mut BytesMut) -> bool {
    buffer.try_reclaim(BUFFER_BYTES + 1)
}

/// Ends the output, and discards input until the client closes the connection.
async fn close(mut io: ClientStream) -> io::Result<u64> {
    io.shutdown().await?;
    tokio::io::copy(&mut io, &mut tokio::io::sink()).await
}

struct ConnectionTask<S> {
    io: ClientStream,
    http: Connection,
    memory: ConnectionMemory,
    input: BytesMut,
    service: Arc<S>,
    calls: Option<Box<dyn Calls>>,
    /// Requests with a task of their own, by stream.
    requests: HashMap<u32, OpenRequest>,
    /// From those tasks.
    inbox: Arc<Inbox<Mail>>,
    mail: Vec<Mail>,
    /// The last poll has let other tasks add their mail before the next write.
    has_yielded: bool,
    started: Instant,
    keepalive: Keepalive,
    timer: Pin<Box<Sleep>>,
    refusal: Refusal,
    /// Input that was read since the calls were last submitted.
    unsubmitted_bytes: usize,
    /// See [`Calls::paused_until`].
    burst_pause: Option<Instant>,
    /// The result, once no more input is processed: after a protocol error, or at the end of the input. The output is
    /// written first.
    end: Option<io::Result<()>>,
}

/// How much of the output that can be sent now was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Written {
    Part,
    All,
}

struct OpenRequest {
    _task: AbortOnDropHandle<()>,
    /// `None` without a body.
    body: Option<Arc<BodyQueue>>,
    credit: Arc<Credit>,
    /// See [`refusal::needed_index`].
    needed_index: u64,
    /// The head of the response was sent.
    has_head: bool,
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        if let Some(body) = &self.body {
            body.cancel();
        }
    }
}

impl<S, B> ConnectionTask<S>
where
    S: Service<Request<RequestBody>, Response = Response<B>, Error = Infallible> + Send + Sync + 'static,
    S::Future: Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn StdError + Send + Sync>>,
{
    fn shut_down(&mut self) {
        self.http.shut_down();
        if let Some(calls) = &mut self.calls {
            calls.end_renewals(Error::Stopped, &mut self.http);
        }
    }

    /// Calls that are open continue on this connection for as long as they last.
    fn follow(&mut self, detour: Detour, before: Detour) {
        let Some(calls) = &mut self.calls else { return };
        if detour.reconnect > before.reconnect && calls.is_remote() {
            self.http.shut_down();
        }
        if detour.end_renewals > before.end_renewals {
            calls.end_renewals(Error::NoLeader, &mut self.http);
        }
    }

    /// Ends the calls with a task that need the disk, with the status `Unavailable`. Returns whether other streams are
    /// open.
    fn end_all_but_renewals(&mut self) -> bool {
        let open_streams = self.http.open_streams();
        let ended: Vec<_> = self
            .requests
            .extract_if(|_, request| self.refusal.covers(request.needed_index))
            .collect();
        for (stream, request) in &ended {
            self.send_status(
                *stream,
                request.has_head,
                tonic::Status::unavailable(Error::Timeout.to_string()),
            );
        }
        open_streams > ended.len()
    }

    /// Cancels the remaining calls.
    fn into_stream(self) -> ClientStream {
        self.io
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            // The runtime runs a woken task next, so each event of a fan-out would otherwise need its own write.
            let may_get_more = self.read_mail(cx) && self.requests.len() > 1;
            self.has_yielded = may_get_more && !self.has_yielded;
            if self.has_yielded {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if let Some(calls) = &mut self.calls {
                calls.poll(cx, &mut self.http);
            }
            self.memory.poll_requests(cx, &mut self.http);
            let calls = self.calls.as_ref().filter(|_| self.has_tasks());
            self.burst_pause = calls.and_then(|calls| calls.paused_until());
            self.poll_timer(cx)?;
            let had_shut_windows = self.http.has_shut_windows();
            let written = self.poll_write(cx)?;
            self.memory.set_unsent(if written.is_pending() {
                self.http.output().remaining().max(1)
            } else {
                0
            });
            if written == Poll::Ready(Written::All) && (self.end.is_some() || self.http.is_finished()) {
                return Poll::Ready(self.end.take().unwrap_or(Ok(())));
            }
            let is_congested = written.is_pending() && (self.http.is_congested() || self.memory.is_exhausted());
            let is_paused = self.http.paused_until().is_some() || self.burst_pause.is_some();
            let may_read = self.end.is_none() && !is_congested && !is_paused;
            let has_read = may_read && self.poll_read(cx)?.is_ready();
            // Input that is waiting may cancel the calls that were just read.
            if self.unsubmitted_bytes > 0 && (!has_read || self.unsubmitted_bytes >= UNSUBMITTED_BYTES_MAX) {
                self.unsubmitted_bytes = 0;
                if let (Some(calls), None) = (&mut self.calls, &self.end) {
                    calls.submit();
                }
                // The memory of a request is counted only once its task has run.
                if has_read && self.has_tasks() {
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                continue;
            }
            // A window that the write has used up needs the timer.
            let needs_timer = self.http.has_shut_windows() && !had_shut_windows;
            if !has_read && written != Poll::Ready(Written::Part) && !needs_timer {
                return Poll::Pending;
            }
        }
    }

    /// Only a request with a task can wait in the queue.
    fn has_tasks(&self) -> bool {
        !self.requests.is_empty() || self.calls.as_ref().is_some_and(|calls| calls.has_tasks())
    }

    /// Writes one batch of output.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Written>> {
        let bytes_max = self.memory.output_bytes_max();
        self.http.fill_output(bytes_max);
        for (stream, len) in self.http.take_sent() {
            if let Some(request) = self.requests.get(&stream) {
                request.credit.give_back(len);
            }
        }
        let output = self.http.output();
        let is_full = output.remaining() >= bytes_max;
        while output.has_remaining() {
            // Most outputs are one buffer, which needs no list of slices.
            let written = if output.chunk().len() == output.remaining() {
                let written = ready!(Pin::new(&mut self.io).poll_write(cx, output.chunk()))?;
                output.advance(written);
                written
            } else {
                ready!(poll_write_buf(Pin::new(&mut self.io), cx, output))?
            };
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
        if is_full {
            return Poll::Ready(Ok(Written::Part));
        }
        output.shrink(BUFFER_BYTES);
        Pin::new(&mut self.io).poll_flush(cx).map_ok(|()| Written::All)
    }

    /// Reads once and processes the input.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.input.reserve(INPUT_BYTES);
        match ready!(poll_read_buf(Pin::new(&mut self.io), cx, &mut self.input))? {
            0 => self.end = Some(Ok(())),
            len => {
                self.unsubmitted_bytes += len;
                self.process_input();
            }
        }
        Poll::Ready(Ok(()))
    }

    fn process_input(&mut self) {
        let now = Instant::now();
        self.keepalive.on_activity(now);
        let uptime = now.duration_since(self.started);
        let mut input = std::mem::take(&mut self.input);
        let mut used = 0;
        loop {
            match self.http.receive(&input[used..], uptime) {
                Ok((len, event)) => {
                    used += len;
                    match event {
                        Some(event) => self.on_event(event),
                        None => break,
                    }
                }
                Err(error) => {
                    self.end = Some(Err(io::Error::other(error)));
                    used = input.len();
                    break;
                }
            }
        }
        input.advance(used);
        if !input.is_empty() || !is_large(&mut input) {
            self.input = input;
        }
    }

    fn on_event(&mut self, event: Event<'_>) {
        match event {
            // While its disk hangs or its removal is near, the member refuses requests that need log entries beyond
            // those it has applied.
            Event::Request { stream, .. }
                if matches!(self.refusal, Refusal::AllButRenewals { .. })
                    && self.refusal.covers(refusal::needed_index(self.http.request())) =>
            {
                send_away(stream, &mut self.http);
            }
            Event::Request { stream, is_last } => {
                // `calls` serves the frequent calls on this task. They all have a body, so a request that ends with its
                // headers goes to the service.
                let calls = self.calls.as_mut().filter(|_| !is_last);
                match calls.map_or(Served::ByService, |calls| calls.start(stream, self.http.request())) {
                    Served::Directly => {}
                    Served::ByService => self.start_task(stream, is_last),
                    Served::Elsewhere => send_away(stream, &mut self.http),
                }
            }
            Event::Data { stream, data, is_last } => {
                if !is_last && self.memory.receive(stream, data, &mut self.http).is_err() {
                    let has_head = self.requests.get(&stream).is_some_and(|request| request.has_head);
                    self.cancel(stream);
                    let status = tonic::Status::unknown(Error::TooManyRequests.to_string());
                    return self.send_status(stream, has_head, status);
                }

                // `requests` holds the streams that have a task. Any other stream is left to `calls`.
                match (self.requests.get(&stream), &mut self.calls) {
                    (Some(request), _) => {
                        if let Some(body) = &request.body {
                            body.push(Bytes::copy_from_slice(data), is_last);
                        }
                    }
                    (None, Some(calls)) => calls.receive(stream, data, is_last, &mut self.http),
                    (None, None) => {}
                }
            }
            Event::Reset { stream } => self.cancel(stream),
        }
    }

    /// Ends the work for a stream.
    fn cancel(&mut self, stream: u32) {
        if self.requests.remove(&stream).is_none()
            && let Some(calls) = &mut self.calls
        {
            calls.cancel(stream);
        }
    }

    /// Ends a gRPC call whose work has been cancelled.
    fn send_status(&mut self, stream: u32, has_head: bool, status: tonic::Status) {
        let headers = status.into_http::<()>().into_parts().0.headers;
        let mail = if has_head {
            Mail::Trailers { stream, headers }
        } else {
            Mail::Head {
                stream,
                status: http::StatusCode::OK,
                headers,
                is_last: true,
            }
        };
        mail.send(&mut self.http);
    }

    fn start_task(&mut self, stream: u32, is_last: bool) {
        let body = (!is_last).then(Arc::<BodyQueue>::default);
        let request_body = match &body {
            None => RequestBody::Empty,
            Some(queue) => RequestBody::Http2(StreamBody {
                stream,
                queue: queue.clone(),
                inbox: self.inbox.clone(),
            }),
        };
        let Some(request) = request::build(self.http.request(), request_body) else {
            self.http.reset(stream, ErrorCode::Protocol);
            return;
        };

        let credit = Arc::<Credit>::default();
        let response = response::send(
            self.service.clone(),
            request,
            stream,
            self.inbox.clone(),
            credit.clone(),
        );
        let request = OpenRequest {
            _task: AbortOnDropHandle::new(tokio::spawn(response)),
            body,
            credit,
            needed_index: refusal::needed_index(self.http.request()),
            has_head: false,
        };
        self.requests.insert(stream, request);
    }

    /// Returns whether there was any.
    fn read_mail(&mut self, cx: &mut Context<'_>) -> bool {
        let mut mail = std::mem::take(&mut self.mail);
        self.inbox.poll(cx, &mut mail);
        let has_mail = !mail.is_empty();
        for mail in mail.drain(..) {
            if let Mail::Head { stream, .. } = &mail
                && let Some(request) = self.requests.get_mut(stream)
            {
                request.has_head = true;
            }
            if let Some(ended) = mail.send(&mut self.http) {
                self.requests.remove(&ended);
            }
        }
        self.mail = mail;
        has_mail
    }

    /// Returns an error if the client has not answered a ping.
    fn poll_timer(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        loop {
            let call = self.calls.as_ref().and_then(|calls| calls.deadline());
            let [ack, pause] = [self.http.ack_deadline(), self.http.paused_until()]
                .map(|uptime| uptime.map(|uptime| self.started + uptime));
            let Some(next) = [
                call,
                ack,
                pause,
                self.burst_pause,
                self.keepalive.deadline(),
                self.memory.deadline(&self.http),
            ]
            .into_iter()
            .flatten()
            .min() else {
                return Ok(());
            };

            // Deadlines move with each call. To avoid a reset each time, a running timer is reset only if it would fire
            // too late. Firing early is harmless: the ack is sent sooner, and the other steps below check the time.
            let next = tokio::time::Instant::from_std(next);
            if next < self.timer.deadline() || self.timer.is_elapsed() {
                self.timer.as_mut().reset(next);
            }
            if self.timer.as_mut().poll(cx).is_pending() {
                return Ok(());
            }

            let now = Instant::now();
            self.burst_pause.take_if(|end| *end <= now);
            self.http.send_delayed_ack();
            self.http.resume(now.duration_since(self.started));
            if self.keepalive.on_timer(now)? {
                self.http.ping();
            }
            if let Some(calls) = &mut self.calls {
                calls.time_out(now, &mut self.http);
            }
            for stream in self
                .memory
                .stalled_streams(now, self.keepalive.last_activity, &mut self.http)
            {
                // etcd's client resumes a watch after this code, but not after a cancellation.
                self.http.reset(stream, ErrorCode::Internal);
                self.cancel(stream);
            }
        }
    }
}

#[cfg(test)]
mod tests;
