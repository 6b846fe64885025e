//! TLS configuration of the client.

use std::io;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tls::{AllowedNames, AnyCertificate, Roots, Verifier};

/// The TLS flags.
#[derive(Debug, Clone, Default)]
pub(crate) struct TlsOptions {
    pub cert: String,
    pub key: String,
    pub cacert: String,
    pub skip_verify: bool,
}

/// Why the TLS flags cannot be used. It has etcdctl's wording, where that names the file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsError {
    #[error("open {}: {}", .0, crate::gotext::open_failure(.1))]
    Open(String, io::Error),
    #[error("{0}: no PEM certificates found")]
    NoCertificates(String),
    #[error("{path}: {reason}")]
    Content { path: String, reason: String },
    #[error("the system's CA bundle was not found; specify one with --cacert")]
    NoSystemRoots,
    #[error("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")]
    HalfOfPair { cert: String, key: String },
    #[error("{cert} cannot be used with {key}: {reason}")]
    Pair { cert: String, key: String, reason: String },
    #[error(transparent)]
    Protocol(#[from] rustls::Error),
}

fn invalid_content(path: &str, error: impl ToString) -> TlsError {
    TlsError::Content {
        path: path.to_owned(),
        reason: error.to_string(),
    }
}

fn open(path: &str) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|error| TlsError::Open(path.to_owned(), error))
}

fn certificates(path: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem = open(path)?;
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    match read {
        Ok(list) if !list.is_empty() => Ok(list),
        Ok(_) => Err(TlsError::NoCertificates(path.to_owned())),
        Err(error) => Err(invalid_content(path, error)),
    }
}

fn roots(path: &str) -> Result<Roots, TlsError> {
    let mut roots = Roots::default();
    for certificate in certificates(path)? {
        roots.add(certificate).map_err(|error| invalid_content(path, error))?;
    }
    Ok(roots)
}

/// Loads the system's CA bundle and ignores certificates that cannot be parsed.
fn system_roots() -> Result<Roots, TlsError> {
    let mut roots = Roots::default();
    if let Some(pem) = tls::system_bundle().and_then(|path| std::fs::read(path).ok()) {
        for certificate in CertificateDer::pem_slice_iter(&pem).flatten() {
            roots.add(certificate).ok();
        }
    }
    if roots.is_empty() {
        Err(TlsError::NoSystemRoots)
    } else {
        Ok(roots)
    }
}

/// Creates the TLS configuration. Without a CA file, the system's CA bundle is used.
pub(super) fn config(options: &TlsOptions) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(Arc::new(tls::provider()))
        .with_safe_default_protocol_versions()?
        .dangerous();

    let builder = if options.skip_verify {
        builder.with_custom_certificate_verifier(Arc::new(AnyCertificate))
    } else {
        let roots = match options.cacert.as_str() {
            "" => system_roots()?,
            file => roots(file)?,
        };
        builder.with_custom_certificate_verifier(Arc::new(Verifier::new(roots, AllowedNames::default())))
    };

    Ok(match (options.cert.as_str(), options.key.as_str()) {
        ("", "") => builder.with_no_client_auth(),
        ("", key) | (_, key @ "") => {
            let (cert, key) = (options.cert.clone(), key.to_owned());
            return Err(TlsError::HalfOfPair { cert, key });
        }
        (cert, key) => {
            let chain = certificates(cert)?;
            let private = PrivateKeyDer::from_pem_slice(&open(key)?).map_err(|error| invalid_content(key, error))?;
            let identity = tls::identity(chain, private);
            builder.with_client_cert_resolver(identity.map_err(|error| TlsError::Pair {
                cert: cert.to_owned(),
                key: key.to_owned(),
                reason: error.to_string(),
            })?)
        }
    })
}
