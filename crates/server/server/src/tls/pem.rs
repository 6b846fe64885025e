//! Certificates and keys from PEM files.

use ::tls::Roots;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::public_key::PublicKey;

use super::Error;

/// Reads all certificates of a file, at least one.
pub(super) fn certificates(path: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let text = std::fs::read(path).map_err(|error| Error::file(path, error))?;
    let chain = CertificateDer::pem_slice_iter(&text)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| Error::file(path, format!("malformed PEM certificate: {error}")))?;
    if chain.is_empty() {
        Err(Error::file(path, "contains no PEM certificate"))
    } else {
        Ok(chain)
    }
}

/// Loads a CA bundle; an empty path is the system's bundle.
pub(super) fn roots(path: &str) -> Result<Roots, Error> {
    let mut roots = Roots::default();
    if path.is_empty() {
        if let Some(bundle) = ::tls::system_bundle() {
            // A system bundle may contain certificates that are not supported.
            for certificate in certificates(&bundle.display().to_string())? {
                roots.add(certificate).ok();
            }
        }
        return Ok(roots);
    }
    let mut unsupported = None;
    for certificate in certificates(path)? {
        if let Some(reason) = unsupported_key(&certificate) {
            tracing::warn!(file = path, "ignoring a CA certificate: it {reason}");
            unsupported = Some(reason);
            continue;
        }
        let invalid = |error| Error::file(path, format!("invalid CA certificate: {error}"));
        roots.add(certificate).map_err(invalid)?;
    }
    match unsupported {
        Some(reason) if roots.is_empty() => Err(Error::file(path, reason)),
        _ => Ok(roots),
    }
}

/// Reads a private key in PKCS #8, PKCS #1 or SEC 1 format.
pub(super) fn key(path: &str) -> Result<PrivateKeyDer<'static>, Error> {
    let text = std::fs::read(path).map_err(|error| Error::file(path, error))?;
    PrivateKeyDer::from_pem_slice(&text)
        .map_err(|error| Error::file(path, format!("contains no usable PEM private key: {error}")))
}

/// Returns why a certificate's key cannot be used, if so: ring supports fewer kinds of keys than Go.
pub(super) fn unsupported_key(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let kind = match parsed.public_key().parsed().ok()? {
        PublicKey::RSA(key) if key.key_size() < 2048 => format!("RSA with {} bits", key.key_size()),
        PublicKey::EC(point) if point.key_size() < 256 => format!("ECDSA with {} bits", point.key_size()),
        PublicKey::DSA(_) => "DSA".to_owned(),
        _ => return None,
    };
    Some(format!(
        "has an unsupported key ({kind}): use ECDSA from P-256 to P-521, Ed25519, or RSA with at least 2048 bits"
    ))
}
