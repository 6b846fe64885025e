//! Connects to an endpoint: TCP or Unix socket, TLS and HTTP/2.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::Service;

/// An HTTP/2 connection, with a description of its ends for log lines.
#[derive(Debug, Clone)]
pub(super) struct Connection {
    pub channel: Channel,
    pub peer: String,
}

/// Options for connecting.
#[derive(Debug, Clone)]
pub(super) struct DialOptions {
    /// Used unless the endpoint's scheme disables TLS.
    pub tls: Option<Arc<ClientConfig>>,
    /// Timeout of one attempt; zero means none.
    pub timeout: Duration,
    pub keepalive_time: Duration,
    pub keepalive_timeout: Duration,
}

/// A parsed endpoint.
#[derive(Debug, PartialEq, Eq)]
struct Target {
    address: Address,
    /// Used to verify certificates and as the authority of requests.
    authority: String,
    tls: TlsMode,
}

#[derive(Debug, PartialEq, Eq)]
enum Address {
    Tcp(String),
    Unix(PathBuf),
}

/// Whether an endpoint's scheme requires TLS.
#[derive(Debug, PartialEq, Eq)]
enum TlsMode {
    Always,
    Never,
    IfConfigured,
}

impl Target {
    fn parse(endpoint: &str) -> Target {
        let (scheme, rest) = endpoint.split_once("://").unwrap_or_else(|| {
            let unix = endpoint
                .split_once(':')
                .filter(|(scheme, _)| matches!(*scheme, "unix" | "unixs"));
            unix.unwrap_or(("", endpoint))
        });
        let tls = match scheme {
            "https" | "unixs" => TlsMode::Always,
            "http" => TlsMode::Never,
            _ => TlsMode::IfConfigured,
        };
        if matches!(scheme, "unix" | "unixs") {
            return Target {
                address: Address::Unix(rest.into()),
                authority: rest.into(),
                tls,
            };
        }
        // A path after the address is ignored.
        let host = rest.split('/').next().unwrap_or_default();
        Target {
            address: Address::Tcp(host.into()),
            authority: host.into(),
            tls,
        }
    }

    /// The host name to verify in the server's certificate.
    fn host(&self) -> &str {
        let name = match &self.address {
            Address::Tcp(address) => address,
            Address::Unix(path) => path.file_name().and_then(|name| name.to_str()).unwrap_or_default(),
        };
        let host = name.rsplit_once(':').map_or(name, |(host, _)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Has the wording of etcd's client, where it is known.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("no connection attempted")]
    NotAttempted,
    #[error("connection error: desc = \"transport: {0}\"")]
    Transport(Box<DialError>),
    #[error("dial tcp {0}: i/o timeout")]
    TimedOut(String),
    #[error("Error while dialing: dial tcp: address {0}: missing port in address")]
    NoPort(String),
    #[error("Error while dialing: dial tcp {}: {}", .0, in_go(.1))]
    Tcp(String, io::Error),
    #[error("Error while dialing: dial unix {}: {}", .0.display(), in_go(.1))]
    Unix(PathBuf, io::Error),
    #[error(transparent)]
    Tls(#[from] super::tls::TlsError),
    #[error("authentication handshake failed: {0}")]
    ServerName(#[from] rustls::pki_types::InvalidDnsNameError),
    #[error("authentication handshake failed: {}", tls::describe(.0))]
    Handshake(io::Error),
    #[error("{}", tls::describe(.0))]
    Http2(#[from] tonic::transport::Error),
    #[error(transparent)]
    Exchange(io::Error),
    #[error("invalid response for {0}")]
    InvalidResponse(String),
}

/// Connects to an endpoint.
pub(super) async fn dial(endpoint: &str, options: &DialOptions) -> Result<Connection, DialError> {
    let connecting = connect(endpoint, options);
    let connected = if options.timeout.is_zero() {
        connecting.await
    } else {
        timeout(options.timeout, connecting).await.unwrap_or_else(|_| {
            let address = Target::parse(endpoint).authority;
            Err(DialError::TimedOut(address))
        })
    };
    connected.map_err(|reason| DialError::Transport(reason.into()))
}

/// A stream to an endpoint, encrypted if `secure` is set.
struct OpenStream {
    stream: Box<dyn Stream>,
    secure: bool,
    peer: String,
    local: String,
}

async fn open(target: &Target, options: &DialOptions, protocol: &[u8]) -> Result<OpenStream, DialError> {
    let (stream, peer, local) = open_socket(target, options).await?;

    let config = match (&target.tls, &options.tls) {
        (TlsMode::Never, _) | (TlsMode::IfConfigured, None) => None,
        (_, Some(config)) => Some(config.clone()),
        // The endpoint requires TLS, although no TLS flag was set.
        (TlsMode::Always, None) => Some(Arc::new(super::tls::config(&super::TlsOptions::default())?)),
    };
    let secure = config.is_some();
    let stream: Box<dyn Stream> = match config {
        None => stream,
        Some(config) => {
            let name = target.host().to_owned();
            let name = ServerName::try_from(name)?;
            let mut config = config.as_ref().clone();
            config.alpn_protocols = vec![protocol.to_vec()];
            let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
            let stream = connector.connect(name, stream).await;
            Box::new(stream.map_err(DialError::Handshake)?)
        }
    };

    Ok(OpenStream {
        stream,
        secure,
        peer,
        local,
    })
}

/// Returns an unencrypted stream, the peer's address and the local address.
async fn open_socket(target: &Target, options: &DialOptions) -> Result<(Box<dyn Stream>, String, String), DialError> {
    match &target.address {
        Address::Tcp(address) => {
            let failed = |error| DialError::Tcp(address.clone(), error);
            if !matches!(address.rsplit_once(':'), Some((_, port)) if port.parse::<u16>().is_ok()) {
                return Err(DialError::NoPort(address.clone()));
            }

            let stream = connect_tcp(address, options.timeout).await.map_err(failed)?;
            let peer = stream
                .peer_addr()
                .map(|address| address.to_string())
                .unwrap_or_default();
            let local = stream
                .local_addr()
                .map(|address| address.to_string())
                .unwrap_or_default();
            Ok((Box::new(stream), peer, local))
        }
        Address::Unix(path) => {
            let failed = |error| DialError::Unix(path.clone(), error);
            let stream = UnixStream::connect(path).await.map_err(failed)?;
            Ok((Box::new(stream), path.display().to_string(), "@".into()))
        }
    }
}

/// Connects to `host:port`. If the name has addresses of both families, the other one is tried after 300 ms, as in Go.
async fn connect_tcp(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let uri: Uri = format!("http://{address}").parse().map_err(io::Error::other)?;
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    // Divided among the addresses of a family.
    connector.set_connect_timeout((!timeout.is_zero()).then_some(timeout));
    match connector.call(uri).await {
        Ok(stream) => Ok(stream.into_inner()),
        Err(error) => {
            let cause = std::error::Error::source(&error).and_then(|cause| cause.downcast_ref::<io::Error>());
            Err(cause.map_or_else(
                || io::Error::other(error.to_string()),
                |cause| io::Error::new(cause.kind(), cause.to_string()),
            ))
        }
    }
}

/// Fetches a page from an endpoint over HTTP/1.
pub(super) async fn fetch(endpoint: &str, options: &DialOptions, path: &str) -> Result<String, DialError> {
    let target = Target::parse(endpoint);
    let mut stream = open(&target, options, b"http/1.1").await?.stream;
    let request = format!("GET {path} HTTP/1.0\r\nHost: {}\r\n\r\n", target.authority);
    stream
        .write_all(request.as_bytes())
        .await
        .map_err(DialError::Exchange)?;
    let mut response = Vec::new();
    let read = stream.read_to_end(&mut response).await;
    if response.is_empty() {
        read.map_err(DialError::Exchange)?;
    }
    let response = String::from_utf8_lossy(&response).into_owned();
    match response.split_once("\r\n\r\n") {
        Some((_, body)) => Ok(body.to_owned()),
        None => Err(DialError::InvalidResponse(path.to_owned())),
    }
}

async fn connect(endpoint: &str, options: &DialOptions) -> Result<Connection, DialError> {
    let target = Target::parse(endpoint);
    let OpenStream {
        stream,
        secure,
        peer,
        local,
    } = open(&target, options, b"h2").await?;

    let scheme = if secure { "https" } else { "http" };
    // A Unix socket's path may not form a valid URI. The origin is only sent in requests, so a placeholder will do.
    let origin: Uri = format!("{scheme}://{}", target.authority)
        .parse()
        .unwrap_or_else(|_| Uri::from_static("http://localhost"));

    // This URL is a placeholder that is never dialed, because the stream is already open.
    let mut endpoint = Endpoint::from_static("http://localhost").origin(origin);
    if !options.keepalive_time.is_zero() {
        // Like gRPC, ping at most every ten seconds, because servers close connections that ping too often.
        endpoint = endpoint
            .http2_keep_alive_interval(options.keepalive_time.max(Duration::from_secs(10)))
            .keep_alive_timeout(options.keepalive_timeout.max(Duration::from_secs(1)));
    }

    // The connector hands out the open stream once. After a failure, the client dials a new connection itself.
    let mut stream = Some(stream);
    let connector = tower::service_fn(move |_: Uri| {
        let stream = stream.take().map(TokioIo::new);
        async move { stream.ok_or_else(|| io::Error::other("connection closed")) }
    });
    let channel = endpoint.connect_with_connector(connector).await;

    let kind = if secure { "tls" } else { "insecure" };
    Ok(Connection {
        channel: channel?,
        peer: format!("Peer{{Addr: '{peer}', LocalAddr: '{local}', AuthInfo: '{kind}'}}"),
    })
}

fn in_go(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused".into(),
        io::ErrorKind::ConnectionReset => "read: connection reset by peer".into(),
        io::ErrorKind::NotFound => "connect: no such file or directory".into(),
        io::ErrorKind::HostUnreachable => "connect: no route to host".into(),
        io::ErrorKind::NetworkUnreachable => "connect: network is unreachable".into(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_parsing_matches_etcd() {
        let tcp = |address: &str| Address::Tcp(address.into());
        for (text, address, authority, host, tls) in [
            (
                "127.0.0.1:2379",
                tcp("127.0.0.1:2379"),
                "127.0.0.1:2379",
                "127.0.0.1",
                TlsMode::IfConfigured,
            ),
            ("http://a:1", tcp("a:1"), "a:1", "a", TlsMode::Never),
            ("https://a:1/", tcp("a:1"), "a:1", "a", TlsMode::Always),
            ("https://[::1]:1", tcp("[::1]:1"), "[::1]:1", "::1", TlsMode::Always),
            (
                "unix:///tmp/x.sock",
                Address::Unix("/tmp/x.sock".into()),
                "/tmp/x.sock",
                "x.sock",
                TlsMode::IfConfigured,
            ),
            (
                "unixs://localhost:5",
                Address::Unix("localhost:5".into()),
                "localhost:5",
                "localhost",
                TlsMode::Always,
            ),
            (
                "unix:rel:5",
                Address::Unix("rel:5".into()),
                "rel:5",
                "rel",
                TlsMode::IfConfigured,
            ),
        ] {
            let target = Target::parse(text);
            assert_eq!(target.host(), host, "{text}");
            let authority = authority.to_owned();
            assert_eq!(
                target,
                Target {
                    address,
                    authority,
                    tls
                },
                "{text}"
            );
        }
    }
}
