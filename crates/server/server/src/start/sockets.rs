//! The listening sockets of a member.

use std::time::Duration;

use crate::config::{Config, Url};
use crate::listener::{BindError, Listener, SocketOptions};

/// etcd's ConnWriteTimeout. A stream to a peer always has heartbeats to write, so one that carries nothing ends after
/// this time, and the pipeline takes over. TCP alone would retransmit for 15 minutes.
const PEER_WRITE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Sockets {
    pub peers: Vec<Listener>,
    pub clients: Vec<(Listener, ClientProtocols)>,
    pub metrics: Vec<Listener>,
}

/// What a client URL serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientProtocols {
    GrpcAndHttp,
    Grpc,
    Http,
}

impl ClientProtocols {
    /// As in etcd's log.
    pub fn label(self) -> &'static str {
        match self {
            ClientProtocols::GrpcAndHttp => "grpc+http",
            ClientProtocols::Grpc => "grpc",
            ClientProtocols::Http => "http",
        }
    }
}

pub(super) fn bind(config: &Config) -> Result<Sockets, BindError> {
    let options = SocketOptions {
        reuse_port: config.socket_reuse_port,
        write_timeout: None,
    };
    let peer_options = SocketOptions {
        write_timeout: Some(PEER_WRITE_TIMEOUT),
        ..options
    };
    let bind_all = |flag, urls: &[Url], options| -> Result<Vec<Listener>, BindError> {
        urls.iter().map(|url| Listener::bind(flag, url, options)).collect()
    };
    let protocols = if config.listen_client_http_urls.is_empty() {
        ClientProtocols::GrpcAndHttp
    } else {
        ClientProtocols::Grpc
    };

    // An http and an https URL can have the same address.
    let bind_shared = |flag, urls: &[Url]| -> Result<Vec<Listener>, BindError> {
        let mut listeners: Vec<Listener> = Vec::new();
        for url in urls {
            let bound = listeners.iter_mut().find(|listener| is_same_port(&listener.url, url));
            match bound {
                Some(listener) => listener.add(url),
                None => listeners.push(Listener::bind(flag, url, options)?),
            }
        }
        Ok(listeners)
    };

    let clients = bind_shared("listen-client-urls", &config.listen_client_urls)?;
    let http_clients = bind_shared("listen-client-http-urls", &config.listen_client_http_urls)?;
    let clients = clients.into_iter().map(|listener| (listener, protocols));
    let http_clients = http_clients
        .into_iter()
        .map(|listener| (listener, ClientProtocols::Http));
    Ok(Sockets {
        clients: clients.chain(http_clients).collect(),
        peers: bind_all("listen-peer-urls", &config.listen_peer_urls, peer_options)?,
        metrics: bind_all("listen-metrics-urls", &config.listen_metrics_urls, options)?,
    })
}

fn is_same_port(a: &Url, b: &Url) -> bool {
    a.address == b.address && !a.scheme.is_unix() && !b.scheme.is_unix() && a.port() != "0"
}
