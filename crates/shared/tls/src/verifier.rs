//! Verifies the certificates of servers and clients.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved, SignatureScheme};
use webpki::{EndEntityCert, RawPublicKeyEntity};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::certificate::common_name;
use crate::provider::algorithms;
use crate::roots::{Roots, certificate_error};

/// The side that a certificate authenticates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    Server,
    Client,
}

/// If one of the lists is not empty, a certificate must have one of the common names, or be valid for one of the host
/// names.
#[derive(Debug, Clone, Default)]
pub struct AllowedNames {
    pub common_names: Vec<String>,
    pub host_names: Vec<String>,
}

impl AllowedNames {
    fn check(&self, leaf: &CertificateDer<'_>) -> Result<(), Error> {
        let is_allowed = (self.common_names.is_empty() && self.host_names.is_empty())
            || common_name(leaf).is_some_and(|name| self.common_names.contains(&name))
            || self
                .host_names
                .iter()
                .any(|name| ServerName::try_from(name.as_str()).is_ok_and(|name| check_host_name(leaf, &name).is_ok()));
        if is_allowed {
            Ok(())
        } else {
            Err(Error::InvalidCertificate(CertificateError::NotValidForName))
        }
    }
}

/// Accepts certificates that are trusted through [`Roots`] and have an allowed name. Those of servers must also be
/// valid for the server's name.
#[derive(Debug)]
pub struct Verifier {
    roots: Roots,
    subjects: Vec<DistinguishedName>,
    names: AllowedNames,
}

impl Verifier {
    pub fn new(roots: Roots, names: AllowedNames) -> Verifier {
        Verifier {
            subjects: roots.subjects(),
            roots,
            names,
        }
    }
}

/// The methods of a verifier that check whether the other side has the private key.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, leaf, signed)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, leaf, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            algorithms().supported_schemes()
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.roots.verify(leaf, intermediates, Usage::Server, now)?;
        check_host_name(leaf, server_name)?;
        self.names.check(leaf)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.roots.verify(leaf, intermediates, Usage::Client, now)?;
        self.names.check(leaf)?;
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

/// Accepts every certificate of a server, as long as the server has its private key.
#[derive(Debug)]
pub struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

fn check_host_name(leaf: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
    // Version 1 has no names of hosts.
    let parsed =
        EndEntityCert::try_from(leaf).map_err(|_| Error::InvalidCertificate(CertificateError::NotValidForName))?;
    parsed.verify_is_valid_for_subject_name(name).map_err(certificate_error)
}

/// Unlike rustls, webpki does not parse certificates of version 1. Their public key is enough here.
fn public_key(leaf: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let bad_encoding = |_| Error::InvalidCertificate(CertificateError::BadEncoding);
    let (_, parsed) = X509Certificate::from_der(leaf).map_err(bad_encoding)?;
    Ok(SubjectPublicKeyInfoDer::from(parsed.public_key().raw.to_vec()))
}

fn verify_tls13_signature(
    message: &[u8],
    leaf: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    verify_tls13_signature_with_raw_key(message, &public_key(leaf)?, signed, &algorithms())
}

fn verify_tls12_signature(
    message: &[u8],
    leaf: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = public_key(leaf)?;
    let key = RawPublicKeyEntity::try_from(&key).map_err(certificate_error)?;
    let schemes = algorithms().mapping;
    let Some((_, algorithms)) = schemes.iter().find(|(scheme, _)| *scheme == signed.scheme) else {
        return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into());
    };
    let is_valid = algorithms
        .iter()
        .any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok());
    if is_valid {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(Error::InvalidCertificate(CertificateError::BadSignature))
    }
}
