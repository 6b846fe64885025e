//! Lease keep-alives: usually a renewal is a lookup in the lease table, which the task of the connection can make
//! itself.
//!
//! Invariant: a request returns to the stream's window when a response is sent, so flow control limits both in memory.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf as _, BytesMut};
use http2::Connection;
use prost::Message as _;
use proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tonic::{Code, Status};

use super::{HEAD, PREFIX_BYTES, TRAILERS, fail, split_prefix, write_prefix};
use crate::error::Error;
use crate::grpc::Api;
use crate::grpc::call::{Call, status};
use crate::grpc::renewals::Renewals;
use crate::listener::owned_fields;
use crate::metadata::Metadata;

pub(super) struct KeepAlives {
    api: Arc<Api>,
    streams: HashMap<u32, KeepAliveStream>,
    /// Streams with renewals that wait.
    waiting: HashSet<u32>,
}

struct KeepAliveStream {
    call: Call,
    unread: BytesMut,
    renewals: Renewals,
    /// The sizes of the requests in `renewals`.
    request_bytes: VecDeque<usize>,
    /// The client has sent its last request.
    is_last: bool,
    has_head: bool,
}

impl KeepAlives {
    pub fn new(api: Arc<Api>) -> KeepAlives {
        KeepAlives {
            api,
            streams: HashMap::new(),
            waiting: HashSet::new(),
        }
    }

    pub fn start(&mut self, stream: u32, call: Call, metadata: Metadata) {
        let state = KeepAliveStream {
            call,
            unread: BytesMut::new(),
            renewals: Renewals::new(self.api.clone(), metadata),
            request_bytes: VecDeque::new(),
            is_last: false,
            has_head: false,
        };
        self.streams.insert(stream, state);
    }

    pub fn receive(&mut self, stream: u32, data: &[u8], is_last: bool, http: &mut Connection) {
        let Some(state) = self.streams.get_mut(&stream) else {
            return;
        };
        state.unread.extend_from_slice(data);
        state.is_last = is_last;
        if let Some(result) = state.read_requests(stream, http) {
            self.finish(stream, result, http);
        } else if !state.renewals.is_empty() {
            self.waiting.insert(stream);
        }
    }

    pub fn cancel(&mut self, stream: u32) -> bool {
        self.streams.remove(&stream).is_some()
    }

    pub fn end_all(&mut self, reason: &Error, http: &mut Connection) {
        for (stream, state) in self.streams.drain() {
            end(stream, state, Err(status(reason.clone())), http);
        }
    }

    pub fn poll(&mut self, cx: &mut Context<'_>, http: &mut Connection) {
        let mut finished = Vec::new();
        self.waiting.retain(|stream| {
            let Some(state) = self.streams.get_mut(stream) else {
                return false;
            };
            finished.extend(state.send_responses(*stream, cx, http).map(|result| (*stream, result)));
            !state.renewals.is_empty()
        });
        for (stream, result) in finished {
            self.finish(stream, result, http);
        }
    }

    fn finish(&mut self, stream: u32, result: Result<(), Status>, http: &mut Connection) {
        if let Some(state) = self.streams.remove(&stream) {
            end(stream, state, result, http);
        }
    }
}

impl KeepAliveStream {
    /// Starts the renewals whose requests are complete. Returns the result of the stream if it has ended.
    fn read_requests(&mut self, stream: u32, http: &mut Connection) -> Option<Result<(), Status>> {
        while !self.renewals.is_full() {
            let unread = self.unread.len();
            let request = match self.next_request() {
                Ok(Some(request)) => request,
                Ok(None) => return (self.is_last && self.renewals.is_empty()).then_some(Ok(())),
                Err(error) => return Some(Err(error)),
            };
            self.call.received();
            let request_bytes = unread - self.unread.len();
            match self.renewals.start(request.id) {
                Some(response) => self.respond(stream, &response, request_bytes, http),
                None => self.request_bytes.push_back(request_bytes),
            }
        }
        None
    }

    /// Sends the responses of renewals that have waited. Returns the result of the stream if it has ended.
    fn send_responses(
        &mut self,
        stream: u32,
        cx: &mut Context<'_>,
        http: &mut Connection,
    ) -> Option<Result<(), Status>> {
        while let Poll::Ready(outcome) = self.renewals.poll_next(cx) {
            let request_bytes = self.request_bytes.pop_front().unwrap_or(0);
            match outcome {
                Ok(response) => self.respond(stream, &response, request_bytes, http),
                Err(error) => return Some(Err(status(error))),
            }
            if let Some(result) = self.read_requests(stream, http) {
                return Some(result);
            }
        }
        None
    }

    fn next_request(&mut self) -> Result<Option<LeaseKeepAliveRequest>, Status> {
        let Some((is_compressed, len, received)) = split_prefix(&self.unread) else {
            return Ok(None);
        };
        if is_compressed || len > LEN_MAX {
            return Err(Status::internal("a keep-alive is compressed or too large"));
        }
        if received.len() < len {
            return Ok(None);
        }
        self.unread.advance(PREFIX_BYTES);
        let request = LeaseKeepAliveRequest::decode(self.unread.split_to(len));
        request.map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn respond(&mut self, stream: u32, response: &LeaseKeepAliveResponse, request_bytes: usize, http: &mut Connection) {
        if !std::mem::replace(&mut self.has_head, true) {
            http.send_head(stream, HEAD, false);
        }
        self.call.sent();
        let len = response.encoded_len();
        let mut data = BytesMut::with_capacity(PREFIX_BYTES + len);
        write_prefix(len, &mut data);
        response.encode_raw(&mut data);
        http.send_data(stream, data.freeze(), false);
        http.release_when_sent(stream, request_bytes);
    }
}

/// A request has one number. Clients may add fields that this server does not know.
const LEN_MAX: usize = 4096;

fn end(stream: u32, state: KeepAliveStream, result: Result<(), Status>, http: &mut Connection) {
    state
        .call
        .finish(result.as_ref().map_or_else(Status::code, |()| Code::Ok));
    match result {
        Err(status) if !state.has_head => fail(stream, &status, http),
        Ok(()) if !state.has_head => http.send_head(stream, HEAD.into_iter().chain(TRAILERS), true),
        result => {
            let status = result.err().unwrap_or_else(|| Status::new(Code::Ok, ""));
            let mut headers = std::mem::take(status.into_http::<()>().headers_mut());
            headers.remove(http::header::CONTENT_TYPE);
            http.send_trailers(stream, owned_fields(&headers));
        }
    }
}
