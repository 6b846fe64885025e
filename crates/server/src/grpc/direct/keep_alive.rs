//! Lease keep-alives: usually a renewal is a lookup in the lease table, which the task of the connection can make itself.
//!
//! Invariants:
//! - Responses come in the order of the requests. While a renewal waits, the later ones of its stream do too.
//! - A request returns to the stream's window when its response is sent, so flow control limits both in memory.

use std::collections::HashMap;
use std::sync::Arc;
use std::task::Context;

use bytes::{Buf as _, BytesMut};
use http2::Connection;
use prost::Message as _;
use proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, ResponseHeader};
use replica::state_machine::Error as Refusal;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::{HEAD, PREFIX_BYTES, TRAILERS, fail, split_prefix, write_prefix};
use crate::grpc::Api;
use crate::grpc::call::{Call, status};
use crate::handle::Error;
use crate::inbox::Inbox;
use crate::listener::owned_fields;
use crate::metadata::Metadata;

pub(super) struct KeepAlives {
    api: Arc<Api>,
    streams: HashMap<u32, KeepAliveStream>,
    renewed: Arc<Inbox<Renewed>>,
}

struct KeepAliveStream {
    call: Call,
    metadata: Metadata,
    unread: BytesMut,
    /// The size of the request that is being served.
    request_bytes: usize,
    /// The client has sent its last request.
    is_last: bool,
    has_head: bool,
    /// Renews a lease that takes longer, or that another member must renew.
    waiting: Option<AbortOnDropHandle<()>>,
}

struct Renewed {
    stream: u32,
    id: i64,
    header: ResponseHeader,
    result: Result<i64, Error>,
}

impl KeepAlives {
    pub fn new(api: Arc<Api>) -> KeepAlives {
        KeepAlives {
            api,
            streams: HashMap::new(),
            renewed: Arc::default(),
        }
    }

    pub fn start(&mut self, stream: u32, call: Call, metadata: Metadata) {
        let state = KeepAliveStream {
            call,
            metadata,
            unread: BytesMut::new(),
            request_bytes: 0,
            is_last: false,
            has_head: false,
            waiting: None,
        };
        self.streams.insert(stream, state);
    }

    pub fn receive(&mut self, stream: u32, data: &[u8], is_last: bool, http: &mut Connection) {
        if let Some(state) = self.streams.get_mut(&stream) {
            state.unread.extend_from_slice(data);
            state.is_last = is_last;
            self.renew(stream, http);
        }
    }

    pub fn cancel(&mut self, stream: u32) -> bool {
        self.streams.remove(&stream).is_some()
    }

    /// Ends all streams, because the member stops.
    pub fn stop(&mut self, http: &mut Connection) {
        for (stream, state) in self.streams.drain() {
            end(stream, state, Err(status(Error::Stopped)), http);
        }
    }

    pub fn poll(&mut self, cx: &Context<'_>, http: &mut Connection) {
        if self.streams.is_empty() {
            return;
        }
        let mut renewed = Vec::new();
        self.renewed.poll(cx, &mut renewed);
        for Renewed {
            stream,
            id,
            header,
            result,
        } in renewed
        {
            let Some(state) = self.streams.get_mut(&stream) else {
                continue;
            };
            state.waiting = None;
            match result {
                Ok(ttl) => state.respond(stream, id, header, ttl, http),
                Err(Error::Refused(Refusal::LeaseNotFound)) => state.respond(stream, id, header, 0, http),
                Err(error) => {
                    self.finish(stream, Err(status(error)), http);
                    continue;
                }
            }
            self.renew(stream, http);
        }
    }

    fn finish(&mut self, stream: u32, result: Result<(), Status>, http: &mut Connection) {
        if let Some(state) = self.streams.remove(&stream) {
            end(stream, state, result, http);
        }
    }

    /// Serves the complete requests of a stream, up to one that must wait.
    fn renew(&mut self, stream: u32, http: &mut Connection) {
        let Some(state) = self.streams.get_mut(&stream) else {
            return;
        };
        while state.waiting.is_none() {
            let id = match state.next_request() {
                Ok(Some(request)) => request.id,
                Ok(None) if state.is_last => return self.finish(stream, Ok(()), http),
                Ok(None) => return,
                Err(error) => return self.finish(stream, Err(error), http),
            };
            state.call.received();
            // Taken before the renewal: the client must not see a revision at which the lease may already be revoked.
            let header = self.api.member.header();
            // The token may expire and permissions may change during the stream, so authenticate each renewal.
            let caller = self.api.caller_now(&state.metadata);
            match caller.and_then(|caller| self.api.member.renew_lease_now(&caller, id)) {
                Some(ttl) => state.respond(stream, id, header, ttl, http),
                None => {
                    let (api, metadata, renewed) = (self.api.clone(), state.metadata.clone(), self.renewed.clone());
                    state.waiting = Some(AbortOnDropHandle::new(tokio::spawn(async move {
                        let result = api.member.renew_lease(&api.caller(&metadata).await, id).await;
                        renewed.send(Renewed {
                            stream,
                            id,
                            header,
                            result,
                        });
                    })));
                }
            }
        }
    }
}

impl KeepAliveStream {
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
        self.request_bytes = PREFIX_BYTES + len;
        self.unread.advance(PREFIX_BYTES);
        let request = LeaseKeepAliveRequest::decode(self.unread.split_to(len));
        request.map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn respond(&mut self, stream: u32, id: i64, header: ResponseHeader, ttl: i64, http: &mut Connection) {
        if !std::mem::replace(&mut self.has_head, true) {
            http.send_head(stream, HEAD, false);
        }
        self.call.sent();
        let response = LeaseKeepAliveResponse {
            header: Some(header),
            id,
            ttl,
        };
        let len = response.encoded_len();
        let mut data = BytesMut::with_capacity(PREFIX_BYTES + len);
        write_prefix(len, &mut data);
        response.encode_raw(&mut data);
        http.send_data(stream, data.freeze(), false);
        http.release_when_sent(stream, self.request_bytes);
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
