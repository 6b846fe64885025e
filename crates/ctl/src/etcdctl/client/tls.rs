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

fn open(path: &str) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => format!("open {path}: no such file or directory"),
        io::ErrorKind::PermissionDenied => format!("open {path}: permission denied"),
        _ => format!("open {path}: {error}"),
    })
}

fn certificates(path: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let pem = open(path)?;
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    match read {
        Ok(list) if !list.is_empty() => Ok(list),
        Ok(_) => Err(format!("{path}: no PEM certificates found")),
        Err(error) => Err(format!("{path}: {error}")),
    }
}

fn roots(path: &str) -> Result<Roots, String> {
    let mut roots = Roots::default();
    for certificate in certificates(path)? {
        roots.add(certificate).map_err(|error| format!("{path}: {error}"))?;
    }
    Ok(roots)
}

/// Loads the system's CA bundle and ignores certificates that cannot be parsed.
fn system_roots() -> Result<Roots, String> {
    let mut roots = Roots::default();
    if let Some(pem) = tls::system_bundle().and_then(|path| std::fs::read(path).ok()) {
        for certificate in CertificateDer::pem_slice_iter(&pem).flatten() {
            roots.add(certificate).ok();
        }
    }
    if roots.is_empty() {
        Err("the system's CA bundle was not found; specify one with --cacert".into())
    } else {
        Ok(roots)
    }
}

/// Creates the TLS configuration. Without a CA file, the system's CA bundle is used.
///
/// # Errors
/// If a file is missing or invalid; the message contains its name.
pub(super) fn config(options: &TlsOptions) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_provider(Arc::new(tls::provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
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
            let cert = &options.cert;
            return Err(format!(
                "KeyFile and CertFile must both be present[key: {key}, cert: {cert}]"
            ));
        }
        (cert, key) => {
            let chain = certificates(cert)?;
            let private = PrivateKeyDer::from_pem_slice(&open(key)?).map_err(|error| format!("{key}: {error}"))?;
            let identity = tls::identity(chain, private);
            builder.with_client_cert_resolver(
                identity.map_err(|error| format!("{cert} cannot be used with {key}: {error}"))?,
            )
        }
    })
}
