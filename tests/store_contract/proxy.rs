//! A proxy in front of a store that adds the quirks of other servers, stalls, and slow links. Requests keep their signed headers.

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{Method, Request, Response, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quorate::system::http_client;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub enum Quirk {
    #[default]
    None,
    /// Ceph RGW, if ListBucket has a condition on the prefix.
    MissingIsForbidden,
    /// AWS without ListBucket.
    NoListing,
    /// The credentials may list, but not read.
    NoReading,
    /// Objects whose key contains this may not be read, as after a change of the KMS key.
    Denied(&'static str),
    /// Snapshots may not be read, unlike their manifests.
    SnapshotsDenied,
    /// A gateway lists manifests, but has cached that they do not exist.
    ManifestsAbsent,
    /// The credentials may only write.
    OnlyWriting,
    /// Google's S3 interface.
    DeletionOfMissingFails,
    /// A server without continuation tokens.
    TruncatedListing,
    /// A proxy that ends a listing early, and gives it a matching length.
    CutListing,
    /// A web server that has one page for every path.
    PageInsteadOfListing,
    /// A server that lists another directory than the one that objects are written to.
    EmptyListing,
    Unavailable,
    /// The connection closes in the middle of a response.
    CutResponse,
    /// The same, but not for a request with a range.
    CutFirstResponse,
    /// The connection stays open in the middle of a response.
    StalledResponse,
    /// A request is neither read nor answered.
    StalledRequest,
    /// Bytes per second in each direction.
    Slow(u32),
}

#[derive(Clone)]
pub struct Upstream {
    pub address: String,
    pub tls: Option<TlsConnector>,
}

pub struct Proxy {
    pub url: String,
    quirk: Arc<Mutex<Quirk>>,
    _task: AbortOnDropHandle<()>,
}

type Body = UnsyncBoxBody<Bytes, io::Error>;

impl Proxy {
    pub fn start(upstream: Upstream) -> Proxy {
        let socket = TcpSocket::new_v4().unwrap();
        // A large buffer would hide the speed of the link from the client.
        socket.set_recv_buffer_size(64 * 1024).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(128).unwrap();
        let (url, quirk) = (
            format!("http://{}", listener.local_addr().unwrap()),
            Arc::<Mutex<Quirk>>::default(),
        );
        let shared = Arc::clone(&quirk);
        let task = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let (upstream, quirk) = (upstream.clone(), Arc::clone(&shared));
                let service =
                    hyper::service::service_fn(move |request| respond(upstream.clone(), *quirk.lock(), request));
                stream.set_nodelay(true).unwrap();
                let mut http = hyper::server::conn::http1::Builder::new();
                connections.spawn(
                    http.max_buf_size(64 * 1024)
                        .serve_connection(TokioIo::new(stream), service),
                );
            }
        });
        Proxy {
            url,
            quirk,
            _task: AbortOnDropHandle::new(task),
        }
    }

    pub fn set(&self, quirk: Quirk) {
        *self.quirk.lock() = quirk;
    }
}

async fn pace(quirk: Quirk, bytes: usize) {
    if let Quirk::Slow(rate) = quirk {
        tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / f64::from(rate))).await;
    }
}

fn reply(status: u16, text: String) -> Response<Body> {
    let body = Full::from(text).map_err(io::Error::other).boxed_unsync();
    Response::builder().status(status).body(body).unwrap()
}

async fn respond(upstream: Upstream, quirk: Quirk, request: Request<Incoming>) -> anyhow::Result<Response<Body>> {
    if quirk == Quirk::StalledRequest {
        pending::<()>().await;
    }
    let (mut head, mut incoming) = request.into_parts();
    let quirk = match quirk {
        Quirk::CutFirstResponse if head.headers.contains_key(header::RANGE) => Quirk::None,
        Quirk::CutFirstResponse => Quirk::CutResponse,
        other => other,
    };
    let mut body = Vec::new();
    while let Some(frame) = incoming.frame().await {
        let data = frame?.into_data().unwrap_or_default();
        pace(quirk, data.len()).await;
        body.extend_from_slice(&data);
    }
    let query = head.uri.query().unwrap_or_default();
    let is_listing = query.contains("list-type=2") || query.contains("comp=list");
    let (is_read, is_azure) = (
        head.method == Method::GET && !is_listing,
        head.headers.contains_key("x-ms-version"),
    );
    let is_deletion = head.method == Method::DELETE || query.contains("comp=batch");
    let refuse = |status, code| {
        Ok(reply(
            status,
            format!("<Error><Code>{code}</Code><Message>Refused</Message></Error>"),
        ))
    };
    let deny = || {
        refuse(
            403,
            if is_azure {
                "AuthorizationPermissionMismatch"
            } else {
                "AccessDenied"
            },
        )
    };
    let listing = |content| {
        if is_azure {
            Ok(reply(
                200,
                format!("<EnumerationResults><Blobs></Blobs>{content}</EnumerationResults>"),
            ))
        } else {
            Ok(reply(200, format!("<ListBucketResult>{content}</ListBucketResult>")))
        }
    };
    match quirk {
        Quirk::NoListing if is_listing => return deny(),
        Quirk::NoReading if is_read => return deny(),
        Quirk::Denied(part) if is_read && head.uri.path().contains(part) => return deny(),
        Quirk::SnapshotsDenied if is_read && head.uri.path().ends_with(".db.zst") => return deny(),
        Quirk::ManifestsAbsent if is_read && head.uri.path().ends_with(".manifest.json") => {
            return refuse(404, "NoSuchKey");
        }
        Quirk::OnlyWriting if is_listing || is_read || is_deletion => return deny(),
        Quirk::DeletionOfMissingFails if head.method == Method::DELETE => return refuse(404, "NoSuchKey"),
        Quirk::TruncatedListing if is_listing => return listing("<IsTruncated>true</IsTruncated>"),
        Quirk::CutListing if is_listing => {
            let root = if is_azure {
                "EnumerationResults"
            } else {
                "ListBucketResult"
            };
            return Ok(reply(200, format!("<{root}><IsTruncated>false</IsTruncated>")));
        }
        Quirk::EmptyListing if is_listing => return listing("<IsTruncated>false</IsTruncated>"),
        Quirk::PageInsteadOfListing if is_listing => return Ok(reply(200, "<html><body>Log in</body></html>".into())),
        Quirk::Unavailable => return refuse(503, "SlowDown"),
        _ => {}
    }
    // fake-gcs-server routes by the host. Only S3 signs it.
    if !head.headers.contains_key("x-amz-date") {
        head.headers.insert(header::HOST, upstream.address.parse()?);
    }
    let (request, stream) = (
        Request::from_parts(head, body.into()),
        TcpStream::connect(&upstream.address).await?,
    );
    let response = match upstream.tls {
        Some(tls) => {
            http_client::send(tls.connect("localhost".try_into()?, stream).await?, request, usize::MAX).await?
        }
        None => http_client::send(stream, request, usize::MAX).await?,
    };
    let (mut head, content) = response.into_parts();
    if head.status == 404 && is_read && matches!(quirk, Quirk::MissingIsForbidden | Quirk::NoListing) {
        return deny();
    }
    head.headers.remove(header::CONNECTION);
    head.headers.remove(header::TRANSFER_ENCODING);
    head.headers.insert(header::CONTENT_LENGTH, content.len().into());
    Ok(Response::from_parts(head, deliver(quirk, content)))
}

fn deliver(quirk: Quirk, mut content: Bytes) -> Body {
    if matches!(quirk, Quirk::CutResponse | Quirk::StalledResponse) {
        content.truncate(content.len() / 2);
    }
    let pieces: Vec<Bytes> = content
        .chunks(32 * 1024)
        .map(|piece| content.slice_ref(piece))
        .collect();
    let pieces = stream::iter(pieces).then(move |piece| async move {
        pace(quirk, piece.len()).await;
        Ok(Frame::data(piece))
    });
    // The pause lets the server send what comes before the error.
    let cut = async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        Err(io::Error::other("cut"))
    };
    let end = match quirk {
        Quirk::StalledResponse => stream::pending().boxed(),
        Quirk::CutResponse => stream::once(cut).boxed(),
        _ => stream::empty().boxed(),
    };
    StreamBody::new(pieces.chain(end)).boxed_unsync()
}
