//! Listening sockets, and the HTTP servers on them.
//!
//! Invariants:
//! - The IPv4 wildcard address is bound as the dual-stack `[::]`, as in Go, so that manifests with `0.0.0.0` work on
//!   IPv6-only hosts. Hosts without IPv6 bind IPv4.
//! - A connection is closed if its TLS handshake takes longer than 5 s, and no handshake delays another connection.
//! - A port serves both HTTP/1.1 and HTTP/2, and with two URLs also both TLS and plaintext. The first bytes of a
//!   connection tell them apart.
//! - No connection is accepted after the stop signal. Requests in flight get a grace period, then their connections are
//!   closed.

mod body;
mod connection;
mod http2;
mod serve;
mod socket;
mod stream;

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, UnixListener};

pub use body::RequestBody;
pub use connection::{Connection, set_options};
pub use http2::{Calls, Detour, KEEP_ALIVE_PATH, Refusal, Served, owned_fields, send_away};
pub use serve::{HttpOptions, Services, Stop, serve, serve_http1, stopped};

use crate::config::Url;

const BACKLOG: u32 = 4096;

#[derive(Debug, thiserror::Error)]
#[error("--{flag}: cannot listen on {url}: {error}{}", remedy(.error))]
pub struct BindError {
    /// The flag that contains the URL.
    pub flag: &'static str,
    pub url: String,
    pub error: io::Error,
}

fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => " (another process uses this address: stop it or choose another port)",
        io::ErrorKind::AddrNotAvailable => " (this host does not have this address)",
        io::ErrorKind::PermissionDenied => " (ports below 1024 require CAP_NET_BIND_SERVICE)",
        _ => "",
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct SocketOptions {
    pub reuse_port: bool,
    /// Ends a TCP connection whose data is not acknowledged, or finds no room at the receiver, for this long. Only Linux
    /// has this option.
    pub write_timeout: Option<Duration>,
}

pub struct Listener {
    socket: Socket,
    pub url: Url,
    pub accepts: Accepts,
}

/// The connections that a listener accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accepts {
    Plaintext,
    Tls,
    Both,
}

impl Accepts {
    fn new(url: &Url) -> Accepts {
        if url.scheme.is_secure() {
            Accepts::Tls
        } else {
            Accepts::Plaintext
        }
    }
}

enum Socket {
    Tcp(TcpListener),
    /// The path is deleted when the listener is dropped.
    Unix(UnixListener, PathBuf),
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Listener({})", self.url)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Socket::Unix(_, path) = &self.socket {
            std::fs::remove_file(path).ok();
        }
    }
}

impl Listener {
    /// Binds the address of `url`, which comes from `flag`.
    pub fn bind(flag: &'static str, url: &Url, options: SocketOptions) -> Result<Listener, BindError> {
        let socket = if url.scheme.is_unix() {
            bind_unix(&url.address)
        } else {
            bind_tcp(url, options)
        };
        match socket {
            Ok(socket) => Ok(Listener {
                socket,
                url: url.clone(),
                accepts: Accepts::new(url),
            }),
            Err(error) => Err(BindError {
                flag,
                url: url.to_string(),
                error,
            }),
        }
    }

    /// Serves another URL with the same address too.
    pub fn add(&mut self, url: &Url) {
        if self.accepts != Accepts::new(url) {
            self.accepts = Accepts::Both;
        }
    }

    /// The bound address, for logs.
    pub fn address(&self) -> String {
        match &self.socket {
            Socket::Tcp(listener) => listener
                .local_addr()
                .map_or_else(|_| self.url.address.clone(), |address| address.to_string()),
            Socket::Unix(_, path) => path.display().to_string(),
        }
    }

    /// The bound TCP port; `None` for a unix socket.
    pub fn port(&self) -> Option<u16> {
        match &self.socket {
            Socket::Tcp(listener) => listener.local_addr().ok().map(|address| address.port()),
            Socket::Unix(..) => None,
        }
    }
}

fn bind_unix(path: &str) -> io::Result<Socket> {
    let path = PathBuf::from(path);
    // A crashed process leaves its socket file behind. It is replaced as in etcd, unless another process still listens
    // on it.
    if path.exists() {
        if std::os::unix::net::UnixStream::connect(&path).is_ok() {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        std::fs::remove_file(&path)?;
    }
    Ok(Socket::Unix(UnixListener::bind(&path)?, path))
}

fn bind_tcp(url: &Url, options: SocketOptions) -> io::Result<Socket> {
    let invalid = || io::Error::from(io::ErrorKind::InvalidInput);
    let port: u16 = url.port().parse().map_err(|_| invalid())?;
    let hosts: Vec<IpAddr> = match url.host() {
        "localhost" => vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
        host => match host.parse::<IpAddr>().map_err(|_| invalid())? {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => vec![Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()],
            host => vec![host],
        },
    };
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for host in hosts {
        match listen(SocketAddr::new(host, port), options) {
            Ok(listener) => return Ok(Socket::Tcp(listener)),
            // Binding the other address family would hide the conflict.
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

fn listen(address: SocketAddr, options: SocketOptions) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // As in Go: otherwise a restart would fail while old connections are in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    if options.reuse_port {
        socket.set_reuseport(true)?;
    }
    if address.is_ipv6() {
        let is_wildcard = address.ip().is_unspecified();
        socket2::SockRef::from(&socket).set_only_v6(!is_wildcard)?;
    }
    // Accepted connections inherit it.
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(&socket).set_tcp_user_timeout(options.write_timeout)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests;
