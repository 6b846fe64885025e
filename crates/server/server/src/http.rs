//! HTTP endpoints on client and metrics URLs (etcd server/etcdserver/api/etcdhttp): `/health`, `/livez`, `/readyz`,
//! `/version`, `/metrics`, `/debug/vars`, and the JSON gateway.
//!
//! Invariants:
//! - Responses are identical to etcd's, including headers, because probes and tools compare them.
//! - Metrics URLs serve only metrics and health checks, no data.
//! - On plaintext client URLs the request's host must be on the whitelist (DNS rebinding, CVE-2018-5702).

mod access;
pub mod gateway;
mod health;
mod metrics;
mod profile;

use std::sync::Arc;

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE, HeaderName, HeaderValue};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::Full;
use tonic::body::Body;

pub use self::gateway::Gateway;
use crate::listener::Connection;
use crate::member::Member;

type FullResponse = Response<Full<Bytes>>;

/// The endpoints that an address serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// All, on client URLs.
    Client,
    /// Metrics and health checks, on `--listen-metrics-urls`.
    Metrics,
}

/// Serves a request on a metrics URL.
pub async fn handle_metrics_request<B>(member: &Arc<Member>, request: &Request<B>) -> Response<Body> {
    route(member, Scope::Metrics, request).await.map(Body::new)
}

/// Serves a request on a client URL that is not gRPC, including the JSON gateway if it is enabled.
pub async fn handle_request<B>(
    member: &Arc<Member>,
    gateway: Option<&Gateway>,
    connection: &Connection,
    request: Request<B>,
) -> Response<Body>
where
    B: hyper::body::Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
{
    if let Some(rejection) = access::check_host(&member.config, connection.secure, &request) {
        return rejection.map(Body::new);
    }
    let gateway = gateway.filter(|_| gateway::is_gateway(request.uri().path()));
    if gateway.is_some()
        && let Some(rejection) = access::reject_common_name(member, connection)
    {
        return rejection.map(Body::new);
    }
    let mut cors = HeaderMap::new();
    access::allow_origin(&member.config, &request, &mut cors);
    let mut response = match (request.method(), gateway) {
        (&Method::OPTIONS, _) => Response::new(Body::empty()),
        (_, Some(gateway)) => gateway.serve(request).await,
        (_, None) => route(member, Scope::Client, &request).await.map(Body::new),
    };
    response.headers_mut().extend(cors);
    response
}

async fn route<B>(member: &Arc<Member>, scope: Scope, request: &Request<B>) -> FullResponse {
    let path = request.uri().path();
    let query = request.uri().query().unwrap_or_default();
    match path {
        "/health" => health::health(member, request.method(), query).await,
        "/metrics" => {
            let _scrape = member.metrics.scrapes.start();
            typed(
                metrics::scrape(member),
                "text/plain; version=0.0.4; charset=utf-8; escaping=underscores",
            )
        }
        "/version" if scope == Scope::Client => reject_unless_get(request.method()).unwrap_or_else(|| version(member)),
        "/debug/vars" if scope == Scope::Client => {
            reject_unless_get(request.method()).unwrap_or_else(|| debug_vars(member))
        }
        _ if scope == Scope::Client && member.config.enable_pprof && is_pprof(path) => {
            match reject_unless_get(request.method()) {
                Some(rejection) => rejection,
                None => profile::serve(path, query).await,
            }
        }
        _ => match health::check(member, request.method(), path, query).await {
            Some(response) => response,
            None => error(StatusCode::NOT_FOUND, "404 page not found"),
        },
    }
}

/// An error response unless the method is GET.
fn reject_unless_get(method: &Method) -> Option<FullResponse> {
    if method == Method::GET {
        return None;
    }
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    Some(response)
}

const NOSNIFF: HeaderName = HeaderName::from_static("x-content-type-options");

/// Formats an error like Go's `http.Error`: as plain text with a newline.
fn error(status: StatusCode, text: &str) -> FullResponse {
    let mut response = plain(format!("{text}\n"));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(NOSNIFF, HeaderValue::from_static("nosniff"));
    response
}

fn plain(body: impl Into<Bytes>) -> FullResponse {
    typed(body, "text/plain; charset=utf-8")
}

fn typed(body: impl Into<Bytes>, kind: &'static str) -> FullResponse {
    let mut response = Response::new(Full::new(body.into()));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

fn version(member: &Member) -> FullResponse {
    typed(member.versions_json(), "application/json")
}

fn is_pprof(path: &str) -> bool {
    path == "/debug/pprof" || path.starts_with("/debug/pprof/")
}

/// Go's expvar page, without `memstats` of the Go runtime and the parts of `raft.status` that only Go's raft library
/// has.
fn debug_vars(member: &Member) -> FullResponse {
    let arguments: Vec<String> = std::env::args().collect();
    let limit = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
    let status = member.handle.status();
    let mut raft = serde_json::json!({
        "id": format!("{:x}", status.member_id),
        "term": status.term,
        "commit": status.commit,
        "applied": status.applied,
        "lead": format!("{:x}", status.leader),
    });
    if status.leader != 0 {
        let leads = status.leader == status.member_id;
        raft["raftState"] = if leads { "StateLeader" } else { "StateFollower" }.into();
    }
    let body = serde_json::json!({ "cmdline": arguments, "file_descriptor_limit": limit, "raft.status": raft });
    typed(format!("{body}\n"), "application/json; charset=utf-8")
}

/// The decoded values of a query parameter.
fn query_values(query: &str, name: &str) -> Vec<String> {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs
        .filter(|(key, _)| decode(key) == name)
        .map(|(_, value)| decode(value))
        .collect()
}

fn decode(text: &str) -> String {
    percent_encoding::percent_decode_str(&text.replace('+', " "))
        .decode_utf8_lossy()
        .into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_query_parameters_like_go() {
        assert_eq!(
            query_values("exclude=a&verbose&exclude=b%2Fc+d", "exclude"),
            ["a", "b/c d"]
        );
        assert_eq!(query_values("verbose", "verbose"), [""]);
        assert!(query_values("", "verbose").is_empty());
        assert_eq!(decode("%zz%4"), "%zz%4");
    }
}
