//! Responses of services: each task sends the parts of its response to the task of the connection.

use std::convert::Infallible;
use std::error::Error as StdError;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, DATE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body::Body;
use http_body_util::BodyExt as _;
use http2::{Connection, ErrorCode, Field};
use hyper::service::Service;
use tokio::sync::Notify;

use crate::inbox::Inbox;
use crate::listener::body::RequestBody;

/// Limit for the unsent data of one stream.
const QUEUED_BYTES_MAX: usize = 1024 * 1024;

/// From the tasks of requests to the task of the connection.
#[derive(Debug)]
pub(in crate::listener) enum Mail {
    Head {
        stream: u32,
        status: StatusCode,
        headers: HeaderMap,
        is_last: bool,
    },
    Data {
        stream: u32,
        data: Bytes,
        is_last: bool,
    },
    Trailers {
        stream: u32,
        headers: HeaderMap,
    },
    /// The response cannot be completed.
    Failed {
        stream: u32,
    },
    /// A part of the request's body was read.
    Consumed {
        stream: u32,
        len: usize,
    },
}

impl Mail {
    /// Returns the stream if its response is complete.
    pub fn send(self, http: &mut Connection) -> Option<u32> {
        match self {
            Mail::Head {
                stream,
                status,
                headers,
                is_last,
            } => {
                let status = (&b":status"[..], status.as_str().as_bytes());
                let headers = headers
                    .iter()
                    .map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()));
                http.send_head(stream, std::iter::once(status).chain(headers), is_last);
                is_last.then_some(stream)
            }
            Mail::Data { stream, data, is_last } => {
                http.send_data(stream, data, is_last);
                is_last.then_some(stream)
            }
            Mail::Trailers { stream, headers } => {
                http.send_trailers(stream, owned_fields(&headers));
                Some(stream)
            }
            Mail::Failed { stream } => {
                http.reset(stream, ErrorCode::Cancel);
                Some(stream)
            }
            Mail::Consumed { stream, len } => {
                http.release(stream, len);
                None
            }
        }
    }
}

/// Fields for trailers, which may have to wait for data.
pub fn owned_fields(headers: &HeaderMap) -> Vec<Field> {
    let field = |(name, value): (&http::HeaderName, &HeaderValue)| Field {
        name: Bytes::copy_from_slice(name.as_str().as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
    };
    headers.iter().map(field).collect()
}

/// Limits the unsent data of a stream.
#[derive(Debug, Default)]
pub(super) struct Credit {
    queued: AtomicUsize,
    changed: Notify,
}

impl Credit {
    /// Waits until there is room for more data.
    async fn take(&self, len: usize) {
        while self.queued.load(Ordering::Acquire) >= QUEUED_BYTES_MAX {
            self.changed.notified().await;
        }
        self.queued.fetch_add(len, Ordering::AcqRel);
    }

    pub fn give_back(&self, len: usize) {
        self.queued.fetch_sub(len, Ordering::AcqRel);
        self.changed.notify_one();
    }
}

/// Serves a request and sends the parts of the response as they come.
pub(super) async fn send<S, B>(
    service: Arc<S>,
    request: Request<RequestBody>,
    stream: u32,
    inbox: Arc<Inbox<Mail>>,
    credit: Arc<Credit>,
) where
    S: Service<Request<RequestBody>, Response = Response<B>, Error = Infallible>,
    B: Body<Data = Bytes>,
    B::Error: Into<Box<dyn StdError + Send + Sync>>,
{
    let is_head = request.method() == http::Method::HEAD;
    let Ok(response) = service.call(request).await;
    let (mut head, body) = response.into_parts();
    complete_headers(&mut head.headers, &body);

    let is_last = is_head || body.is_end_stream();
    inbox.send(Mail::Head {
        stream,
        status: head.status,
        headers: head.headers,
        is_last,
    });
    if is_last {
        return;
    }

    let mut body = pin!(body);
    while let Some(frame) = body.frame().await.map(Result::ok) {
        let Some(frame) = frame else {
            inbox.send(Mail::Failed { stream });
            return;
        };
        match frame.into_data() {
            Ok(data) => {
                credit.take(data.len()).await;
                inbox.send(Mail::Data {
                    stream,
                    data,
                    is_last: false,
                });
            }
            Err(frame) => {
                if let Ok(headers) = frame.into_trailers() {
                    inbox.send(Mail::Trailers { stream, headers });
                    return;
                }
            }
        }
    }

    inbox.send(Mail::Data {
        stream,
        data: Bytes::new(),
        is_last: true,
    });
}

/// Adds what Go's HTTP server adds to all responses but those of gRPC.
fn complete_headers(headers: &mut HeaderMap, body: &impl Body) {
    let kind = headers.get(CONTENT_TYPE);
    if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        return;
    }
    if let Some(len) = body.size_hint().exact() {
        headers.entry(CONTENT_LENGTH).or_insert_with(|| len.into());
    }
    let now = jiff::Timestamp::now();
    let date = jiff::fmt::rfc2822::DateTimePrinter::new().timestamp_to_rfc9110_string(&now);
    if let Some(date) = date.ok().and_then(|date| HeaderValue::try_from(date).ok()) {
        headers.entry(DATE).or_insert(date);
    }
}
