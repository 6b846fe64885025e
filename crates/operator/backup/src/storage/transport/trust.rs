//! The CAs that a store's certificate is verified with.

use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::sync::{Arc, LazyLock};
use tls::{AllowedNames, Roots, Verifier};

/// They are loaded for the first TLS connection. As in Go, `SSL_CERT_FILE` and `SSL_CERT_DIR` replace them.
static SYSTEM: LazyLock<Roots> = LazyLock::new(|| {
    let (found, mut roots) = (rustls_native_certs::load_native_certs(), Roots::default());
    for error in found.errors {
        tracing::warn!(%error, "cannot load CAs of the system");
    }
    for certificate in found.certs {
        if let Err(error) = roots.add(certificate) {
            tracing::debug!(%error, "skipping a CA of the system");
        }
    }
    roots
});

pub(super) struct Trust {
    /// `None`: those of the system.
    roots: Option<Roots>,
}

impl Trust {
    pub fn new(roots: Option<Roots>) -> Trust {
        Trust { roots }
    }

    pub fn client_config(&self) -> Result<Arc<ClientConfig>, rustls::Error> {
        let roots = self.roots.clone().unwrap_or_else(|| SYSTEM.clone());
        let config = ClientConfig::builder_with_provider(Arc::new(tls::provider()))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier::new(roots, AllowedNames::default())))
            .with_no_client_auth();
        Ok(Arc::new(config))
    }
}

/// As in Go, a damaged certificate is skipped if the bundle has another one.
pub(super) fn parse(pem: &str) -> Result<Roots, String> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    let (mut roots, mut problem) = (Roots::default(), None);
    for (index, block) in pem.split(BEGIN).skip(1).enumerate() {
        let parsed = CertificateDer::from_pem_slice(format!("{BEGIN}{block}").as_bytes());
        if !parsed.is_ok_and(|certificate| roots.add(certificate).is_ok()) {
            problem = Some(format!("certificate {} of the CA bundle is damaged", index + 1));
        }
    }
    match (roots.is_empty(), problem) {
        (true, Some(problem)) => Err(format!("{problem}: copy the whole PEM file into ca.crt")),
        (true, None) => Err(format!(
            "the CA bundle has no certificate: add one that starts with {BEGIN}"
        )),
        (false, problem) => {
            problem.inspect(|problem| tracing::warn!("{problem}, and is skipped"));
            Ok(roots)
        }
    }
}

#[test]
fn damaged_certificates_are_skipped_unless_none_is_left() {
    let intact = rcgen::generate_simple_self_signed(["a".to_owned()]).unwrap().cert.pem();
    let lines: Vec<&str> = intact.lines().collect();
    for lost in 0..lines.len() {
        let damaged = [&lines[..lost], &lines[lost + 1..]].concat().join("\n");
        assert!(parse(&damaged).is_err(), "without line {lost}");
        assert!(parse(&format!("{damaged}\n{intact}")).is_ok(), "without line {lost}");
    }
    assert!(parse(&format!("\u{feff}{}", intact.replace('\n', "\r\n"))).is_ok());
    assert!(parse("").unwrap_err().contains("has no certificate"));
}
