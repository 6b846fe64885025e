//! Clients with credentials of their own: their keys in etcd, and the Secrets that other platforms read.

use super::parts::SecretKeyRef;
use super::quantity::Duration;
use super::quantity::Quantity;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// etcd's authentication.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Auth {
    /// `true`: every client needs a user, and has only the keys of its permissions. The Secrets `<cluster>-client` and
    /// `<cluster>-apiserver` keep full access. `false` disables authentication: every client has full access.
    pub enabled: bool,
    /// The password of the user `root`. If it changes, the operator changes it in etcd. To adopt or restore a cluster that has a
    /// root password, name that one. If it is omitted and the cluster needs passwords (it does not require client certificates,
    /// or `token` or a client's `password` is set), one is generated in the Secret `<cluster>-root`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root_password_secret_ref: Option<SecretKeyRef>,
    /// The tokens that clients get for their passwords. Defaults to JSON Web Tokens with a generated key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Token>,
}

/// The tokens that clients get for their passwords. A change restarts the members, one at a time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.type == 'JWT' || !(has(self.keySecretRef) || has(self.ttl))")
        .message(SIMPLE_TOKEN_MESSAGE),
    validation = Rule::new("!has(self.signMethod) || has(self.keySecretRef)").message(SIGN_METHOD_MESSAGE),
)]
pub struct Token {
    /// `JWT`: tokens are signed, and stay valid when members restart. `Simple`: etcd's default, which a member forgets when it
    /// restarts.
    #[serde(default, rename = "type")]
    pub kind: TokenType,
    /// Lifetime of a JSON Web Token. Defaults to `10m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("duration(self) >= duration('10s')").message(TOKEN_TTL_MESSAGE))]
    pub ttl: Option<Duration>,
    /// The private key in PEM that signs tokens. Defaults to a generated one. Members read it when they start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_secret_ref: Option<SecretKeyRef>,
    /// The algorithm for `keySecretRef`: `RS256` (the default), `RS384`, `RS512` or `ES256`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sign_method: Option<SignMethod>,
}

pub(super) const SIMPLE_TOKEN_MESSAGE: &str =
    "keySecretRef and ttl apply to JSON Web Tokens: remove them, or set type to JWT";
pub(super) const SIGN_METHOD_MESSAGE: &str = "signMethod describes the key in keySecretRef: set both, or remove it";
pub(super) const TOKEN_TTL_MESSAGE: &str =
    "auth.token.ttl must be at least 10s: every login costs a password hash and a write";
pub(super) const CERTIFICATE_RULE: &str = "!has(self.clients) || self.clients.all(c, has(c.password)) \
    || (!self.tls.insecure && (!has(self.tls.client) \
    || (self.tls.client.clientCertAuth && !has(self.tls.client.secretRef))))";
pub(super) const CERTIFICATE_MESSAGE: &str = "a client without a password needs its own certificate: set its \
    password, or use TLS with tls.client.clientCertAuth and selfSigned or certManager";
pub(super) const PASSWORD_RULE: &str = "!has(self.clients) || self.clients.all(c, !has(c.password) \
    || (c.secret.format == 'Plain' && (has(self.auth) ? self.auth.enabled \
    : has(c.password.required) && c.password.required && !has(c.password.secretRef))))";
pub(super) const PASSWORD_MESSAGE: &str = "a client's password needs auth.enabled and secret.format Plain: set them, or remove the password. \
    Without spec.auth, only password: {required: true} is valid";

/// A kind of token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum TokenType {
    #[default]
    JWT,
    Simple,
}

/// An algorithm that signs JSON Web Tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum SignMethod {
    RS256,
    RS384,
    RS512,
    ES256,
}

/// The password of a client.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClientPassword {
    /// If the password in this Secret changes, the operator changes it in etcd. If omitted, a password is generated; deleting the
    /// client's Secret generates a new one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretKeyRef>,
    /// `true`: the client's certificate has no common name, so it opens connections but names no user. A new password then
    /// revokes this client, and the JSON API accepts it. By default, the certificate alone gives access. Without `spec.auth`, the
    /// Secret has only that certificate, for the users in restored data. It is issued only if the data has authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub required: Option<bool>,
}

/// A client with its own credentials.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
pub struct ClusterClient {
    /// Name of the client: the common name of its certificate, and its user in etcd.
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$') \
        && !(self in ['root', 'client', 'kube-apiserver-etcd-client'])")
        .message("a client name may contain only a-z, 0-9 and -, and must not be root, client or \
            kube-apiserver-etcd-client, which the operator uses: choose another one"))]
    #[schemars(length(min = 1, max = 63))]
    pub name: String,
    /// The keys that the client may use. Only with `auth.enabled`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub permissions: Vec<KeyPermission>,
    /// Lifetime of its certificate, e.g. `26280h`. The certificate is renewed after half of it, and never outlives its CA. Defaults to
    /// the validity and renewal of `tls.client.rotation`.
    #[serde(default, rename = "certificateValidity", skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("duration(self) >= duration('1m')")
        .message("certificateValidity must be at least 1m: increase it"))]
    pub certificate_validity: Option<Duration>,
    /// Lets the client log in with a password, which its Secret gets as `username` and `password`. Use `{}` for a generated one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<ClientPassword>,
    /// Limits that protect the other clients from this one. A change needs no restart. Only with engine `quorate`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<ClientLimits>,
    /// The Secret with its credentials.
    #[serde(default)]
    pub secret: ClientSecret,
}

/// Limits of a client, for the whole cluster. Beyond them it can still delete keys and renew leases.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClientLimits {
    /// Size of the current keys and values under the prefixes that it may write, e.g. `1Gi`. Their history has a separate limit, which follows the free space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "super::schema::client_limit")]
    pub storage: Option<Quantity>,
    /// Puts and new leases per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub writes_per_second: Option<i64>,
    /// Size of its responses per second, e.g. `20Mi`. Watch events have a separate limit of ten times this rate, and at least 10Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "super::schema::client_limit")]
    pub read_bytes_per_second: Option<Quantity>,
}

pub(super) const ZERO_LIMIT_MESSAGE: &str = "a limit must be more than 0: raise it, or remove it for no limit";
pub(super) const ENGINE_RULE: &str = "self.engine == 'quorate' \
    || (!has(self.auditLog) && (!has(self.clients) || !self.clients.exists(c, has(c.limits))))";
pub(super) const ENGINE_MESSAGE: &str =
    "etcd has neither limits of clients nor an audit log: remove clients[].limits and auditLog, or use engine quorate";
pub(super) const STORAGE_RULE: &str = "!has(self.clients) || self.clients.all(c, !has(c.limits) \
    || !has(c.limits.storage) || (has(c.permissions) && c.permissions.exists(p, p.access != 'Read')))";
pub(super) const STORAGE_MESSAGE: &str = "limits.storage counts the keys that a client may write: set auth.enabled \
    and give it permissions, or remove the limit";

/// The audit log. Each member writes one JSON line for every change to its standard output.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AuditLog {
    /// Reads and watches of keys with these prefixes are logged too, e.g. `/registry/secrets/`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32), inner(length(min = 1, max = 1024)))]
    pub read_prefixes: Vec<String>,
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
    /// Namespace of the Secret. Defaults to the cluster's namespace. The operator must be allowed to publish in others
    /// (value `clientNamespaces` of the chart).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    pub namespace: Option<String>,
    /// The platform that reads the Secret: `Plain` (`ca.crt`, `tls.crt`, `tls.key`), `KubeAPIServer` (also with the
    /// file names of kubeadm), `ClusterAPI`, `HyperShift`, or `Kamaji`, which gets the CA key and
    /// manages users itself.
    #[serde(default)]
    pub format: SecretFormat,
    /// The client copies the Secret once and does not follow its updates, as kubeadm does. The operator then reports when the oldest
    /// copy expires. Defaults to true with format `ClusterAPI`, else to false.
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
