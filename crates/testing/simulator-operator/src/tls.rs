//! The TLS certificates that a member's pod mounts: trust between members and clients, and real handshakes.

use crate::api::object::secret_data;
use quorate::etcd_client::Access;
use quorate::etcd_client::api::Stream;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// What a member presents and trusts on one port.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PortTls {
    certificate: String,
    key: String,
    ca_bundle: String,
    issuer: String,
    trusted_subjects: BTreeSet<String>,
    expires: SystemTime,
    /// Serial numbers.
    revoked: BTreeSet<Vec<u8>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateSet {
    client: Option<PortTls>,
    peer: Option<PortTls>,
}

struct CertificateInfo {
    issuer: String,
    subject: String,
    serial: Vec<u8>,
    expires: SystemTime,
}

fn parse_certificates(pem: &str) -> Vec<CertificateInfo> {
    x509_parser::pem::Pem::iter_from_buffer(pem.as_bytes())
        .flatten()
        .filter_map(|pem| {
            let certificate = pem.parse_x509().ok()?;
            let not_after = u64::try_from(certificate.validity().not_after.timestamp()).ok()?;
            Some(CertificateInfo {
                issuer: certificate.issuer().to_string(),
                subject: certificate.subject().to_string(),
                serial: certificate.raw_serial().to_vec(),
                expires: UNIX_EPOCH + Duration::from_secs(not_after),
            })
        })
        .collect()
}

/// Whether a certificate of a Secret has used up a third of its lifetime, after which it may be renewed.
pub fn renewal_due(secret: &serde_json::Value, now: SystemTime) -> bool {
    let now = now.duration_since(UNIX_EPOCH).map_or(0, |age| age.as_secs());
    let is_due = |pem: x509_parser::pem::Pem| {
        pem.parse_x509().is_ok_and(|certificate| {
            let validity = certificate.validity();
            let (start, end) = (validity.not_before.timestamp(), validity.not_after.timestamp());
            i64::try_from(now).is_ok_and(|now| now >= start + (end - start) / 3)
        })
    };
    let files = secret_data(secret).unwrap_or_default().into_values();
    files.into_iter().any(|text| {
        let mut pems = x509_parser::pem::Pem::iter_from_buffer(text.as_bytes()).flatten();
        pems.any(is_due)
    })
}

fn subjects(ca_bundle: &str) -> BTreeSet<String> {
    let certificates = parse_certificates(ca_bundle).into_iter();
    certificates.map(|certificate| certificate.subject).collect()
}

impl PortTls {
    fn read(files: &BTreeMap<String, String>, leaf: &str, ca_bundle: &str) -> Option<PortTls> {
        let certificate = files.get(&format!("{leaf}.crt"))?.clone();
        let info = parse_certificates(&certificate).into_iter().next()?;
        let ca_bundle = files.get(ca_bundle)?.clone();
        Some(PortTls {
            key: files.get(&format!("{leaf}.key"))?.clone(),
            trusted_subjects: subjects(&ca_bundle),
            ca_bundle,
            certificate,
            issuer: info.issuer,
            expires: info.expires,
            revoked: BTreeSet::new(),
        })
    }
}

impl CertificateSet {
    /// Reads the files of a member's Secret.
    pub fn read(files: &BTreeMap<String, String>) -> CertificateSet {
        CertificateSet {
            client: PortTls::read(files, "server", "client-ca.crt"),
            peer: PortTls::read(files, "peer", "peer-ca.crt"),
        }
    }

    /// Loads the file of `--client-crl-file`, which must be DER.
    pub fn with_revocations(mut self, list: &[u8]) -> Option<CertificateSet> {
        let (_, list) = x509_parser::parse_x509_crl(list).ok()?;
        let serials = list.iter_revoked_certificates().map(|one| one.raw_serial().to_vec());
        self.client.as_mut()?.revoked = serials.collect();
        Some(self)
    }

    pub fn has_expired(&self, now: SystemTime) -> bool {
        self.client.as_ref().is_some_and(|port| port.expires <= now)
    }

    pub fn accepts_peer(&self, other: &CertificateSet) -> bool {
        match (&self.peer, &other.peer) {
            (Some(own), Some(other)) => own.trusted_subjects.contains(&other.issuer),
            (None, None) => true,
            _ => false,
        }
    }

    /// Whether the member and a client accept each other.
    pub fn accepts_client(&self, access: Option<&Access>, now: SystemTime) -> bool {
        match (&self.client, access) {
            (None, None) => true,
            (Some(own), Some(access)) => {
                let client = parse_certificates(&access.identity.certificate).into_iter().next();
                let accepted = client
                    .filter(|client| !own.revoked.contains(&client.serial))
                    .is_some_and(|client| own.trusted_subjects.contains(&client.issuer) && client.expires > now);
                accepted && own.expires > now && subjects(&access.ca_bundle).contains(&own.issuer)
            }
            _ => false,
        }
    }

    /// Returns the client's end of a connection to the peer or the client port, which completes one real handshake.
    pub fn connect(&self, peer_port: bool, now: SystemTime) -> Option<Box<dyn Stream>> {
        let port = if peer_port {
            self.peer.as_ref()
        } else {
            self.client.as_ref()
        }?;
        let (client, server) = tokio::io::duplex(1 << 16);
        let acceptor = acceptor(port, now).ok()?;
        let revoked = port.revoked.clone();
        let is_revoked = move |certificate: &CertificateDer<'_>| {
            let parsed = x509_parser::parse_x509_certificate(certificate);
            parsed.is_ok_and(|(_, parsed)| revoked.contains(parsed.raw_serial()))
        };
        tokio::spawn(async move {
            if let Ok(mut stream) = acceptor.accept(server).await
                && !stream
                    .get_ref()
                    .1
                    .peer_certificates()
                    .into_iter()
                    .flatten()
                    .any(is_revoked)
            {
                let mut request = [0_u8; 512];
                let _ = stream.read(&mut request).await;
                let _ = stream
                    .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
                    .await;
                let _ = stream.shutdown().await;
            }
        });
        Some(Box::new(client))
    }
}

#[derive(Debug)]
struct FixedTime(SystemTime);

impl rustls::time_provider::TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(self.0.duration_since(UNIX_EPOCH).ok()?))
    }
}

fn acceptor(
    port: &PortTls,
    now: SystemTime,
) -> Result<tokio_rustls::TlsAcceptor, Box<dyn std::error::Error + Send + Sync>> {
    #[expect(deprecated, reason = "ring is our only cryptography provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut roots = rustls::RootCertStore::empty();
    for ca in CertificateDer::pem_slice_iter(port.ca_bundle.as_bytes()) {
        roots.add(ca?)?;
    }
    let verifier =
        rustls::server::WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build()?;
    let chain: Vec<CertificateDer<'static>> =
        CertificateDer::pem_slice_iter(port.certificate.as_bytes()).collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(port.key.as_bytes())?;
    let config = rustls::ServerConfig::builder_with_details(provider, Arc::new(FixedTime(now)))
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    Ok(tokio_rustls::TlsAcceptor::from(Arc::new(config)))
}
