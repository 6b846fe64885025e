//! The errors of `--auth-token`.

/// Why `--auth-token`, or a file that it names, cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TokenFlagError {
    #[error("--auth-token {flag:?}: option {option:?} is not of the form name=value")]
    Malformed { flag: String, option: String },
    #[error("--auth-token {flag:?}: option {option:?} is given twice")]
    Repeated { flag: String, option: String },
    #[error("--auth-token: unknown token type {0:?}: use 'simple', or 'jwt,sign-method=...,priv-key=...'")]
    UnknownType(String),
    #[error("--auth-token: ttl: {0}")]
    Ttl(#[from] user_text::DurationError),
    #[error("--auth-token: {option}: cannot read {path}: {error}")]
    Unreadable {
        option: &'static str,
        path: String,
        error: std::io::Error,
    },
    #[error("--auth-token: sign-method ES512 is not supported by this server: use ES384")]
    Es512,
    #[error(
        "--auth-token: sign-method {0:?} is unknown: use RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, \
         EdDSA, HS256, HS384 or HS512"
    )]
    UnknownMethod(String),
    #[error("--auth-token: HS methods need a secret in priv-key=FILE, which is missing or empty")]
    NoSecret,
    #[error("--auth-token: no key: set pub-key=FILE or priv-key=FILE")]
    NoKey,
    #[error("--auth-token: pub-key and priv-key do not match")]
    DifferentKeys,
    #[error("--auth-token: {0}: the file is not in PEM format")]
    NotPem(&'static str),
    #[error("--auth-token: priv-key: the file's {label} does not match the sign-method ({error})")]
    WrongPrivateKey {
        label: String,
        error: ring::error::KeyRejected,
    },
    #[error("--auth-token: pub-key: cannot parse the file's {0}")]
    MalformedPublicKey(String),
}
