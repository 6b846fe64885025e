//! The API server as a tower service, for a `kube::Client`.

use super::object::Key;
use super::rbac;
use super::request::ApiRequest;
use super::resources::{Kind, ResourcePath};
use super::store::ApiError;
use super::watch;
use crate::checks::Invariant;
use crate::faults::{Call, CallAction, Caller, USER};
use crate::world::World;
use bytes::Bytes;
use http::{Method, Request, Response};
use http_body::Frame;
use http_body_util::BodyExt as _;
use kube::client::Body as RequestBody;
use quorate::system::clock;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;

#[derive(Debug)]
pub enum Body {
    Full(Option<Bytes>),
    /// One JSON event a line.
    Watch(mpsc::UnboundedReceiver<Bytes>),
}

impl Default for Body {
    fn default() -> Body {
        Body::Full(None)
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match &mut *self {
            Body::Full(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Body::Watch(lines) => lines
                .poll_recv(context)
                .map(|line| line.map(|line| Ok(Frame::data(line)))),
        }
    }
}

/// One caller's connection to the API server.
#[derive(Debug, Clone)]
pub struct Service {
    pub world: World,
    pub caller: Caller,
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

impl tower::Service<Request<RequestBody>> for Service {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<RequestBody>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move { service.serve(request).await })
    }
}

fn percent_decode(text: &str) -> String {
    let mut decoded = Vec::new();
    let bytes = text.as_bytes();
    let mut index = 0;
    while let Some(byte) = bytes.get(index) {
        let hex = || u8::from_str_radix(text.get(index + 1..index + 3)?, 16).ok();
        match (byte, hex()) {
            (b'%', Some(value)) => {
                decoded.push(value);
                index += 2;
            }
            (b'+', _) => decoded.push(b' '),
            (other, _) => decoded.push(*other),
        }
        index += 1;
    }
    String::from_utf8_lossy(&decoded).into_owned()
}

fn parse_query(query: &str) -> BTreeMap<String, String> {
    query
        .split('&')
        .filter_map(|pair| pair.split_once('='))
        .map(|(key, value)| (percent_decode(key), percent_decode(value)))
        .collect()
}

impl Service {
    async fn serve(self, request: Request<RequestBody>) -> Result<Response<Body>, BoxError> {
        let (parts, body) = request.into_parts();
        let bytes = body.collect().await?.to_bytes();
        let unknown = || {
            let message = "the server could not find the requested resource";
            error_response(&ApiError::new(404, "NotFound", message))
        };
        let Some(path) = ResourcePath::parse(parts.uri.path()) else {
            return Ok(unknown());
        };
        let query = parse_query(parts.uri.query().unwrap_or_default());
        let header = |name: &str| {
            let value = parts.headers.get(name).and_then(|value| value.to_str().ok());
            value.unwrap_or_default().to_owned()
        };
        let content_type = header("content-type");
        let body = if bytes.is_empty() {
            Value::Null
        } else {
            serde_json::from_slice(&bytes).or_else(|_| serde_yaml::from_slice(&bytes))?
        };
        // An apply creates a missing object, unless it names a uid.
        let may_create =
            content_type.contains("apply") && path.subresource.is_none() && body["metadata"]["uid"].is_null();
        let watches = query.get("watch").map(String::as_str) == Some("true");
        if let Some(cause) = self.forbidden(&parts.method, watches, may_create, &path) {
            return Ok(error_response(&ApiError::new(403, "Forbidden", cause)));
        }
        let Some(kind) = path.kind() else {
            return Ok(unknown());
        };
        let request = ApiRequest {
            caller: self.caller,
            method: parts.method,
            kind,
            path,
            query,
            metadata_only: header("accept").contains("PartialObjectMetadata"),
            content_type,
            body,
        };
        if watches {
            return Response::builder()
                .header("content-type", "application/json")
                .body(Body::Watch(watch::start(self.world, request)))
                .map_err(BoxError::from);
        }
        self.deliver(request).await
    }

    /// Executes a request, subject to the injected fault.
    async fn deliver(self, request: ApiRequest) -> Result<Response<Body>, BoxError> {
        let world = self.world;
        clock::sleep(world.latency()).await;
        match world.intercept(&Call::to_api(&request)) {
            CallAction::Deliver => Ok(respond(&world, &request)),
            CallAction::Fail(code) => {
                let error = ApiError::new(code, reason(code), "injected by the simulator");
                Ok(error_response(&error))
            }
            CallAction::LoseResponse => {
                let _ = world.execute(&request);
                Err("connection closed before the response arrived".into())
            }
            CallAction::TimeOut => {
                clock::sleep(Duration::from_secs(5)).await;
                Err("operation timed out".into())
            }
            CallAction::Hang => std::future::pending().await,
            CallAction::DeliverThenHang => {
                let _ = world.execute(&request);
                std::future::pending().await
            }
            CallAction::Delay(delay) => {
                // It arrives even if the caller stops waiting.
                let task = tokio::spawn(async move {
                    clock::sleep(delay).await;
                    respond(&world, &request)
                });
                Ok(task.await?)
            }
        }
    }

    /// Returns why the chart's roles forbid a request of the operator, and records it as a violation. `may_create`: the
    /// request creates the object if it is missing.
    fn forbidden(&self, method: &Method, watches: bool, may_create: bool, path: &ResourcePath) -> Option<String> {
        if self.caller == USER {
            return None;
        }
        let mut verbs = vec![match (method, &path.name) {
            (&Method::GET, _) if watches => "watch",
            (&Method::GET, Some(_)) => "get",
            (&Method::GET, None) => "list",
            (&Method::POST, _) => "create",
            (&Method::PUT, _) => "update",
            (&Method::DELETE, Some(_)) => "delete",
            (&Method::DELETE, None) => "deletecollection",
            _ => "patch",
        }];
        let mut state = self.world.lock();
        if let (true, Some(name), Some(kind)) = (may_create, &path.name, Kind::from_plural(&path.plural)) {
            let key = Key::new(kind.plural, path.namespace.as_deref().unwrap_or_default(), name);
            if state.store.get(&key).is_none() {
                verbs.push("create");
            }
        }
        let verb = verbs.into_iter().find(|verb| !rbac::is_allowed(verb, path))?;
        let resource = rbac::resource(path);
        let cause = format!("{resource} is forbidden: the chart's roles do not grant {verb} to the operator");
        state.checks.report_once(Invariant::PermissionsGranted, &cause);
        Some(cause)
    }
}

/// An object with nothing but its metadata.
pub fn metadata_only(object: &Value) -> Value {
    json!({
        "apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadata", "metadata": object["metadata"],
    })
}

fn reason(code: u16) -> &'static str {
    match code {
        409 => "Conflict",
        429 => "TooManyRequests",
        504 => "Timeout",
        _ => "InternalError",
    }
}

/// The `Status` object of an error.
pub fn error_status(error: &ApiError) -> Value {
    json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": error.message, "reason": error.reason, "code": error.code,
    })
}

fn json_response(code: u16, body: &Value) -> Response<Body> {
    let bytes = Bytes::from(serde_json::to_vec(body).unwrap_or_default());
    Response::builder()
        .status(code)
        .header("content-type", "application/json")
        .body(Body::Full(Some(bytes)))
        .unwrap_or_default()
}

fn error_response(error: &ApiError) -> Response<Body> {
    json_response(error.code, &error_status(error))
}

fn respond(world: &World, request: &ApiRequest) -> Response<Body> {
    let mut value = match world.execute(request) {
        Ok(value) => value,
        Err(error) => return error_response(&error),
    };
    if request.metadata_only {
        match value.get_mut("items").and_then(Value::as_array_mut) {
            Some(items) => {
                for item in items.iter_mut() {
                    *item = metadata_only(item);
                }
                value["kind"] = json!("PartialObjectMetadataList");
                value["apiVersion"] = json!("meta.k8s.io/v1");
            }
            None => value = metadata_only(&value),
        }
    }
    json_response(200, &value)
}
