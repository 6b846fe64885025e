//! Opens `destination.gcs` and `destination.azure`: their credentials come from a Secret, from the user's machine, or
//! from the identity of the pod.
//!
//! Invariant: no credentials are requested from an address that neither the manifest nor the cloud's environment names,
//! except for the metadata server of Google Cloud.

use std::collections::BTreeMap;
use std::sync::Arc;

use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::HttpConnector;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{ClientOptions, ObjectStore, RetryConfig};

use super::exclusive::Exclusive;
use super::metadata::MetadataIdentity;
use super::user::{self, Configured};
use super::{Container, Service, errors};
use crate::storage::error::{Error, STALL_TIMEOUT};
use crate::storage::s3;
use crate::storage::secrets::{Secrets, text_entry};
use crate::storage::transport::Transport;
use api::parts;
use quorate_adapters::system::proxy::Proxies;

const AZURE_FIELD: &str = "destination.azure.credentialsSecretRef";
const GOOGLE_METADATA_SERVER: &str = "metadata.google.internal";
/// Entries of a Secret with the key of a Google service account, also as other tools name them.
const GOOGLE_KEYS: [&str; 4] = ["key.json", "credentials.json", "serviceaccount", "cloud"];

/// Where a destination is opened.
pub struct CloudContext<'a> {
    pub secrets: &'a dyn Secrets,
    /// It is set in pods. Otherwise the user's own credentials may be used.
    pub refuse_node_addresses: bool,
    /// Reads an environment variable.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
}

fn retry() -> RetryConfig {
    RetryConfig {
        max_retries: 3,
        // The library would also retry after a stall.
        retry_timeout: STALL_TIMEOUT,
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

    /// Opens the bucket of `destination.gcs`. Without a Secret, a pod gets its credentials from the metadata server. On
    /// a user's machine (`is_local`), the user's own credentials are tried before that server.
    pub fn google(&self, written: &parts::Gcs) -> Result<Container, Error> {
        let field = "destination.gcs.credentialsSecretRef";
        let invalid = |reason: String| Error::Invalid { field, reason };
        let ca = written.ca_secret_ref.as_ref();
        let transport = self.transport(Service::Google, written.endpoint.as_deref(), written.allow_http, ca)?;
        let mut builder = GoogleCloudStorageBuilder::new()
            // A batch request uses the JSON API, which has other errors, and which not every endpoint offers.
            .with_disable_bulk_delete(true)
            .with_bucket_name(&written.bucket)
            .with_retry(retry())
            .with_http_connector(transport);
        if let Some(endpoint) = &written.endpoint {
            builder = builder.with_base_url(endpoint.trim_end_matches('/'));
        }

        // Only pods refuse node addresses.
        let is_local = !self.refuse_node_addresses;
        let (builder, origin) = match &written.credentials_secret_ref {
            None if is_local && let Some(found) = user::google(&builder, self.variable)? => found,
            Some(secret) => {
                let key = text_entry(self.secrets, field, &secret.name, &GOOGLE_KEYS)?;
                let kind = serde_json::from_str::<BTreeMap<String, serde_json::Value>>(&key);
                let kind =
                    kind.map_err(|error| invalid(format!("Secret {:?} has no JSON key: {error}", secret.name)))?;
                if kind.get("type").is_some_and(|kind| kind != "service_account") {
                    return Err(invalid(format!(
                        "Secret {:?} has credentials of type {}: create a service account key, or omit \
                         credentialsSecretRef to use the pod's identity",
                        secret.name, kind["type"]
                    )));
                }
                (builder.with_service_account_key(key), field)
            }
            None => {
                // The metadata server has a link-local address, which a proxy cannot reach.
                let http = Transport::new(field, None, false, Proxies::default())?.connect(&ClientOptions::new());
                let host = (self.variable)("GCE_METADATA_HOST").unwrap_or_else(|| GOOGLE_METADATA_SERVER.to_owned());
                let http = http.map_err(|error| invalid(error.to_string()))?;
                let builder = builder.with_credentials(Arc::new(MetadataIdentity::new(http, host, is_local)));
                (builder, if is_local { "Google credentials" } else { field })
            }
        };

        container((builder.build(), origin), Service::Google, &written.bucket)
    }

    pub fn azure(&self, written: &parts::Azure) -> Result<Container, Error> {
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
        if let Some(host) = (self.variable)("AZURE_AUTHORITY_HOST") {
            builder = builder.with_authority_host(host.trim_end_matches('/'));
        }
        let (builder, origin) = match &written.credentials_secret_ref {
            Some(secret) => (self.azure_keys(builder, &secret.name)?, AZURE_FIELD),
            None => self.azure_without_secret(&builder, &written.account)?,
        };
        let name = format!("{}/{}", written.account, written.container);
        let store = builder.build();
        let exclusive = store.as_ref().ok().map(|store| Exclusive {
            account: written.account.clone(),
            credentials: Arc::clone(store.credentials()),
        });
        Ok(Container {
            exclusive,
            ..container((store, origin), Service::Azure, &name)?
        })
    }

    /// Adds credentials to `builder` if the destination names no Secret. Also returns their origin, for error messages.
    fn azure_without_secret(
        &self,
        builder: &MicrosoftAzureBuilder,
        account: &str,
    ) -> Result<Configured<MicrosoftAzureBuilder>, Error> {
        let variable = self.variable;
        let identity = || {
            let builder = (builder.clone().with_credential_type("workload_identity"))
                .with_client_id(variable("AZURE_CLIENT_ID")?)
                .with_tenant_id(variable("AZURE_TENANT_ID")?)
                .with_federated_token_file(variable("AZURE_FEDERATED_TOKEN_FILE")?);
            Some((builder, AZURE_FIELD))
        };

        // A pod must not look for a user's credentials.
        let is_in_pod = self.refuse_node_addresses;
        if is_in_pod {
            return identity().ok_or_else(|| Error::Invalid {
                field: AZURE_FIELD,
                reason: "name a Secret with accountKey, or give the pod's service account a workload identity \
                    (AZURE_CLIENT_ID, AZURE_TENANT_ID and AZURE_FEDERATED_TOKEN_FILE): it has none"
                    .into(),
            });
        }

        let found = user::azure(builder, account, variable).or_else(identity);
        found
            .or_else(|| user::azure_cli(builder, variable))
            .ok_or_else(|| Error::Invalid {
                field: "Azure credentials",
                reason: format!(
                    "none were found for account {account}: set AZURE_STORAGE_KEY, AZURE_STORAGE_SAS_TOKEN, \
                     AZURE_STORAGE_CONNECTION_STRING or AZURE_FEDERATED_TOKEN_FILE, run `az login`, \
                     or name a Secret in credentialsSecretRef"
                ),
            })
    }

    /// An account key, a shared access signature, or a service principal.
    fn azure_keys(&self, builder: MicrosoftAzureBuilder, secret: &str) -> Result<MicrosoftAzureBuilder, Error> {
        let entry = |names: &[&str]| text_entry(self.secrets, AZURE_FIELD, secret, names);
        if let Ok(token) = entry(&["sasToken", "AZURE_STORAGE_SAS_TOKEN"]) {
            return Ok(user::with_signature(builder, &token));
        }
        if let Ok(client) = entry(&["clientID", "AZURE_CLIENT_ID"]) {
            let secret = entry(&["clientSecret", "AZURE_CLIENT_SECRET"])?;
            let tenant = entry(&["tenantID", "AZURE_TENANT_ID"])?;
            return Ok(user::with_principal(builder, &client, &secret, &tenant));
        }
        let key = entry(&["accountKey", "AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"])?;
        Ok(user::with_key(builder, &key))
    }
}

fn container(
    (store, credentials_origin): Configured<object_store::Result<impl ObjectStore>>,
    service: Service,
    name: &str,
) -> Result<Container, Error> {
    // The library panics if it cannot make a URL of a name.
    if !name
        .chars()
        .all(|letter| letter.is_ascii_alphanumeric() || "-_./$".contains(letter))
    {
        return Err(Error::Invalid {
            field: service.field(),
            reason: format!("{name:?} is not a valid name: use only letters, digits, - _ and ."),
        });
    }
    let store = store.map_err(|error| Error::Invalid {
        field: credentials_origin,
        reason: errors::root_cause(&error),
    })?;
    Ok(Container {
        store: Arc::new(store),
        service,
        uri: format!("{}://{name}/", service.scheme()),
        credentials_origin,
        exclusive: None,
    })
}
