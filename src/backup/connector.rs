//! The HTTP connections of all store clients: trusted CAs, timeouts, address checks and proxies.
//!
//! Invariant: if node addresses are refused, the check applies to the address that is actually connected to. Only a proxy may be
//! on loopback, where sidecars listen.

use super::store::Error;
use crate::system::address;
use crate::system::proxy::{self, Proxies};
use aws_smithy_http_client::Connector;
use aws_smithy_http_client::proxy::ProxyConfig;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_smithy_http_client::tls::{Provider, TlsContext, TrustStore};
use aws_smithy_runtime_api::client::http::{HttpConnector, HttpConnectorFuture, HttpConnectorSettings};
use aws_smithy_runtime_api::client::orchestrator::HttpRequest;
use aws_smithy_runtime_api::client::result::ConnectorError;
use http::Uri;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const READ_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct StoreConnector {
    trust: TlsContext,
    refuse_node_addresses: bool,
    proxies: Proxies,
    /// The connection pools by proxy. The SDK has its own rules for `NO_PROXY`, so the proxy is chosen here.
    pools: Mutex<HashMap<Option<Uri>, Connector>>,
}

/// Omits the proxy URLs, which may contain passwords.
impl std::fmt::Debug for StoreConnector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreConnector").finish_non_exhaustive()
    }
}

/// Each variant has the proxy's URL without its credentials.
#[derive(Debug, thiserror::Error)]
enum UnusableProxy {
    #[error("proxy {0}: {1}")]
    Host(String, address::RefusedHost),
    #[error("proxy {0} is not supported for stores: use http:// or https://")]
    Scheme(String),
}

impl StoreConnector {
    /// `ca_field` is the field of the spec that `ca_pem` comes from.
    pub fn new(
        ca_field: &'static str,
        ca_pem: Option<&str>,
        refuse_node_addresses: bool,
        proxies: Proxies,
    ) -> Result<StoreConnector, Error> {
        Ok(StoreConnector {
            trust: trust(ca_field, ca_pem)?,
            refuse_node_addresses,
            proxies,
            pools: Mutex::default(),
        })
    }

    fn pool(&self, proxy: Option<&Uri>) -> Result<Connector, UnusableProxy> {
        let (mut config, mut checks_addresses) = (ProxyConfig::disabled(), self.refuse_node_addresses);
        if let Some(url) = proxy {
            let (host, shown) = (proxy::host(url), proxy::without_credentials(url));
            checks_addresses &= !proxy::is_loopback(host);
            if checks_addresses {
                address::check_host(host).map_err(|why| UnusableProxy::Host(shown.clone(), why))?;
            }
            config = ProxyConfig::all(url.clone()).map_err(|_| UnusableProxy::Scheme(shown))?;
        }
        let settings = HttpConnectorSettings::builder()
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT);
        let builder = Connector::builder()
            .connector_settings(settings.build())
            .proxy_config(config)
            .tls_provider(Provider::Rustls(CryptoMode::Ring))
            .tls_context(self.trust.clone());
        Ok(match checks_addresses {
            true => builder.build_with_resolver(address::Resolver),
            false => builder.build(),
        })
    }
}

impl HttpConnector for StoreConnector {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let proxy = request
            .uri()
            .parse()
            .ok()
            .and_then(|target| self.proxies.select(&target));
        match self.pools.lock().entry(proxy.cloned()) {
            Entry::Occupied(entry) => entry.get().call(request),
            Entry::Vacant(entry) => match self.pool(proxy) {
                Ok(pool) => entry.insert(pool).call(request),
                Err(why) => HttpConnectorFuture::ready(Err(ConnectorError::user(why.into()))),
            },
        }
    }
}

/// Trusts the given CAs, or those of the system.
fn trust(field: &'static str, ca_pem: Option<&str>) -> Result<TlsContext, Error> {
    let trust = match ca_pem {
        Some(pem) => TrustStore::empty().with_pem_certificate(pem.as_bytes()),
        None => TrustStore::default(),
    };
    TlsContext::builder()
        .with_trust_store(trust)
        .build()
        .map_err(|error| Error::Invalid {
            field,
            reason: format!("the CA bundle is not usable: {error}"),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_proxies_are_rejected_without_showing_their_password() {
        let connector = StoreConnector::new("ca", None, true, Proxies::default()).unwrap();
        for (url, expected) in [
            ("socks5://user:secret@proxy.invalid", "not supported"),
            ("http://user:secret@[fe80::1]", "link-local"),
        ] {
            // Building a pool does not connect.
            let why = connector.pool(Some(&url.parse().unwrap())).unwrap_err().to_string();
            assert!(why.contains(expected) && !why.contains("secret"), "{why}");
        }
    }
}
