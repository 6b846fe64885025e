//! Buckets of Google Cloud Storage and containers of Azure Blob Storage, as destinations of backups.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::parts::NameRef;

/// Location in a Google Cloud Storage bucket.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new(KEY_OR_PREFIX_RULE).message(KEY_OR_PREFIX_MESSAGE),
    validation = Rule::new(PLAIN_HTTP_RULE).message(PLAIN_HTTP_MESSAGE),
)]
pub struct Gcs {
    /// Name of the bucket.
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9][a-z0-9._-]{1,220}[a-z0-9]$')")
        .message(GCS_BUCKET_MESSAGE))]
    #[schemars(length(max = 2048))]
    pub bucket: String,
    /// Key of a single object to write or read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("!self.startsWith('/')").message("key must not start with /: remove it"))]
    #[schemars(length(min = 1, max = 1024))]
    pub key: Option<String>,
    /// Prefix of the object names: backups are stored below `<prefix>/<cluster>/`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("!self.startsWith('/')").message("prefix must not start with /: remove it"))]
    #[schemars(length(max = 900))]
    pub prefix: Option<String>,
    /// URL of the service. Defaults to `https://storage.googleapis.com`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new(URL_RULE).message(URL_MESSAGE))]
    #[schemars(length(max = 2048))]
    pub endpoint: Option<String>,
    /// Allow plain http. Only for trusted networks.
    #[serde(default, rename = "allowHTTP")]
    pub allow_http: bool,
    /// Secret with a service account key in `key.json`. Defaults to the identity of the pod's service account
    /// (Workload Identity Federation for GKE), which is `quorate-backup` unless the pod template names another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<NameRef>,
    /// Secret with `ca.crt`, which replaces the public CAs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<NameRef>,
}

/// Location in an Azure Blob Storage container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new(KEY_OR_PREFIX_RULE).message(KEY_OR_PREFIX_MESSAGE),
    validation = Rule::new(PLAIN_HTTP_RULE).message(PLAIN_HTTP_MESSAGE),
)]
pub struct Azure {
    /// Name of the storage account.
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]{3,24}$')").message(AZURE_ACCOUNT_MESSAGE))]
    #[schemars(length(max = 256))]
    pub account: String,
    /// Name of the container.
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9][a-z0-9-]{1,61}[a-z0-9]$')")
        .message(AZURE_CONTAINER_MESSAGE))]
    #[schemars(length(max = 2048))]
    pub container: String,
    /// Name of a single blob to write or read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("!self.startsWith('/')").message("key must not start with /: remove it"))]
    #[schemars(length(min = 1, max = 1024))]
    pub key: Option<String>,
    /// Prefix of the blob names: backups are stored below `<prefix>/<cluster>/`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("!self.startsWith('/')").message("prefix must not start with /: remove it"))]
    #[schemars(length(max = 900))]
    pub prefix: Option<String>,
    /// URL of the service. Defaults to `https://<account>.blob.core.windows.net`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new(URL_RULE).message(URL_MESSAGE))]
    #[schemars(length(max = 2048))]
    pub endpoint: Option<String>,
    /// Allow plain http. Only for trusted networks.
    #[serde(default, rename = "allowHTTP")]
    pub allow_http: bool,
    /// Secret with `accountKey`, `sasToken`, or `clientID`, `clientSecret` and `tenantID`. Defaults to the workload identity
    /// of the pod's service account, which is `quorate-backup` unless the pod template names another one; the pod template
    /// also needs the label `azure.workload.identity/use: "true"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<NameRef>,
    /// Secret with `ca.crt`, which replaces the public CAs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<NameRef>,
}

pub(super) const KEY_OR_PREFIX_RULE: &str = "!(has(self.key) && has(self.prefix))";
pub(super) const KEY_OR_PREFIX_MESSAGE: &str =
    "set key (one object) or prefix (objects are named below it), not both: remove one";
pub(super) const PLAIN_HTTP_RULE: &str =
    "!has(self.endpoint) || self.allowHTTP || !self.endpoint.startsWith('http://')";
pub(super) const PLAIN_HTTP_MESSAGE: &str =
    "endpoint uses plain http, which can be read in transit: use https://, or set allowHTTP: true";
pub(super) const URL_RULE: &str = "self.startsWith('https://') || self.startsWith('http://')";
pub(super) const URL_MESSAGE: &str = "endpoint must be a URL: start it with https:// (or http://)";
pub(super) const GCS_BUCKET_MESSAGE: &str = "a bucket name must have 3 to 222 characters (a-z, 0-9, -, _ and .) and \
    start and end with a letter or digit: use only the bucket, without gs:// or a path";
pub(super) const AZURE_ACCOUNT_MESSAGE: &str = "a storage account name must have 3 to 24 characters (a-z and 0-9): \
    use only the name, without .blob.core.windows.net";
pub(super) const AZURE_CONTAINER_MESSAGE: &str = "a container name must have 3 to 63 characters (a-z, 0-9 and -) and \
    start and end with a letter or digit: use only the container, without a path";
