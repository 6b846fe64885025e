//! The secrets with which a client logs in: passwords, and keys that sign tokens.
//!
//! Invariant: no secret appears in `Debug` output or in an error.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use planner::access::{ROOT, SignMethod};
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, RsaKeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Secret key with the user name.
pub const USERNAME: &str = "username";
/// Secret key with the password.
pub const PASSWORD: &str = "password";
/// The entry with the token of the last revocation before a password was stored.
pub const REVOCATION: &str = "revocation";
/// Secret key with the passwords that etcd may still have, as a JSON list.
const PREVIOUS: &str = "previous-passwords";
/// Every password that is tried in vain costs a member one bcrypt hash.
const PREVIOUS_MAX: usize = 4;
/// bcrypt, with which etcd stores passwords, takes no more.
const PASSWORD_BYTES_MAX: usize = 72;
/// Lifetime of a token that is signed here. It covers clock skew.
const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);

#[derive(Clone, PartialEq, Eq)]
pub struct Password(String);

impl Password {
    /// The error completes a sentence about the password.
    pub fn new(text: &str) -> Result<Password, &'static str> {
        match text.len() {
            0 => Err("is empty: set a password"),
            1..=PASSWORD_BYTES_MAX => Ok(Password(text.to_owned())),
            _ => Err("is longer than 72 bytes, which etcd cannot store: set a shorter password"),
        }
    }

    /// 32 letters and digits, which need no quoting in URLs, shells or configuration files.
    pub fn random() -> Password {
        use rand::distr::{Alphanumeric, SampleString};
        Password(Alphanumeric.sample_string(&mut rand::rng(), 32))
    }

    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(..)")
    }
}

/// The private key with which members sign their tokens. Its holder needs no password, no login and no quorum to call
/// them.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenKey {
    method: SignMethod,
    pem: String,
}

/// The messages complete a sentence about the key.
#[derive(Debug, thiserror::Error)]
pub enum InvalidTokenKey {
    #[error("is not a P-256 private key in PKCS#8 PEM, which ES256 needs")]
    NotP256,
    #[error("is not an RSA private key of 2048 to 4096 bits in PEM, which {0} needs")]
    NotRsa(SignMethod),
}

impl TokenKey {
    pub fn new(method: SignMethod, pem: String) -> Result<TokenKey, InvalidTokenKey> {
        let key = TokenKey { method, pem };
        match (key.signature(b""), method) {
            (Some(_), _) => Ok(key),
            (None, SignMethod::ES256) => Err(InvalidTokenKey::NotP256),
            (None, _) => Err(InvalidTokenKey::NotRsa(method)),
        }
    }

    pub fn generate() -> Result<TokenKey, rcgen::Error> {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        Ok(TokenKey {
            method: SignMethod::ES256,
            pem: pair.serialize_pem(),
        })
    }

    pub fn method(&self) -> SignMethod {
        self.method
    }

    /// A JWT with the claims that etcd puts into its own (server/auth/jwt.go).
    pub(super) fn token(&self, user: &str, auth_revision: u64, now: SystemTime) -> Option<String> {
        let expiry = (now + TOKEN_LIFETIME).duration_since(UNIX_EPOCH).ok()?.as_secs();
        let header = json!({ "alg": self.method.to_string(), "typ": "JWT" });
        let claims = json!({ "username": user, "revision": auth_revision, "exp": expiry });
        let signed = [header, claims]
            .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
            .join(".");
        let signature = URL_SAFE_NO_PAD.encode(self.signature(signed.as_bytes())?);
        Some(format!("{signed}.{signature}"))
    }

    fn signature(&self, message: &[u8]) -> Option<Vec<u8>> {
        let (der, random) = (
            PrivateKeyDer::from_pem_slice(self.pem.as_bytes()).ok()?,
            SystemRandom::new(),
        );
        let padding = match self.method {
            SignMethod::ES256 => {
                let pair =
                    EcdsaKeyPair::from_pkcs8(&signature::ECDSA_P256_SHA256_FIXED_SIGNING, der.secret_der(), &random);
                return Some(pair.ok()?.sign(&random, message).ok()?.as_ref().to_vec());
            }
            SignMethod::RS256 => &signature::RSA_PKCS1_SHA256,
            SignMethod::RS384 => &signature::RSA_PKCS1_SHA384,
            SignMethod::RS512 => &signature::RSA_PKCS1_SHA512,
        };
        let pair = match &der {
            PrivateKeyDer::Pkcs1(_) => RsaKeyPair::from_der(der.secret_der()).ok()?,
            _ => RsaKeyPair::from_pkcs8(der.secret_der()).ok()?,
        };
        let mut signature = vec![0; pair.public().modulus_len()];
        pair.sign(padding, &random, message, &mut signature).ok()?;
        Some(signature)
    }
}

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TokenKey({})", self.method)
    }
}

/// All that is known to log in as one user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    pub user: String,
    /// The desired password, then those that etcd may still have.
    pub passwords: Vec<Password>,
    /// One for each method that members have used: a member keeps its method until it is restarted.
    pub keys: Vec<TokenKey>,
    /// The token of the last revocation.
    pub revocation: Option<String>,
}

impl Login {
    pub fn new(user: &str, password: Password) -> Login {
        Login {
            user: user.to_owned(),
            passwords: vec![password],
            keys: Vec::new(),
            revocation: None,
        }
    }

    /// Root, of whom no secret is known yet.
    pub fn root() -> Login {
        Login {
            user: ROOT.to_owned(),
            passwords: Vec::new(),
            keys: Vec::new(),
            revocation: None,
        }
    }

    /// The desired password. Without one, it is random, so that nobody can log in with it.
    pub fn password_or_random(login: Option<Login>) -> Password {
        let desired = login.and_then(|login| login.passwords.into_iter().next());
        desired.unwrap_or_else(Password::random)
    }

    /// Makes `password` the desired one, and keeps the others for the time until etcd has it.
    pub fn set_password(&mut self, password: Password) {
        self.passwords.retain(|known| *known != password);
        self.passwords.insert(0, password);
        // The oldest one stays: it is the last that etcd is known to have had.
        if self.passwords.len() > PREVIOUS_MAX + 1 {
            self.passwords.remove(PREVIOUS_MAX);
        }
    }

    pub fn set_key(&mut self, key: TokenKey) {
        self.keys.retain(|known| known.method != key.method);
        self.keys.push(key);
        self.keys.sort_by_key(|key| key.method);
    }

    /// The entries of a Secret, or the files of a directory.
    pub fn entries(&self) -> BTreeMap<String, String> {
        let mut entries = BTreeMap::from([(USERNAME.to_owned(), self.user.clone())]);
        if let Some((password, previous)) = self.passwords.split_first() {
            let previous: Vec<&str> = previous.iter().map(Password::expose).collect();
            entries.insert(PASSWORD.to_owned(), password.0.clone());
            entries.insert(PREVIOUS.to_owned(), json!(previous).to_string());
        }
        entries.extend(self.keys.iter().map(|key| (key.method.key_file(), key.pem.clone())));
        entries.extend(self.revocation.clone().map(|token| (REVOCATION.to_owned(), token)));
        entries
    }

    /// Reads [`Login::entries`]. `None` if they contain no secret.
    pub fn from_entries(entry: impl Fn(&str) -> Option<String>) -> Option<Login> {
        let previous = entry(PREVIOUS).and_then(|text| serde_json::from_str::<Vec<String>>(&text).ok());
        let passwords = entry(PASSWORD).into_iter().chain(previous.unwrap_or_default());
        let key = |method: SignMethod| {
            Some(TokenKey {
                method,
                pem: entry(&method.key_file())?,
            })
        };
        let login = Login {
            user: entry(USERNAME).unwrap_or_else(|| ROOT.to_owned()),
            passwords: passwords.map(Password).collect(),
            keys: SignMethod::ALL.into_iter().filter_map(key).collect(),
            revocation: entry(REVOCATION),
        };
        (!login.passwords.is_empty() || !login.keys.is_empty()).then_some(login)
    }

    /// Reads a directory with a file for each of [`Login::entries`].
    pub fn from_directory(directory: &Path) -> Option<Login> {
        Login::from_entries(|name| std::fs::read_to_string(directory.join(name)).ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn password(text: &str) -> Password {
        Password::new(text).unwrap()
    }

    #[test]
    fn entries_round_trip_and_debug_output_hides_them() {
        let mut login = Login::new("root", password("first-secret"));
        login.set_password(password("second \"secret\"\n"));
        login.set_key(TokenKey::generate().unwrap());
        let entries = login.entries();
        assert_eq!(
            Login::from_entries(|name| entries.get(name).cloned()),
            Some(login.clone())
        );
        let shown = format!("{login:?}");
        assert!(!shown.contains("secret") && !shown.contains("PRIVATE"), "{shown}");
        assert_eq!(Login::from_entries(|_| None), None);
    }

    #[test]
    fn many_changes_keep_the_password_that_etcd_has() {
        let mut login = Login::new("root", password("applied"));
        for number in 0..10 {
            login.set_password(password(&number.to_string()));
        }
        assert_eq!(login.passwords, ["9", "8", "7", "6", "applied"].map(password));
    }

    #[test]
    fn rejects_unusable_secrets() {
        assert!(Password::new("").is_err() && Password::new(&"x".repeat(73)).is_err());
        let elliptic = TokenKey::generate().unwrap().pem;
        assert!(
            TokenKey::new(SignMethod::RS256, elliptic)
                .unwrap_err()
                .to_string()
                .contains("RSA")
        );
        assert!(TokenKey::new(SignMethod::ES256, "text".into()).is_err());
    }
}
