//! The certificate and key that a server or client presents.

use std::sync::Arc;

use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
pub use rustls::sign::SingleCertAndKey;
use rustls::{Error, InconsistentKeys};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::provider;

/// Combines a certificate chain with its key. Unlike in rustls, the certificate may have version 1.
///
/// # Errors
/// If the key is not supported or does not belong to the certificate.
pub fn identity(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<SingleCertAndKey>, Error> {
    let key = provider().key_provider.load_private_key(key)?;
    let leaf = chain.first().ok_or(Error::NoCertificatesPresented)?;
    let (_, parsed) = X509Certificate::from_der(leaf).map_err(|error| Error::General(error.to_string()))?;
    if key
        .public_key()
        .is_some_and(|key| key.as_ref() != parsed.public_key().raw)
    {
        return Err(InconsistentKeys::KeyMismatch.into());
    }
    Ok(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))))
}
