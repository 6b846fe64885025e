//! The HTTP servers for clients, peers and metrics.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::Full;
use hyper::service::service_fn;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::body::Body;

use super::limits;
use super::opening::Opening;
use super::root_password;
use super::server::GRACE_PERIOD;
use super::sockets::ClientProtocols;
use crate::grpc::{Grpc, debug_authority, is_grpc, message_bytes_max};
use crate::handle::Handle;
use crate::http::{Gateway, handle_request};
use crate::listener::{Accepts, HttpOptions, Listener, Services, Stop, serve, serve_http1, stopped};
use crate::member::Member;
use crate::metrics::Traffic;
use crate::peer::Transport;
use crate::tls::{HANDSHAKE_TIMEOUT, Tls};

pub(super) async fn serve_peers(listener: Listener, tls: Option<Arc<Tls>>, transport: Arc<Transport>, stop: Stop) {
    tracing::info!(address = listener.address(), "serving peer traffic");
    serve_http1(listener, tls, Arc::default(), stop, move |_| {
        let transport = transport.clone();
        service_fn(move |request| transport.clone().serve(request))
    })
    .await;
}

pub(super) async fn serve_metrics(listener: Listener, tls: Option<Arc<Tls>>, opening: Opening, stop: Stop) {
    tracing::info!(address = %listener.url, "serving metrics");
    let options = HttpOptions {
        first_request_timeout: Some(HANDSHAKE_TIMEOUT),
        grace_period: GRACE_PERIOD,
        ..HttpOptions::default()
    };
    serve(listener, tls, options, Arc::default(), stop, move |_| {
        let opening = opening.clone();
        let requests = service_fn(move |request| {
            let opening = opening.clone();
            async move { Ok(opening.serve(&request).await) }
        });
        Services { requests, calls: None }
    })
    .await;
}

/// Serves clients once the member has published its attributes. Sets `ready` at that point.
pub(super) async fn serve_clients(
    listeners: Vec<(Listener, ClientProtocols)>,
    tls: Option<Arc<Tls>>,
    member: Arc<Member>,
    mut stop: Stop,
    ready: watch::Sender<bool>,
) {
    tokio::select! {
        () = published(&member.handle) => {
            root_password::warn_if_unprotected(member.config.root_password_variable, member.auth.table.is_enabled());
        }
        () = stopped(&mut stop) => return,
    }

    let config = &member.config;
    let default = HttpOptions::default();
    let options = HttpOptions {
        concurrent_streams_max: config.max_concurrent_streams,
        keepalive_interval: config.grpc_keepalive_interval.positive(),
        keepalive_timeout: config
            .grpc_keepalive_timeout
            .positive()
            .unwrap_or(default.keepalive_timeout),
        ping_interval_min: None,
        first_request_timeout: Some(HANDSHAKE_TIMEOUT),
        grace_period: GRACE_PERIOD,
        connections_max: limits::connections_max(),
        refuses: Some(member.handle.refuses_clients()),
        memory: member.memory.clone(),
        message_bytes_max: message_bytes_max(config) as u64,
    };

    let traffic = member.metrics.traffic.clone();
    let mut servers = JoinSet::new();
    for (listener, protocols) in listeners {
        tracing::info!("ready to serve client requests");
        let (address, accepts) = (listener.address(), listener.accepts);
        if accepts != Accepts::Plaintext {
            tracing::info!(traffic = protocols.label(), address, "serving client traffic securely");
        }
        if accepts != Accepts::Tls {
            tracing::info!(
                traffic = protocols.label(),
                address,
                "serving client traffic insecurely; this is strongly discouraged!"
            );
        }

        // With TLS, etcd serves gRPC and HTTP on one port through Go's HTTP server, which does not limit pings.
        let limits_pings = accepts == Accepts::Plaintext || protocols == ClientProtocols::Grpc;
        let options = HttpOptions {
            ping_interval_min: config.grpc_keepalive_min_time.positive().filter(|_| limits_pings),
            ..options.clone()
        };
        servers.spawn(serve_client_url(
            listener,
            protocols,
            tls.clone(),
            options,
            traffic.clone(),
            member.clone(),
            stop.clone(),
        ));
    }

    #[cfg(target_os = "linux")]
    super::notify::ready();
    ready.send_replace(true);
    while servers.join_next().await.is_some() {}
}

/// Resolves when the log contains this member's attributes.
pub(super) async fn published(handle: &Handle) {
    while !handle.status().published {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A gRPC error has the status 200, which a health check at the wrong port would take for success.
fn only_grpc() -> Response<Body> {
    let text = "this port serves only gRPC: use --listen-client-http-urls for HTTP\n";
    let mut response = Response::new(Body::new(Full::new(Bytes::from_static(text.as_bytes()))));
    *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
    response
}

async fn serve_client_url(
    listener: Listener,
    protocols: ClientProtocols,
    tls: Option<Arc<Tls>>,
    options: HttpOptions,
    traffic: Arc<Traffic>,
    member: Arc<Member>,
    stop: Stop,
) {
    // etcd's test suite sets this variable and expects each request's authority in the output. Direct calls do not
    // print it, so they are disabled then.
    let debug = std::env::var("GODEBUG").is_ok_and(|value| value.contains("http2debug=2"));
    serve(listener, tls, options, traffic, stop, move |connection| {
        let grpc =
            (protocols != ClientProtocols::Http).then(|| Arc::new(Grpc::new(member.clone(), connection.clone())));
        let gateway = (protocols != ClientProtocols::Grpc && member.config.enable_grpc_gateway)
            .then(|| Arc::new(Gateway::new(&member, &connection)));
        let member = member.clone();
        let calls = grpc.as_ref().filter(|_| !debug).map(|grpc| grpc.direct_calls());

        let requests = service_fn(move |request| {
            let (member, connection) = (member.clone(), connection.clone());
            let (grpc, gateway) = (grpc.clone(), gateway.clone());
            async move {
                if debug {
                    debug_authority(&request);
                }
                Ok(match grpc {
                    Some(grpc) if is_grpc(&request) => grpc.call(request).await,
                    Some(_) if protocols == ClientProtocols::Grpc => only_grpc(),
                    _ => handle_request(&member, gateway.as_deref(), &connection, request).await,
                })
            }
        });
        Services { requests, calls }
    })
    .await;
}
