//! TLS handshakes with members that show which CAs they trust and which certificate they present.
//!
//! Invariant: a handshake succeeds only if the member answers a request after it. With TLS 1.3 the server verifies the
//! client's certificate after the client has finished, and may still reject it.

use super::api::Dialer;
use super::tls;
use crate::certificates::Identity;
use crate::system::clock;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub struct Presented {
    certificate: CertificateDer<'static>,
}

impl Presented {
    /// Whether it was issued by the CA with this PEM certificate.
    pub fn issued_by(&self, ca: &str) -> bool {
        let Some(Ok(pem)) = x509_parser::pem::Pem::iter_from_buffer(ca.as_bytes()).next() else {
            return false;
        };
        let (Ok(ca), Ok((_, leaf))) = (pem.parse_x509(), x509_parser::parse_x509_certificate(&self.certificate)) else {
            return false;
        };
        leaf.issuer() == ca.subject()
    }
}

/// Fixed time for certificate validation.
#[derive(Debug)]
struct FixedTime(SystemTime);

impl rustls::time_provider::TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(self.0.duration_since(UNIX_EPOCH).ok()?))
    }
}

/// Connects to the member at `address` with `identity`.
pub async fn handshake(
    dialer: &dyn Dialer,
    now: SystemTime,
    address: &str,
    port: i32,
    name: &str,
    ca_bundle: &str,
    identity: &Identity,
) -> Result<Presented, Error> {
    let shaken = async {
        let builder = rustls::ClientConfig::builder_with_details(Arc::new(::tls::provider()), Arc::new(FixedTime(now)))
            .with_safe_default_protocol_versions()?;
        let config = tls::with_identity(tls::with_cas(builder, ca_bundle)?, Some(identity))?;
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));

        let tcp = dialer.open(address, port).await?;
        let mut stream = connector
            .connect(ServerName::try_from(name.to_owned())?, tcp)
            .await
            .map_err(|error| format!("the TLS handshake failed: {error}"))?;

        // With TLS 1.3, only a response proves that the member has accepted the client's certificate.
        stream
            .write_all(format!("GET /version HTTP/1.1\r\nHost: {name}\r\nConnection: close\r\n\r\n").as_bytes())
            .await?;
        let mut first = [0_u8; 16];
        if stream.read(&mut first).await? == 0 {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "it closed the connection without a response").into());
        }

        let presented = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let certificate = presented
            .ok_or("it did not present a certificate")?
            .clone()
            .into_owned();
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>(Presented { certificate })
    };

    let address = format!("{address}:{port}");
    match clock::timeout(TIMEOUT, shaken).await {
        Ok(result) => result.map_err(|source| Error::Failed { address, source }),
        Err(_) => Err(Error::TimedOut { address }),
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{address}: {source}")]
    Failed {
        address: String,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("{address} did not respond within {TIMEOUT:?}")]
    TimedOut { address: String },
}

impl Error {
    /// Whether the member closed the connection without a TLS alert.
    pub fn is_closed(&self) -> bool {
        let Error::Failed { source, .. } = self else {
            return false;
        };
        let kind = source.downcast_ref().map(io::Error::kind);
        matches!(
            kind,
            Some(ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe)
        )
    }
}
