//! Responses in the form of Go's HTTP server.

use bytes::Bytes;
use http::{HeaderValue, Request, StatusCode, header::CONTENT_TYPE};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;

use crate::error::Error;
use crate::peer::protocol::{PeerBody, full_body};

pub(super) type Response = http::Response<PeerBody>;

/// An error response: status and text.
pub(super) struct HttpError(pub StatusCode, pub String);

pub(super) fn bad_request(text: &str) -> HttpError {
    HttpError(StatusCode::BAD_REQUEST, text.into())
}

pub(super) fn internal(error: &Error) -> HttpError {
    HttpError(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}

pub(super) fn not_started() -> HttpError {
    HttpError(StatusCode::SERVICE_UNAVAILABLE, "this member is starting".into())
}

pub(super) fn empty(status: StatusCode) -> Response {
    let mut response = Response::new(full_body(""));
    *response.status_mut() = status;
    response
}

pub(super) fn text(status: StatusCode, text: &str) -> Response {
    // Go's http.Error appends a newline, and peers strip it.
    let end = if status == StatusCode::OK { "" } else { "\n" };
    let mut response = with_type("text/plain; charset=utf-8", format!("{text}{end}"));
    *response.status_mut() = status;
    response
}

pub(super) fn json(body: impl Into<Bytes>) -> Response {
    with_type("application/json", body)
}

pub(super) fn protobuf(body: Vec<u8>) -> Response {
    with_type("application/protobuf", body)
}

pub(super) fn probing() -> Response {
    json(format!("{{\"OK\":true,\"Now\":\"{}\"}}\n", jiff::Timestamp::now()))
}

fn with_type(content_type: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(full_body(body));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Reads a request body of at most `limit` bytes.
pub(super) async fn read_body(request: Request<Incoming>, limit: usize) -> Result<Bytes, HttpError> {
    match Limited::new(request.into_body(), limit).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(HttpError(
            StatusCode::PAYLOAD_TOO_LARGE,
            "request body too large".into(),
        )),
        Err(_) => Err(bad_request("error reading body")),
    }
}
