//! The frequent calls of the KV service, served on the task of their connection: without a task, timer or channel for
//! each call.
//!
//! Invariants:
//! - Only the plain case is handled here. A call that must wait, is rejected or reads much is passed to the same
//!   service as all others, which decides and words the result.
//! - There are no checks of its own here: it calls those of the service, for metadata, callers, requests and
//!   permissions.
//! - Everything that has arrived is read before it is given to the run loop, so a write whose cancellation has arrived
//!   too is not proposed. Linearizable reads share a confirmation.

mod detour;
mod encode;
mod keep_alive;
mod pending;
mod write;

use std::collections::HashMap;
use std::sync::Arc;
use std::task::Context;
use std::time::Instant;

use bytes::{Buf, Bytes, BytesMut};
use http2::{Connection, RequestHead};
use prost::Message;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use replica::state_machine::mvcc::cost::TINY_READ_BYTES;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use self::detour::Detour;
use self::encode::{Part, Sender};
use self::keep_alive::KeepAlives;
use self::pending::{Pending, PendingCall, PendingRead};
use self::write::Write;
use super::Api;
use super::call::{Call, status};
use super::encoded::{self, PREFIX_BYTES, write_prefix};
use super::kv::{Execute, KvRequest};
use super::limits::Billable;
use crate::auth::Caller;
use crate::auth::knowledge::Form as _;
use crate::clients::ClientName;
use crate::error::Error;
use crate::handle::Completion;
use crate::inbox::Inbox;
use crate::listener::{Calls, KEEP_ALIVE_PATH, Served, owned_fields, send_away};
use crate::member::is_short;
use crate::metadata::Metadata;
use crate::method::Method;
use crate::metrics::{Counter, Metrics};

const HEAD: [(&[u8], &[u8]); 2] = [(b":status", b"200"), (b"content-type", b"application/grpc")];
const TRAILERS: [(&[u8], &[u8]); 1] = [(b"grpc-status", b"0")];

pub struct DirectCalls {
    api: Arc<Api>,
    message_bytes_max: usize,
    /// Calls whose message has not arrived completely, by stream.
    incomplete: HashMap<u32, Incomplete>,
    pending: Pending,
    keep_alives: KeepAlives,
    detour: Detour,
    /// Calls that were passed to the service, by stream.
    passed_on: HashMap<u32, AbortOnDropHandle<()>>,
    parts: Arc<Inbox<(u32, Part)>>,
    completions: Vec<Completion>,
    /// The version that the client has sent last, and its counter.
    unary_calls: ClientCounter,
    streams: ClientCounter,
}

struct Incomplete {
    method: Method,
    metadata: Metadata,
    message: BytesMut,
}

/// Counts calls by the client's version. A connection has one client, so the counter is nearly always the same.
struct ClientCounter {
    kind: &'static str,
    version: Option<Bytes>,
    counter: Option<Arc<Counter>>,
}

impl ClientCounter {
    fn new(kind: &'static str) -> ClientCounter {
        ClientCounter {
            kind,
            version: None,
            counter: None,
        }
    }

    fn count(&mut self, metrics: &Metrics, version: Option<&Bytes>) {
        let counter = match &self.counter {
            Some(counter) if self.version.as_ref() == version => counter,
            _ => {
                let text = version.map_or("unknown", |version| std::str::from_utf8(version).unwrap_or_default());
                self.version = version.cloned();
                self.counter
                    .insert(metrics.client_requests.with(&[self.kind, text]).clone())
            }
        };
        counter.inc();
    }
}

impl DirectCalls {
    pub(super) fn new(api: Arc<Api>, message_bytes_max: usize) -> DirectCalls {
        DirectCalls {
            pending: Pending::new(api.member.handle.clone()),
            keep_alives: KeepAlives::new(api.clone()),
            detour: Detour::new(api.clone()),
            api,
            message_bytes_max,
            incomplete: HashMap::new(),
            passed_on: HashMap::new(),
            parts: Arc::default(),
            completions: Vec::new(),
            unary_calls: ClientCounter::new("unary"),
            streams: ClientCounter::new("stream"),
        }
    }

    fn run(&mut self, stream: u32, call: &Incomplete, message: &[u8], http: &mut Connection) {
        let metadata = &call.metadata;
        let result = match read_message(message, self.message_bytes_max) {
            Err(status) => Err(status),
            Ok(message) if self.detour.refuses_message(call.method, metadata, message) => {
                return send_away(stream, http);
            }
            Ok(message) => match call.method {
                Method::Put => self.write::<PutRequest>(stream, metadata, message),
                Method::DeleteRange => self.write::<DeleteRangeRequest>(stream, metadata, message),
                Method::Txn => self.write::<TxnRequest>(stream, metadata, message),
                _ => self.read(stream, metadata, message, http),
            },
        };
        if let Err(status) = result {
            fail(stream, &status, http);
        }
    }

    fn start_call<R: KvRequest>(&mut self, metadata: &Metadata, client: ClientName, request: &R) -> Call {
        let metrics = &self.api.member.metrics;
        self.unary_calls.count(metrics, metadata.client_version.as_ref());
        let mut call = Call::start(&self.api, R::METHOD);
        (call.client, call.subject) = (client, request.operation().subject());
        call.received();
        call
    }

    fn write<W: Write>(&mut self, stream: u32, metadata: &Metadata, message: &[u8]) -> Result<(), Status> {
        let caller = self.api.check_now(W::METHOD, metadata);
        let Some((header, caller)) = caller.and_then(|caller| Some((caller.request_header().ok()?, caller))) else {
            self.pass_on(stream, metadata, decode::<W>(message)?);
            return Ok(());
        };
        let encoded = self.api.member.handle.encode(header, W::FIELD, message);
        let request = decode::<W>(encoded.message())?;
        let client = self.api.client(&caller);
        let origin = self.api.origin(&caller);
        // A transaction that needs no permit is a read.
        if request.needs_permit()
            && request.is_ready(&self.api.member)
            && self.api.member.handle.accepts(&encoded)
            && let Some(permit) = self.api.queue.try_acquire(message.len())
            && let Ok(charge) = self.api.admit_now(&client, request.operation())
        {
            let mut call = self.start_call(metadata, client, &request);
            (call.origin, call.charge, call.deadline) = (origin, charge, metadata.deadline);
            self.pending.add_write(encoded, PendingCall { stream, call, permit });
        } else {
            self.pass_on(stream, metadata, request);
        }
        Ok(())
    }

    fn read(&mut self, stream: u32, metadata: &Metadata, message: &[u8], http: &mut Connection) -> Result<(), Status> {
        let request = decode::<RangeRequest>(message)?;
        let is_plain = is_short(&request) && request.is_ready(&self.api.member);
        let Some(caller) = is_plain.then(|| self.api.check_now(Method::Range, metadata)).flatten() else {
            self.pass_on(stream, metadata, request);
            return Ok(());
        };
        let client = self.api.client(&caller);
        let permit = request
            .needs_permit()
            .then(|| self.api.queue.try_acquire(message.len()))
            .flatten();
        if (request.is_local() || permit.is_some())
            && let Ok(charge) = self.api.admit_now(&client, request.operation())
        {
            let mut call = self.start_call(metadata, client, &request);
            call.charge = charge;
            match permit {
                Some(permit) => {
                    let call = PendingCall { stream, call, permit };
                    self.pending.add_read(PendingRead { call, caller, request });
                }
                None => self.range(stream, call, caller, request, http),
            }
        } else {
            self.pass_on(stream, metadata, request);
        }
        Ok(())
    }

    fn range(&mut self, stream: u32, call: Call, caller: Caller, request: RangeRequest, http: &mut Connection) {
        match self.api.member.range_now(call.started(), &caller, &request) {
            Some(Ok(response)) => {
                self.api
                    .origin(&caller)
                    .inspect(|origin| origin.reads(request.operation()));
                self.respond(stream, call, &response, http);
            }
            Some(Err(error)) => self.reject(stream, call, error, http),
            None => self.continue_on_task(stream, |api, sender| {
                write::range_later(api, call, caller, request, sender)
            }),
        }
    }

    fn continue_on_task<F>(&mut self, stream: u32, rest: impl FnOnce(Arc<Api>, Sender) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let inbox = self.parts.clone();
        let task = tokio::spawn(rest(self.api.clone(), Sender { stream, inbox }));
        self.passed_on.insert(stream, AbortOnDropHandle::new(task));
    }

    fn respond(&self, stream: u32, mut call: Call, message: &(impl Message + Billable), http: &mut Connection) {
        let receipt = message.receipt();
        let len = receipt.response_bytes;
        call.read(receipt);
        self.api.finish_unary(call);

        // A response that may have to wait is charged until it is sent.
        if len as u64 > TINY_READ_BYTES || http.is_backed_up() {
            let frame = self.api.member.memory.flow().frame(encoded::message(message));
            return http.queue_response(stream, &HEAD, [frame], &TRAILERS);
        }
        let write = |output: &mut BytesMut| {
            write_prefix(len, output);
            message.encode_raw(output);
        };
        http.respond(stream, &HEAD, PREFIX_BYTES + len, write, &TRAILERS);
    }

    fn reject(&self, stream: u32, call: Call, error: Error, http: &mut Connection) {
        fail(stream, &self.api.fail_unary(call, error), http);
    }

    /// Lets the service handle a call, on a task of its own.
    fn pass_on<R: Execute>(&mut self, stream: u32, metadata: &Metadata, request: R) {
        let metadata = metadata.clone();
        self.continue_on_task(stream, |api, sender| async move {
            sender.respond(&api.member, api.serve(metadata, request).await).await;
        });
    }

    fn on_completion(&mut self, completion: Completion, http: &mut Connection) {
        match completion {
            Completion::Proposal { id, result } => {
                let Some(PendingCall { stream, call, permit }) = self.pending.take_write(id) else {
                    return;
                };
                drop(permit);
                self.api
                    .member
                    .observe_request(call.method().name(), call.started().elapsed(), result.is_ok());
                match result {
                    Ok(response) => write::respond(self, stream, call, response, http),
                    Err(error) => self.reject(stream, call, error, http),
                }
            }
            Completion::Read { id, result } => {
                for PendingRead { call, caller, request } in self.pending.take_reads(id) {
                    let PendingCall { stream, call, permit } = call;
                    match &result {
                        Ok(()) => self.range(stream, call, caller, request, http),
                        Err(error) => self.reject(stream, call, error.clone(), http),
                    }
                    drop(permit);
                }
            }
        }
    }
}

/// The room for a message that starts with `data`, so that it is not copied while it grows. A client must send a part
/// of what it announces.
fn expected_len(data: &[u8]) -> usize {
    const ANNOUNCED_FACTOR_MAX: usize = 8;

    split_prefix(data).map_or(0, |(_, len, _)| {
        (PREFIX_BYTES + len).min(ANNOUNCED_FACTOR_MAX * data.len())
    })
}

impl Calls for DirectCalls {
    fn start(&mut self, stream: u32, head: &RequestHead) -> Served {
        if self.detour.refuses_call(head) {
            return Served::Elsewhere;
        }
        let method = match head.path.as_ref() {
            b"/etcdserverpb.KV/Put" => Method::Put,
            b"/etcdserverpb.KV/Range" => Method::Range,
            b"/etcdserverpb.KV/Txn" => Method::Txn,
            b"/etcdserverpb.KV/DeleteRange" => Method::DeleteRange,
            KEEP_ALIVE_PATH => Method::LeaseKeepAlive,
            _ => return Served::ByService,
        };
        let is_grpc = head
            .get("content-type")
            .is_some_and(|kind| kind.starts_with(b"application/grpc"));
        if !is_grpc || head.get("grpc-encoding").is_some_and(|encoding| encoding != "identity") {
            return Served::ByService;
        }

        self.api.connection.record_call();
        let metadata = Metadata::from(head);
        if method == Method::LeaseKeepAlive {
            self.api.queue.never_pause();
            // The service watches the leader for clients that require one.
            if metadata.requires_leader {
                return Served::ByService;
            }
            let Some(caller) = self.api.check_now(method, &metadata) else {
                return Served::ByService;
            };

            self.streams
                .count(&self.api.member.metrics, metadata.client_version.as_ref());
            let mut call = Call::start(&self.api, method);
            call.client = self.api.client(&caller);
            self.keep_alives.start(stream, call, metadata);
        } else {
            let message = BytesMut::new();
            self.incomplete.insert(
                stream,
                Incomplete {
                    method,
                    metadata,
                    message,
                },
            );
        }
        Served::Directly
    }

    fn is_remote(&self) -> bool {
        self.api.connection.origin.is_some()
    }

    fn was_sent_away(&self) -> bool {
        self.detour.was_sent_away()
    }

    fn receive(&mut self, stream: u32, data: &[u8], is_last: bool, http: &mut Connection) {
        let Some(call) = self.incomplete.get_mut(&stream) else {
            self.keep_alives.receive(stream, data, is_last, http);
            return;
        };
        // Most messages come in one piece, and are read where they are.
        let is_whole = is_last && call.message.is_empty();
        if !is_whole {
            http.release(stream, data.len());
            if call.message.is_empty() {
                call.message.reserve(expected_len(data));
            }
            call.message.extend_from_slice(data);
            if let Err(status) = check_size(&call.message, self.message_bytes_max) {
                self.incomplete.remove(&stream);
                fail(stream, &status, http);
                return;
            }
        }
        if is_last && let Some(mut call) = self.incomplete.remove(&stream) {
            let message = std::mem::take(&mut call.message);
            self.run(stream, &call, if is_whole { data } else { &message }, http);
        }
    }

    fn cancel(&mut self, stream: u32) {
        let is_found = self.incomplete.remove(&stream).is_some()
            || self.passed_on.remove(&stream).is_some()
            || self.keep_alives.cancel(stream);
        if !is_found {
            self.pending.cancel(stream);
        }
    }

    fn submit(&mut self) {
        self.pending.submit();
    }

    fn poll(&mut self, cx: &mut Context<'_>, http: &mut Connection) {
        let mut completions = std::mem::take(&mut self.completions);
        self.pending.poll(cx, &mut completions);
        for completion in completions.drain(..) {
            self.on_completion(completion, http);
        }
        self.completions = completions;
        self.keep_alives.poll(cx, http);
        if self.passed_on.is_empty() {
            return;
        }
        let mut parts = Vec::new();
        self.parts.poll(cx, &mut parts);
        for (stream, part) in parts {
            if self.passed_on.contains_key(&stream) && !send_part(stream, part, http) {
                self.passed_on.remove(&stream);
            }
        }
    }

    fn end_renewals(&mut self, reason: Error, http: &mut Connection) {
        self.keep_alives.end_all(&reason, http);
    }

    fn has_tasks(&self) -> bool {
        !self.passed_on.is_empty()
    }

    fn paused_until(&self) -> Option<Instant> {
        self.api.queue.paused_until()
    }

    fn deadline(&self) -> Option<Instant> {
        self.pending.deadline()
    }

    fn time_out(&mut self, now: Instant, http: &mut Connection) {
        for (call, error) in self.pending.time_out(now) {
            self.reject(call.stream, call.call, error, http);
        }
    }
}

fn decode<M: Message + Default>(message: impl Buf) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::internal(error.to_string()))
}

/// Whether a message is compressed, its length, and what has arrived of it and after it.
fn split_prefix(body: &[u8]) -> Option<(bool, usize, &[u8])> {
    let ([compressed, len @ ..], rest) = body.split_first_chunk::<PREFIX_BYTES>()?;
    Some((*compressed != 0, u32::from_be_bytes(*len) as usize, rest))
}

/// The message in the complete body of a unary call.
fn read_message(body: &[u8], bytes_max: usize) -> Result<&[u8], Status> {
    check_size(body, bytes_max)?;
    match split_prefix(body) {
        Some((true, ..)) => Err(Status::internal("compressed flag set with identity or empty encoding")),
        Some((false, len, message)) if message.len() == len => Ok(message),
        _ => Err(Status::internal("unexpected EOF")),
    }
}

/// Rejects a body that is or becomes too large, before the rest of it arrives.
fn check_size(body: &[u8], bytes_max: usize) -> Result<(), Status> {
    match split_prefix(body) {
        // As in Go: clients check both the code and the text.
        Some((_, len, _)) if len > bytes_max => {
            let text = format!("grpc: received message larger than max ({len} vs. {bytes_max})");
            Err(Status::resource_exhausted(text))
        }
        Some((_, len, message)) if message.len() > len => Err(Status::internal("a unary call has exactly one message")),
        _ => Ok(()),
    }
}

/// Sends a part of a response without copying it. Returns whether more follow.
fn send_part(stream: u32, part: Part, http: &mut Connection) -> bool {
    match part {
        Part::Start => {
            http.send_head(stream, HEAD, false);
            return true;
        }
        Part::Data(data) => {
            http.send_data(stream, data, false);
            return true;
        }
        Part::End(result) => {
            let status = result.map_or_else(status, |()| Status::ok(""));
            http.send_trailers(stream, owned_fields(&encoded::trailers(&status)));
        }
        Part::Rejected(status) => fail(stream, &status, http),
    }
    false
}

/// Sends a status without a message.
fn fail(stream: u32, status: &Status, http: &mut Connection) {
    let response = status.clone().into_http::<()>();
    let fields = response.headers().iter();
    let fields = fields.map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()));
    http.send_head(stream, std::iter::once(HEAD[0]).chain(fields), true);
}

#[cfg(test)]
mod tests;
