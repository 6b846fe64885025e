//! Types that both resources use: references, stores and pod templates.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Affinity, EnvVar, PodSecurityContext, Toleration, TopologySpreadConstraint};
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use super::cloud_storage::{Azure, Gcs};
use super::cloud_storage::{
    KEY_OR_PREFIX_MESSAGE, KEY_OR_PREFIX_RULE, PLAIN_HTTP_MESSAGE, PLAIN_HTTP_RULE, URL_MESSAGE, URL_RULE,
};

/// Reference to an object in the same namespace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NameRef {
    /// Name of the object.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
}

/// Reference to one key of a Secret in the same namespace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SecretKeyRef {
    /// Name of the Secret.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
    /// Key in the Secret.
    #[schemars(length(min = 1, max = 253))]
    pub key: String,
}

/// Location of backups. Exactly one of `s3`, `gcs`, `azure`, `pvc` and `directory`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("[has(self.s3), has(self.gcs), has(self.azure), has(self.pvc), \
        has(self.directory)].filter(x, x).size() == 1")
        .message("set exactly one of s3, gcs, azure, pvc and directory: add one, or remove the others"),
    // Only enforced by Kubernetes: the local runtime supports directories and checks the other rules itself.
    validation = Rule::new("!has(self.directory)")
        .message("directory is supported only by `quorate local`: on Kubernetes set s3, gcs, azure or pvc"),
)]
pub struct Store {
    /// Bucket in AWS S3 or a compatible service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3>,
    /// Google Cloud Storage bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gcs: Option<Gcs>,
    /// Azure Blob Storage container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub azure: Option<Azure>,
    /// A persistent volume claim.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pvc: Option<Pvc>,
    /// Local directory. Only supported by `quorate local`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<Directory>,
    /// Secret with the encryption key for backups: 32 bytes in `key`, plain or in base64. Keep a copy elsewhere:
    /// backups cannot be restored without it. After a rotation, keep earlier keys in entries such as `key.old`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption_secret_ref: Option<NameRef>,
}

/// What names the objects of a store in the cloud.
pub struct ObjectNames<K> {
    /// The field of the store.
    pub field: &'static str,
    pub key: K,
    pub prefix: K,
}

impl Store {
    /// Whether both name the same objects, whatever their credentials and keys.
    pub fn is_same_place(&self, other: &Store) -> bool {
        self.place() == other.place()
    }

    /// Identifies the objects, whatever the credentials and the encryption key are.
    pub fn place(&self) -> String {
        let s3 = self
            .s3
            .as_ref()
            .map(|s3| (&s3.endpoint, &s3.bucket, &s3.prefix, &s3.key));
        let gcs = self
            .gcs
            .as_ref()
            .map(|gcs| (&gcs.endpoint, &gcs.bucket, &gcs.prefix, &gcs.key));
        let azure = self.azure.as_ref();
        let azure = azure.map(|azure| {
            (
                &azure.endpoint,
                &azure.account,
                &azure.container,
                &azure.prefix,
                &azure.key,
            )
        });
        serde_json::json!([s3, gcs, azure, self.pvc, self.directory]).to_string()
    }

    /// Whether the credentials come from the pod's ServiceAccount instead of a Secret.
    pub fn uses_cloud_identity(&self) -> bool {
        self.s3.as_ref().is_some_and(|s3| s3.credentials_secret_ref.is_none())
            || self
                .gcs
                .as_ref()
                .is_some_and(|gcs| gcs.credentials_secret_ref.is_none())
            || self
                .azure
                .as_ref()
                .is_some_and(|azure| azure.credentials_secret_ref.is_none())
    }

    /// `None` for volumes and directories.
    pub fn object_names(&self) -> Option<ObjectNames<&Option<String>>> {
        let names = |field, key, prefix| ObjectNames { field, key, prefix };
        let s3 = self.s3.as_ref().map(|s3| names("s3", &s3.key, &s3.prefix));
        let gcs = self.gcs.as_ref().map(|gcs| names("gcs", &gcs.key, &gcs.prefix));
        let azure = self
            .azure
            .as_ref()
            .map(|azure| names("azure", &azure.key, &azure.prefix));
        s3.or(gcs).or(azure)
    }

    pub fn object_names_mut(&mut self) -> Option<ObjectNames<&mut Option<String>>> {
        let names = |field, key, prefix| ObjectNames { field, key, prefix };
        let s3 = self.s3.as_mut().map(|s3| names("s3", &mut s3.key, &mut s3.prefix));
        let gcs = self.gcs.as_mut().map(|gcs| names("gcs", &mut gcs.key, &mut gcs.prefix));
        let azure = self
            .azure
            .as_mut()
            .map(|azure| names("azure", &mut azure.key, &mut azure.prefix));
        s3.or(gcs).or(azure)
    }
}

/// Location in an S3 bucket.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new(KEY_OR_PREFIX_RULE).message(KEY_OR_PREFIX_MESSAGE),
    validation = Rule::new(PLAIN_HTTP_RULE).message(PLAIN_HTTP_MESSAGE),
    validation = Rule::new("!has(self.kmsKeyID) || (has(self.sse) && self.sse == 'aws:kms')")
        .message("kmsKeyID is valid only with sse: aws:kms: set that too, or remove kmsKeyID"),
)]
pub struct S3 {
    /// URL of the service, e.g. `https://minio.example.org:9000`. Defaults to AWS in the given region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new(URL_RULE).message(URL_MESSAGE))]
    #[schemars(length(max = 2048))]
    pub endpoint: Option<String>,
    /// Name of the bucket.
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]$')")
        .message("a bucket name must have 3 to 63 characters (a-z, 0-9, - and .) and start and end with a letter or \
            digit: use only the bucket, without s3:// or a path"))]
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
    /// Region. Defaults to `us-east-1`; most services other than AWS ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// Use path-style URLs, which most services other than AWS require.
    #[serde(default)]
    pub force_path_style: bool,
    /// Allow plain http. Only for trusted networks.
    #[serde(default, rename = "allowHTTP")]
    pub allow_http: bool,
    /// Secret with `accessKeyID`, `secretAccessKey` and optionally `sessionToken`, or the names of their environment
    /// variables (`AWS_ACCESS_KEY_ID` ...). Defaults to the cloud identity of the pod's service account, which is `quorate-backup` unless the pod template names another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<NameRef>,
    /// Secret with `ca.crt`, which replaces the public CAs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<NameRef>,
    /// Server-side encryption: `AES256` or `aws:kms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("self in ['AES256', 'aws:kms']")
        .message("sse must be AES256 or aws:kms: use one of them, or remove it"))]
    #[schemars(length(max = 32))]
    pub sse: Option<String>,
    /// Id or ARN of the key for `sse: aws:kms`. Defaults to the bucket's default key.
    #[serde(default, rename = "kmsKeyID", skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 2048))]
    pub kms_key_id: Option<String>,
}

/// Location on a persistent volume claim.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Pvc {
    /// Name of the claim.
    #[schemars(length(min = 1, max = 253))]
    pub claim_name: String,
    /// Directory on the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("!self.startsWith('/') && !self.split('/').exists(p, p == '..')")
        .message("subPath must be a path below the volume's root: use a path without a leading / and without .."))]
    #[schemars(length(min = 1, max = 1024))]
    pub sub_path: Option<String>,
}

/// Local directory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Directory {
    /// Path of the directory, relative to the manifest's directory.
    #[schemars(length(min = 1, max = 4096))]
    pub path: String,
}

/// Additional settings for a pod. The operator's own settings take precedence.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodTemplate {
    /// Labels and annotations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<PodMetadata>,
    /// Scheduling and security settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<PodSpec>,
}

/// Additional labels and annotations of a pod. Those of the operator take precedence.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct PodMetadata {
    /// Labels of the pod.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "super::schema::user_metadata")]
    pub labels: BTreeMap<String, String>,
    /// Annotations of the pod.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "super::schema::user_metadata")]
    pub annotations: BTreeMap<String, String>,
}

/// Scheduling and security settings of a pod. By default, members of a cluster prefer different nodes and zones.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodSpec {
    /// Replaces the default preference for different nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    /// Labels that the node must have.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_selector: BTreeMap<String, String>,
    /// Tolerations for node taints.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tolerations: Vec<Toleration>,
    /// Replaces the default spread over zones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub topology_spread_constraints: Vec<TopologySpreadConstraint>,
    /// Name of the priority class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority_class_name: Option<String>,
    /// Name of the service account. Members do not need one and get no token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account_name: Option<String>,
    /// Replaces the default, which meets the `restricted` Pod Security Standard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security_context: Option<PodSecurityContext>,
    /// Environment variables of the container. Proxy variables replace those of the operator, and members do not get them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub env: Vec<EnvVar>,
    /// Name of the runtime class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runtime_class_name: Option<String>,
    /// Seconds that a member has to transfer leadership and close its files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub termination_grace_period_seconds: Option<i64>,
}
