//! JSON web tokens: `--auth-token jwt,sign-method=...,pub-key=...,priv-key=...,ttl=...` (etcd
//! server/auth/{jwt,options}.go).
//!
//! Invariants:
//! - A token must name the configured algorithm; the token never chooses how it is verified.
//! - All cryptography is done by ring, this server's only crypto provider.
//! - With only a public key, tokens can be verified but not issued.
//!
//! The crate `jsonwebtoken` would add a second provider to audit, or leave the signers to us anyway. ring supports
//! neither ES512 nor RSA keys below 2048 bits, so those are rejected. As in golang-jwt, `exp` and `nbf` are checked
//! without leeway. Passwords use the crate `bcrypt`, because their hashes must be those of Go.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use replica::state_machine::auth::AuthInfo;
use ring::rand::SystemRandom;
use ring::signature::{self as sig, KeyPair as _};
use ring::{hmac, rsa};
use x509_parser::prelude::{FromDer as _, Pem, SubjectPublicKeyInfo, X509Certificate};

use super::TokenFlagError;
use crate::config::Nanos;
use crate::error::Error;

/// The default of the `ttl` option.
const DEFAULT_TTL: Duration = Duration::from_secs(300);
/// etcd ignores this claim.
const PASSWORD_CLAIM: &str = "pwd";
const OPTIONS: [&str; 4] = ["sign-method", "pub-key", "priv-key", "ttl"];

/// A signing method, as ring's parameters for it.
#[derive(Clone, Copy)]
enum Algorithm {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn sig::RsaEncoding, &'static sig::RsaParameters),
    Ec(
        &'static sig::EcdsaSigningAlgorithm,
        &'static sig::EcdsaVerificationAlgorithm,
        Curve,
    ),
    Ed,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Curve {
    P256,
    P384,
}

impl Curve {
    /// The DER encoding of AlgorithmIdentifier { ecPublicKey, curve }.
    fn identifier(self) -> &'static [u8] {
        match self {
            Curve::P256 => b"\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07",
            Curve::P384 => b"\x30\x10\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x22",
        }
    }
}

fn algorithm(name: &str) -> Option<Algorithm> {
    use Algorithm::{Ec, Ed, Hmac, Rsa};
    Some(match name {
        "HS256" => Hmac(hmac::HMAC_SHA256),
        "HS384" => Hmac(hmac::HMAC_SHA384),
        "HS512" => Hmac(hmac::HMAC_SHA512),
        "RS256" => Rsa(&sig::RSA_PKCS1_SHA256, &sig::RSA_PKCS1_2048_8192_SHA256),
        "RS384" => Rsa(&sig::RSA_PKCS1_SHA384, &sig::RSA_PKCS1_2048_8192_SHA384),
        "RS512" => Rsa(&sig::RSA_PKCS1_SHA512, &sig::RSA_PKCS1_2048_8192_SHA512),
        "PS256" => Rsa(&sig::RSA_PSS_SHA256, &sig::RSA_PSS_2048_8192_SHA256),
        "PS384" => Rsa(&sig::RSA_PSS_SHA384, &sig::RSA_PSS_2048_8192_SHA384),
        "PS512" => Rsa(&sig::RSA_PSS_SHA512, &sig::RSA_PSS_2048_8192_SHA512),
        "ES256" => Ec(
            &sig::ECDSA_P256_SHA256_FIXED_SIGNING,
            &sig::ECDSA_P256_SHA256_FIXED,
            Curve::P256,
        ),
        "ES384" => Ec(
            &sig::ECDSA_P384_SHA384_FIXED_SIGNING,
            &sig::ECDSA_P384_SHA384_FIXED,
            Curve::P384,
        ),
        "EdDSA" => Ed,
        _ => return None,
    })
}

enum Signer {
    Hmac(hmac::Key),
    Rsa(&'static dyn sig::RsaEncoding, Box<rsa::KeyPair>),
    Ec(Box<sig::EcdsaKeyPair>),
    Ed(Box<sig::Ed25519KeyPair>),
}

enum Verifier {
    Hmac(hmac::Key),
    Public(sig::UnparsedPublicKey<Vec<u8>>),
}

pub struct Jwt {
    /// The signing method, e.g. `RS256`.
    name: String,
    signer: Option<Signer>,
    verifier: Verifier,
    ttl: Duration,
    random: SystemRandom,
}

impl std::fmt::Debug for Jwt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Jwt({})", self.name)
    }
}

impl Jwt {
    /// Parses the options of the flag and reads the key files.
    pub(super) fn new(options: &BTreeMap<&str, &str>) -> Result<Jwt, TokenFlagError> {
        let unknown: Vec<_> = options.keys().filter(|name| !OPTIONS.contains(name)).collect();
        if !unknown.is_empty() {
            tracing::warn!(keys = ?unknown, "unknown JWT options");
        }

        let option = |name: &str| options.get(name).copied().filter(|value| !value.is_empty());
        let ttl = match option("ttl") {
            None => DEFAULT_TTL,
            Some(text) => Nanos::parse(text)?.positive().unwrap_or_default(),
        };

        let file = |name: &'static str| {
            option(name)
                .map(|path| {
                    std::fs::read(path).map_err(|error| TokenFlagError::Unreadable {
                        option: name,
                        path: path.to_owned(),
                        error,
                    })
                })
                .transpose()
        };
        let (public, private) = (file("pub-key")?, file("priv-key")?);

        let name = option("sign-method").unwrap_or_default();
        let algorithm = match (name, algorithm(name)) {
            // etcd accepts ES512, but ring lacks its curve, P-521.
            ("ES512", _) => return Err(TokenFlagError::Es512),
            (_, Some(algorithm)) => algorithm,
            (_, None) => return Err(TokenFlagError::UnknownMethod(name.to_owned())),
        };

        let (signer, verifier) = keys(algorithm, public.as_deref(), private.as_deref())?;
        Ok(Jwt {
            name: name.to_owned(),
            signer,
            verifier,
            ttl,
            random: SystemRandom::new(),
        })
    }

    /// Issues a token for a user who authenticated at an auth revision. `password` is the fingerprint of the password.
    ///
    /// # Errors
    /// There is no private key.
    pub fn sign(&self, username: &str, auth_revision: u64, password: &str) -> Result<String, Error> {
        let Some(signer) = &self.signer else {
            return Err(Error::Internal(
                "auth: token signing attempted with verify-only key".into(),
            ));
        };
        let header = serde_json::json!({ "alg": self.name, "typ": "JWT" });
        let claims = serde_json::json!({
            "exp": (now() + self.ttl).as_secs(),
            PASSWORD_CLAIM: password,
            "revision": auth_revision,
            "username": username,
        });
        let encode = |value: serde_json::Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let message = format!("{}.{}", encode(header), encode(claims));
        let signature = self
            .signature(signer, message.as_bytes())
            .map_err(|_| Error::Internal("auth: cannot sign a token".into()))?;
        Ok(format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    fn signature(&self, signer: &Signer, message: &[u8]) -> Result<Vec<u8>, ring::error::Unspecified> {
        Ok(match signer {
            Signer::Hmac(key) => hmac::sign(key, message).as_ref().to_vec(),
            Signer::Rsa(encoding, pair) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(*encoding, &self.random, message, &mut signature)?;
                signature
            }
            Signer::Ec(pair) => pair.sign(&self.random, message)?.as_ref().to_vec(),
            Signer::Ed(pair) => pair.sign(message).as_ref().to_vec(),
        })
    }

    /// The user of a token; `None` if it is invalid or expired, or if `has_password` denies that the user still has the
    /// password with its fingerprint. The tokens of etcd and of the operator have no fingerprint.
    pub fn verify(&self, token: &str, has_password: impl FnOnce(&AuthInfo, &str) -> bool) -> Option<AuthInfo> {
        let (message, signature) = token.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        let json = |part: &str| -> Option<serde_json::Value> {
            serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
        };
        if json(header)?.get("alg")?.as_str()? != self.name {
            return None;
        }

        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        match &self.verifier {
            Verifier::Hmac(key) => hmac::verify(key, message.as_bytes(), &signature).ok()?,
            Verifier::Public(key) => key.verify(message.as_bytes(), &signature).ok()?,
        }

        let claims = json(claims)?;
        let now = now().as_secs_f64();
        for (name, is_valid) in [
            ("exp", (|now, time| now < time) as fn(f64, f64) -> bool),
            ("nbf", |now, time| now >= time),
        ] {
            if let Some(claim) = claims.get(name)
                && !is_valid(now, claim.as_f64()?)
            {
                return None;
            }
        }

        let user = AuthInfo {
            username: claims.get("username")?.as_str()?.to_owned(),
            revision: claims.get("revision")?.as_f64()? as u64,
        };
        let password = claims.get(PASSWORD_CLAIM).and_then(serde_json::Value::as_str);
        password
            .is_none_or(|password| has_password(&user, password))
            .then_some(user)
    }
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn keys(
    algorithm: Algorithm,
    public: Option<&[u8]>,
    private: Option<&[u8]>,
) -> Result<(Option<Signer>, Verifier), TokenFlagError> {
    if let Algorithm::Hmac(kind) = algorithm {
        let secret = private.filter(|secret| !secret.is_empty());
        let secret = secret.ok_or(TokenFlagError::NoSecret)?;
        let key = || hmac::Key::new(kind, secret);
        return Ok((Some(Signer::Hmac(key())), Verifier::Hmac(key())));
    }

    let signer = private.map(|pem| signer(algorithm, pem)).transpose()?;
    let own = signer.as_ref().and_then(|signer| match signer {
        Signer::Hmac(_) => None,
        Signer::Rsa(_, pair) => Some(pair.public_key().as_ref().to_vec()),
        Signer::Ec(pair) => Some(pair.public_key().as_ref().to_vec()),
        Signer::Ed(pair) => Some(pair.public_key().as_ref().to_vec()),
    });
    let given = public.map(public_key).transpose()?;
    let key = match (own, given) {
        (None, None) => return Err(TokenFlagError::NoKey),
        (Some(own), Some(given)) if own != given => return Err(TokenFlagError::DifferentKeys),
        (Some(key), _) | (None, Some(key)) => key,
    };

    let kind: &'static dyn sig::VerificationAlgorithm = match algorithm {
        // HMAC has returned above, and is listed only to complete the match.
        Algorithm::Hmac(_) | Algorithm::Ed => &sig::ED25519,
        Algorithm::Rsa(_, kind) => kind,
        Algorithm::Ec(_, kind, _) => kind,
    };
    Ok((signer, Verifier::Public(sig::UnparsedPublicKey::new(kind, key))))
}

/// The first PEM section that holds a key.
fn section(file: &[u8], option: &'static str) -> Result<Pem, TokenFlagError> {
    Pem::iter_from_buffer(file)
        .flatten()
        .find(|pem| pem.label != "EC PARAMETERS")
        .ok_or(TokenFlagError::NotPem(option))
}

fn signer(algorithm: Algorithm, file: &[u8]) -> Result<Signer, TokenFlagError> {
    let pem = section(file, "priv-key")?;
    let der = &pem.contents;
    let rejected = |error| TokenFlagError::WrongPrivateKey {
        label: pem.label.clone(),
        error,
    };

    Ok(match algorithm {
        Algorithm::Rsa(encoding, _) => {
            let pair = match pem.label.as_str() {
                "RSA PRIVATE KEY" => rsa::KeyPair::from_der(der),
                _ => rsa::KeyPair::from_pkcs8(der),
            };
            Signer::Rsa(encoding, Box::new(pair.map_err(rejected)?))
        }
        Algorithm::Ec(kind, _, curve) => {
            let wrapped;
            let der = match pem.label.as_str() {
                // ring reads EC keys only in PKCS #8.
                "EC PRIVATE KEY" => {
                    wrapped = to_pkcs8(curve, der);
                    &wrapped
                }
                _ => der,
            };
            let pair = sig::EcdsaKeyPair::from_pkcs8(kind, der, &SystemRandom::new());
            Signer::Ec(Box::new(pair.map_err(rejected)?))
        }
        // HMAC does not get here, because `keys` handles it first.
        Algorithm::Hmac(_) | Algorithm::Ed => {
            // Unlike `from_pkcs8`, this also accepts PKCS #8 v1, which has no public key to check.
            let pair = sig::Ed25519KeyPair::from_pkcs8_maybe_unchecked(der);
            Signer::Ed(Box::new(pair.map_err(rejected)?))
        }
    })
}

/// Wraps an `EC PRIVATE KEY` in PKCS #8, the only format that ring reads: SEQUENCE { 0, curve, OCTET STRING { key } }.
fn to_pkcs8(curve: Curve, key: &[u8]) -> Vec<u8> {
    let element = |tag: u8, content: &[u8]| {
        let mut der = vec![tag];
        // Keys for these curves are shorter than 256 bytes; the last case is for completeness.
        match u8::try_from(content.len()) {
            Ok(len @ 0..=127) => der.push(len),
            Ok(len) => der.extend([0x81, len]),
            Err(_) => der.extend([0x82, (content.len() >> 8) as u8, content.len() as u8]),
        }
        der.extend_from_slice(content);
        der
    };
    let parts = [b"\x02\x01\x00".as_slice(), curve.identifier(), &element(0x04, key)].concat();
    element(0x30, &parts)
}

/// Extracts the key from a `PUBLIC KEY`, `CERTIFICATE` or `RSA PUBLIC KEY` section, in ring's format.
fn public_key(file: &[u8]) -> Result<Vec<u8>, TokenFlagError> {
    let pem = section(file, "pub-key")?;
    let malformed = || TokenFlagError::MalformedPublicKey(pem.label.clone());
    match pem.label.as_str() {
        "CERTIFICATE" => {
            let (_, certificate) = X509Certificate::from_der(&pem.contents).map_err(|_| malformed())?;
            Ok(certificate.public_key().subject_public_key.data.to_vec())
        }
        "RSA PUBLIC KEY" => Ok(pem.contents.clone()),
        _ => {
            let (_, key) = SubjectPublicKeyInfo::from_der(&pem.contents).map_err(|_| malformed())?;
            Ok(key.subject_public_key.data.to_vec())
        }
    }
}

#[cfg(test)]
mod tests;
