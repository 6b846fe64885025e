//! Opens connections to peer URLs: over TCP, to a unix socket, or through a proxy.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use tokio::net::{TcpStream, UnixStream};
use tokio_util::either::Either;
use tower::Service;

use crate::config::{Scheme, Url};
use crate::listener::set_options;

pub(super) type Stream = Either<TcpStream, UnixStream>;

/// The proxies of `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`. Like Go, never uses them for this machine.
#[derive(Debug, Clone)]
pub(super) struct Proxies {
    by_scheme: Arc<Matcher>,
    no_proxy: String,
}

impl Proxies {
    pub fn from_environment() -> Proxies {
        Proxies::new(|name| {
            let value = std::env::var(name).ok().filter(|value| !value.is_empty());
            value
                .or_else(|| std::env::var(name.to_lowercase()).ok())
                .unwrap_or_default()
        })
    }

    pub fn new(variable: impl Fn(&str) -> String) -> Proxies {
        let matcher = Matcher::builder()
            .http(variable("HTTP_PROXY"))
            .https(variable("HTTPS_PROXY"));
        Proxies {
            by_scheme: Arc::new(matcher.build_lossy()),
            no_proxy: variable("NO_PROXY"),
        }
    }

    fn find(&self, url: &Url) -> Option<Intercept> {
        let is_direct = user_text::no_proxy::is_direct(&self.no_proxy, url.host(), url.port().parse().ok()?);
        self.by_scheme
            .intercept(&url.to_string().parse().ok()?)
            .filter(|_| !is_direct)
    }

    /// The credentials for the proxy of a plaintext URL, if it has a proxy. Requests to a proxy contain the whole URL.
    pub fn forwarding(&self, url: &Url) -> Option<Option<HeaderValue>> {
        let proxy = self.find(url).filter(|_| url.scheme == Scheme::Http)?;
        Some(proxy.basic_auth().cloned())
    }
}

/// Connects without TLS. If a name has addresses of both families, the other one is tried after 300 ms, as in Go, so
/// that one that drops packets does no harm.
pub(super) async fn open(url: &Url, proxies: &Proxies, timeout: Duration) -> io::Result<Stream> {
    if url.scheme.is_unix() {
        let connected = UnixStream::connect(&url.address).await;
        return connected
            .map(Either::Right)
            .map_err(|error| failed(&url.address, &error));
    }

    let mut connector = HttpConnector::new();
    // The connector must accept https URLs too. The caller adds TLS.
    connector.enforce_http(false);
    // The timeout is divided among the addresses of a family.
    connector.set_connect_timeout(Some(timeout));

    let target: Uri = url.to_string().parse().map_err(io::Error::other)?;
    let stream = match proxies.find(url) {
        None => connector
            .call(target)
            .await
            .map_err(|error| failed(&url.address, &error))?,
        // A proxy forwards plaintext requests itself. Only TLS needs a tunnel to the peer.
        Some(proxy) if url.scheme == Scheme::Http => {
            let to = format!("proxy {}", proxy.uri());
            connector
                .call(proxy.uri().clone())
                .await
                .map_err(|error| proxy_failed(&to, &error))?
        }
        Some(proxy) => {
            let mut tunnel = Tunnel::new(proxy.uri().clone(), connector);
            if let Some(credentials) = proxy.basic_auth() {
                tunnel = tunnel.with_auth(credentials.clone());
            }
            let to = format!("{} through proxy {}", url.address, proxy.uri());
            tunnel.call(target).await.map_err(|error| proxy_failed(&to, &error))?
        }
    };

    let stream = stream.into_inner();
    // Without TCP keepalive, a request to a machine that is gone would wait forever.
    set_options(&stream)?;
    Ok(Either::Left(stream))
}

/// An error that names the address, with the kind of its cause.
fn failed(to: &str, error: &(dyn Error + 'static)) -> io::Error {
    let (mut kind, mut cause) = (io::ErrorKind::Other, Some(error));
    while let Some(error) = cause {
        kind = error.downcast_ref().map_or(kind, io::Error::kind);
        cause = error.source();
    }
    let text = ::tls::describe(error);
    io::Error::new(kind, format!("cannot connect to {to}: {text}"))
}

/// Hides the kind of the error, because a proxy that refuses connections does not show that the peer is gone.
fn proxy_failed(to: &str, error: &(dyn Error + 'static)) -> io::Error {
    io::Error::other(failed(to, error).to_string())
}

/// The name that the certificate of a peer must be valid for.
pub(super) fn server_name(url: &Url) -> &str {
    if url.scheme.is_unix() {
        // As in etcd, whose sockets are named like `localhost:2380`.
        let name = url.address.rsplit('/').next().unwrap_or_default();
        name.rsplit_once(':').map_or(name, |(host, _)| host)
    } else {
        url.host()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    const TIMEOUT: Duration = Duration::from_secs(20);

    fn no_proxies() -> Proxies {
        Proxies::new(|_| String::new())
    }

    #[tokio::test]
    async fn connections_use_tcp_keepalive() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let Either::Left(tcp) = open(&url, &no_proxies(), TIMEOUT).await.unwrap() else {
            panic!("expected TCP")
        };
        assert!(socket2::SockRef::from(&tcp).keepalive().unwrap());
    }

    #[tokio::test]
    async fn errors_name_the_address() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        drop(listener);
        let url = Url::parse(&format!("http://{address}")).unwrap();
        let error = open(&url, &no_proxies(), TIMEOUT).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        assert!(error.to_string().contains(&address.to_string()), "{error}");
        let url = Url::parse("unix:///no/such/socket").unwrap();
        let error = open(&url, &no_proxies(), TIMEOUT).await.unwrap_err();
        assert!(error.to_string().contains("/no/such/socket"), "{error}");
    }

    #[tokio::test]
    async fn uses_proxies_for_other_machines() {
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = proxy.local_addr().unwrap().to_string();
        let proxies = Proxies::new(|name| match name {
            "NO_PROXY" => "direct.example,peer.example:1".into(),
            _ => format!("http://{address}"),
        });
        let url = |text: &str| Url::parse(text).unwrap();
        assert!(proxies.forwarding(&url("http://peer.example:2380")).is_some());
        for direct in [
            "http://direct.example:2380",
            "http://peer.example:1",
            "http://127.0.0.2:2380",
            "http://localhost:1",
            "http://[::1]:1",
        ] {
            assert!(proxies.forwarding(&url(direct)).is_none(), "{direct}");
        }
        let peer = url("https://peer.example:2380");
        let accept = async {
            let (mut stream, _) = proxy.accept().await.unwrap();
            let mut request = [0; 256];
            let length = stream.read(&mut request).await.unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            String::from_utf8_lossy(&request[..length]).into_owned()
        };
        let (opened, request) = tokio::join!(open(&peer, &proxies, TIMEOUT), accept);
        opened.unwrap();
        assert!(request.starts_with("CONNECT peer.example:2380 "), "{request}");
    }

    #[test]
    fn unix_sockets_have_server_names() {
        for (text, name) in [
            ("unixs://localhost:2380", "localhost"),
            ("unixs:///run/m1", "m1"),
            ("https://[::1]:1", "::1"),
        ] {
            assert_eq!(server_name(&Url::parse(text).unwrap()), name);
        }
    }
}
