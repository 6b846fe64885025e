//! etcd's gRPC services (etcd server/etcdserver/api/v3rpc), one file each.
//!
//! Invariants:
//! - Errors have etcd's texts and codes; clients distinguish them by text.
//! - Requests are routed by path, without middleware between the socket and the service.
//! - Every method is authorized in one place, by [`crate::auth::policy`], before its handler runs.

mod auth;
mod barrier;
pub(crate) mod call;
mod clients;
mod cluster;
mod concurrency;
mod direct;
mod election;
pub(crate) mod encoded;
mod generator;
mod health;
mod key_guard;
mod kv;
mod lease;
mod limits;
mod lock;
mod maintenance;
mod propose;
mod renewals;
mod snapshot;
mod streaming;
mod watch;

use std::convert::Infallible;
use std::sync::Arc;

use http::{HeaderValue, Request, Response};
use proto::etcdserverpb::auth_server::AuthServer;
use proto::etcdserverpb::cluster_server::ClusterServer;
use proto::etcdserverpb::kv_server::KvServer;
use proto::etcdserverpb::lease_server::LeaseServer;
use proto::etcdserverpb::maintenance_server::MaintenanceServer;
use proto::etcdserverpb::watch_server::WatchServer;
use proto::health::health_server::HealthServer;
use proto::quoratepb::clients_server::ClientsServer;
use proto::v3electionpb::election_server::ElectionServer;
use proto::v3lockpb::lock_server::LockServer;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::codegen::Service;
use tonic::{Code, Status};

use self::direct::DirectCalls;
use crate::admission::ConnectionQueue;
use crate::clients::ClientName;
use crate::config::Config;
use crate::listener::{Calls, Connection};
use crate::member::Member;
use crate::method::Method;

/// By how much a message may exceed `--max-request-bytes`: the envelope around the request.
const OVERHEAD_BYTES: usize = 512 * 1024;
const SEND_BYTES_MAX: usize = i32::MAX as usize;

/// The services of one connection.
#[derive(Clone)]
pub struct Grpc {
    api: Arc<Api>,
    message_bytes_max: usize,
    kv: KvServer<Api>,
    watch: WatchServer<Api>,
    lease: LeaseServer<Api>,
    cluster: ClusterServer<Api>,
    maintenance: MaintenanceServer<Api>,
    auth: AuthServer<Api>,
    lock: LockServer<Api>,
    election: ElectionServer<Api>,
    health: HealthServer<Api>,
    clients: ClientsServer<Api>,
}

/// The implementation of the services, for one connection.
#[derive(Debug, Clone)]
struct Api {
    member: Arc<Member>,
    connection: Arc<Connection>,
    /// The name of callers without a user.
    client: ClientName,
    queue: ConnectionQueue,
}

impl std::fmt::Debug for Grpc {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Grpc")
    }
}

pub fn is_grpc<B>(request: &Request<B>) -> bool {
    let kind = request.headers().get(http::header::CONTENT_TYPE);
    request.version() == http::Version::HTTP_2
        && kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// The size of the largest message that a client may send.
pub fn message_bytes_max(config: &Config) -> usize {
    let request_bytes = usize::try_from(config.max_request_bytes).unwrap_or(usize::MAX);
    request_bytes.saturating_add(OVERHEAD_BYTES)
}

impl Grpc {
    pub fn new(member: Arc<Member>, connection: Arc<Connection>) -> Grpc {
        let receive_max = message_bytes_max(&member.config);
        let queue = member.admission.connection();
        let api = Arc::new(Api {
            client: ClientName::of_connection(&connection),
            member,
            connection,
            queue,
        });

        macro_rules! limited {
            ($server:ident) => {
                $server::from_arc(api.clone())
                    .accept_compressed(CompressionEncoding::Gzip)
                    .max_decoding_message_size(receive_max)
                    .max_encoding_message_size(SEND_BYTES_MAX)
            };
        }

        Grpc {
            api: api.clone(),
            message_bytes_max: receive_max,
            kv: limited!(KvServer),
            watch: limited!(WatchServer),
            lease: limited!(LeaseServer),
            cluster: limited!(ClusterServer),
            maintenance: limited!(MaintenanceServer),
            auth: limited!(AuthServer),
            lock: limited!(LockServer),
            election: limited!(ElectionServer),
            health: limited!(HealthServer),
            clients: limited!(ClientsServer),
        }
    }

    /// Serves the frequent calls of the connection without a task for each.
    pub fn direct_calls(&self) -> Box<dyn Calls> {
        Box::new(DirectCalls::new(self.api.clone(), self.message_bytes_max))
    }

    pub async fn call<B>(&self, request: Request<B>) -> Response<Body>
    where
        B: http_body::Body + Send + 'static,
        B::Error: Into<tonic::codegen::StdError> + Send + 'static,
    {
        self.api.connection.record_call();
        // As in Go, responses are compressed for clients that compress their requests.
        let compresses = request
            .headers()
            .get("grpc-encoding")
            .is_some_and(|encoding| encoding == "gzip");
        macro_rules! call {
            ($server:ident) => {{
                let mut server = self.$server.clone();
                if compresses {
                    server = server.send_compressed(CompressionEncoding::Gzip);
                }
                server.call(request).await
            }};
        }

        let path = request.uri().path();
        let Some((service, name)) = path.strip_prefix('/').and_then(|path| path.rsplit_once('/')) else {
            return Status::unimplemented(format!("malformed method name: {path:?}")).into_http();
        };
        if is_unknown_method(service, name) {
            return Status::unimplemented(format!("unknown method {name} for service {service}")).into_http();
        }

        let result: Result<Response<Body>, Infallible> = match service {
            "etcdserverpb.KV" => call!(kv),
            "etcdserverpb.Watch" => call!(watch),
            "etcdserverpb.Lease" => call!(lease),
            "etcdserverpb.Cluster" => call!(cluster),
            "etcdserverpb.Maintenance" => call!(maintenance),
            "etcdserverpb.Auth" => call!(auth),
            "v3lockpb.Lock" => call!(lock),
            "v3electionpb.Election" => call!(election),
            "grpc.health.v1.Health" => call!(health),
            "quoratepb.Clients" => call!(clients),
            other => Ok(Status::unimplemented(format!("unknown service {other}")).into_http()),
        };
        match result {
            Ok(response) => match_go_size_error(encoded::insert_body(response)),
            Err(never) => match never {},
        }
    }
}

/// Whether a service exists and has no such method. tonic's error for it has no message.
fn is_unknown_method(service: &str, name: &str) -> bool {
    let mut methods = Method::ALL
        .iter()
        .filter(|method| method.service() == service)
        .peekable();
    methods.peek().is_some() && !methods.any(|method| method.name() == name)
}

/// Replaces tonic's error for an oversized message with Go's: clients check both its code and its text.
fn match_go_size_error(mut response: Response<Body>) -> Response<Body> {
    if response
        .headers()
        .get("grpc-status")
        .is_none_or(|status| status != "11")
    {
        return response;
    }
    let Some(status) = Status::from_header_map(response.headers()) else {
        return response;
    };
    if status.message().contains("message length too large") {
        let mut numbers = status
            .message()
            .split(|c: char| !c.is_ascii_digit())
            .filter(|digits| !digits.is_empty());
        let (size, limit) = (numbers.next().unwrap_or("0"), numbers.next().unwrap_or("0"));
        let text = format!("grpc: received message larger than max ({size} vs. {limit})");
        response = Status::new(Code::ResourceExhausted, text).into_http();
    }
    response
}

/// Prints the authority as Go does with `GODEBUG=http2debug=2`: etcd's test suite checks it in this line.
pub fn debug_authority<B>(request: &Request<B>) {
    let authority = request.uri().authority().map(|authority| authority.as_str());
    let authority = authority.or_else(|| request.headers().get(http::header::HOST).map(HeaderValue::to_str)?.ok());
    eprintln!(
        "http2: decoded hpack field header field \":authority\" = {:?}",
        authority.unwrap_or_default()
    );
}
