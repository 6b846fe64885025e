//! Opens `destination.gcs` and `destination.azure`: their credentials come from a Secret, or from the identity of the pod.
//!
//! Invariant: no credentials are requested from an address that neither the manifest nor the cloud's environment names, except
//! for the metadata server of Google Cloud.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::client::HttpConnector;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{ClientOptions, ObjectStore, RetryConfig};

use super::http::Transport;
use super::metadata::MetadataIdentity;
use super::{Container, Service};
use crate::api::parts;
use crate::backup::location::{Secrets, text_entry};
use crate::backup::s3;
use crate::backup::store::Error;
use crate::system::proxy::Proxies;

const GOOGLE_METADATA_SERVER: &str = "metadata.google.internal";
/// Entries of a Secret with the key of a Google service account, also as other tools name them.
const GOOGLE_KEYS: [&str; 4] = ["key.json", "credentials.json", "serviceaccount", "cloud"];

/// Where a destination is opened.
pub struct CloudContext<'a> {
    pub secrets: &'a dyn Secrets,
    pub refuse_node_addresses: bool,
    /// Reads an environment variable.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
}

fn retry() -> RetryConfig {
    RetryConfig {
        max_retries: 3,
        retry_timeout: Duration::from_secs(120),
        ..RetryConfig::default()
    }
}

impl CloudContext<'_> {
    fn transport(
        &self,
        service: Service,
        endpoint: Option<&str>,
        allow_http: bool,
        ca: Option<&parts::NameRef>,
    ) -> Result<Transport, Error> {
        let (endpoint_field, ca_field) = match service {
            Service::Google => ("destination.gcs.endpoint", "destination.gcs.caSecretRef"),
            Service::Azure => ("destination.azure.endpoint", "destination.azure.caSecretRef"),
        };
        if let Some(endpoint) = endpoint {
            s3::check_endpoint(endpoint_field, endpoint, allow_http, self.refuse_node_addresses)?;
        }
        let ca_pem = ca
            .map(|ca| text_entry(self.secrets, ca_field, &ca.name, &["ca.crt"]))
            .transpose()?;
        Transport::new(
            ca_field,
            ca_pem.as_deref(),
            self.refuse_node_addresses,
            Proxies::new(self.variable),
        )
    }

    pub fn google(&self, written: &parts::Gcs) -> Result<Container, Error> {
        let field = "destination.gcs.credentialsSecretRef";
        let invalid = |reason: String| Error::Invalid { field, reason };
        let ca = written.ca_secret_ref.as_ref();
        let transport = self.transport(Service::Google, written.endpoint.as_deref(), written.allow_http, ca)?;
        let mut builder = GoogleCloudStorageBuilder::new()
            .with_bucket_name(&written.bucket)
            .with_retry(retry())
            .with_http_connector(transport);
        if let Some(endpoint) = &written.endpoint {
            builder = builder.with_base_url(endpoint.trim_end_matches('/'));
        }
        builder = match &written.credentials_secret_ref {
            Some(secret) => {
                let key = text_entry(self.secrets, field, &secret.name, &GOOGLE_KEYS)?;
                let kind = serde_json::from_str::<BTreeMap<String, serde_json::Value>>(&key);
                let kind =
                    kind.map_err(|error| invalid(format!("Secret {:?} has no JSON key: {error}", secret.name)))?;
                if kind.get("type").is_some_and(|kind| kind != "service_account") {
                    return Err(invalid(format!(
                        "Secret {:?} has credentials of type {}: create a service account key, or omit credentialsSecretRef \
                         to use the pod's identity",
                        secret.name, kind["type"]
                    )));
                }
                builder.with_service_account_key(key)
            }
            None => {
                // The metadata server has a link-local address, which a proxy cannot reach.
                let http = Transport::new(field, None, false, Proxies::default())?.connect(&ClientOptions::new());
                let host = (self.variable)("GCE_METADATA_HOST").unwrap_or_else(|| GOOGLE_METADATA_SERVER.to_owned());
                let http = http.map_err(|error| invalid(error.to_string()))?;
                builder.with_credentials(Arc::new(MetadataIdentity::new(http, host)))
            }
        };
        let store = builder.build().map_err(|error| invalid(super::root_cause(&error)))?;
        Ok(container(store, Service::Google, &written.bucket))
    }

    pub fn azure(&self, written: &parts::Azure) -> Result<Container, Error> {
        let field = "destination.azure.credentialsSecretRef";
        let invalid = |reason: String| Error::Invalid { field, reason };
        let ca = written.ca_secret_ref.as_ref();
        let transport = self.transport(Service::Azure, written.endpoint.as_deref(), written.allow_http, ca)?;
        let mut builder = MicrosoftAzureBuilder::new()
            .with_account(&written.account)
            .with_container_name(&written.container)
            .with_retry(retry())
            .with_http_connector(transport);
        if let Some(endpoint) = &written.endpoint {
            builder = builder.with_endpoint(endpoint.trim_end_matches('/').to_owned());
        }
        builder = match &written.credentials_secret_ref {
            Some(secret) => self.azure_keys(builder, &secret.name)?,
            None => {
                let variable = self.variable;
                let identity = || {
                    Some((
                        variable("AZURE_CLIENT_ID")?,
                        variable("AZURE_TENANT_ID")?,
                        variable("AZURE_FEDERATED_TOKEN_FILE")?,
                    ))
                };
                let (client, tenant, token) = identity().ok_or_else(|| {
                    invalid(
                        "name a Secret with accountKey, or give the pod's service account a workload identity (AZURE_CLIENT_ID, \
                         AZURE_TENANT_ID and AZURE_FEDERATED_TOKEN_FILE): it has none"
                            .into(),
                    )
                })?;
                let builder = builder
                    .with_client_id(client)
                    .with_tenant_id(tenant)
                    .with_federated_token_file(token)
                    .with_credential_type("workload_identity");
                match variable("AZURE_AUTHORITY_HOST") {
                    Some(host) => builder.with_authority_host(host.trim_end_matches('/')),
                    None => builder,
                }
            }
        };
        let store = builder.build().map_err(|error| invalid(super::root_cause(&error)))?;
        Ok(container(
            store,
            Service::Azure,
            &format!("{}/{}", written.account, written.container),
        ))
    }

    /// An account key, a shared access signature, or a service principal.
    fn azure_keys(&self, builder: MicrosoftAzureBuilder, secret: &str) -> Result<MicrosoftAzureBuilder, Error> {
        let field = "destination.azure.credentialsSecretRef";
        let entry = |names: &[&str]| text_entry(self.secrets, field, secret, names);
        if let Ok(token) = entry(&["sasToken", "AZURE_STORAGE_SAS_TOKEN"]) {
            let token = token.trim_start_matches('?');
            return Ok(builder
                .with_config(AzureConfigKey::SasKey, token)
                .with_credential_type("sas_token"));
        }
        if let Ok(client) = entry(&["clientID", "AZURE_CLIENT_ID"]) {
            let (secret, tenant) = (
                entry(&["clientSecret", "AZURE_CLIENT_SECRET"])?,
                entry(&["tenantID", "AZURE_TENANT_ID"])?,
            );
            return Ok(builder
                .with_client_secret_authorization(client, secret, tenant)
                .with_credential_type("client_secret"));
        }
        let key = entry(&["accountKey", "AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"])?;
        Ok(builder.with_access_key(key).with_credential_type("access_key"))
    }
}

fn container(store: impl ObjectStore, service: Service, name: &str) -> Container {
    Container {
        store: Arc::new(store),
        service,
        uri: format!("{}://{name}/", service.scheme()),
    }
}
