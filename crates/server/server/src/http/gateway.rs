//! The JSON gateway: `POST /v3/...` (etcd server/embed/serve.go, grpc-gateway).
//!
//! Invariants:
//! - Every route is a gRPC method: JSON is converted to the request message, the call passes through the same services
//!   and checks as one from the network, and the response is converted back. There is no other path to the data.
//! - Callers authenticate by token only, never by certificate: the connection may belong to a proxy.
//! - The JSON format is derived from the `.proto` files alone.
//!
//! Requests are converted by reflection, because pbjson would need a handler for each route. That costs one more
//! encoding, which etcd's gateway has too. Responses are written from tables that are made of the descriptors, because
//! reflection takes several times the CPU time.

mod body;
mod frames;
pub mod json;
mod lines;
mod routes;
mod schema;
mod transcoder;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderName, HeaderValue, WWW_AUTHENTICATE};
use http::{HeaderMap, Method, Request, Response, StatusCode, Version};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Frame;
use prost_reflect::{MessageDescriptor, MethodDescriptor};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::{Code, Status};

use self::body::too_large;
use self::frames::JsonResponses;
use self::lines::JsonLines;
use crate::descriptors::POOL;
use crate::grpc::Grpc;
use crate::listener::Connection;
use crate::member::Member;

/// The size limit of JSON relative to that of the message: base64 adds a third, field names and digits add more.
const JSON_FACTOR: usize = 4;
/// Headers with this prefix become metadata of the gRPC call.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// The gateway of one connection.
#[derive(Debug, Clone)]
pub struct Gateway {
    member: Arc<Member>,
    connection: Arc<Connection>,
    grpc: Grpc,
    body_bytes_max: usize,
}

pub(super) fn is_gateway(path: &str) -> bool {
    path.starts_with("/v3/") || path.starts_with("/v3beta/")
}

impl Gateway {
    pub fn new(member: &Arc<Member>, connection: &Connection) -> Gateway {
        let connection = Arc::new(Connection {
            common_name: None,
            origin: None,
            ..connection.clone()
        });
        let request_bytes = usize::try_from(member.config.max_request_bytes).unwrap_or(usize::MAX);
        Gateway {
            member: member.clone(),
            grpc: Grpc::new(member.clone(), connection.clone()),
            connection,
            body_bytes_max: request_bytes.saturating_mul(JSON_FACTOR).max(1 << 20),
        }
    }

    pub(super) async fn serve<B>(&self, request: Request<B>) -> Response<Body>
    where
        B: hyper::body::Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
    {
        match self.route(request).await {
            Ok(response) => response,
            Err(status) => error(&status, http_status(status.code())),
        }
    }

    async fn route<B>(&self, request: Request<B>) -> Result<Response<Body>, Status>
    where
        B: hyper::body::Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
    {
        let path = request.uri().path();
        let path = path.strip_prefix("/v3beta/").or_else(|| path.strip_prefix("/v3/"));
        let Some((service, name)) = path.and_then(routes::find) else {
            return Ok(error(&Status::not_found("Not Found"), StatusCode::NOT_FOUND));
        };
        if *request.method() != Method::POST {
            // The HTTP status is 501, not 405, because it follows from the gRPC code.
            let status = Status::unimplemented("Method Not Allowed");
            return Ok(error(&status, StatusCode::NOT_IMPLEMENTED));
        }
        let method =
            method(service, name).ok_or_else(|| Status::internal(format!("no descriptor of {service}/{name}")))?;

        let (head, body) = request.into_parts();
        // The memory of a large request is reserved until its response starts.
        let (messages, _grant) = if method.is_client_streaming() {
            (stream_requests(body, method.input(), self.body_bytes_max), None)
        } else {
            let (text, grant) =
                body::read(body, self.body_bytes_max, &self.member.memory, self.connection.remote).await?;
            (Body::new(Full::new(json::read(&text, method.input())?)), grant)
        };
        let mut call = Request::builder()
            .method(Method::POST)
            .version(Version::HTTP_2)
            .uri(format!("/{service}/{name}"))
            .body(messages)
            .map_err(|error| Status::internal(error.to_string()))?;
        *call.headers_mut() = metadata(&head.headers);

        let responses = JsonResponses::new(self.member.clone(), self.grpc.call(call).await, &method);
        if method.is_server_streaming() {
            let lines = JsonLines::new(self.member.clone(), self.connection.clone(), head.version, responses);
            Ok(stream(lines).await)
        } else {
            unary(responses).await
        }
    }
}

fn method(service: &str, name: &str) -> Option<MethodDescriptor> {
    let service = POOL.get_service_by_name(service)?;
    service.methods().find(|method| method.name() == name)
}

/// The headers of the gRPC call: the token, the timeout, and those with the metadata prefix.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    metadata.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    metadata.insert("te", HeaderValue::from_static("trailers"));
    for (name, value) in headers {
        let stripped = name.as_str().strip_prefix(METADATA_PREFIX);
        // Clients must not set headers that HTTP/2 or gRPC itself uses.
        let allowed = |name: &&str| !name.starts_with("grpc-") && !["content-type", "te", "connection"].contains(name);
        if let Some(name) = stripped
            .filter(allowed)
            .and_then(|name| HeaderName::try_from(name).ok())
        {
            metadata.append(name, value.clone());
        }
    }
    if let Some(token) = headers.get(AUTHORIZATION) {
        metadata.insert(AUTHORIZATION, token.clone());
    }
    if let Some(timeout) = headers.get("grpc-timeout") {
        metadata.insert("grpc-timeout", timeout.clone());
    }
    metadata.insert("grpcgateway-accept", HeaderValue::from_static("*/*"));
    metadata
}

/// Converts a stream of JSON requests to gRPC frames. Each request may have up to `bytes_max` bytes of JSON.
fn stream_requests<B>(mut body: B, input: MessageDescriptor, bytes_max: usize) -> Body
where
    B: hyper::body::Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
{
    let (messages, stream) = mpsc::channel::<Result<Frame<Bytes>, Status>>(16);
    tokio::spawn(async move {
        let mut unread = BytesMut::new();
        loop {
            match json::next(&mut unread, &input) {
                Ok(Some(message)) => {
                    if messages.send(Ok(Frame::data(message))).await.is_err() {
                        return;
                    }
                }
                Ok(None) if unread.len() > bytes_max => {
                    messages.send(Err(too_large(bytes_max))).await.ok();
                    return;
                }
                Ok(None) => match body.frame().await {
                    Some(Ok(frame)) => unread.extend_from_slice(&frame.into_data().unwrap_or_default()),
                    // The client has closed its half of the stream; the call may continue.
                    Some(Err(_)) | None => return,
                },
                Err(status) => {
                    tracing::info!(%status, "failed to decode a gateway request");
                    messages.send(Err(status)).await.ok();
                    return;
                }
            }
        }
    });

    Body::new(StreamBody::new(ReceiverStream::new(stream)))
}

/// A small response waits for its status, and has a length. A large one is sent while it is read.
async fn unary(mut responses: JsonResponses) -> Result<Response<Body>, Status> {
    let Some(first) = responses.next().await? else {
        return Err(Status::internal("the call ended without a response"));
    };
    if responses.is_within_message() {
        return Ok(typed(responses.into_body(first)));
    }
    responses.next().await?;
    Ok(typed(Body::new(Full::new(first))))
}

/// Writes one line per response. The HTTP status is that of the first one, so the headers wait for it.
async fn stream(mut lines: JsonLines) -> Response<Body> {
    match lines.next().await {
        // As in etcd, an empty stream has no content type.
        Ok(None) => Response::new(Body::empty()),
        Err(status) => {
            let line = json::line("error", &json::status(&status));
            let mut response = Response::new(Body::new(Full::new(line)));
            *response.status_mut() = http_status(status.code());
            let json = HeaderValue::from_static("application/json");
            response.headers_mut().insert(CONTENT_TYPE, json);
            response
        }
        Ok(Some(first)) => typed(lines.into_body(first)),
    }
}

fn typed(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(
        HeaderName::from_static("grpc-metadata-content-type"),
        HeaderValue::from_static("application/grpc"),
    );
    response
}

fn error(status: &Status, code: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(json::status(status))));
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if status.code() == Code::Unauthenticated
        && let Ok(text) = HeaderValue::from_str(status.message())
    {
        headers.insert(WWW_AUTHENTICATE, text);
    }
    response
}

/// Maps status codes as grpc-gateway does (runtime/errors.go).
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwards_only_the_token_and_prefixed_headers() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("authorization", "abc.7"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-grpc-timeout", "1n"),
            ("grpc-metadata-content-type", "text/plain"),
            ("x-forwarded-for", "1.2.3.4"),
            ("token", "abc.8"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        let metadata = metadata(&headers);
        assert_eq!(metadata["authorization"], "abc.7");
        assert_eq!(metadata["hasleader"], "true");
        assert_eq!(metadata["content-type"], "application/grpc");
        assert!(
            metadata.contains_key("grpcgateway-accept"),
            "disables certificate authentication"
        );
        assert_eq!(metadata.len(), 5, "{metadata:?}");
    }

    #[tokio::test]
    async fn limits_the_size_of_streamed_requests() {
        let input = POOL.get_message_by_name("etcdserverpb.WatchRequest").unwrap();
        let endless = Full::new(Bytes::from(format!(
            "{{\"create_request\":{{\"key\":\"{}",
            "A".repeat(100)
        )));
        let status = stream_requests(endless, input, 100).collect().await.unwrap_err();
        assert_eq!(status.code(), Code::ResourceExhausted);
    }

    #[test]
    fn recognises_gateway_paths() {
        assert!(is_gateway("/v3/kv/range") && is_gateway("/v3beta/kv/range"));
        assert!(!is_gateway("/v3alpha/kv/range") && !is_gateway("/version") && !is_gateway("/v3"));
    }
}
