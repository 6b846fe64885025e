//! The TLS settings of a kubeconfig. Certificates are accepted as in Go, for example with X.509 version 1.

use anyhow::{Context, bail};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use kube::Config;
use kube::client::ConfigExt;
use kube::config::AuthInfo;
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use secrecy::ExposeSecret;
use std::sync::Arc;
use tls::{AllowedNames, AnyCertificate, Roots, SingleCertAndKey, Verifier};

pub(super) fn client_config(config: &Config) -> anyhow::Result<ClientConfig> {
    // kube still runs credential plugins, loads the CAs of the system, and reloads those of a pod.
    let mut rest = config.clone();
    let user = &mut rest.auth_info;
    (user.client_certificate, user.client_certificate_data) = (None, None);
    (user.client_key, user.client_key_data) = (None, None);
    if config.accept_invalid_certs {
        // Nothing is verified, so a machine without CAs must do.
        rest.root_cert = Some(Vec::new());
    }
    let mut tls = rest.rustls_client_config()?;
    if !tls.client_auth_cert_resolver.has_certs()
        && let Some(identity) = identity(&config.auth_info)?
    {
        tls.client_auth_cert_resolver = identity;
    }
    if config.accept_invalid_certs {
        tls.dangerous().set_certificate_verifier(Arc::new(AnyCertificate));
    } else if let (Some(certificates), None) = (&config.root_cert, &config.root_cert_file) {
        let mut roots = Roots::default();
        for certificate in certificates {
            roots.add(certificate.clone().into()).context("certificate-authority")?;
        }
        let verifier = Verifier::new(roots, AllowedNames::default());
        tls.dangerous().set_certificate_verifier(Arc::new(verifier));
    }
    Ok(tls)
}

/// `name` replaces the host of the URL in the handshake.
pub(super) fn wrap<C>(connector: C, tls: ClientConfig, name: Option<&str>) -> anyhow::Result<HttpsConnector<C>> {
    let mut builder = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
    if let Some(name) = name {
        let name = name.to_owned().try_into().context("tls-server-name")?;
        builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name));
    }
    Ok(builder.enable_http1().wrap_connector(connector))
}

fn identity(user: &AuthInfo) -> anyhow::Result<Option<Arc<SingleCertAndKey>>> {
    let certificate = load(user.client_certificate_data.as_deref(), &user.client_certificate);
    let key = load(
        user.client_key_data.as_ref().map(|key| key.expose_secret()),
        &user.client_key,
    );
    let (certificate, key) = match (certificate.context("client-certificate")?, key.context("client-key")?) {
        (Some(certificate), Some(key)) => (certificate, key),
        (None, _) => return Ok(None),
        (Some(_), None) => bail!("the kubeconfig has a client-certificate without a client-key: add it"),
    };
    let chain: Result<_, _> = CertificateDer::pem_slice_iter(&certificate).collect();
    let key = PrivateKeyDer::from_pem_slice(&key).context("client-key")?;
    let identity = tls::identity(chain.context("client-certificate")?, key);
    Ok(Some(identity.context("client-certificate and client-key")?))
}

/// Data in base64 takes precedence over a file.
fn load(data: Option<&str>, file: &Option<String>) -> anyhow::Result<Option<Vec<u8>>> {
    Ok(match (data, file) {
        (Some(data), _) => Some(BASE64_STANDARD.decode(data.split_whitespace().collect::<String>())?),
        (None, Some(file)) => Some(std::fs::read(file).with_context(|| format!("cannot read {file}"))?),
        (None, None) => None,
    })
}
