//! HTTP/1.1 client for the peer URLs of other members.
//!
//! Invariants:
//! - Every request carries the headers by which etcd members identify each other; [`PeerClient::request`] is the only
//!   place that sets them.
//! - Connecting and waiting for a response are bounded by the client's timeout.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use replica::Incarnation;
use rustls_pki_types::ServerName;
use tokio::io::BufReader;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;

use super::codec::StreamKind;
use super::dial::{self, Proxies};
use super::failures::Failures;
use super::incarnations;
use super::pool::ConnectionPool;
use super::protocol::{
    CLUSTER_ID_HEADER, FROM_HEADER, MIN_CLUSTER_VERSION, MIN_CLUSTER_VERSION_HEADER, PEER_URLS_HEADER, PeerBody,
    SERVER_VERSION_HEADER, TO_HEADER, full_body, set_header,
};
use crate::config::{Url, VERSION};
use crate::tls::Tls;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Without a buffer, rustls makes a system call for every 4 KiB.
const TLS_READ_BYTES: usize = 64 << 10;

/// The member that sends the requests.
#[derive(Clone)]
pub struct Identity {
    /// 0 while the member has not joined a cluster.
    pub member_id: u64,
    pub cluster_id: u64,
    pub incarnation: Incarnation,
    /// Lets members that do not know this one yet reach it.
    pub peer_urls: Arc<[String]>,
}

#[derive(Clone)]
pub struct PeerClient {
    identity: Identity,
    /// For `https` URLs.
    tls: Option<Arc<Tls>>,
    /// Limit for connecting, and for waiting for a response.
    timeout: Duration,
    pool: ConnectionPool,
    pub(super) failures: Failures,
    proxies: Proxies,
}

impl std::fmt::Debug for PeerClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "PeerClient({:x} of {:x})",
            self.identity.member_id, self.identity.cluster_id
        )
    }
}

impl PeerClient {
    /// A client of a member that has no IDs yet.
    pub fn new(peer_urls: Vec<String>, tls: Option<Arc<Tls>>) -> PeerClient {
        PeerClient {
            identity: Identity {
                member_id: 0,
                cluster_id: 0,
                incarnation: Incarnation::default(),
                peer_urls: peer_urls.into(),
            },
            tls,
            timeout: DEFAULT_TIMEOUT,
            pool: ConnectionPool::default(),
            failures: Failures::default(),
            proxies: Proxies::from_environment(),
        }
    }

    #[must_use]
    pub fn with_identity(&self, member_id: u64, cluster_id: u64, incarnation: Incarnation) -> PeerClient {
        PeerClient {
            identity: Identity {
                member_id,
                cluster_id,
                incarnation,
                peer_urls: self.identity.peer_urls.clone(),
            },
            ..self.clone()
        }
    }

    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> PeerClient {
        PeerClient {
            timeout,
            ..self.clone()
        }
    }

    /// A transfer of any size is aborted after this time without progress: 30 s by default.
    pub(super) fn stall_timeout(&self) -> Duration {
        6 * self.timeout
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Connects to a peer URL such as `https://10.0.0.7:2380`.
    pub async fn connect(&self, url: &str) -> io::Result<SendRequest<PeerBody>> {
        Ok(self.connect_with_task(url).await?.0)
    }

    /// Also returns the connection's task. Only aborting it closes a connection whose peer has stopped reading.
    pub(super) async fn connect_with_task(
        &self,
        url: &str,
    ) -> io::Result<(SendRequest<PeerBody>, JoinHandle<hyper::Result<()>>)> {
        let parsed = parse_url(url)?;
        let connect = async || -> io::Result<_> {
            let stream = dial::open(&parsed, &self.proxies, self.timeout).await?;
            if !parsed.scheme.is_secure() {
                return Ok(Either::Left(stream));
            }
            let tls = self.tls.as_ref().ok_or_else(|| {
                invalid_input(format!(
                    "peer URL {url:?} requires TLS, but this member has no peer certificate: set --peer-cert-file"
                ))
            })?;
            let name = ServerName::try_from(dial::server_name(&parsed).to_owned()).map_err(io::Error::other)?;
            let config = tls.client_config().map_err(io::Error::other)?;
            let stream = BufReader::with_capacity(TLS_READ_BYTES, stream);
            Ok(Either::Right(TlsConnector::from(config).connect(name, stream).await?))
        };
        let io = timeout(self.timeout, connect())
            .await
            .map_err(|_| timed_out("connecting to", url))??;
        let (sender, connection) = handshake(TokioIo::new(io)).await.map_err(io::Error::other)?;
        // The task ends when the sender is dropped or the peer closes the connection.
        Ok((sender, tokio::spawn(connection)))
    }

    /// Builds a request to `url` + `path` with the headers that identify this member.
    pub fn request(&self, method: Method, url: &str, path: &str, body: PeerBody) -> io::Result<Request<PeerBody>> {
        let parsed = parse_url(url)?;
        // A plaintext request through a proxy contains the whole URL. The inner option has the proxy's credentials.
        let proxy = self.proxies.forwarding(&parsed);
        let target = match proxy {
            Some(_) => format!("{url}{path}"),
            None => path.to_owned(),
        };
        let mut request = Request::builder()
            .method(method)
            .uri(target)
            .body(body)
            .map_err(io::Error::other)?;

        let headers = request.headers_mut();
        // The address of a unix socket is a path, which is not a valid host.
        let host = if parsed.scheme.is_unix() {
            dial::server_name(&parsed)
        } else {
            &parsed.address
        };
        set_header(headers, "host", host)?;
        if let Some(credentials) = proxy.flatten() {
            headers.insert(http::header::PROXY_AUTHORIZATION, credentials);
        }

        let identity = &self.identity;
        set_header(headers, FROM_HEADER, &format!("{:x}", identity.member_id))?;
        set_header(headers, SERVER_VERSION_HEADER, VERSION)?;
        set_header(headers, MIN_CLUSTER_VERSION_HEADER, MIN_CLUSTER_VERSION)?;
        set_header(headers, CLUSTER_ID_HEADER, &format!("{:x}", identity.cluster_id))?;
        incarnations::set_own(identity.incarnation, headers);
        if !identity.peer_urls.is_empty() {
            set_header(headers, PEER_URLS_HEADER, &identity.peer_urls.join(","))?;
        }
        Ok(request)
    }

    /// Builds the request for a stream on which `peer` sends its messages to this member.
    pub(super) fn stream_request(&self, url: &str, kind: StreamKind, peer: u64) -> io::Result<Request<PeerBody>> {
        let path = format!("/raft/stream/{}/{:x}", kind.path(), self.identity.member_id);
        let mut request = self.request(Method::GET, url, &path, full_body(""))?;
        set_header(request.headers_mut(), TO_HEADER, &format!("{peer:x}"))?;
        Ok(request)
    }

    /// Sends a request and waits for the response headers.
    pub async fn send(
        &self,
        connection: &mut SendRequest<PeerBody>,
        request: Request<PeerBody>,
    ) -> io::Result<Response<Incoming>> {
        let response = async {
            connection.ready().await.map_err(io::Error::other)?;
            connection.send_request(request).await.map_err(io::Error::other)
        };
        timeout(self.timeout, response)
            .await
            .map_err(|_| timed_out("waiting for a response from", "a peer"))?
    }

    /// Makes one request on a new connection. Responses over 16 MiB are refused.
    pub async fn call(
        &self,
        method: Method,
        url: &str,
        path: &str,
        headers: &[(&'static str, &str)],
        body: Bytes,
    ) -> io::Result<Response<Bytes>> {
        let mut connection = self.connect(url).await?;
        self.call_on(&mut connection, method, url, path, headers, body).await
    }

    /// Like [`PeerClient::call`], but reuses an idle connection. For idempotent requests only: the peer may have closed
    /// the idle connection, and the request is then sent again on a new one.
    pub async fn call_pooled(
        &self,
        method: Method,
        url: &str,
        path: &str,
        headers: &[(&'static str, &str)],
        body: Bytes,
    ) -> io::Result<Response<Bytes>> {
        if let Some(mut connection) = self.pool.take(url) {
            match self
                .call_on(&mut connection, method.clone(), url, path, headers, body.clone())
                .await
            {
                Ok(response) => {
                    self.pool.put(url, connection);
                    return Ok(response);
                }
                // The peer is unreachable or hangs: a new connection would only time out again.
                Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(error),
                Err(_) => {}
            }
        }
        let mut connection = self.connect(url).await?;
        let response = self.call_on(&mut connection, method, url, path, headers, body).await?;
        self.pool.put(url, connection);
        Ok(response)
    }

    async fn call_on(
        &self,
        connection: &mut SendRequest<PeerBody>,
        method: Method,
        url: &str,
        path: &str,
        headers: &[(&'static str, &str)],
        body: Bytes,
    ) -> io::Result<Response<Bytes>> {
        let mut request = self.request(method, url, path, full_body(body))?;
        for (name, value) in headers {
            set_header(request.headers_mut(), name, value)?;
        }
        let (head, body) = self.send(connection, request).await?.into_parts();
        let body = timeout(self.timeout, Limited::new(body, RESPONSE_BYTES_MAX).collect())
            .await
            .map_err(|_| timed_out("reading the response of", url))?;
        Ok(Response::from_parts(head, body.map_err(io::Error::other)?.to_bytes()))
    }
}

fn parse_url(url: &str) -> io::Result<Url> {
    Url::parse(url).map_err(|error| invalid_input(format!("peer URL: {error}")))
}

fn invalid_input(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, text)
}

fn timed_out(action: &str, peer: &str) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("timed out {action} {peer}"))
}
