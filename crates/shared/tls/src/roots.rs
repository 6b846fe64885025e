//! Trusted certificates, and the verification of chains to them.
//!
//! webpki builds and verifies chains. It trusts a root whatever the root's own extensions and dates say, so they are
//! checked here. It also refuses to verify two kinds of certificates that tutorials for openssl produce: those of
//! servers and clients that are CA certificates or have version 1.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, TrustAnchor, UnixTime};
use rustls::{CertificateError, DistinguishedName, Error, OtherError};
use webpki::{EndEntityCert, KeyUsage, RawPublicKeyEntity, VerifiedPath};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

use crate::certificate::{is_valid, may_issue};
use crate::provider::algorithms;
use crate::verifier::Usage;

/// CA bundles of Linux distributions; the first that exists is used.
const SYSTEM_BUNDLES: &[&str] = &[
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The path of the system's CA bundle. Like Go, `SSL_CERT_FILE` replaces it.
pub fn system_bundle() -> Option<PathBuf> {
    let configured = std::env::var_os("SSL_CERT_FILE").filter(|path| !path.is_empty());
    configured.map(PathBuf::from).or_else(|| {
        let bundle = SYSTEM_BUNDLES.iter().find(|path| Path::new(path).exists());
        bundle.map(PathBuf::from)
    })
}

/// Trusted certificates. Those of authorities make all certificates trusted that they issued.
#[derive(Debug, Clone, Default)]
pub struct Roots {
    certificates: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
}

impl Roots {
    pub fn is_empty(&self) -> bool {
        self.certificates.is_empty()
    }

    /// # Errors
    /// If the certificate cannot be parsed.
    pub fn add(&mut self, certificate: CertificateDer<'static>) -> Result<(), Error> {
        let anchor = webpki::anchor_from_trusted_cert(&certificate).map_err(certificate_error)?;
        self.anchors.push(anchor.to_owned());
        self.certificates.push(certificate);
        Ok(())
    }

    pub(crate) fn subjects(&self) -> Vec<DistinguishedName> {
        let subjects = self.anchors.iter();
        subjects
            .map(|anchor| DistinguishedName::in_sequence(anchor.subject.as_ref()))
            .collect()
    }

    /// Verifies that a certificate is trusted for `usage`, directly or through its issuers.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<(), Error> {
        let key_usage = match usage {
            Usage::Server => KeyUsage::server_auth(),
            Usage::Client => KeyUsage::client_auth(),
        };
        let check_path = |path: &VerifiedPath<'_>| self.check_issuers(path, usage, now);
        let verified = EndEntityCert::try_from(leaf).and_then(|parsed| {
            let algorithms = algorithms().all;
            let path = parsed.verify_for_usage(
                algorithms,
                &self.anchors,
                intermediates,
                now,
                key_usage,
                None,
                Some(&check_path),
            );
            path.map(drop)
        });

        // webpki is stricter than Go, and certificates that work with etcd must work here.
        match verified {
            Err(error) if !self.is_trusted_like_go(leaf, usage, now) => Err(certificate_error(error)),
            _ => Ok(()),
        }
    }

    fn check_issuers(&self, path: &VerifiedPath<'_>, usage: Usage, now: UnixTime) -> Result<(), webpki::Error> {
        let mut below = 0;
        for issuer in path.intermediate_certificates() {
            let der = issuer.der();
            let (_, parsed) = X509Certificate::from_der(&der).map_err(|_| webpki::Error::BadDer)?;
            if !may_issue(&parsed, below) {
                return Err(webpki::Error::EndEntityUsedAsCa);
            }
            below += 1;
        }
        let anchor = path.anchor();
        let is_anchor = |(_, candidate): &(_, &TrustAnchor<'_>)| *candidate == anchor;
        let mut roots = self.certificates.iter().zip(&self.anchors).filter(is_anchor);
        if roots.any(|(root, _)| is_valid_issuer(root, below, usage, now)) {
            Ok(())
        } else {
            Err(webpki::Error::EndEntityUsedAsCa)
        }
    }

    /// Whether Go trusts a certificate that webpki rejects: because the certificate itself is in the list, or because
    /// one of the roots has issued it, although it is a CA certificate or has version 1.
    fn is_trusted_like_go(&self, leaf: &CertificateDer<'_>, usage: Usage, now: UnixTime) -> bool {
        let Ok((_, parsed)) = X509Certificate::from_der(leaf) else {
            return false;
        };
        if !is_valid(&parsed, now, usage) {
            return false;
        }
        if self.certificates.iter().any(|trusted| trusted == leaf) {
            return true;
        }
        let is_refused_kind = parsed.is_ca() || parsed.version() != X509Version::V3;
        is_refused_kind
            && self
                .certificates
                .iter()
                .any(|root| is_issued_by(&parsed, root, usage, now))
    }
}

fn is_valid_issuer(root: &CertificateDer<'_>, intermediates: usize, usage: Usage, now: UnixTime) -> bool {
    X509Certificate::from_der(root)
        .is_ok_and(|(_, root)| is_valid(&root, now, usage) && may_issue(&root, intermediates))
}

/// Whether `root` has signed the certificate. Roots that restrict names are not considered.
fn is_issued_by(certificate: &X509Certificate<'_>, root: &CertificateDer<'_>, usage: Usage, now: UnixTime) -> bool {
    let Ok((_, issuer)) = X509Certificate::from_der(root) else {
        return false;
    };
    if issuer.subject().as_raw() != certificate.issuer().as_raw()
        || !matches!(issuer.name_constraints(), Ok(None))
        || !is_valid_issuer(root, 0, usage, now)
    {
        return false;
    }
    let key = SubjectPublicKeyInfoDer::from(issuer.public_key().raw);
    let Ok(key) = RawPublicKeyEntity::try_from(&key) else {
        return false;
    };
    let oid = certificate.signature_algorithm.algorithm.as_bytes();
    // An identifier starts with the OID's tag and length.
    let mut algorithms = algorithms().all.iter().filter(|algorithm| {
        let id = algorithm.signature_alg_id();
        id.as_ref().get(2..).is_some_and(|id| id.starts_with(oid))
    });
    let (message, signature) = (certificate.tbs_certificate.as_ref(), &certificate.signature_value.data);
    algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
}

pub(crate) fn certificate_error(error: webpki::Error) -> Error {
    use webpki::Error as Webpki;
    Error::InvalidCertificate(match error {
        Webpki::BadDer | Webpki::TrailingData(_) => CertificateError::BadEncoding,
        Webpki::CertExpired { .. } => CertificateError::Expired,
        Webpki::CertNotValidYet { .. } => CertificateError::NotValidYet,
        Webpki::UnknownIssuer => CertificateError::UnknownIssuer,
        Webpki::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        Webpki::CertNotValidForName(_) => CertificateError::NotValidForName,
        Webpki::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        error => CertificateError::Other(OtherError(Arc::new(error))),
    })
}
