//! Accepting a connection: socket options, TLS handshake and the client's identity.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio_util::either::Either;

use super::socket::{ClientSocket, RawStream};
use super::stream::MaybeTlsStream;
use super::{Accepts, Listener, Socket};
use crate::memory::Turn;
use crate::tls::{Admitted, Endpoint, HANDSHAKE_TIMEOUT, Tls};

/// etcd client/pkg/transport/keepalive_listener.go
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);

/// RFC 8446, section 5.1.
const HANDSHAKE_RECORD: u8 = 22;

/// The most encrypted output that waits for the socket. With rustls's default, a batch of responses takes several
/// system calls.
const TLS_WRITE_BYTES: usize = 320 << 10;

/// The client of a connection.
#[derive(Debug, Clone, Default)]
pub struct Connection {
    /// `None` on unix sockets.
    pub remote: Option<SocketAddr>,
    /// Whether the connection uses TLS.
    pub secure: bool,
    /// The common name of the verified client certificate, which may be empty; `None` without a certificate.
    pub common_name: Option<String>,
    /// A hash of the client's address and certificate, the same on all members. `None` for a client on this machine,
    /// whose address says nothing about it.
    pub origin: Option<u64>,
    pub turn: Arc<Turn>,
    /// Set by the first gRPC call, also through the gateway. Other connections do not count as client traffic.
    pub has_calls: Arc<AtomicBool>,
}

impl Connection {
    pub fn record_call(&self) {
        self.has_calls.store(true, Ordering::Relaxed);
    }

    /// A hash of the origin and a user's name.
    pub fn client(&self, user: &str) -> Option<u64> {
        Some(hash(&self.origin?.to_be_bytes(), user.as_bytes()))
    }
}

fn hash(fixed: &[u8], variable: &[u8]) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, &[fixed, variable].concat());
    digest
        .as_ref()
        .first_chunk()
        .map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// The address of a client on another machine.
fn foreign_address(socket: &ClientSocket) -> Option<Ipv6Addr> {
    let Either::Left(tcp) = &socket.stream else { return None };
    let (remote, local) = (
        socket.remote?.ip().to_canonical(),
        tcp.local_addr().ok()?.ip().to_canonical(),
    );
    match remote {
        _ if remote.is_loopback() || remote == local => None,
        IpAddr::V4(address) => Some(address.to_ipv6_mapped()),
        IpAddr::V6(address) => Some(address),
    }
}

/// Sets the options that Go sets on every connection: TCP_NODELAY, and keepalive to detect a peer that is gone.
pub fn set_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(TCP_KEEPALIVE)
        .with_interval(TCP_KEEPALIVE);
    socket2::SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

pub(super) async fn accept(listener: &Listener) -> io::Result<(RawStream, Option<SocketAddr>)> {
    match &listener.socket {
        Socket::Tcp(socket) => {
            let (stream, remote) = socket.accept().await?;
            // Fails if the client has disconnected already, which the first read reports.
            set_options(&stream).ok();
            #[cfg(target_os = "linux")]
            socket2::SockRef::from(&stream)
                .set_tcp_notsent_lowat(super::socket::UNSENT_BYTES_MAX)
                .ok();
            Ok((Either::Left(stream), Some(remote)))
        }
        Socket::Unix(socket, _) => Ok((Either::Right(socket.accept().await?.0), None)),
    }
}

/// Performs the TLS handshake if `tls` is set and the client starts one. Logs why a client is rejected, and returns
/// `None` for it.
pub(super) async fn handshake(
    stream: ClientSocket,
    tls: Option<&Tls>,
    accepts: Accepts,
) -> Option<(MaybeTlsStream, Connection, Option<Admitted>)> {
    let remote = stream.remote;
    let is_plaintext = accepts == Accepts::Both && !starts_handshake(&stream.stream).await?;
    let Some(tls) = tls.filter(|_| !is_plaintext) else {
        let connection = Connection {
            remote,
            origin: foreign_address(&stream).map(|address| hash(&address.octets(), b"")),
            ..Connection::default()
        };
        return Some((Either::Left(stream), connection, None));
    };
    match tls_handshake(stream, remote, tls).await {
        Ok(accepted) => accepted,
        Err(error) => {
            match tls.endpoint() {
                Endpoint::Client => {
                    tracing::warn!(remote_addr = ?remote, %error, "rejected connection on client endpoint")
                }
                Endpoint::Peer => tracing::warn!(remote_addr = ?remote, %error, "rejected connection on peer endpoint"),
            }
            None
        }
    }
}

/// Whether the first byte is that of a TLS handshake; `None` if the client sends nothing.
async fn starts_handshake(stream: &RawStream) -> Option<bool> {
    let Either::Left(tcp) = stream else {
        return Some(true);
    };
    let mut first = [0];
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, tcp.peek(&mut first)).await {
        Ok(Ok(1)) => Some(first == [HANDSHAKE_RECORD]),
        _ => None,
    }
}

/// Why a client gets no TLS connection.
#[derive(Debug, thiserror::Error)]
enum HandshakeError {
    #[error(transparent)]
    Config(#[from] crate::tls::Error),
    #[error("{}", handshake_error(.0))]
    Failed(io::Error),
    #[error("TLS handshake timed out")]
    TimedOut,
    #[error(transparent)]
    Rejected(#[from] crate::tls::Rejection),
}

async fn tls_handshake(
    stream: ClientSocket,
    remote: Option<SocketAddr>,
    tls: &Tls,
) -> Result<Option<(MaybeTlsStream, Connection, Option<Admitted>)>, HandshakeError> {
    let (configs, address) = (tls.server_configs()?, foreign_address(&stream));
    let handshake = async {
        let start = tokio_rustls::LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
        let config = configs.select(&start.client_hello());
        let limit_buffer = |session: &mut rustls::ServerConnection| session.set_buffer_limit(Some(TLS_WRITE_BYTES));
        start.into_stream_with(config, limit_buffer).await
    };
    let stream = match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(stream)) => stream,
        // TCP health checks connect and disconnect without a handshake; they are not logged.
        Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Ok(Err(error)) => return Err(HandshakeError::Failed(error)),
        Err(_) => return Err(HandshakeError::TimedOut),
    };
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let admitted = tls.check_client(chain, remote).await?;
    let common_name = chain.first().map(|leaf| ::tls::common_name(leaf).unwrap_or_default());
    let connection = Connection {
        remote,
        secure: true,
        origin: address.map(|address| hash(&address.octets(), chain.first().map_or(b"", |leaf| leaf))),
        common_name,
        ..Connection::default()
    };
    Ok(Some((Either::Right(Box::new(stream)), connection, admitted)))
}

fn handshake_error(error: &io::Error) -> String {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    match cause {
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::NotValidForName)) => {
            "client certificate authentication failed: its names are not allowed".into()
        }
        _ => ::tls::describe(error),
    }
}
