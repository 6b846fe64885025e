//! Lets the client choose the group of the key exchange.
//!
//! rustls selects P-384 whenever both sides support it. Most clients send a share for X25519, so they would need another
//! round trip, and the member several times the CPU time.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::server::ClientHello;
use rustls::{NamedGroup, ServerConfig};

use super::Error;

/// Two configurations that differ only in their groups.
pub(crate) struct ServerConfigs {
    without_p384: Arc<ServerConfig>,
    with_p384: Arc<ServerConfig>,
}

impl ServerConfigs {
    pub(super) fn new(
        provider: &CryptoProvider,
        build: impl Fn(CryptoProvider) -> Result<ServerConfig, Error>,
    ) -> Result<ServerConfigs, Error> {
        let mut without_p384 = provider.clone();
        without_p384
            .kx_groups
            .retain(|group| group.name() != NamedGroup::secp384r1);
        Ok(ServerConfigs {
            without_p384: Arc::new(build(without_p384)?),
            with_p384: Arc::new(build(provider.clone())?),
        })
    }

    /// A client lists the groups that it prefers first, and sends its shares for those.
    pub(crate) fn select(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        let supported = &self.with_p384.crypto_provider().kx_groups;
        let mut offered = hello.named_groups().unwrap_or_default().iter();
        match offered.find(|&&name| supported.iter().any(|group| group.name() == name)) {
            Some(NamedGroup::secp384r1) => self.with_p384.clone(),
            _ => self.without_p384.clone(),
        }
    }
}
