//! An S3 bucket in memory with versioning, small pages, and at most one version of each key. It checks no signature.

use bytes::Bytes;
use http::{Method, Request, Response, Uri};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use quorate::backup::storage::location::StoreLocation;
use quorate::backup::storage::s3::{CREDENTIALS_FIELD, Location, static_credentials};
use quorate::backup::{Destination, Store};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::net::TcpListener;

pub const PAGE_ENTRIES: usize = 21;

#[derive(Clone)]
pub struct Object {
    /// `None` if only the delete marker is left.
    pub data: Option<Bytes>,
    pub is_deleted: bool,
}

#[derive(Default)]
pub struct State {
    pub objects: BTreeMap<String, Object>,
    pub requests: usize,
    /// The plain listing lacks all segments.
    pub omits_segments: bool,
    /// A version listing cannot be continued.
    pub refuses_markers: bool,
    /// Deletions and overwrites are refused with a code that no client knows.
    pub is_locked: bool,
}

fn error(status: u16, code: &str) -> (u16, Bytes) {
    (status, format!("<Error><Code>{code}</Code></Error>").into())
}

impl State {
    fn list(&self, prefix: &str) -> String {
        let mut text = "<ListBucketResult><IsTruncated>false</IsTruncated>".to_owned();
        for (key, _) in self.objects.iter().filter(|(_, object)| !object.is_deleted) {
            if key.starts_with(prefix) && !(self.omits_segments && archive::Segment::from_key(key).is_some()) {
                text += &format!("<Contents><Key>{key}</Key></Contents>");
            }
        }
        text + "</ListBucketResult>"
    }

    /// The id of a version is its tag, so a marker sorts before the version that it hides.
    fn list_versions(&self, prefix: &str, after: (&str, &str)) -> String {
        let objects = self.objects.range(prefix.max(after.0).to_owned()..);
        let entries = objects
            .take_while(|(key, _)| key.starts_with(prefix))
            .flat_map(|(key, object)| {
                let marker = object.is_deleted.then_some((key.as_str(), "DeleteMarker", true));
                let version = object
                    .data
                    .is_some()
                    .then_some((key.as_str(), "Version", !object.is_deleted));
                marker.into_iter().chain(version)
            });
        let mut entries = entries.filter(|(key, id, _)| (*key, *id) > after);

        let (mut text, mut next) = (String::new(), String::new());
        for (key, id, is_latest) in entries.by_ref().take(PAGE_ENTRIES) {
            text +=
                &format!("<{id}><Key>{key}</Key><VersionId>{id}</VersionId><IsLatest>{is_latest}</IsLatest></{id}>");
            next = format!("<NextKeyMarker>{key}</NextKeyMarker><NextVersionIdMarker>{id}</NextVersionIdMarker>");
        }
        let is_truncated = entries.next().is_some();
        format!("<ListVersionsResult><IsTruncated>{is_truncated}</IsTruncated>{next}{text}</ListVersionsResult>")
    }

    fn respond(&mut self, method: &Method, uri: &Uri, body: Bytes) -> (u16, Bytes) {
        self.requests += 1;
        let query = BTreeMap::from_iter(form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()));
        let value = |name: &str| query.get(name).map(|value| &**value);
        let prefix = value("prefix").unwrap_or_default();
        if value("key-marker").is_some() && self.refuses_markers {
            return error(400, "InvalidArgument");
        } else if value("versions").is_some() {
            let after = (
                value("key-marker").unwrap_or_default(),
                value("version-id-marker").unwrap_or("~"),
            );
            return (200, self.list_versions(prefix, after).into());
        } else if value("list-type").is_some() {
            return (200, self.list(prefix).into());
        }

        let key = uri.path().trim_start_matches("/backups/");
        let object = self
            .objects
            .get_mut(key)
            .filter(|object| !object.is_deleted || value("versionId").is_some());
        match (method.as_str(), object) {
            ("GET" | "HEAD", Some(Object { data: Some(data), .. })) => return (200, data.clone()),
            ("PUT" | "DELETE", Some(_)) if self.is_locked => return error(409, "HeldByVendor"),
            ("PUT", _) => drop(self.objects.insert(
                key.to_owned(),
                Object {
                    data: Some(body),
                    is_deleted: false,
                },
            )),
            ("DELETE", Some(object)) => object.is_deleted = true,
            _ => return error(404, "NoSuchKey"),
        }
        (200, Bytes::new())
    }
}

pub struct Server {
    pub endpoint: String,
    state: Arc<Mutex<State>>,
}

async fn serve(state: Arc<Mutex<State>>, request: Request<Incoming>) -> anyhow::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let (status, body) = state.lock().respond(&head.method, &head.uri, body);
    Ok(Response::builder().status(status).body(body.into())?)
}

impl Server {
    /// Serves until the test ends.
    pub async fn start() -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let state = Arc::clone(&shared);
                let service = hyper::service::service_fn(move |request| serve(Arc::clone(&state), request));
                tokio::spawn(
                    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service),
                );
            }
        });
        Server { endpoint, state }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn location(&self) -> StoreLocation {
        let location = Location {
            endpoint: Some(self.endpoint.clone()),
            bucket: "backups".into(),
            region: "us-east-1".into(),
            force_path_style: true,
            allow_http: true,
            ca_pem: None,
            credentials: static_credentials("access", "secret", None),
            credentials_origin: CREDENTIALS_FIELD,
            sse: None,
            kms_key_id: None,
            refuse_node_addresses: false,
        };
        StoreLocation {
            store: Store::open(&Destination::S3(location)).unwrap(),
            prefix: String::new(),
            key: None,
            keys: Vec::new(),
            key_origin: Default::default(),
            allows_unencrypted: false,
        }
    }
}
