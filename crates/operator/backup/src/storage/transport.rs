//! The HTTP client of all stores and of their credential providers.
//!
//! ```text
//! connect   addresses, proxies and TLS       trust   the trusted CAs       sdk   the adapter for the AWS SDK
//! ```
//! Invariants:
//! - Certificates are verified as Go verifies them.
//! - A transfer has no time limit here. It fails once no byte has moved in either direction for [`STALL_TIMEOUT`].
//! - In a new pod, connections wait for its network. No request has been sent at that point, so none is duplicated.
//! - A stalled request is not retried, so that a job reports it within two minutes.

mod connect;
pub(crate) mod sdk;
mod trust;

use super::error::{Error, ErrorCause, STALL_TIMEOUT, TransportFailure, cause_of};
use bytes::Bytes;
use connect::Connector;
use http::{Request, Response, header};
use http_body_util::combinators::BoxBody;
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use quorate_adapters::system::proxy::Proxies;
use std::sync::Arc;
use std::time::Duration;
use tower::BoxError;

/// S3 closes connections that are idle for about 20 seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

type Body = BoxBody<Bytes, BoxError>;

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Transport {
    client: Client<Connector, Body>,
    proxies: Arc<Proxies>,
}

/// Omits the proxy URLs, which may contain passwords.
impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transport").finish_non_exhaustive()
    }
}

impl Transport {
    /// Trusts the CAs in `ca_pem`, which comes from the field `ca_field`, or else those of the system.
    pub fn new(
        ca_field: &'static str,
        ca_pem: Option<&str>,
        refuse_node_addresses: bool,
        proxies: Proxies,
    ) -> Result<Transport, Error> {
        let roots = ca_pem.map(trust::parse).transpose();
        let roots = roots.map_err(|reason| Error::Invalid {
            field: ca_field,
            reason,
        })?;
        let proxies = Arc::new(proxies);
        let connector = Connector {
            trust: Arc::new(trust::Trust::new(roots)),
            refuse_node_addresses,
            proxies: Arc::clone(&proxies),
            stall_timeout: STALL_TIMEOUT,
        };
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build(connector);
        Ok(Transport { client, proxies })
    }

    pub async fn send(&self, mut request: Request<Body>) -> Result<Response<Incoming>, TransportFailure> {
        // With https, the proxy gets its credentials in the request for the tunnel.
        if request.uri().scheme_str() == Some("http")
            && let Some(proxy) = self.proxies.select(request.uri())
            && let Some(credentials) = connect::proxy_credentials(proxy)
        {
            request.headers_mut().insert(header::PROXY_AUTHORIZATION, credentials);
        }
        self.client.request(request).await.map_err(|error| TransportFailure {
            cause: cause_of(&error).unwrap_or(ErrorCause::Unreachable),
            // The outermost error only names a layer of the client.
            text: tls::describe(std::error::Error::source(&error).unwrap_or(&error)),
        })
    }
}
