//! ring's provider, with what Go supports and ring does not: the curve P-521, which etcd uses for `--auto-tls`, and
//! SHA-512 with the other curves.

use std::sync::{Arc, LazyLock};

use rustls::crypto::ring::kx_group;
use rustls::crypto::{CryptoProvider, KeyProvider, WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::{PrivateKeyDer, SignatureVerificationAlgorithm};
use rustls::sign::SigningKey;
use rustls::{Error, SignatureScheme};

use crate::ecdsa::{P256_SHA512, P384_SHA512, P521_SHA256, P521_SHA384, P521_SHA512};
use crate::p521;

#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but is our only cryptography provider"
)]
fn ring_provider() -> CryptoProvider {
    ring::default_provider()
}

type Algorithms = Vec<&'static dyn SignatureVerificationAlgorithm>;

static ALL: LazyLock<Algorithms> = LazyLock::new(|| {
    let ring = ring_provider().signature_verification_algorithms.all;
    let additional: [&dyn SignatureVerificationAlgorithm; 5] =
        [&P521_SHA256, &P521_SHA384, &P521_SHA512, &P256_SHA512, &P384_SHA512];
    ring.iter().copied().chain(additional).collect()
});

/// The algorithms of each scheme. TLS 1.3 uses the first; in TLS 1.2 a scheme does not determine the curve.
static BY_SCHEME: LazyLock<Vec<(SignatureScheme, Algorithms)>> = LazyLock::new(|| {
    let ring = ring_provider().signature_verification_algorithms.mapping;
    let ring = ring.iter().map(|(scheme, algorithms)| {
        let additional: Option<&dyn SignatureVerificationAlgorithm> = match *scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => Some(&P521_SHA256),
            SignatureScheme::ECDSA_NISTP384_SHA384 => Some(&P521_SHA384),
            _ => None,
        };
        (*scheme, algorithms.iter().copied().chain(additional).collect())
    });
    let sha512: Algorithms = vec![&P521_SHA512, &P256_SHA512, &P384_SHA512];
    ring.chain([(SignatureScheme::ECDSA_NISTP521_SHA512, sha512)]).collect()
});

type Mapping = Vec<(SignatureScheme, &'static [&'static dyn SignatureVerificationAlgorithm])>;

static MAPPING: LazyLock<Mapping> = LazyLock::new(|| {
    let entries = BY_SCHEME.iter();
    entries
        .map(|(scheme, algorithms)| (*scheme, algorithms.as_slice()))
        .collect()
});

pub fn provider() -> CryptoProvider {
    CryptoProvider {
        signature_verification_algorithms: algorithms(),
        key_provider: &Keys,
        // Go's order. A client sends a share for the first group, and the library's first, P-384, is much slower.
        kx_groups: vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1],
        ..ring_provider()
    }
}

pub(crate) fn algorithms() -> WebPkiSupportedAlgorithms {
    WebPkiSupportedAlgorithms {
        all: &ALL,
        mapping: &MAPPING,
    }
}

#[derive(Debug)]
struct Keys;

impl KeyProvider for Keys {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        match p521::signing_key(&key) {
            Some(key) => Ok(key),
            None => ring::sign::any_supported_type(&key),
        }
    }
}
