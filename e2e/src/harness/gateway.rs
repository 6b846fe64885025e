//! Clients for plain HTTP and the JSON gateway.

use super::access::Access;
use anyhow::{Context, ensure};
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, ToSocketAddrs};

/// Sends a request with HTTP/1.0 on a new connection. Returns the body of a successful response.
pub async fn fetch(address: impl ToSocketAddrs, method: &str, path: &str, form: &str) -> anyhow::Result<String> {
    let mut stream = tokio::time::timeout(Duration::from_secs(10), TcpStream::connect(address)).await??;
    let request = format!(
        "{method} {path} HTTP/1.0\r\nHost: {}\r\nContent-Type: application/x-www-form-urlencoded\r\n\
         Content-Length: {}\r\n\r\n{form}",
        stream.peer_addr()?,
        form.len()
    );
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    tokio::time::timeout(Duration::from_secs(60), stream.read_to_string(&mut response)).await??;
    let status = response.split(' ').nth(1).unwrap_or_default();
    ensure!(status.starts_with('2'), "{method} {path}: {response}");
    Ok(response.split_once("\r\n\r\n").context("no body")?.1.to_owned())
}

/// Uses HTTP/1.1, with a connection for each call in progress.
#[derive(Clone)]
pub struct JsonClient {
    http: legacy::Client<HttpConnector, Full<Bytes>>,
    endpoint: String,
}

impl JsonClient {
    pub fn new(access: &Access) -> JsonClient {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        JsonClient {
            http: legacy::Client::builder(TokioExecutor::new()).build(connector),
            endpoint: access.endpoints[0].clone(),
        }
    }

    /// Returns the body of a successful response.
    pub async fn open(&self, path: &str, body: String) -> anyhow::Result<Incoming> {
        let request = http::Request::post(format!("{}/v3/{path}", self.endpoint)).body(body.into())?;
        let response = self.http.request(request).await.with_context(|| path.to_owned())?;
        let (status, mut body) = (response.status(), response.into_body());
        ensure!(
            status.is_success(),
            "{path}: {:?}",
            (&mut body).collect().await?.to_bytes()
        );
        Ok(body)
    }

    pub async fn call(&self, path: &str, body: String) -> anyhow::Result<()> {
        let mut body = self.open(path, body).await?;
        while body.frame().await.transpose()?.is_some() {}
        Ok(())
    }
}
