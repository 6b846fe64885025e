//! The status page: one read-only web page for all clusters, served by `quorate local up` and by the operator.
//!
//! ```text
//! collector   gathers the data, with limits on the load that this causes
//! view        what the page shows of a cluster: is it healthy, what happens next, what has to be done
//! history     database sizes over time
//! timeline    windows, gaps and mass deletions of a continuous backup
//! page.html, page.css, page.js, icon.svg
//! ```
//! Invariants:
//! 1. It changes nothing, and listens on loopback only.
//!    On Kubernetes, `kubectl port-forward` reaches it, with the permissions of its user.
//! 2. It answers only requests for a loopback name.
//!    Otherwise a website could read it by pointing its own name to this address.
//! 3. The browser loads nothing from elsewhere,
//!    and runs only the script of this page: the Content-Security-Policy forbids the rest.

mod collector;
mod history;
mod load;
mod timeline;
mod view;

use crate::cli::backend::{Backend, Kubernetes, Local};
use crate::cli::describe;
use crate::operator::controller;
use crate::operator::runtime::local::{lock, ports, up};
use crate::system::files;
use crate::system::http_server::{self, TextResponse, text};
use crate::system::stdout::print_line;
use anyhow::Context;
use collector::Collector;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HOST, HeaderMap, HeaderName, HeaderValue};
use http::uri::Authority;
use http::{Method, Request, StatusCode};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const SVG: &str = "image/svg+xml";
const JSON: &str = "application/json";

const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-resource-policy", "same-origin"),
];

/// Ends the page when it is dropped.
#[derive(Debug)]
pub struct RunningPage(JoinHandle<()>);

impl Drop for RunningPage {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn listen(port: u16) -> anyhow::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .with_context(|| format!("--status-page-port: cannot listen on 127.0.0.1:{port}"))
}

/// Serves the page for the clusters of an operator.
pub async fn start_for_operator(options: &controller::Options, port: u16) -> anyhow::Result<RunningPage> {
    let config = crate::system::kube_client::infer().await?;
    let mut namespaces = options.namespace.clone();
    // An empty environment variable is parsed as one empty name.
    namespaces.retain(|namespace| !namespace.is_empty());
    let backend = Arc::new(Kubernetes::from_inside(
        controller::read_only_client(config)?,
        namespaces,
    ));
    let listener = listen(port).await?;
    tracing::info!(port, "serving the status page on loopback");
    Ok(RunningPage(tokio::spawn(serve(listener, backend))))
}

/// Serves the page for a data directory, and prints its URL once `up` manages the directory.
/// Without a port, one is chosen.
pub async fn start_for_directory(options: &up::Options, port: Option<u16>) -> anyhow::Result<Option<RunningPage>> {
    files::make_directory(&options.directory)?;
    let directory = std::fs::canonicalize(&options.directory)?;
    let listener = match port {
        Some(port) => listen(port).await?,
        None => {
            let Some(listener) = ports::listen(&directory) else {
                tracing::warn!("no status page: there is no free port on 127.0.0.1");
                return Ok(None);
            };
            listener.set_nonblocking(true)?;
            TcpListener::from_std(listener)?
        }
    };
    let url = format!("http://{}/", listener.local_addr()?);
    let backend = Arc::new(Local::for_operator(options));
    Ok(Some(RunningPage(tokio::spawn(async move {
        let own = i32::try_from(std::process::id()).ok();
        while lock::holder(&directory) != own {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        print_line(format_args!("status page: {url}"));
        serve(listener, backend).await;
    }))))
}

/// Serves the page until it is cancelled.
async fn serve(listener: TcpListener, backend: Arc<dyn Backend>) {
    let collector = Arc::new(Collector::new(backend));
    let respond = {
        let collector = Arc::clone(&collector);
        move |request| respond(Arc::clone(&collector), request)
    };
    tokio::join!(
        http_server::serve(listener, "status page", respond),
        collector.record_sizes()
    );
}

async fn respond<B>(collector: Arc<Collector>, request: Request<B>) -> TextResponse {
    let mut response = if !is_for_loopback(request.headers()) {
        let problem =
            "open this page as http://localhost:PORT/: other names are refused, so that no website can read it\n";
        text(StatusCode::MISDIRECTED_REQUEST, problem)
    } else if !matches!(*request.method(), Method::GET | Method::HEAD) {
        text(StatusCode::METHOD_NOT_ALLOWED, "this page is read-only: use GET\n")
    } else {
        let mut query = form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes());
        let filter = query
            .find(|(name, _)| name == "filter")
            .map(|(_, text)| text.into_owned())
            .unwrap_or_default();
        match request.uri().path() {
            "/" => file(HTML, include_str!("status_page/page.html")),
            "/page.css" => file(CSS, include_str!("status_page/page.css")),
            "/page.js" => file(SCRIPT, include_str!("status_page/page.js")),
            "/icon.svg" => file(SVG, include_str!("status_page/icon.svg")),
            "/status.json" => match collector.data(&filter).await {
                Ok(data) => file(JSON, data),
                Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", describe::error(error))),
            },
            _ => text(StatusCode::NOT_FOUND, "not found: the page is at /\n"),
        }
    };

    let headers = response.headers_mut();
    for (name, value) in SECURITY_HEADERS {
        headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    // A new release must not meet the script of the previous one.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

fn file(kind: &'static str, content: impl Into<bytes::Bytes>) -> TextResponse {
    let mut response = text(StatusCode::OK, content);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

fn is_for_loopback(headers: &HeaderMap) -> bool {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    let Some(authority) = host.and_then(|host| host.parse::<Authority>().ok()) else {
        return false;
    };
    let name = authority.host().trim_matches(['[', ']']).to_ascii_lowercase();
    name == "localhost" || name.ends_with(".localhost") || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_names_are_served() {
        let is_served = |host: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(HOST, host.parse().unwrap());
            is_for_loopback(&headers)
        };
        for host in [
            "localhost:8082",
            "LOCALHOST",
            "127.0.0.1:1",
            "[::1]:8082",
            "db.localhost:80",
        ] {
            assert!(is_served(host), "{host}");
        }
        for host in ["example.org:8082", "localhost.example.org", "10.0.0.1", "", "a b"] {
            assert!(!is_served(host), "{host}");
        }
        assert!(!is_for_loopback(&HeaderMap::new()));
    }
}
