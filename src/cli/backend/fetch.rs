//! One HTTP GET, with or without a client certificate.
//!
//! Invariant: time and size of a response are limited.

use crate::certificates::Identity;
use crate::etcd_client::tls::client_config;
use crate::system::http_client;
use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use hyper::Request;
use rustls::pki_types::{CertificateDer, ServerName};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

const TIMEOUT: Duration = Duration::from_secs(10);
const BODY_BYTES_MAX: usize = 16 << 20;

#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    pub body: Vec<u8>,
    /// The server certificate; `None` without TLS.
    pub presented: Option<CertificateDer<'static>>,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct RequestTls<'a> {
    /// PEM bundle of trusted authorities.
    pub ca_bundle: Option<&'a str>,
    /// The client certificate, if one is presented.
    pub identity: Option<&'a Identity>,
    /// Expected name in the server certificate, if it is not the host of the URL.
    pub name: Option<&'a str>,
}

/// `url` has scheme, host and port only.
pub async fn get(url: &str, path: &str, tls: RequestTls<'_>) -> anyhow::Result<HttpResponse> {
    tokio::time::timeout(TIMEOUT, request(url, path, tls))
        .await
        .map_err(|_| anyhow!("{url}{path} timed out after {TIMEOUT:?}"))?
        .with_context(|| format!("requesting {url}{path}"))
}

async fn request(url: &str, path: &str, tls: RequestTls<'_>) -> anyhow::Result<HttpResponse> {
    let uri: http::Uri = url.parse().context("not a URL")?;
    let (Some(scheme), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
        bail!("use http://HOST:PORT or https://HOST:PORT");
    };
    let host = authority.host().trim_matches(['[', ']']);
    let port = authority.port_u16().unwrap_or(2379);
    let tcp = TcpStream::connect((host, port)).await?;
    let request = Request::get(path)
        .header("host", authority.as_str())
        .body(Bytes::new())?;
    match scheme {
        "http" => exchange(tcp, request, None).await,
        "https" => {
            let connector = tokio_rustls::TlsConnector::from(Arc::new(config(tls)?));
            let name = ServerName::try_from(tls.name.unwrap_or(host).to_owned())?;
            let stream = connector.connect(name, tcp).await?;
            let presented = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
            let presented = presented.map(|certificate| certificate.clone().into_owned());
            exchange(stream, request, presented).await
        }
        other => bail!("{other}:// is neither http:// nor https://"),
    }
}

fn config(tls: RequestTls<'_>) -> anyhow::Result<rustls::ClientConfig> {
    let Some(ca_bundle) = tls.ca_bundle.filter(|ca_bundle| !ca_bundle.is_empty()) else {
        bail!("https endpoints need a CA bundle: set --cacert");
    };
    client_config(ca_bundle, tls.identity).map_err(|error| anyhow!("{error}"))
}

async fn exchange<S>(
    stream: S,
    request: Request<Bytes>,
    presented: Option<CertificateDer<'static>>,
) -> anyhow::Result<HttpResponse>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let response = http_client::send(stream, request, BODY_BYTES_MAX).await?;
    Ok(HttpResponse {
        status: response.status().as_u16(),
        body: response.into_body().into(),
        presented,
    })
}
