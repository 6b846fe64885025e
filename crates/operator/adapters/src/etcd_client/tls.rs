//! TLS connections to members.

use super::{Access, STATUS_TIMEOUT};
use crate::certificates::Identity;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::client::WantsClientCert;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ConfigBuilder, WantsVerifier};
use std::sync::Arc;
use tls::{AllowedNames, Roots, Verifier};
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::Service;

pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// A configuration that trusts `CAs` (PEM), and presents `identity` if there is one.
pub fn client_config(ca_bundle: &str, identity: Option<&Identity>) -> Result<ClientConfig, Error> {
    let builder =
        ClientConfig::builder_with_provider(Arc::new(tls::provider())).with_safe_default_protocol_versions()?;
    with_identity(with_cas(builder, ca_bundle)?, identity)
}

pub fn with_cas(
    builder: ConfigBuilder<ClientConfig, WantsVerifier>,
    ca_bundle: &str,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
    let mut roots = Roots::default();
    for ca in CertificateDer::pem_slice_iter(ca_bundle.as_bytes()) {
        roots.add(ca?)?;
    }
    let verifier = Verifier::new(roots, AllowedNames::default());
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)))
}

pub fn with_identity(
    builder: ConfigBuilder<ClientConfig, WantsClientCert>,
    identity: Option<&Identity>,
) -> Result<ClientConfig, Error> {
    let Some(identity) = identity.filter(|identity| !identity.certificate.is_empty()) else {
        return Ok(builder.with_no_client_auth());
    };
    let chain = CertificateDer::pem_slice_iter(identity.certificate.as_bytes()).collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes())?;
    Ok(builder.with_client_cert_resolver(tls::identity(chain, key)?))
}

/// A channel to the member at `endpoint`, whose certificate must be valid for `name` or else for the endpoint's host.
pub(super) fn channel(endpoint: &str, name: Option<&str>, access: &Access) -> Result<Channel, Error> {
    let mut config = client_config(&access.ca_bundle, Some(&access.identity))?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = TlsConnector::from(Arc::new(config));
    let uri: Uri = endpoint.parse()?;
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let name = ServerName::try_from(name.unwrap_or(host).to_owned())?;
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(STATUS_TIMEOUT));
    let target = uri.clone();
    let connect = tower::service_fn(move |_: Uri| {
        let (mut tcp, connector) = (tcp.clone(), connector.clone());
        let (target, name) = (target.clone(), name.clone());
        async move {
            let stream = tcp.call(target).await?.into_inner();
            Ok::<_, Error>(TokioIo::new(connector.connect(name, stream).await?))
        }
    });
    // tonic refuses https without its own TLS, so only the requests have the real address.
    Ok(Endpoint::from_static("http://localhost")
        .origin(uri)
        .connect_timeout(STATUS_TIMEOUT)
        .http2_keep_alive_interval(super::api::KEEPALIVE_INTERVAL)
        .keep_alive_timeout(super::api::KEEPALIVE_TIMEOUT)
        .connect_with_connector_lazy(connect))
}
