//! Serves `/metrics`, `/healthz` and `/readyz` in plain HTTP. Nothing in them is secret.
//!
//! Invariants:
//! - `/healthz` fails only for conditions that a restart of the operator fixes, never for an unhealthy cluster.
//! - `/readyz` reports whether all watches are synchronized and working, not whether this process is the leader: a
//!   rollout of the operator must not wait for a second leader.

use crate::system::http_server::{self, TextResponse, text};
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Request, StatusCode, Uri};
use prometheus_client::registry::Registry;
use std::sync::Arc;
use tokio::net::TcpListener;

pub struct Endpoints {
    pub metrics: Registry,
    /// Why the process must be restarted, if it must.
    pub unhealthy: Box<dyn Fn() -> Option<String> + Send + Sync>,
    /// Why the process is not ready, if it is not.
    pub not_ready: Box<dyn Fn() -> Option<String> + Send + Sync>,
}

pub async fn serve(listener: TcpListener, endpoints: Arc<Endpoints>) {
    let respond =
        move |request: Request<_>| respond(Arc::clone(&endpoints), request.method().clone(), request.uri().clone());
    http_server::serve(listener, "metrics", respond).await;
}

async fn respond(endpoints: Arc<Endpoints>, method: Method, uri: Uri) -> TextResponse {
    if !matches!(method, Method::GET | Method::HEAD) {
        return text(StatusCode::METHOD_NOT_ALLOWED, "use GET\n");
    }
    let probe = |problem: Option<String>| match problem {
        None => text(StatusCode::OK, "ok\n"),
        Some(why) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    };
    match uri.path() {
        "/healthz" => probe((endpoints.unhealthy)()),
        "/readyz" => probe((endpoints.not_ready)()),
        // The metrics of a thousand clusters take a while to encode, and this thread also renews the lease.
        "/metrics" => tokio::task::spawn_blocking(move || metrics(&endpoints.metrics))
            .await
            .unwrap_or_else(|error| text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"))),
        _ => text(StatusCode::NOT_FOUND, "not found: try /metrics, /healthz or /readyz\n"),
    }
}

fn metrics(registry: &Registry) -> TextResponse {
    let mut body = String::new();
    if let Err(error) = prometheus_client::encoding::text::encode(&mut body, registry) {
        return text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"));
    }
    let mut response = text(StatusCode::OK, body);
    let kind = HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}
