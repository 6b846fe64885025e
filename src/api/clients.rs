//! Clients with credentials of their own: their keys in etcd, and the Secrets that other platforms read.

use super::quantity::Duration;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// etcd's authentication.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Auth {
    /// `true`: every client needs a user, and has only the keys of its permissions. The Secrets `<cluster>-client` and
    /// `<cluster>-apiserver` keep full access. `false` disables authentication: every certificate gives full access.
    pub enabled: bool,
}

/// A client with a certificate of its own.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
pub struct ClusterClient {
    /// Name of the client: the common name of its certificate, and its user in etcd.
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$') && !(self in ['root', 'client', 'kube-apiserver-etcd-client'])")
        .message("the name of a client contains only a-z, 0-9 and -, and is not root, client or kube-apiserver-etcd-client, which the operator uses: choose another one"))]
    #[schemars(length(min = 1, max = 63))]
    pub name: String,
    /// The keys that the client may use. Only with `auth.enabled`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub permissions: Vec<KeyPermission>,
    /// Lifetime of its certificate, e.g. `26280h`. The certificate is renewed after half of it, and never outlives its CA. Defaults to
    /// the validity and renewal of `tls.client.rotation`.
    #[serde(default, rename = "certificateValidity", skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("duration(self) >= duration('1m')").message("certificateValidity must be at least 1m: increase it"))]
    pub certificate_validity: Option<Duration>,
    /// The Secret with its credentials.
    #[serde(default)]
    pub secret: ClientSecret,
}

/// Access to keys.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct KeyPermission {
    /// Prefix of the keys, e.g. `/tenant-a/`. An empty prefix means all keys.
    #[schemars(length(max = 1024))]
    pub prefix: String,
    /// `ReadWrite`, `Read` or `Write`.
    #[serde(default)]
    pub access: KeyAccess,
}

/// Access to keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum KeyAccess {
    #[default]
    ReadWrite,
    Read,
    Write,
}

/// A Secret with the credentials of a client. It is updated with every rotation, and deleted with the client.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ClientSecret {
    /// Name of the Secret. Defaults to the name of the client. With format `ClusterAPI`, the name of the `Cluster`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 220))]
    pub name: Option<String>,
    /// Namespace of the Secret. Defaults to that of the cluster. The operator must be allowed to publish in others
    /// (value `clientNamespaces` of the chart).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    pub namespace: Option<String>,
    /// The platform that reads the Secret: `Plain` (`ca.crt`, `tls.crt`, `tls.key`), `KubeAPIServer` (also with the
    /// file names of kubeadm), `ClusterAPI`, `HyperShift`, or `Kamaji`, which gets the key of the authority and
    /// manages users itself.
    #[serde(default)]
    pub format: SecretFormat,
    /// The client copies the Secret once and does not follow its updates, as kubeadm does. The operator then reports when the oldest
    /// copy expires, and a CA rotation waits until the copies are replaced. Defaults to true with format `ClusterAPI`, else to false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copied: Option<bool>,
}

/// The platform that reads a Secret.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum SecretFormat {
    #[default]
    Plain,
    KubeAPIServer,
    ClusterAPI,
    HyperShift,
    Kamaji,
}
