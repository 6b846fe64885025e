//! Objects in memory, served like a bucket of Google Cloud Storage (XML API) and like a container of Azure Blob Storage.

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::net::TcpListener;

#[derive(Debug, Clone)]
pub struct Recorded {
    pub authorization: String,
    /// Empty if it is not text.
    pub body: String,
}

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Vec<u8>>,
    /// Parts of unfinished uploads, by their number or id.
    parts: BTreeMap<String, Vec<u8>>,
    requests: Vec<Recorded>,
    /// The status and error code of every response, if set.
    refused: Option<(u16, &'static str)>,
    fails_once: bool,
}

pub struct CloudServer {
    pub url: String,
    state: Arc<Mutex<State>>,
    task: tokio::task::JoinHandle<()>,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl CloudServer {
    pub async fn start() -> CloudServer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let state = Arc::clone(&shared);
                let service = service_fn(move |request| respond(Arc::clone(&state), request));
                tokio::spawn(async move {
                    let http = Builder::new(TokioExecutor::new());
                    // Clients may disconnect at any time.
                    http.serve_connection(TokioIo::new(stream), service).await.ok();
                });
            }
        });
        CloudServer { url, state, task }
    }

    pub fn requests(&self) -> Vec<Recorded> {
        lock(&self.state).requests.clone()
    }

    /// Answers every further request with this status and error code.
    pub fn refuse(&self, status: u16, code: &'static str) {
        lock(&self.state).refused = Some((status, code));
    }

    /// Answers the next request with 503.
    pub fn fail_once(&self) {
        lock(&self.state).fails_once = true;
    }
}

impl Drop for CloudServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn decoded(text: &str) -> String {
    let pairs = format!("x={}", text.replace('+', "%2B"));
    let mut pairs = form_urlencoded::parse(pairs.as_bytes());
    pairs.next().map(|(_, value)| value.into_owned()).unwrap_or_default()
}

async fn respond(state: Arc<Mutex<State>>, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body
        .collect()
        .await
        .map(|body| body.to_bytes().to_vec())
        .unwrap_or_default();
    let authorization = head.headers.get("authorization").and_then(|value| value.to_str().ok());
    let query = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes())
        .into_owned()
        .collect();
    let mut state = lock(&state);
    state.requests.push(Recorded {
        authorization: authorization.unwrap_or_default().to_owned(),
        body: String::from_utf8(body.clone()).unwrap_or_default(),
    });
    let unavailable = std::mem::take(&mut state.fails_once).then_some((503, "Unavailable"));
    let (status, content) = match unavailable.or(state.refused) {
        Some((status, code)) => {
            let error = format!("<Error><Code>{code}</Code><Message>Refused.\nRequestId:1</Message></Error>");
            (status, format!("\u{feff}<?xml version=\"1.0\"?>\n{error}").into_bytes())
        }
        None => state.respond(&head.method, head.uri.path(), &query, body),
    };
    Ok(Response::builder()
        .status(status)
        .header("content-type", "multipart/mixed; boundary=batch")
        .header("etag", "\"tag\"")
        .header("last-modified", "Tue, 05 Nov 2024 15:01:15 GMT")
        .body(Full::new(Bytes::from(content)))
        .unwrap())
}

impl State {
    fn respond(
        &mut self,
        method: &Method,
        path: &str,
        query: &BTreeMap<String, String>,
        body: Vec<u8>,
    ) -> (u16, Vec<u8>) {
        if path.ends_with("/token") {
            return (200, br#"{"access_token": "of-the-pod", "expires_in": 3600}"#.to_vec());
        }
        let key = path.trim_start_matches("/backups").trim_start_matches('/');
        let key = decoded(key);
        let value = |name: &str| query.get(name).map(String::as_str);
        let part = value("partNumber").or(value("blockid"));
        match (method.as_str(), part) {
            ("GET", _) if key.is_empty() => {
                let prefix = value("prefix").unwrap_or_default();
                (200, self.list(prefix, value("comp").is_some()).into_bytes())
            }
            ("GET", _) => match self.objects.get(&key) {
                Some(object) => (200, object.clone()),
                None => (404, Vec::new()),
            },
            ("DELETE", _) => (if self.objects.remove(&key).is_some() { 202 } else { 404 }, Vec::new()),
            ("PUT", Some(part)) => {
                self.parts.insert(part.to_owned(), body);
                (201, Vec::new())
            }
            ("POST", _) if value("comp") == Some("batch") => (202, self.delete_batch(&body).into_bytes()),
            ("POST", _) if query.contains_key("uploads") => {
                let upload = "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>";
                (200, upload.into())
            }
            // Google completes an upload with the numbers of its parts, Azure with their ids.
            ("POST", _) => {
                self.complete(key, &body, "PartNumber");
                let done = "<CompleteMultipartUploadResult><ETag>tag</ETag></CompleteMultipartUploadResult>";
                (200, done.into())
            }
            ("PUT", None) if value("comp") == Some("blocklist") => {
                self.complete(key, &body, "Uncommitted");
                (201, Vec::new())
            }
            ("PUT", None) => {
                self.objects.insert(key, body);
                (201, Vec::new())
            }
            _ => (400, Vec::new()),
        }
    }

    /// Azure deletes objects with requests inside the body of another one.
    fn delete_batch(&mut self, body: &[u8]) -> String {
        let body = String::from_utf8_lossy(body);
        let deletions = body.lines().filter_map(|line| line.strip_prefix("DELETE /backups/"));
        let mut responses = String::new();
        for (id, deletion) in deletions.enumerate() {
            let key = decoded(deletion.split([' ', '?']).next().unwrap_or_default());
            let status = match self.objects.remove(&key) {
                Some(_) => "202 Accepted",
                None => "404 Not Found",
            };
            responses += &format!("--batch\r\nContent-ID: {id}\r\n\r\nHTTP/1.1 {status}\r\n\r\n");
        }
        responses + "--batch--\r\n"
    }

    fn complete(&mut self, key: String, body: &[u8], element: &str) {
        let body = String::from_utf8_lossy(body);
        let (open, close) = (format!("<{element}>"), format!("</{element}>"));
        let parts = body.split(&open).skip(1).filter_map(|rest| rest.split(&close).next());
        let parts: Vec<Vec<u8>> = parts.filter_map(|part| self.parts.remove(part)).collect();
        self.objects.insert(key, parts.concat());
    }

    fn list(&self, prefix: &str, azure: bool) -> String {
        let objects = self.objects.iter().filter(|(key, _)| key.starts_with(prefix));
        let of_azure = |(key, object): (&String, &Vec<u8>)| {
            format!(
                "<Blob><Name>{key}</Name><Properties><Last-Modified>Tue, 05 Nov 2024 15:01:15 GMT</Last-Modified>\
                 <Content-Length>{}</Content-Length><Content-Type>x</Content-Type></Properties></Blob>",
                object.len()
            )
        };
        let of_google = |(key, object): (&String, &Vec<u8>)| {
            format!(
                "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>2024-11-05T15:01:15Z</LastModified></Contents>",
                object.len()
            )
        };
        if azure {
            format!(
                "<EnumerationResults><Blobs>{}</Blobs></EnumerationResults>",
                objects.map(of_azure).collect::<String>()
            )
        } else {
            format!(
                "<ListBucketResult>{}</ListBucketResult>",
                objects.map(of_google).collect::<String>()
            )
        }
    }
}
