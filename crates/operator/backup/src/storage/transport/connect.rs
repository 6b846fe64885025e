//! Opens the connections of the transport, directly or through a proxy.
//!
//! Invariant: if node addresses are refused, the check applies to the address that is actually connected to. Only a
//! proxy may be on loopback, where sidecars listen.

use super::trust::Trust;
use crate::storage::error::causes;
use crate::storage::progress::Watched;
use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Uri};
use hyper::rt::ReadBufCursor;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use quorate_adapters::system::proxy::{self, Proxies};
use quorate_adapters::system::{address, pod_network};
use rustls::pki_types::ServerName;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tower::{BoxError, Service, ServiceExt, service_fn};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// For the name lookup, the connection, a tunnel and the TLS handshakes together.
/// Three attempts take less than two minutes.
const SETUP_TIMEOUT: Duration = Duration::from_secs(25);
/// Linux would buffer megabytes of an upload. On a slow link, the time in which they leave would look like a stall.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 256 * 1024;

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

#[derive(Clone)]
pub(super) struct Connector {
    pub trust: Arc<Trust>,
    pub refuse_node_addresses: bool,
    pub proxies: Arc<Proxies>,
    pub stall_timeout: Duration,
}

impl Connector {
    async fn connect_in_time(self, target: Uri) -> Result<Stream, SetupError> {
        let late = |_| Err(io::Error::other(format!("no connection within {SETUP_TIMEOUT:?}")).into());
        let connected = tokio::time::timeout(SETUP_TIMEOUT, self.connect(target)).await;
        connected.unwrap_or_else(late).map_err(SetupError)
    }

    async fn connect(self, target: Uri) -> Result<Stream, BoxError> {
        let (io, is_forwarded) = match self.proxies.select(&target) {
            None => (self.open(&target, self.refuse_node_addresses).await?, false),
            Some(proxy) => {
                let io = self.through_proxy(proxy, &target).await.map_err(|error| {
                    let context = format!("proxy {}", proxy::without_credentials(proxy));
                    anyhow::Error::from_boxed(error).context(context)
                })?;
                (io, !is_secure(&target))
            }
        };
        Ok(Stream {
            io: TokioIo::new(io),
            is_forwarded,
        })
    }

    async fn through_proxy(&self, proxy: &Uri, target: &Uri) -> Result<Box<dyn Io>, BoxError> {
        if !matches!(proxy.scheme_str(), Some("http" | "https")) {
            return Err("its scheme is not supported for stores: use http:// or https://".into());
        }
        let checks_addresses = self.refuse_node_addresses && !user_text::no_proxy::is_loopback(proxy::host(proxy));
        if !is_secure(target) {
            return self.open(proxy, checks_addresses).await;
        }
        let mut opened = Some(TokioIo::new(self.open(proxy, checks_addresses).await?));
        let connection =
            service_fn(move |_| std::future::ready(opened.take().ok_or_else(|| io::Error::other("it is in use"))));
        let mut tunnel = Tunnel::new(proxy.clone(), connection);
        if let Some(credentials) = proxy_credentials(proxy) {
            tunnel = tunnel.with_auth(credentials);
        }
        let tunnelled = tunnel.call(target.clone()).await?;
        self.handshake(tunnelled.into_inner(), target).await
    }

    /// Connects to the host of a URL, with TLS if its scheme is https.
    async fn open(&self, url: &Uri, checks_addresses: bool) -> Result<Box<dyn Io>, BoxError> {
        if checks_addresses {
            address::check_host(proxy::host(url))?;
        }
        let resolver = service_fn(move |name: Name| -> BoxFuture<'static, _> {
            Box::pin(async move {
                let found = address::resolve(name.as_str(), checks_addresses).await;
                found.map(Vec::into_iter)
            })
        });
        let mut tcp = HttpConnector::new_with_resolver(resolver);
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let socket = tcp.oneshot(url.clone()).await?.into_inner();
        #[cfg(target_os = "linux")]
        if let Err(error) = socket2::SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX) {
            // Sandboxes such as gVisor may lack the option.
            tracing::debug!(%error, "cannot limit the unsent data of a socket");
        }
        let io = Box::new(Watched::new(socket, self.stall_timeout));
        if is_secure(url) {
            self.handshake(io, url).await
        } else {
            Ok(io)
        }
    }

    async fn handshake(&self, io: Box<dyn Io>, url: &Uri) -> Result<Box<dyn Io>, BoxError> {
        let name = ServerName::try_from(proxy::host(url).to_owned())?;
        let tls = TlsConnector::from(self.trust.client_config()?);
        Ok(Box::new(tls.connect(name, io).await?))
    }
}

fn is_secure(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

/// The header value for the credentials in a proxy's URL.
pub(super) fn proxy_credentials(proxy: &Uri) -> Option<HeaderValue> {
    // The matcher decodes them.
    let matcher = Matcher::builder().all(proxy.to_string()).build_lossy();
    matcher
        .intercept(&Uri::from_static("http://store"))?
        .basic_auth()
        .cloned()
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Stream, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, target: Uri) -> Self::Future {
        let connector = self.clone();
        let attempt = move || connector.clone().connect_in_time(target.clone());
        let connecting = pod_network::retry(attempt, SetupError::is_unreachable);
        Box::pin(connecting.map_err(|error| error.0))
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{}", tls::describe(&**.0))]
struct SetupError(BoxError);

impl SetupError {
    /// Whether the network has failed. That includes a reset during the handshake, which is how a mesh denies access.
    fn is_unreachable(&self) -> bool {
        let causes = || causes(&*self.0);
        causes().any(|cause| cause.is::<io::Error>())
            && !causes().any(|cause| cause.is::<rustls::Error>() || cause.is::<address::RefusedHost>())
    }
}

pub(super) struct Stream {
    io: TokioIo<Box<dyn Io>>,
    /// A proxy forwards the requests, so they must have the whole URL.
    is_forwarded: bool,
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_forwarded)
    }
}

impl hyper::rt::Read for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        hyper::rt::Read::poll_read(Pin::new(&mut self.io), cx, buffer)
    }
}

impl hyper::rt::Write for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(self.io.inner_mut()).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(self.io.inner_mut()).poll_write_vectored(cx, slices)
    }

    // Otherwise hyper copies each part of an upload into its own buffer.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.io.inner_mut()).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.io.inner_mut()).poll_shutdown(cx)
    }
}

#[tokio::test]
async fn unusable_proxies_are_rejected_without_showing_their_password() {
    // Both are rejected before a connection is opened.
    for (url, expected) in [
        ("socks5://user:secret@proxy.invalid", "not supported"),
        ("http://user:secret@0.0.0.0:1", "unspecified"),
    ] {
        let connector = Connector {
            trust: Arc::new(Trust::new(None)),
            refuse_node_addresses: true,
            proxies: Arc::new(Proxies::new(|name| (name == "HTTPS_PROXY").then(|| url.to_owned()))),
            stall_timeout: Duration::from_secs(60),
        };
        let result = connector
            .connect_in_time(Uri::from_static("https://store.invalid"))
            .await;
        let error = result.err().unwrap();
        let why = error.to_string();
        assert!(!error.is_unreachable(), "{why}");
        assert!(why.contains(expected) && !why.contains("secret"), "{why}");
    }
}
