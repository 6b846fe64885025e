//! Authentication of callers by tokens, certificates and passwords (etcd server/auth).
//!
//! Invariants:
//! - Passwords leave this module only as bcrypt hashes: they are in no raft entry, log line or error.
//! - [`policy`] and [`knowledge`] have a rule for every method; a method without one does not compile.
//! - Authentication grants nothing by itself: the state machine's tables decide on permissions, when a request arrives
//!   and again when its entry is applied.

mod jwt;
pub mod knowledge;
mod password;
pub mod policy;
mod token_flag;
mod tokens;

use std::sync::Arc;
use std::time::Duration;

use proto::etcdserverpb::RequestHeader;
use replica::state_machine::Error as Refusal;
use replica::state_machine::auth::{Auth, AuthInfo};

use crate::config::Config;
use crate::error::Error;
use crate::listener::Connection;
use crate::metadata::Metadata;
pub use password::Passwords;
pub use token_flag::TokenFlagError;
pub use tokens::Tokens;

/// On whose behalf a request is made.
#[derive(Debug, Clone)]
pub enum Caller {
    AuthDisabled,
    /// The request has neither a token nor a certificate.
    Anonymous,
    /// The user, and the auth revision at which they authenticated.
    User(AuthInfo),
    /// The token is malformed, unknown or expired.
    InvalidToken,
}

impl Caller {
    /// The identity for raft entries and permission checks; empty without a user.
    ///
    /// # Errors
    /// `invalid auth token`.
    pub fn info(&self) -> Result<AuthInfo, Error> {
        match self {
            Caller::AuthDisabled | Caller::Anonymous => Ok(AuthInfo::default()),
            Caller::User(info) => Ok(info.clone()),
            Caller::InvalidToken => Err(Error::Refused(Refusal::InvalidAuthToken)),
        }
    }

    /// The header of the caller's raft entries, without a request id. Permissions are checked by it when an entry is
    /// applied.
    ///
    /// # Errors
    /// `invalid auth token`.
    pub fn request_header(&self) -> Result<RequestHeader, Error> {
        let info = self.info()?;
        Ok(RequestHeader {
            id: 0,
            username: info.username,
            auth_revision: info.revision,
        })
    }

    /// As [`Caller::info`], but rejects anonymous callers.
    ///
    /// # Errors
    /// `invalid auth token`, `user name is empty`.
    pub fn user(&self) -> Result<AuthInfo, Error> {
        match self {
            Caller::Anonymous => Err(Error::Refused(Refusal::UserEmpty)),
            _ => self.info(),
        }
    }
}

#[derive(Debug)]
pub struct Authentication {
    /// Users, roles and permissions.
    pub table: Auth,
    pub tokens: Tokens,
    pub passwords: Passwords,
    /// The common name of a client certificate is a user name (`--client-cert-auth`).
    client_cert_auth: bool,
}

impl Authentication {
    pub fn new(config: &Config, table: Auth, tokens: Tokens) -> Arc<Authentication> {
        Arc::new(Authentication {
            table,
            tokens,
            passwords: Passwords::new(config.bcrypt_cost),
            client_cert_auth: config.client_tls.client_cert_auth,
        })
    }

    /// Identifies the caller by token, or else by certificate. A simple token is judged by the entries applied so far.
    pub fn caller_without_wait(&self, credentials: &Credentials<'_>, now: Duration) -> Caller {
        let caller = self.identify(credentials, now);
        if matches!(caller, Caller::InvalidToken) {
            tracing::warn!(remote = ?credentials.connection.remote, "invalid auth token");
        }
        caller
    }

    /// As [`Authentication::caller_without_wait`], without logging an invalid token.
    pub fn identify(&self, credentials: &Credentials<'_>, now: Duration) -> Caller {
        if !self.table.is_enabled() {
            return Caller::AuthDisabled;
        }
        let Credentials { metadata, connection } = credentials;
        if metadata.token.is_some() {
            let token = metadata.token_text();
            let user = token.and_then(|token| self.tokens.verify(&self.table, token, now));
            return user.map_or(Caller::InvalidToken, Caller::User);
        }
        // Behind etcd's gateway, the certificate is the gateway's own, not the caller's.
        if !self.client_cert_auth || metadata.is_from_gateway {
            return Caller::Anonymous;
        }
        match &connection.common_name {
            Some(name) => Caller::User(AuthInfo {
                username: name.clone(),
                revision: self.table.revision(),
            }),
            None => Caller::Anonymous,
        }
    }
}

/// The parts of a request that identify its caller.
#[derive(Debug, Clone, Copy)]
pub struct Credentials<'a> {
    pub metadata: &'a Metadata,
    pub connection: &'a Connection,
}
