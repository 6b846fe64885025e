//! Verifies the ECDSA signatures that ring does not: those of P-521 keys, and of P-256 and P-384 keys with SHA-512.

use ring::digest;
use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id};

/// Checks public key, hash and signature.
type Verify = fn(&[u8], &[u8], &[u8]) -> Result<(), InvalidSignature>;

macro_rules! verifier {
    ($curve:ident) => {
        |key, hash, signature| {
            use $curve::ecdsa::{Signature, VerifyingKey, signature::hazmat::PrehashVerifier};
            let key = VerifyingKey::from_sec1_bytes(key).map_err(|_| InvalidSignature)?;
            let signature = Signature::from_der(signature).map_err(|_| InvalidSignature)?;
            key.verify_prehash(hash, &signature).map_err(|_| InvalidSignature)
        }
    };
}

const fn p521(signature: AlgorithmIdentifier, hash: &'static digest::Algorithm) -> Algorithm {
    Algorithm {
        key: alg_id::ECDSA_P521,
        signature,
        hash,
        verify: verifier!(p521),
    }
}

pub(crate) static P521_SHA256: Algorithm = p521(alg_id::ECDSA_SHA256, &digest::SHA256);
pub(crate) static P521_SHA384: Algorithm = p521(alg_id::ECDSA_SHA384, &digest::SHA384);
pub(crate) static P521_SHA512: Algorithm = p521(alg_id::ECDSA_SHA512, &digest::SHA512);
pub(crate) static P256_SHA512: Algorithm = Algorithm {
    key: alg_id::ECDSA_P256,
    verify: verifier!(p256),
    ..p521(alg_id::ECDSA_SHA512, &digest::SHA512)
};
pub(crate) static P384_SHA512: Algorithm = Algorithm {
    key: alg_id::ECDSA_P384,
    verify: verifier!(p384),
    ..p521(alg_id::ECDSA_SHA512, &digest::SHA512)
};

#[derive(Debug)]
pub(crate) struct Algorithm {
    key: AlgorithmIdentifier,
    signature: AlgorithmIdentifier,
    hash: &'static digest::Algorithm,
    verify: Verify,
}

impl SignatureVerificationAlgorithm for Algorithm {
    fn verify_signature(&self, public_key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        (self.verify)(public_key, digest::digest(self.hash, message).as_ref(), signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.key
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.signature
    }
}
