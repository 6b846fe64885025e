//! HTTP requests to the client port of an external member.

use crate::etcd_client::api::{Dialer, Stream};
use crate::etcd_client::{Access, tls};
use crate::system::{clock, http_client};
use bytes::Bytes;
use rustls::pki_types::ServerName;
use std::sync::Arc;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The body of the response, whatever its status; `None` if there is none in time.
pub async fn get(dialer: &dyn Dialer, url: &str, access: Option<&Access>, path: &str) -> Option<Bytes> {
    clock::timeout(TIMEOUT, send(dialer, url, access, path)).await.ok()?
}

async fn send(dialer: &dyn Dialer, url: &str, access: Option<&Access>, path: &str) -> Option<Bytes> {
    let uri: http::Uri = url.parse().ok()?;
    let host = uri.host()?;
    let is_tls = uri.scheme_str() == Some("https");
    let port = uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
    let mut stream: Box<dyn Stream> = dialer.open(host, i32::from(port)).await.ok()?;
    if is_tls {
        let config = tls::client_config(&access?.ca_bundle, Some(&access?.identity)).ok()?;
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).ok()?;
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        stream = Box::new(connector.connect(name, stream).await.ok()?);
    }
    let request = http::Request::get(path).header("host", format!("{host}:{port}"));
    let response = http_client::send(stream, request.body(Bytes::new()).ok()?, RESPONSE_BYTES_MAX)
        .await
        .ok()?;
    Some(response.into_body())
}
