//! TLS for clients and peers.
//!
//! Invariants:
//! - Each handshake uses the certificate, key and certificate authorities that are in the files at that moment (see
//!   [`Reloading`]). If a changed pair cannot be used, for example because only one file has been replaced yet, that is
//!   logged once and the previous pair stays in use.
//! - A changed CA bundle leads to a new server configuration, and with it to an empty session cache: a client of a
//!   removed CA cannot resume an old session.
//! - Keys are never logged.

mod cipher;
mod client_check;
mod key_exchange;
mod pem;
mod rejection;
mod reload;
mod reverse_lookup;
mod revocation;
mod self_signed;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ::tls::{AllowedNames, AnyCertificate, SingleCertAndKey, Verifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ServerConfig};

use self::key_exchange::ServerConfigs;
pub use self::rejection::Rejection;
use self::reload::Reloading;
pub use self::revocation::Admitted;
use self::revocation::RevocationList;
use crate::config::{Config, TlsFiles, Url};

pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("{path}: {reason}")]
    File { path: String, reason: String },
    #[error("{0}")]
    Setting(String),
}

impl Error {
    fn file(path: &str, reason: impl fmt::Display) -> Error {
        Error::File {
            path: path.to_owned(),
            reason: reason.to_string(),
        }
    }
}

/// The connections that a TLS configuration is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Endpoint {
    /// HTTP/2 and HTTP/1.1.
    Client,
    /// HTTP/1.1 only. The certificate of a peer must match its address.
    Peer,
}

/// TLS versions and cipher suites.
#[derive(Debug, Clone)]
struct Protocol {
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static rustls::SupportedProtocolVersion>,
}

impl Protocol {
    fn new(config: &Config) -> Result<Protocol, Error> {
        Ok(Protocol {
            provider: Arc::new(cipher::provider(&config.cipher_suites)?),
            versions: cipher::versions(&config.tls_min_version, &config.tls_max_version),
        })
    }
}

pub struct Tls {
    files: TlsFiles,
    endpoint: Endpoint,
    protocol: Protocol,
    server: Reloading<ServerConfigs>,
    client: Reloading<ClientConfig>,
    revocations: Option<Arc<RevocationList>>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Tls({:?}, cert = {}, trusted-ca = {})",
            self.endpoint, self.files.cert_file, self.files.trusted_ca_file
        )
    }
}

impl Tls {
    /// Loads the certificates of an endpoint, or returns `None` if it has none. With `--auto-tls` (`--peer-auto-tls`) a
    /// self-signed certificate is generated in the data directory, for the hosts that the member listens on.
    pub fn new(config: &Config, endpoint: Endpoint) -> Result<Option<Arc<Tls>>, Error> {
        let (mut files, name, urls): (TlsFiles, _, Vec<&Url>) = match endpoint {
            Endpoint::Client => {
                let urls = config.listen_client_urls.iter().chain(&config.listen_client_http_urls);
                (config.client_tls.clone(), "client", urls.collect())
            }
            Endpoint::Peer => (
                config.peer_tls.clone(),
                "peer",
                config.listen_peer_urls.iter().collect(),
            ),
        };

        if files.auto && files.is_empty() {
            let dir = config.data_dir.join("fixtures").join(name);
            let hosts: Vec<&str> = urls
                .iter()
                .map(|url| url.host())
                .filter(|host| !host.is_empty())
                .collect();
            self_signed::load_or_generate(&dir, &hosts, config.self_signed_cert_validity, &mut files)?;
        }

        // `is_empty` means that there is no server certificate. A CA alone is still used to connect to other members.
        if files.is_empty() && files.trusted_ca_file.is_empty() {
            // An invalid cipher suite is an error even where it has no effect, as in etcd.
            cipher::provider(&config.cipher_suites)?;
            return Ok(None);
        }

        let tls = Tls {
            revocations: (!files.crl_file.is_empty()).then(|| RevocationList::new(&files.crl_file)),
            files,
            endpoint,
            protocol: Protocol::new(config)?,
            server: Reloading::default(),
            client: Reloading::default(),
        };
        // Load the files now, so that unusable ones fail the start instead of the first handshake.
        if tls.can_serve() {
            tls.server_configs()?;
        }
        tls.client_config()?;
        Ok(Some(Arc::new(tls)))
    }

    pub fn endpoint(&self) -> Endpoint {
        self.endpoint
    }

    /// Whether there is a server certificate; without one, TLS is only used to connect to other members.
    pub fn can_serve(&self) -> bool {
        !self.files.is_empty()
    }

    pub(crate) fn server_configs(&self) -> Result<Arc<ServerConfigs>, Error> {
        let files = &self.files;
        let read = [&files.cert_file, &files.key_file, &files.trusted_ca_file];
        let build = || ServerConfigs::new(&self.protocol.provider, |provider| self.build_server_config(provider));
        self.server.get(&read, build)
    }

    pub fn client_config(&self) -> Result<Arc<ClientConfig>, Error> {
        let files = &self.files;
        let read = [
            &files.cert_file,
            &files.key_file,
            &files.client_cert_file,
            &files.client_key_file,
            &files.trusted_ca_file,
        ];
        self.client.get(&read, || self.build_client_config())
    }

    fn build_server_config(&self, provider: CryptoProvider) -> Result<ServerConfig, Error> {
        let files = &self.files;
        let builder = ServerConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&self.protocol.versions)
            .map_err(incompatible_protocol)?;
        // As in etcd, a configured CA alone makes client certificates mandatory.
        let builder = if files.client_cert_auth || !files.trusted_ca_file.is_empty() {
            builder.with_client_cert_verifier(Arc::new(self.verifier()?))
        } else {
            builder.with_no_client_auth()
        };
        let mut config = builder.with_cert_resolver(identity(&files.cert_file, &files.key_file)?);
        config.alpn_protocols = match self.endpoint {
            Endpoint::Client => vec![b"h2".to_vec(), b"http/1.1".to_vec()],
            Endpoint::Peer => vec![b"http/1.1".to_vec()],
        };
        Ok(config)
    }

    fn build_client_config(&self) -> Result<ClientConfig, Error> {
        let files = &self.files;
        let builder = ClientConfig::builder_with_provider(self.protocol.provider.clone())
            .with_protocol_versions(&self.protocol.versions)
            .map_err(incompatible_protocol)?
            .dangerous();
        let builder = if files.self_signed {
            // Those of other members have no common CA, so TLS only protects against eavesdropping.
            builder.with_custom_certificate_verifier(Arc::new(AnyCertificate))
        } else {
            builder.with_custom_certificate_verifier(Arc::new(self.verifier()?))
        };
        let (cert, key) = match files.client_cert_file.as_str() {
            "" => (&files.cert_file, &files.key_file),
            _ => (&files.client_cert_file, &files.client_key_file),
        };
        let mut config = if cert.is_empty() {
            builder.with_no_client_auth()
        } else {
            builder.with_client_cert_resolver(identity(cert, key)?)
        };
        if self.endpoint == Endpoint::Peer {
            config.alpn_protocols = vec![b"http/1.1".to_vec()];
        }
        Ok(config)
    }

    /// As in etcd, the allowed names apply to both sides of a connection.
    fn verifier(&self) -> Result<Verifier, Error> {
        let names = AllowedNames {
            common_names: self.files.allowed_cns.clone(),
            host_names: self.files.allowed_hostnames.clone(),
        };
        Ok(Verifier::new(pem::roots(&self.files.trusted_ca_file)?, names))
    }

    /// Checks what the handshake does not: revocation and, for peers, the address. Returns `None` if the certificate
    /// cannot be revoked later.
    pub async fn check_client(
        &self,
        chain: &[CertificateDer<'_>],
        from: Option<SocketAddr>,
    ) -> Result<Option<Admitted>, Rejection> {
        let Some(leaf) = chain.first() else {
            return Ok(None);
        };
        let admitted = self.revocations.as_ref().map(|list| list.admit(chain)).transpose()?;
        if let (Endpoint::Peer, Some(from)) = (self.endpoint, from)
            && !self.files.skip_client_san_verification
        {
            client_check::check_address(leaf, from.ip()).await?;
        }
        Ok(admitted)
    }
}

/// Loads the certificate chain that this member presents, and its key.
fn identity(cert: &str, key: &str) -> Result<Arc<SingleCertAndKey>, Error> {
    let chain = pem::certificates(cert)?;
    if let Some(reason) = chain.first().and_then(pem::unsupported_key) {
        return Err(Error::file(cert, reason));
    }
    let unusable = |error| Error::file(cert, format!("cannot be used with the key {key}: {error}"));
    ::tls::identity(chain, pem::key(key)?).map_err(unusable)
}

fn incompatible_protocol(error: rustls::Error) -> Error {
    Error::Setting(format!("TLS versions and cipher suites are incompatible: {error}"))
}

#[cfg(test)]
mod tests;
