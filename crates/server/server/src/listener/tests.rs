//! Binding the addresses of flags, and refusing clients.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Empty;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::*;
use crate::config::Url;

fn bind(url: &str) -> Result<Listener, BindError> {
    let url = Url::parse(url).unwrap();
    Listener::bind("listen-client-urls", &url, SocketOptions::default())
}

#[tokio::test]
async fn ipv4_wildcard_accepts_every_address_family_of_the_host() {
    let listener = bind("http://0.0.0.0:0").unwrap();
    let port = listener.port().unwrap();
    tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
    assert_eq!(tokio::net::TcpStream::connect(("::1", port)).await.is_ok(), has_ipv6);
}

#[tokio::test]
async fn localhost_prefers_ipv4() {
    let listener = bind("http://localhost:0").unwrap();
    assert!(listener.address().starts_with("127.0.0.1:"), "{}", listener.address());
}

#[tokio::test]
async fn busy_port_error_names_flag_and_url() {
    let first = bind("http://127.0.0.1:0").unwrap();
    let url = format!("http://127.0.0.1:{}", first.port().unwrap());
    let error = bind(&url).unwrap_err().to_string();
    assert!(
        error.contains("--listen-client-urls") && error.contains(&url) && error.contains("another process"),
        "{error}"
    );
}

#[tokio::test]
async fn replaces_stale_unix_sockets_only() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.sock");
    let url = format!("unix://{}", path.display());
    let live = bind(&url).unwrap();
    assert_eq!(bind(&url).unwrap_err().error.kind(), io::ErrorKind::AddrInUse);
    drop(live);
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    assert!(path.exists(), "the standard library's listener keeps its file");
    bind(&url).unwrap();
}

/// Opens an HTTP/2 connection. Returns it with the first frames of the server, which are empty if it closes the
/// connection.
async fn connect(port: u16) -> (TcpStream, Vec<u8>) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    stream.write_all(&settings).await.unwrap();
    let mut received = vec![0; 1024];
    let len = stream.read(&mut received).await.unwrap_or(0);
    received.truncate(len);
    (stream, received)
}

#[tokio::test]
async fn refuses_and_accepts_clients() {
    let listener = bind("http://127.0.0.1:0").unwrap();
    let port = listener.port().unwrap();
    let refuses = watch::Sender::new(Refusal::Nothing);
    let stop = watch::Sender::new(false);
    let options = HttpOptions {
        refuses: Some(refuses.subscribe()),
        ..HttpOptions::default()
    };
    let serving = tokio::spawn(serve(listener, None, options, Arc::default(), stop.subscribe(), |_| {
        Services {
            requests: hyper::service::service_fn(async |_| {
                Ok::<_, Infallible>(http::Response::new(Empty::<Bytes>::new()))
            }),
            calls: None,
        }
    }));
    let (mut connected, settings) = connect(port).await;
    assert!(!settings.is_empty());
    refuses.send_replace(Refusal::Everything);
    connected.read_to_end(&mut Vec::new()).await.unwrap();
    assert!(connect(port).await.1.is_empty(), "a new client is served");
    refuses.send_replace(Refusal::Nothing);
    assert!(!connect(port).await.1.is_empty());
    stop.send_replace(true);
    serving.await.unwrap();
}

#[tokio::test]
async fn stalled_member_refuses_renewals_with_a_token_that_it_has_not_applied() {
    let listener = bind("http://127.0.0.1:0").unwrap();
    let port = listener.port().unwrap();
    let refuses = watch::Sender::new(Refusal::AllButRenewals { applied: 7 });
    let stop = watch::Sender::new(false);
    let options = HttpOptions {
        refuses: Some(refuses.subscribe()),
        ..HttpOptions::default()
    };
    tokio::spawn(serve(listener, None, options, Arc::default(), stop.subscribe(), |_| {
        Services {
            requests: hyper::service::service_fn(async |_| {
                Ok::<_, Infallible>(http::Response::new(Empty::<Bytes>::new()))
            }),
            calls: None,
        }
    }));
    // A simple token names the index before its entry.
    for (token, is_served) in [("simple.6", true), ("signed.e30.c2ln", true), ("simple.7", false)] {
        let stream = TokioIo::new(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
        let (mut client, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream)
            .await
            .unwrap();
        tokio::spawn(connection);
        let request = http::Request::post("http://member/etcdserverpb.Lease/LeaseKeepAlive")
            .header("content-type", "application/grpc")
            .header("token", token);
        let response = client.send_request(request.body(Empty::<Bytes>::new()).unwrap()).await;
        assert_eq!(response.is_ok(), is_served, "{token}: {response:?}");
    }
}
