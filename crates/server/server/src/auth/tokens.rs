//! Auth tokens (`--auth-token`): simple ones, which every member keeps in memory, and JWTs, which are not stored.
//!
//! Invariants:
//! - A simple token is random letters, drawn before the entry is proposed, and the index that precedes the entry, so
//!   every member derives the same token from the entry.
//! - A token ends with the password for which it was issued. That is decided when a caller is identified, so all members
//!   still apply entries alike.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rand::distr::{Alphabetic, SampleString as _};
use replica::state_machine::Error as Refusal;
use replica::state_machine::auth::{Auth, AuthInfo};
use ring::digest::{SHA256, digest};

use super::TokenFlagError;
use super::jwt::Jwt;
use crate::error::Error;

/// The number of random letters in a simple token.
const LETTERS: usize = 16;

#[derive(Debug)]
pub enum Tokens {
    Simple,
    Jwt(Box<Jwt>),
    /// No tokens: users authenticate by certificate only.
    None,
}

impl Tokens {
    /// Parses `--auth-token`.
    pub fn parse(flag: &str) -> Result<Tokens, TokenFlagError> {
        let mut parts = flag.split(',');
        let kind = parts.next().unwrap_or_default();
        let mut options = std::collections::BTreeMap::new();
        for part in parts {
            let malformed = || TokenFlagError::Malformed {
                flag: flag.to_owned(),
                option: part.to_owned(),
            };
            let (name, value) = part.split_once('=').ok_or_else(malformed)?;
            if value.contains('=') {
                return Err(malformed());
            }
            if options.insert(name, value).is_some() {
                return Err(TokenFlagError::Repeated {
                    flag: flag.to_owned(),
                    option: name.to_owned(),
                });
            }
        }
        match kind {
            "simple" => {
                tracing::warn!("simple token is not cryptographically signed");
                Ok(Tokens::Simple)
            }
            "jwt" => Ok(Tokens::Jwt(Box::new(Jwt::new(&options)?))),
            "" => Ok(Tokens::None),
            _ => Err(TokenFlagError::UnknownType(kind.to_owned())),
        }
    }

    /// The random part of a new simple token, for the entry that creates it; empty for other types.
    pub fn new_prefix(&self) -> String {
        match self {
            Tokens::Simple => Alphabetic.sample_string(&mut rand::rng(), LETTERS),
            Tokens::Jwt(_) | Tokens::None => String::new(),
        }
    }

    /// The token for an authenticated user; `simple_token` was created by applying the entry.
    /// `hash` is the stored hash of the password that was verified.
    ///
    /// # Errors
    /// There is no private key, or tokens are disabled.
    pub fn issue(&self, name: &str, auth_revision: u64, hash: &[u8], simple_token: String) -> Result<String, Error> {
        match self {
            Tokens::Simple => Ok(simple_token),
            Tokens::Jwt(jwt) => jwt.sign(name, auth_revision, &fingerprint(hash)),
            Tokens::None => Err(Error::Refused(Refusal::AuthFailed)),
        }
    }

    /// The user of a valid token.
    pub fn verify(&self, table: &Auth, token: &str, now: Duration) -> Option<AuthInfo> {
        match self {
            Tokens::Simple => table.token_holder(token, now),
            Tokens::Jwt(jwt) => jwt.verify(token, |user, password| {
                // A member that is behind may not have the password yet. One at the same revision has no other.
                table.revision() <= user.revision
                    // A deleted user has no permissions, and gets that error as in etcd.
                    || table.user(&user.username).0.is_none_or(|stored| fingerprint(&stored.password) == password)
            }),
            Tokens::None => None,
        }
    }
}

/// Identifies a password's hash. The hash has a random salt, so this does not help to guess the password.
fn fingerprint(hash: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(&digest(&SHA256, hash).as_ref()[..12])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_auth_token_flag() {
        assert!(matches!(Tokens::parse("simple"), Ok(Tokens::Simple)));
        assert!(matches!(Tokens::parse(""), Ok(Tokens::None)));
        for (flag, expected) in [
            ("jwt", "sign-method"),
            ("jwt,sign-method", "name=value"),
            ("jwt,sign-method=a,sign-method=b", "given twice"),
            ("jwt,sign-method=RS256", "pub-key"),
            ("jwt,sign-method=RS256,priv-key=/none", "/none"),
            ("fernet", "unknown token type"),
        ] {
            let error = Tokens::parse(flag).unwrap_err().to_string();
            assert!(
                error.contains(expected) && error.contains("--auth-token"),
                "{flag}: {error}"
            );
        }
    }

    #[test]
    fn simple_tokens_are_random_letters_and_an_index() {
        let (a, b) = (Tokens::Simple.new_prefix(), Tokens::Simple.new_prefix());
        assert!(
            a.len() == 16 && a.chars().all(|c| c.is_ascii_alphabetic()) && a != b,
            "{a} {b}"
        );
        assert_eq!(crate::metadata::token_index("abc.17"), Some(18));
        assert_eq!(
            (
                crate::metadata::token_index("abc"),
                crate::metadata::token_index("a.b.3"),
                crate::metadata::token_index("a.-1")
            ),
            (None, None, None)
        );
    }
}
