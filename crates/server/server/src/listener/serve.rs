//! The accept loop, and HTTP on the accepted connections.

use std::borrow::Borrow;
use std::convert::Infallible;
use std::error::Error as StdError;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body::Body;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::Service;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::body::RequestBody;
use super::connection::{self, Connection};
use super::http2::{self, Calls, Refusal};
use super::socket::ClientSocket;
use super::stream::ClientStream;
use super::{Accepts, Listener};
use crate::memory::Memory;
use crate::metrics::Traffic;
use crate::tls::Tls;

/// Pause after a failed accept: when the process is out of file descriptors, the next one would fail too.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// So many connections are accepted without regard to memory, so that a full member can still be repaired.
const CONNECTIONS_MIN: usize = 512;
/// Limit for the headers of an HTTP/1.1 request (etcd server/embed/serve.go, ReadHeaderTimeout).
const HEADER_TIMEOUT: Duration = Duration::from_secs(300);

/// The stop signal. It becomes true once; a dropped sender also means stop.
pub type Stop = watch::Receiver<bool>;

pub async fn stopped(stop: &mut Stop) {
    stop.wait_for(|stop| *stop).await.ok();
}

#[derive(Debug, Clone)]
pub struct HttpOptions {
    /// Concurrent streams per connection.
    pub concurrent_streams_max: u32,
    /// How often the server pings a client; `None` disables it.
    pub keepalive_interval: Option<Duration>,
    /// How long the server waits for the response to a ping.
    pub keepalive_timeout: Duration,
    /// How often a client may ping; `None` disables the limit.
    pub ping_interval_min: Option<Duration>,
    /// Limit for the HTTP/2 preface or the headers of the first HTTP/1.1 request; `None` disables it.
    pub first_request_timeout: Option<Duration>,
    /// Limit for requests in flight after the stop signal.
    pub grace_period: Duration,
    pub connections_max: usize,
    /// The calls for which HTTP/2 clients are sent to another server.
    pub refuses: Option<watch::Receiver<Refusal>>,
    pub memory: Arc<Memory>,
    /// The service rejects larger gRPC messages.
    pub message_bytes_max: u64,
}

impl Default for HttpOptions {
    fn default() -> HttpOptions {
        HttpOptions {
            concurrent_streams_max: u32::MAX,
            keepalive_interval: None,
            keepalive_timeout: Duration::from_secs(20),
            ping_interval_min: None,
            first_request_timeout: None,
            grace_period: Duration::from_secs(5),
            connections_max: 1 << 20,
            refuses: None,
            memory: Arc::default(),
            message_bytes_max: 0,
        }
    }
}

/// What serves the requests of a connection.
pub struct Services<S> {
    pub requests: S,
    /// Takes some gRPC calls before `requests` sees them.
    pub calls: Option<Box<dyn Calls>>,
}

/// Serves HTTP/1.1 and HTTP/2 until stopped. `services` creates the services of each connection.
pub async fn serve<F, S, B>(
    listener: Listener,
    tls: Option<Arc<Tls>>,
    options: HttpOptions,
    traffic: Arc<Traffic>,
    stop: Stop,
    services: F,
) where
    F: Fn(Arc<Connection>) -> Services<S> + Send + Sync + 'static,
    S: Service<Request<RequestBody>, Response = Response<B>, Error = Infallible> + Send + Sync + 'static,
    S::Future: Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn StdError + Send + Sync>>,
{
    let served = options.clone();
    accept_loop(
        listener,
        tls,
        options,
        traffic,
        stop,
        move |mut stream, connection, mut stop| {
            let remote = connection.remote;
            let (options, services) = (served.clone(), services(Arc::new(connection)));
            async move {
                let is_http2 = tokio::select! {
                    is_http2 = stream.is_http2() => is_http2?,
                    () = sleep(options.first_request_timeout) => return Err(no_request()),
                    () = stopped(&mut stop) => return Ok(()),
                };
                if is_http2 {
                    return http2::serve(stream, remote, &options, services.requests, services.calls, stop).await;
                }

                let inner = services.requests;
                let service = hyper::service::service_fn(move |request: Request<Incoming>| {
                    inner.call(request.map(RequestBody::Http1))
                });
                serve_http1_connection(stream, service, options.first_request_timeout, stop).await
            }
        },
    )
    .await;
}

/// Serves peers until stopped. They use HTTP/1.1 only, with endless chunked responses.
pub async fn serve_http1<F, S, B>(
    listener: impl Borrow<Listener>,
    tls: Option<Arc<Tls>>,
    traffic: Arc<Traffic>,
    stop: Stop,
    service: F,
) where
    F: Fn(Arc<Connection>) -> S + Send + Sync + 'static,
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible> + Send + Sync + 'static,
    S::Future: Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn StdError + Send + Sync>>,
{
    let options = HttpOptions {
        // As in etcd. The streams to peers never end by themselves.
        grace_period: Duration::from_secs(1),
        ..HttpOptions::default()
    };
    accept_loop(
        listener,
        tls,
        options,
        traffic,
        stop,
        move |stream, connection, stop| serve_http1_connection(stream, service(Arc::new(connection)), None, stop),
    )
    .await;
}

async fn serve_http1_connection<S, B>(
    stream: ClientStream,
    service: S,
    first_request_timeout: Option<Duration>,
    mut stop: Stop,
) -> io::Result<()>
where
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible>,
    B: Body<Data = Bytes> + 'static,
    B::Error: Into<Box<dyn StdError + Send + Sync>>,
{
    let has_request = Arc::new(AtomicBool::new(false));
    let received = has_request.clone();
    let service = hyper::service::service_fn(move |request| {
        received.store(true, Ordering::Relaxed);
        service.call(request)
    });

    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    let serving = builder.serve_connection(TokioIo::new(stream), service);
    tokio::pin!(serving);

    let without_request = async {
        sleep(first_request_timeout).await;
        if has_request.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    };
    let result = tokio::select! {
        result = &mut serving => result,
        () = without_request => return Err(no_request()),
        () = stopped(&mut stop) => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    result.map_err(io::Error::other)
}

fn no_request() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the client did not send a request")
}

/// Never ends without a duration.
async fn sleep(duration: Option<Duration>) {
    match duration {
        Some(duration) => tokio::time::sleep(duration).await,
        None => std::future::pending().await,
    }
}

async fn accept_loop<F, C>(
    listener: impl Borrow<Listener>,
    tls: Option<Arc<Tls>>,
    options: HttpOptions,
    traffic: Arc<Traffic>,
    mut stop: Stop,
    serve_connection: F,
) where
    F: Fn(ClientStream, Connection, Stop) -> C + Send + Sync + 'static,
    C: Future<Output = io::Result<()>> + Send + 'static,
{
    let accepts = listener.borrow().accepts;
    // Without a server certificate, the TLS settings are only for connections to other members.
    let tls = tls.filter(|tls| accepts != Accepts::Plaintext && tls.can_serve());
    let permits = Arc::new(Semaphore::new(options.connections_max.min(Semaphore::MAX_PERMITS)));
    let serve_connection = Arc::new(serve_connection);
    let mut connections = JoinSet::new();

    loop {
        // The set keeps finished tasks until they are joined.
        while connections.try_join_next().is_some() {}
        let Ok(permit) = permits.clone().acquire_owned().await else {
            break;
        };
        // Further clients wait in the kernel's queue.
        if !options.memory.admit_connection() && connections.len() >= CONNECTIONS_MIN {
            tokio::select! {
                () = stopped(&mut stop) => break,
                () = tokio::time::sleep(ACCEPT_RETRY_INTERVAL) => continue,
            }
        }
        let accepted = tokio::select! {
            () = stopped(&mut stop) => break,
            accepted = connection::accept(listener.borrow()) => accepted,
        };
        let (stream, remote) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, address = %listener.borrow().address(), "failed to accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                continue;
            }
        };

        let (tls, serve_connection) = (tls.clone(), serve_connection.clone());
        let (traffic, stop) = (traffic.clone(), stop.clone());
        let socket = ClientSocket::new(stream, remote, options.memory.clone());
        connections.spawn(async move {
            let _permit = permit;
            // `handshake` logs why it rejects a client.
            let Some((stream, connection, admitted)) = connection::handshake(socket, tls.as_deref(), accepts).await else {
                return;
            };
            let stream = ClientStream::new(stream, traffic, connection.has_calls.clone());
            let revoked = async {
                match admitted {
                    Some(admitted) => admitted.revoked().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = revoked => tracing::warn!(remote_addr = ?remote, "closed a connection whose certificate is revoked"),
                served = serve_connection(stream, connection, stop) => {
                    if let Err(error) = served {
                        tracing::debug!(%error, ?remote, "connection ended with an error");
                    }
                }
            }
        });
    }

    drop(listener);
    let drained = async { while connections.join_next().await.is_some() {} };
    tokio::time::timeout(options.grace_period, drained).await.ok();
    connections.shutdown().await;
}
