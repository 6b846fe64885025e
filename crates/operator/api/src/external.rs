//! `spec.external` of an `EtcdCluster`: an etcd cluster that the operator does not run.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::parts::{NameRef, SecretKeyRef};
use super::quantity::{Duration, Quantity};

/// An etcd cluster that the operator does not run. It maintains the cluster through etcd's API only: it defragments,
/// compacts, clears space alarms and takes backups, and never creates a pod or a volume for it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new(ENDPOINTS_RULE).message(ENDPOINTS_MESSAGE),
    validation = Rule::new(USER_RULE).message(USER_MESSAGE),
)]
pub struct External {
    /// Client URLs of one or more members, e.g. `https://10.0.0.11:2379`. The other members are found by the client URLs
    /// that they advertise.
    #[schemars(length(min = 1, max = 16), inner(length(max = 2048)))]
    pub endpoints: Vec<String>,
    /// Secret with the members' CA in `ca.crt`, and a client certificate in `tls.crt` and `tls.key` if they require one. With
    /// etcd's authentication enabled and no password, its common name must be `root`.
    #[serde(default, rename = "clientTLSSecretRef", skip_serializing_if = "Option::is_none")]
    pub client_tls_secret_ref: Option<NameRef>,
    /// The password of `user`, for members with etcd's authentication enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_secret_ref: Option<SecretKeyRef>,
    /// The user that `passwordSecretRef` belongs to. It needs the role `root`. Defaults to `root`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub user: Option<String>,
    /// How much history the operator keeps when it compacts, e.g. `1h`. Omit it if the members
    /// (`--auto-compaction-retention`) or their client (kube-apiserver) compact: then the operator compacts only to clear
    /// a space alarm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("duration(self) >= duration('1m')").message(RETENTION_MESSAGE))]
    pub compaction_retention: Option<Duration>,
    /// `--quota-backend-bytes` of the members. Only needed before etcd 3.6, and only if their client URLs do not serve `/metrics`.
    /// Defaults to etcd's default, 2Gi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_backend_bytes: Option<Quantity>,
}

/// A running etcd cluster that is taken over without downtime. New members join it, and replace the old ones.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new(ENDPOINTS_RULE).message(ADOPT_ENDPOINTS_MESSAGE))]
pub struct Adopt {
    /// Client URLs of one or more old members. The others are found by the client URLs that they advertise.
    #[schemars(length(min = 1, max = 16), inner(length(max = 2048)))]
    pub endpoints: Vec<String>,
    /// Secret with the old members' CA in `ca.crt`, and a client certificate in `tls.crt` and `tls.key` if they require one.
    /// With etcd's authentication enabled, its common name must be `root`, or `auth.rootPasswordSecretRef` must be set.
    #[serde(default, rename = "clientTLSSecretRef", skip_serializing_if = "Option::is_none")]
    pub client_tls_secret_ref: Option<NameRef>,
    /// Secret with the old cluster's CA: its certificate in `tls.crt` and its key in `tls.key`. The new members get their
    /// certificates from it, so that old members and clients accept them. Required with TLS, unless `tls.peer.secretRef` names
    /// a certificate that the old members accept.
    #[serde(default, rename = "caSecretRef", skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<NameRef>,
    /// Secret with the old members' peer CA, if it is not the one in `caSecretRef`.
    #[serde(default, rename = "peerCASecretRef", skip_serializing_if = "Option::is_none")]
    pub peer_ca_secret_ref: Option<NameRef>,
    /// The adopted CAs that the operator replaces with its own as soon as the last old member is gone. The others are used until
    /// they expire. `Peer` concerns members only. With `Client`, all clients must read the new CA and certificates from their Secrets.
    #[serde(default, rename = "rotateCAs", skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 2))]
    pub rotate_cas: Vec<AdoptedCa>,
    /// Services in this namespace through which clients reach the old members. With the goal `Replace` they are pointed to the new
    /// members, and with `Leave` back. One of them may have the name of this cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8), inner(length(min = 1, max = 63)))]
    pub services: Vec<String>,
    /// Intermediate etcd versions for the upgrade from an older cluster to the spec's version, one per minor
    /// version. Defaults to 3.5.37 and 3.6.8.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    pub via: Vec<IntermediateVersion>,
    /// Increment it to continue an adoption that has stopped, once the cause in its status is removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub attempt: Option<i32>,
    /// How many new members become voters while the goal is `Join`, up to `replicas`. Defaults to one less than there are old
    /// voters, so that those remain a quorum by themselves. With more, the cluster stops if the new members fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub voters: Option<i32>,
    /// `Join`: the new members join, and the old ones stay until all clients know the new endpoints. `Replace`: the old
    /// members are removed, one at a time. `Leave`: the new members leave again, which is possible until the last old one
    /// was removed.
    #[serde(default)]
    pub goal: AdoptGoal,
}

/// One of the CAs of an adopted cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum AdoptedCa {
    Client,
    Peer,
}

/// A version of upstream etcd that members run during an adoption.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct IntermediateVersion {
    /// The version, e.g. `3.5.37`.
    #[schemars(length(max = 64))]
    pub version: String,
    /// Its image. Defaults to the operator's repository for engine `etcd`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
}

/// The goal of an adoption.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum AdoptGoal {
    #[default]
    Join,
    Replace,
    Leave,
}

pub(super) const USER_RULE: &str = "!has(self.user) || has(self.passwordSecretRef)";
pub(super) const USER_MESSAGE: &str = "user needs a password: set passwordSecretRef, or remove user";
const ENDPOINTS_RULE: &str =
    "self.endpoints.all(e, e.startsWith(has(self.clientTLSSecretRef) ? 'https://' : 'http://'))";
pub(super) const ENDPOINTS_MESSAGE: &str = "external.endpoints must be client URLs: start each with https:// and set \
    external.clientTLSSecretRef, or start each with http:// and omit it";
pub(super) const ADOPT_ENDPOINTS_MESSAGE: &str = "adopt.endpoints must be client URLs: start each with https:// and \
    set adopt.clientTLSSecretRef, or start each with http:// and omit it";
pub(super) const RETENTION_MESSAGE: &str =
    "external.compactionRetention must be at least 1m: watchers need time to read the history";
pub(super) const CHANGED_MESSAGE: &str =
    "external cannot be added or removed: create another EtcdCluster, with bootstrap.adopt to take the members over";
/// Default values cannot be told from written ones here. The operator refuses the other fields, see `convert`.
pub(super) const ALONE_RULE: &str = "!has(self.external) || (self.replicas == 3 && self.engine == 'quorate' \
    && self.deletionPolicy == 'Retain' && !self.tls.insecure && !has(self.tls.client) && !has(self.tls.peer) \
    && !has(self.storage.storageClassName) && !has(self.image) && !has(self.resources) && !has(self.podTemplate) \
    && !has(self.bootstrap) && !has(self.clusterDomain))";
pub(super) const ALONE_MESSAGE: &str = "external is an etcd that the operator does not run: remove replicas, engine, \
    deletionPolicy, tls, storage, image, resources, podTemplate, bootstrap and clusterDomain, which apply only to \
    members that the operator runs";
