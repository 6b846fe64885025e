//! The `EtcdCluster` resource.
//!
//! Invariant: every field has an effect or is rejected with a message; none is silently ignored.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::clients::{Auth, ClusterClient};
use super::external::{self, Adopt, External};
use super::parts::{NameRef, PodTemplate, Store};
use super::quantity::{Duration, Quantity};
use super::schedule::{SCHEDULE_MESSAGE, SCHEDULE_RULE};
use super::status::EtcdClusterStatus;

/// Desired state of an etcd cluster.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "quorate.dev",
    version = "v1alpha1",
    kind = "EtcdCluster",
    plural = "etcdclusters",
    shortname = "etcd",
    category = "quorate",
    namespaced,
    status = "EtcdClusterStatus",
    derive = "PartialEq",
    doc = "An etcd cluster: its members are bootstrapped, replaced, scaled, upgraded, defragmented and recovered by \
        the operator.",
    scale(
        spec_replicas_path = ".spec.replicas",
        status_replicas_path = ".status.replicas",
        label_selector_path = ".status.selector"
    ),
    printcolumn(json_path = ".status.replicas", name = "Replicas", type_ = "integer"),
    printcolumn(json_path = ".status.readyReplicas", name = "Ready", type_ = "integer"),
    printcolumn(json_path = ".status.version", name = "Version", type_ = "string"),
    printcolumn(json_path = ".status.leader", name = "Leader", type_ = "string"),
    printcolumn(json_path = ".status.quotaPercent", name = "DB%", type_ = "integer"),
    printcolumn(json_path = ".status.revision", name = "Revision", type_ = "integer"),
    printcolumn(json_path = ".status.phase", name = "Status", type_ = "string"),
    printcolumn(
        json_path = ".status.conditions[?(@.type==\"BackupReady\")].reason",
        name = "Backups",
        type_ = "string"
    ),
    printcolumn(json_path = ".status.plan.nextAction", name = "Next", type_ = "string", priority = 1),
    printcolumn(json_path = ".status.plan.blockedBy", name = "Blocked by", type_ = "string", priority = 1),
    printcolumn(json_path = ".metadata.creationTimestamp", name = "Age", type_ = "date"),
    printcolumn(json_path = ".status.problem", name = "Problem", type_ = "string"),
    // Volumes that could not grow are still as large as before.
    validation = Rule::new("quantity(string(self.spec.storage.size))\
        .compareTo(quantity(string(oldSelf.spec.storage.size))) >= 0 \
        || (has(self.status) && has(self.status.volumeSize) \
        && quantity(string(self.spec.storage.size)).asApproximateFloat() >= double(self.status.volumeSize))")
        .message("storage.size cannot shrink: use the current size or a larger one (if the volumes could not grow, \
            status.volumeSize is their size)"),
    validation = Rule::new("(has(self.spec.bootstrap) && has(self.spec.bootstrap.adopt)) \
        == (has(oldSelf.spec.bootstrap) && has(oldSelf.spec.bootstrap.adopt))")
        .message(super::convert::ADOPT_CHANGE_MESSAGE),
    // See `convert::Stage`.
    validation = Rule::new("!has(self.status) || has(self.status.clusterID) || !has(self.status.members) \
        || (has(self.spec.bootstrap) && has(self.spec.bootstrap.restore)) \
        == (has(oldSelf.spec.bootstrap) && has(oldSelf.spec.bootstrap.restore))")
        .message(super::convert::STARTING_CHANGE_MESSAGE),
    validation = Rule::new("!has(self.status) || !has(self.status.clusterID) || !has(self.spec.bootstrap) \
        || !has(self.spec.bootstrap.restore) \
        || (has(self.spec.bootstrap.restore.optional) && self.spec.bootstrap.restore.optional) \
        || (has(oldSelf.spec.bootstrap) && self.spec.bootstrap == oldSelf.spec.bootstrap)")
        .message(super::convert::CREATED_CHANGE_MESSAGE),
    validation = Rule::new("self.metadata.name.size() <= 40")
        .message("metadata.name may have at most 40 characters: member names, Services and certificates are \
            derived from it"),
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')")
        .message("metadata.name must start with a letter and contain only a-z, 0-9 and -: it becomes the name of \
            a Service")
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.engine != 'etcd' || has(self.version)")
        .message("engine etcd requires version: set the etcd version to run, e.g. version: 3.7.3"),
    validation = Rule::new("self.engine == 'etcd' || !has(self.version)")
        .message("version is valid only for engine etcd: members of engine quorate run the operator's server image, \
            or the one that image names"),
    validation = Rule::new("!has(self.options.quotaBackendBytes) \
        || quantity(string(self.storage.size)).asApproximateFloat() >= (self.engine == 'etcd' ? 2.0 \
        : 1.5) * quantity(string(self.options.quotaBackendBytes)).asApproximateFloat()")
        .message("storage.size must be at least 1.5 times options.quotaBackendBytes (2 times with engine etcd, which \
            copies the database to defragment it): raise storage.size or lower the quota"),
    validation = Rule::new("self.repair.mode != 'Manual' || self.recovery.mode == 'Manual'")
        .message("repair.mode: Manual requires recovery.mode: Manual: a cluster that must not replace one member \
            automatically must not replace most of them"),
    validation = Rule::new(super::convert::version_change_rule()).message(super::convert::VERSION_CHANGE_MESSAGE),
    validation = Rule::new(super::clients::CERTIFICATE_RULE).message(super::clients::CERTIFICATE_MESSAGE),
    validation = Rule::new(super::clients::ENGINE_RULE).message(super::clients::ENGINE_MESSAGE),
    validation = Rule::new(super::clients::STORAGE_RULE).message(super::clients::STORAGE_MESSAGE),
    validation = Rule::new(super::clients::PASSWORD_RULE).message(super::clients::PASSWORD_MESSAGE),
    validation = Rule::new("!has(self.clients) || (has(self.auth) && self.auth.enabled \
        ? self.clients.all(c, has(c.permissions) != (c.secret.format == 'Kamaji')) \
        : !self.clients.exists(c, has(c.permissions)))")
        .message("clients have permissions if, and only if, auth.enabled is true (prefix: \"\" means all keys); \
            format Kamaji has none, because Kamaji manages the users of its tenants"),
    validation = Rule::new("!has(self.clients) || !has(self.tls.client) || !has(self.tls.client.certManager) \
        || !self.clients.exists(c, c.secret.format == 'Kamaji')")
        .message("format Kamaji needs the CA key, which cert-manager does not provide: use tls.client.selfSigned"),
    validation = Rule::new("has(self.clusterDomain) == has(oldSelf.clusterDomain) \
        && (!has(self.clusterDomain) || self.clusterDomain == oldSelf.clusterDomain)")
        .message("clusterDomain cannot be changed, because members are registered under it: restore the previous \
            value, or create a new EtcdCluster and restore a backup into it"),
    validation = Rule::new("has(self.external) == has(oldSelf.external)").message(external::CHANGED_MESSAGE),
    validation = Rule::new(external::ALONE_RULE).message(external::ALONE_MESSAGE),
)]
pub struct EtcdClusterSpec {
    /// Number of voting members: 1, 3, 5, 7 or 9. Three members tolerate the loss of one, five the loss of two. 0
    /// hibernates the cluster: all processes are stopped and all data is kept.
    #[serde(default = "defaults::replicas")]
    #[x_kube(validation = Rule::new("self == 0 || self % 2 == 1")
        .message("replicas must be odd (or 0 to hibernate): an even number raises the quorum without tolerating \
            another failure; use one less or one more"))]
    #[schemars(range(min = 0, max = 9))]
    pub replicas: i32,
    /// The server that members run: `quorate`, the bundled etcd-compatible server, or `etcd`, the upstream image. If it
    /// changes, members are restarted with the other one on their own data, one at a time.
    #[serde(default)]
    pub engine: Engine,
    /// Version of etcd, e.g. `3.7.3`. Required for engine `etcd`. It selects the image unless `image` is set; in that
    /// case change both. It can change by one minor version at a time, up or down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("self.matches('^[0-9]{1,4}[.][0-9]{1,4}[.][0-9]{1,4}(-[0-9A-Za-z.]+)?$')")
        .message("version must have three numbers: use a value such as 3.7.3"))]
    #[schemars(length(max = 64))]
    pub version: Option<String>,
    /// Image of the members, by tag or digest. Defaults to the chart's `serverImage`, or with engine `etcd` to its
    /// `etcdRepository` and `version`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 1024))]
    pub image: Option<String>,
    /// Image pull policy: `Always`, `IfNotPresent` or `Never`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_pull_policy: Option<ImagePullPolicy>,
    /// Pull secrets for the image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    pub image_pull_secrets: Vec<NameRef>,
    /// Volume of each member.
    #[serde(default)]
    pub storage: Storage,
    /// TLS settings. TLS is enabled by default, with CAs managed by the operator.
    #[serde(default)]
    pub tls: Tls,
    /// etcd's authentication, which limits clients to the keys of their permissions. If unset, it is left as it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth: Option<Auth>,
    /// Clients with their own credentials, published in the format that their platform reads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    #[schemars(length(max = 64))]
    pub clients: Vec<ClusterClient>,
    /// Write `{}` to log every change. A change restarts the members, one at a time. Only with engine `quorate`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit_log: Option<super::clients::AuditLog>,
    /// etcd options.
    #[serde(default)]
    pub options: Options,
    /// Additional server flags without dashes, e.g. `experimental-foo: "true"`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[x_kube(validation = Rule::new(super::convert::extra_args_rule()).message(super::convert::EXTRA_ARGS_MESSAGE))]
    #[schemars(schema_with = "super::schema::extra_args")]
    pub extra_args: BTreeMap<String, String>,
    /// Resource requests and limits of each member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
    /// Additional settings for the members' pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_template: Option<PodTemplate>,
    /// Services of the cluster.
    #[serde(default)]
    pub service: Services,
    /// DNS domain of the Kubernetes cluster. Detected by the operator if unset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$')")
        .message("clusterDomain must be a DNS name without a trailing dot: use a value such as cluster.local"))]
    #[schemars(length(max = 253))]
    pub cluster_domain: Option<String>,
    /// Limits how many voters may be evicted at the same time.
    #[serde(default)]
    pub pod_disruption_budget: Switch,
    /// Restricts who may connect to the members.
    #[serde(default)]
    pub network_policy: NetworkPolicy,
    /// Initial data of the cluster. Applies only when the cluster is created. Without it, the cluster starts empty, unless an earlier
    /// cluster with its name has left volumes or backups: it then waits until you set this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap: Option<Bootstrap>,
    /// When members are replaced.
    #[serde(default)]
    pub repair: Repair,
    /// What the operator may do when quorum is lost.
    #[serde(default)]
    pub recovery: Recovery,
    /// Defragmentation, alarm handling and comparisons of the members.
    #[serde(default)]
    pub maintenance: Maintenance,
    /// How changes are rolled out.
    #[serde(default)]
    pub update_strategy: UpdateStrategy,
    /// An etcd cluster that the operator does not run, e.g. a kubeadm control plane's etcd. Only `maintenance`, `paused` and
    /// `progressDeadlineSeconds` apply to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external: Option<External>,
    /// Suspends the operator's work on this cluster. A paused cluster can still be deleted.
    #[serde(default)]
    pub paused: bool,
    /// What happens to the data when this object is deleted.
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,
    /// Seconds without progress after which the cluster is reported as stalled.
    #[serde(default = "defaults::progress_deadline")]
    #[schemars(range(min = 60))]
    pub progress_deadline_seconds: i32,
}

/// The server that members run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Engine {
    #[default]
    Quorate,
    Etcd,
}

/// Image pull policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ImagePullPolicy {
    Always,
    IfNotPresent,
    Never,
}

/// Volume of a member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Storage {
    /// Size of the volume. It can be increased, but not decreased.
    #[serde(default = "defaults::storage_size")]
    pub size: Quantity,
    /// How members get a larger volume. `InPlace` expands volumes while they are in use. `Replace` replaces one member at
    /// a time by one with a new volume: for drivers that expand only detached volumes, or none at all.
    #[serde(default)]
    pub expansion: Expansion,
    /// Storage class. Defaults to the default class of the Kubernetes cluster. Members whose volume has another class than
    /// the one named here are replaced, one at a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub storage_class_name: Option<String>,
    /// Has no effect: omit it. `Memory` is rejected, because a member that restarts would lose its data and its identity.
    // Exported manifests have this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("self == 'Volume'")
        .message("storage.medium: Memory is not supported: a member that restarts would lose its data and its \
            identity; set it to Volume or omit it"))]
    pub medium: Option<Medium>,
    /// What happens to the volume of a member that was replaced or scaled in.
    #[serde(default)]
    pub reclaim_policy: ReclaimPolicy,
    /// With `Retain`, how long the volume is kept. It is deleted afterwards, once the cluster is healthy. Only the newest
    /// `replicas` volumes are kept, but at least 3, and none if they fill a ResourceQuota. Those from before a recovery or a
    /// restore do not count.
    #[serde(default = "defaults::retain_for")]
    pub retain_for: Duration,
}

/// How members get a larger volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Expansion {
    #[default]
    InPlace,
    Replace,
}

/// Storage medium.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Medium {
    Volume,
    Memory,
}

/// What happens to the volume of a removed member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ReclaimPolicy {
    #[default]
    Retain,
    Delete,
}

/// TLS settings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!self.insecure || (!has(self.client) && !has(self.peer))")
        .message("tls.insecure: true means plaintext: remove tls.client and tls.peer, or set insecure to false"),
    validation = Rule::new("!has(self.client) || !has(self.client.clientSecretRef) || has(self.client.secretRef)")
        .message("clientSecretRef is valid only with secretRef: remove it, or name the members' own \
            certificate as well"),
    validation = Rule::new("self.insecure == oldSelf.insecure")
        .message("tls.insecure cannot be changed, because members with and without TLS cannot communicate: create a \
            new EtcdCluster and restore a backup into it"),
)]
pub struct Tls {
    /// Disables TLS. For experiments only.
    #[serde(default)]
    pub insecure: bool,
    /// Certificates for client connections. Defaults to a CA managed by the operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<TlsSide>,
    /// Certificates for connections between members. Defaults to a CA managed by the operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<TlsSide>,
}

/// Certificates for client or peer connections. At most one of `selfSigned`, `certManager` and `secretRef`; defaults to
/// `selfSigned`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("[has(self.selfSigned), has(self.certManager), has(self.secretRef)].filter(x, \
        x).size() <= 1")
        .message("set at most one of selfSigned, certManager and secretRef"),
)]
pub struct TlsSide {
    /// A CA managed and rotated by the operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub self_signed: Option<Empty>,
    /// Certificates from cert-manager.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_manager: Option<CertManager>,
    /// An externally managed Secret with `ca.crt`, `tls.crt` and `tls.key` for all members. The status shows the
    /// required DNS name: `*.<cluster>-<characters>-peers.<namespace>.svc.<domain>`, which depends on this object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<NameRef>,
    /// Valid only with `secretRef`. A Secret of the same form with the client certificate for the operator and for users, who find
    /// it in the Secret `<cluster>-client`. If unset, users need their own certificates, and the operator uses the members' certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret_ref: Option<NameRef>,
    /// Require client certificates. Only for `tls.client`; members always require them from each other.
    #[serde(default = "defaults::enabled")]
    pub client_cert_auth: bool,
    /// Lifetime and renewal of certificates.
    #[serde(default)]
    pub rotation: Rotation,
}

/// No settings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Empty {}

/// Certificates from cert-manager.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CertManager {
    /// Reference to the issuer.
    pub issuer_ref: IssuerRef,
    /// Secret with the CA certificate in `ca.crt`, for issuers that do not provide it, such as ACME or AWS
    /// PCA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<NameRef>,
}

/// Reference to a cert-manager issuer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[x_kube(validation = Rule::new("self.group != 'cert-manager.io' || self.kind in ['Issuer', 'ClusterIssuer']")
    .message("issuerRef.kind must be Issuer or ClusterIssuer: use one of them, or name the group of an \
        external issuer"))]
pub struct IssuerRef {
    /// Name of the issuer.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
    /// Kind of the issuer: `Issuer`, `ClusterIssuer`, or an external issuer's kind.
    #[serde(default = "defaults::issuer_kind")]
    #[schemars(length(min = 1, max = 63))]
    pub kind: String,
    /// API group of an external issuer, e.g. `awspca.cert-manager.io`.
    #[serde(default = "defaults::issuer_group")]
    #[schemars(length(min = 1, max = 253))]
    pub group: String,
}

/// Lifetime and renewal of certificates.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("duration(self.renewBefore) < duration(self.validity)")
        .message("rotation.renewBefore must be shorter than rotation.validity: shorten it, or lengthen validity"),
    validation = Rule::new("duration(self.caRenewBefore) < duration(self.caValidity)")
        .message("rotation.caRenewBefore must be shorter than rotation.caValidity: shorten it, or lengthen caValidity"),
    validation = Rule::new("duration(self.validity) >= duration('1m') \
        && duration(self.caValidity) >= duration(self.validity)")
        .message("rotation.validity must be at least 1m, and rotation.caValidity must not be shorter: increase them"),
)]
pub struct Rotation {
    /// Lifetime of a leaf certificate.
    #[serde(default = "defaults::validity")]
    pub validity: Duration,
    /// Remaining lifetime at which a leaf certificate is renewed.
    #[serde(default = "defaults::renew_before")]
    pub renew_before: Duration,
    /// Lifetime of the CA.
    #[serde(default = "defaults::ca_validity")]
    pub ca_validity: Duration,
    /// Remaining lifetime at which the CA is renewed.
    #[serde(default = "defaults::ca_renew_before")]
    pub ca_renew_before: Duration,
}

/// etcd options; the names are those of etcd's flags.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("duration(self.electionTimeout).getMilliseconds() >= 5 * \
        duration(self.heartbeatInterval).getMilliseconds()")
        .message("options.electionTimeout must be at least 5 times options.heartbeatInterval: raise it, or lower \
            heartbeatInterval"),
    validation = Rule::new("duration(self.electionTimeout) <= duration('50s') \
        && duration(self.heartbeatInterval) >= duration('1ms')")
        .message("options.electionTimeout may be at most 50s, and options.heartbeatInterval must be at least 1ms"),
    validation = Rule::new("!has(self.autoCompactionRetention) \
        || (self.autoCompactionMode in ['revision', 'Revision'] ? self.autoCompactionRetention.matches('^[0-9]+$') \
        : self.autoCompactionRetention.matches('^([0-9]+(\\\\.[0-9]+)?(ms|s|m|h))+$'))")
        .message("options.autoCompactionRetention must be a duration (1h) with mode periodic and a number of \
            revisions (\"10000\") with mode revision"),
    validation = Rule::new("!has(self.quotaBackendBytes) \
        || quantity(string(self.quotaBackendBytes)).isGreaterThan(quantity('0'))")
        .message("options.quotaBackendBytes must be more than 0: use e.g. 8Gi"),
    validation = Rule::new("quantity(string(self.maxRequestBytes)).isGreaterThan(quantity('0')) \
        && quantity(string(self.maxRequestBytes)).isLessThan(quantity(has(self.quotaBackendBytes) \
        ? string(self.quotaBackendBytes) : '8Gi'))")
        .message("options.maxRequestBytes must be more than 0 and less than options.quotaBackendBytes: use \
            e.g. 1536Ki"),
)]
pub struct Options {
    /// Maximum size of the database. Writes are refused beyond it. Defaults to two thirds of `storage.size` up to 8Gi,
    /// and to half of a volume of more than 16Gi. With engine `etcd`, defaults to half of `storage.size`, and at most 8Gi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_backend_bytes: Option<Quantity>,
    /// How members compact their history: by time (`periodic`), by number of revisions (`revision`) or not at all
    /// (`off`, for kube-apiserver, which compacts itself).
    #[serde(default)]
    pub auto_compaction_mode: AutoCompactionMode,
    /// How much history to keep: a duration or a number of revisions. Defaults to 1h or 10000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    pub auto_compaction_retention: Option<String>,
    /// Log entries between two snapshots.
    #[serde(default = "defaults::snapshot_count")]
    #[schemars(range(min = 100))]
    pub snapshot_count: i64,
    /// Interval between heartbeats of the leader.
    #[serde(default = "defaults::heartbeat")]
    pub heartbeat_interval: Duration,
    /// Time without a heartbeat after which a new leader is elected.
    #[serde(default = "defaults::election")]
    pub election_timeout: Duration,
    /// Maximum size of a request.
    #[serde(default = "defaults::max_request")]
    pub max_request_bytes: Quantity,
    /// Maximum number of concurrent streams per client connection. Omit it for etcd's default, which is no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub max_concurrent_streams: Option<i32>,
    /// Metrics level: `basic`, or `extensive` with histograms for every RPC.
    #[serde(default)]
    pub metrics: Metrics,
    /// Log level.
    #[serde(default)]
    pub log_level: LogLevel,
}

/// How history is compacted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum AutoCompactionMode {
    #[default]
    #[serde(alias = "Periodic")]
    Periodic,
    #[serde(alias = "Revision")]
    Revision,
    #[serde(alias = "Off")]
    Off,
}

/// Metrics level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Metrics {
    #[default]
    #[serde(alias = "Basic")]
    Basic,
    #[serde(alias = "Extensive")]
    Extensive,
}

/// Log level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum LogLevel {
    #[serde(alias = "Debug")]
    Debug,
    #[default]
    #[serde(alias = "Info")]
    Info,
    #[serde(alias = "Warn")]
    Warn,
    #[serde(alias = "Error")]
    Error,
}

/// Services of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Services {
    /// The Service for clients, which has the name of the cluster.
    #[serde(default)]
    pub client: ServiceSettings,
}

/// Settings of a Service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct ServiceSettings {
    /// Type of the Service: `ClusterIP`, `NodePort` or `LoadBalancer`.
    #[serde(default, rename = "type")]
    pub kind: ServiceKind,
    /// Annotations of the Service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "super::schema::user_metadata")]
    pub annotations: BTreeMap<String, String>,
    /// Labels of the Service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "super::schema::user_metadata")]
    pub labels: BTreeMap<String, String>,
    /// Route clients to nearby members: `PreferSameZone` or `PreferSameNode` (Kubernetes 1.34), or `PreferClose`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("self in ['PreferSameZone', 'PreferSameNode', 'PreferClose']")
        .message("trafficDistribution must be PreferSameZone, PreferSameNode or PreferClose: use one of them, or \
            remove it"))]
    #[schemars(length(max = 63))]
    pub traffic_distribution: Option<String>,
    /// IP families of the Service: `SingleStack`, `PreferDualStack` or `RequireDualStack`. Defaults to
    /// `PreferDualStack`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip_family_policy: Option<IpFamilyPolicy>,
    /// DNS names and IP addresses at which clients outside reach the members, each with a port if that differs from
    /// the Service's port: `etcd.example.org`, `etcd.example.org:443`, `[2001:db8::1]:2379`. The members' certificates
    /// become valid for them without a restart. The address of a load balancer is added automatically.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(validation = Rule::new("self.all(a, \
        a.matches('^([A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?(:[0-9]{1,5})?|[0-9A-Fa-f:.]+\
        |[[][0-9A-Fa-f:.]+[]](:[0-9]{1,5})?)$'))")
        .message("externalAddresses must be DNS names or IP addresses, each with an optional port: use values such as \
            etcd.example.org or etcd.example.org:443, without https://"))]
    #[schemars(length(max = 32), inner(length(max = 260)))]
    pub external_addresses: Vec<String>,
    /// For clients that list the pods of a StatefulSet: makes `<cluster>-0.<cluster>-headless` to `<cluster>-8.<cluster>-headless`
    /// resolve to this Service. Create the headless Service `<cluster>-headless` without a selector, as the chart `etcd` does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ordinal_names: bool,
}

/// Type of a Service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ServiceKind {
    #[default]
    ClusterIP,
    NodePort,
    LoadBalancer,
}

/// IP family policy of a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum IpFamilyPolicy {
    SingleStack,
    PreferDualStack,
    RequireDualStack,
}

/// A feature that is enabled by default.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Switch {
    /// Set to false to disable it.
    #[serde(default = "defaults::enabled")]
    pub enabled: bool,
}

/// Restricts connections to members: only pods in the namespaces of the cluster and of the operator, and
/// `clientSelectors`, are allowed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NetworkPolicy {
    /// Set to false to disable it.
    #[serde(default = "defaults::enabled")]
    pub enabled: bool,
    /// Clients in other namespaces. If the Service has type `NodePort` or `LoadBalancer`, the client port is open to
    /// everyone and protected by certificates only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub client_selectors: Vec<ClientSelector>,
    /// Admits the clients to port 15008, where Istio's ambient mode delivers their traffic. They can then reach every port of a
    /// member, including the peer port, unless an AuthorizationPolicy prevents that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub istio_ambient: bool,
    /// Egress rules for members and job pods, for a namespace that denies egress by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<Egress>,
}

/// Allows members and job pods to connect to DNS, members and stores.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Egress {
    /// Creates the rules. Other connections of these pods, such as those of sidecars, then need a policy of your own.
    pub enabled: bool,
    /// The stores, proxies and identity services of job pods. Defaults to port 443 at any address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub stores: Option<Vec<EgressTarget>>,
}

/// A TCP port at an address range or at pods. Without `cidr` and selectors, it is that port at any address.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct EgressTarget {
    /// The TCP port. For a Service, use its `targetPort`.
    #[schemars(range(min = 1, max = 65535))]
    pub port: i32,
    /// Addresses outside the pod network, e.g. `192.0.2.0/24`. Without it and the selectors, any address is allowed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 49))]
    pub cidr: Option<String>,
    /// Labels of the namespaces. With `podSelector`, it defaults to the cluster's namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace_selector: Option<LabelSelector>,
    /// Labels of the pods. With `namespaceSelector`, it defaults to all pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_selector: Option<LabelSelector>,
}

/// Selects pods in other namespaces.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClientSelector {
    /// Labels of the namespaces, e.g. `kubernetes.io/metadata.name`. `{}` selects all.
    pub namespace_selector: LabelSelector,
    /// Labels of the pods. Defaults to all pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_selector: Option<LabelSelector>,
}

/// Initial data of the cluster. Exactly one of `new`, `restore` and `adopt`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("[has(self.new), has(self.restore), has(self.adopt)].filter(x, x).size() == 1")
        .message("set exactly one of bootstrap.new, bootstrap.restore and bootstrap.adopt"),
)]
pub struct Bootstrap {
    /// Start with an empty key space. Without `discard`, that ignores all earlier data, also after every later loss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new: Option<EmptyStart>,
    /// Restore a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Restore>,
    /// Take over a running etcd cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopt: Option<Adopt>,
}

/// What an empty start gives up.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
pub struct EmptyStart {
    /// The id of the earlier data that is given up, from the condition `Stalled`. The cluster still waits if it finds other data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("self.matches('^[0-9a-f]{16}$')").message(DISCARD_MESSAGE))]
    #[schemars(length(max = 64))]
    pub discard: Option<String>,
}

pub(crate) const DISCARD_MESSAGE: &str =
    "discard must be 16 hexadecimal digits: remove bootstrap, and use the line that the condition Stalled then shows";

/// The backup to restore. Exactly one of `backupRef` and `source`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.backupRef) != has(self.source)")
    .message("set exactly one of restore.backupRef (an EtcdBackup of this namespace) and restore.source (the location \
        of the object)"))]
pub struct Restore {
    /// An `EtcdBackup` in this namespace. A policy stands for the latest state of its cluster, in any of that cluster's stores. If the
    /// status of a single backup does not contain its location, the backup with exactly its name is looked up in those stores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_ref: Option<NameRef>,
    /// Location of the backup. With a prefix, or a directory of backups, the latest state in it is restored. A snapshot
    /// written by `etcdctl snapshot save` can be restored by its key or path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("!has(self.s3) || has(self.s3.key) || has(self.s3.prefix)")
        .message("restore.source.s3: set key (the object to restore) or prefix (the newest verified backup below it)"))]
    #[x_kube(validation = Rule::new("!has(self.gcs) || has(self.gcs.key) || has(self.gcs.prefix)")
        .message("restore.source.gcs: set key (the object to restore) or prefix (the newest verified backup \
            below it)"))]
    #[x_kube(validation = Rule::new("!has(self.azure) || has(self.azure.key) || has(self.azure.prefix)")
        .message("restore.source.azure: set key (the object to restore) or prefix (the newest verified backup \
            below it)"))]
    pub source: Option<Store>,
    /// An id that the cluster has had, in hexadecimal. Later rollbacks and rebuilds of that cluster are followed. Required if the
    /// location holds backups of several clusters; the status then lists them.
    #[serde(default, rename = "clusterID", skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 16))]
    pub cluster_id: Option<String>,
    /// The time or revision to restore from a continuous backup. Without it, a policy or a prefix yields the last archived
    /// revision, and a single backup or a key yields exactly that snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<super::continuous::RestoreTarget>,
    /// How far revisions are raised above the backup's revisions, so that clients never see a revision twice with
    /// different content. By default they continue 100000000000 above the highest revision that the store has of the cluster,
    /// plus a margin for the age of the backup. That clears the recoveries and rebuilds that the store has missed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub revision_bump: Option<i64>,
    /// Skip the check of the integrity hash at the end of the file. Copied database files have no such hash.
    #[serde(default)]
    pub skip_hash_check: bool,
    /// Start empty if every store was read, and none holds anything of this cluster. With the cluster's own policy as `backupRef`, the same
    /// manifests create the cluster and bring it back after a loss. Backups from other namespaces are not restored, and an archive
    /// from another Kubernetes cluster only once it is silent. The cluster does not start empty with `clusterID`, `target`, or a `backupRef` that names a single backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub optional: bool,
}

/// When members are replaced.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Repair {
    /// `Automatic` replaces members; `Manual` only reports that they need replacement.
    #[serde(default)]
    pub mode: RepairMode,
    /// Time after which an unreachable member is replaced.
    #[serde(default = "defaults::repair_after")]
    #[x_kube(validation = Rule::new("duration(self) >= duration('30s')")
        .message("repair.after must be at least 30s: shorter outages usually resolve on their own"))]
    pub after: Duration,
    /// Time after which a member with lost or corrupt data is replaced.
    #[serde(default = "defaults::zero")]
    pub corrupt: Duration,
    /// What happens to a member whose volume is bound to a node that is cordoned. `Replace` replaces it with one on another node before
    /// it may be evicted, and never lets the last working copy be evicted. `Keep` is for nodes that keep their disks:
    /// the member is evicted, and waits for its node.
    #[serde(default)]
    pub on_cordon: OnCordon,
}

/// What happens to a member on a cordoned node that its volume cannot leave.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum OnCordon {
    #[default]
    Replace,
    Keep,
}

/// Whether members are replaced automatically.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RepairMode {
    #[default]
    #[serde(alias = "Auto")]
    Automatic,
    Manual,
}

/// What the operator may do when quorum is lost.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!has(self.backupRef) || self.from in ['Backup', 'backup']")
    .message("recovery.backupRef is valid only with recovery.from: Backup: set that too, or remove backupRef"))]
#[x_kube(validation = Rule::new("!has(self.target) || self.from in ['Backup', 'backup']")
    .message("recovery.target is valid only with recovery.from: Backup: set that too, or remove target"))]
pub struct Recovery {
    /// `Automatic` recovers without approval if the missing members are proven lost. With engine `quorate`, it also does so after
    /// `repair.after` if a survivor provably has every committed write. `Manual` always requires approval.
    #[serde(default)]
    pub mode: RecoveryMode,
    /// Hash of the recovery plan to approve, from `status.recovery.hash`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("self.matches('^[0-9a-f]{16}$')")
        .message("acknowledge must be the hash of a recovery plan, 16 hexadecimal digits: use the value of \
            status.recovery.hash"))]
    #[schemars(length(max = 64))]
    pub acknowledge: Option<String>,
    /// What to recover from: `Survivor`; `Backup`, which discards the data of surviving members; or `Salvage`, which prefers
    /// what can be read from a damaged member to a backup, even if it is incomplete.
    #[serde(default)]
    pub from: RecoverySource,
    /// The backup for `from: Backup`. Without it, or if it names a policy, the latest state in all stores of the cluster is restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_ref: Option<NameRef>,
    /// The time or revision for `from: Backup`, from a continuous backup. Such a recovery always needs approval.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<super::continuous::RestoreTarget>,
    /// If no member survived: `Acknowledge` requires approval, `Automatic` restores the latest state in the stores without
    /// it.
    #[serde(default)]
    pub from_backup: FromBackup,
}

/// Whether recovery is automatic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RecoveryMode {
    #[default]
    #[serde(alias = "Auto")]
    Automatic,
    Manual,
}

/// What a cluster is recovered from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RecoverySource {
    #[default]
    #[serde(alias = "survivor")]
    Survivor,
    #[serde(alias = "backup")]
    Backup,
    #[serde(alias = "salvage")]
    Salvage,
}

/// Whether restoring a backup requires approval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum FromBackup {
    #[default]
    Acknowledge,
    #[serde(alias = "Auto")]
    Automatic,
}

/// Defragmentation, alarm handling and comparisons of the members.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Maintenance {
    /// When members are defragmented.
    #[serde(default)]
    pub defrag: Defrag,
    /// How alarms are handled.
    #[serde(default)]
    pub alarms: Alarms,
    /// Pause between two comparisons of the members' data, for each started GiB of data. Defaults to `1h`. `0s` disables all
    /// comparisons, including those before a membership change.
    #[serde(default, rename = "compareInterval", skip_serializing_if = "Option::is_none")]
    pub compare_interval: Option<Duration>,
}

/// When members are defragmented.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.timeZone) || has(self.schedule)")
        .message("defrag.timeZone is valid only with defrag.schedule: set a schedule, or remove timeZone"),
    validation = Rule::new("!has(self.window) || has(self.schedule)")
        .message("defrag.window is valid only with defrag.schedule: set a schedule, or remove window"),
)]
pub struct Defrag {
    /// Cron schedule with five fields, or `@daily` and the like. Defaults to any time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new(SCHEDULE_RULE).message(SCHEDULE_MESSAGE))]
    #[schemars(length(max = 128))]
    pub schedule: Option<String>,
    /// Time zone of the schedule, e.g. `Europe/Berlin`. Defaults to UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub time_zone: Option<String>,
    /// Thresholds for defragmentation.
    #[serde(default)]
    pub rule: DefragRule,
    /// How long after a tick of the schedule a defragmentation may start, e.g. `2h`. By default, a tick counts until all
    /// members are defragmented, however late that is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("duration(self) >= duration('1m')").message(WINDOW_MESSAGE))]
    pub window: Option<Duration>,
    /// Transfer leadership before the leader is defragmented. Only relevant for engine `etcd`, which blocks during
    /// defragmentation.
    #[serde(default = "defaults::enabled")]
    pub move_leader: bool,
    /// Pause between two members. `kubectl quorate defrag` skips it if the members run engine `quorate`, which serves requests
    /// meanwhile.
    #[serde(default = "defaults::settle")]
    pub settle: Duration,
}

pub(super) const WINDOW_MESSAGE: &str = "defrag.window must be at least 1m: use e.g. 2h";

/// Thresholds for defragmentation: much free space, or a high share of the quota in use and some free space.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct DefragRule {
    /// Defragment above this amount of free space in the database.
    #[serde(default = "defaults::free_space_above")]
    pub free_space_above: Quantity,
    /// Defragment above this share of the quota, e.g. `80%`, if at least `minReclaim` is free.
    #[serde(default = "defaults::quota_usage_above")]
    #[x_kube(validation = Rule::new("self.matches('^([0-9]|[1-9][0-9]|100)%$')")
        .message("quotaUsageAbove must be a percentage from 0% to 100%: use a value such as \"80%\""))]
    #[schemars(length(max = 8))]
    pub quota_usage_above: String,
    /// Minimum free space for `quotaUsageAbove`.
    #[serde(default = "defaults::min_reclaim")]
    pub min_reclaim: Quantity,
    /// Defragment all members at every tick of the schedule.
    #[serde(default)]
    pub all: bool,
}

/// How alarms are handled.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Alarms {
    /// NOSPACE: `Automatic` compacts, defragments and disarms the alarm; `Detect` only reports it.
    #[serde(default)]
    pub nospace: NoSpacePolicy,
    /// CORRUPT, and damage that a comparison finds: `Replace` replaces damaged members if others have the correct data; `Detect` only reports them.
    #[serde(default)]
    pub corrupt: CorruptPolicy,
}

/// How the alarm NOSPACE is handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum NoSpacePolicy {
    #[default]
    #[serde(alias = "Auto")]
    Automatic,
    Detect,
}

/// How the alarm CORRUPT is handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum CorruptPolicy {
    #[default]
    Replace,
    Detect,
}

/// How changes are rolled out.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.schedule) || !(has(self.timeZone) || has(self.window))")
    .message(UPDATE_SCHEDULE_MESSAGE))]
pub struct UpdateStrategy {
    /// `Rolling` restarts one member at a time; `OnDelete` applies changes only when something else restarts a member.
    #[serde(default, rename = "type")]
    pub kind: UpdateKind,
    /// Seconds that all members must have been healthy before the next one is restarted.
    #[serde(default = "defaults::min_ready")]
    #[schemars(range(min = 0))]
    pub min_ready_seconds: i32,
    /// When updates may start: a cron schedule with five fields, or `@daily` and the like. Defaults to any time. Repairs, reverting
    /// edits, and edits of a cluster that is full or whose members crash do not wait for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new(SCHEDULE_RULE).message(SCHEDULE_MESSAGE))]
    #[schemars(length(max = 128))]
    pub schedule: Option<String>,
    /// Time zone of the schedule, e.g. `Europe/Berlin`. Defaults to UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub time_zone: Option<String>,
    /// How long after a tick of the schedule an update may start, e.g. `2h`. By default, a tick counts until the update that was
    /// waiting for it has started, however late that is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("duration(self) >= duration('1m')").message(UPDATE_WINDOW_MESSAGE))]
    pub window: Option<Duration>,
}

pub(super) const UPDATE_SCHEDULE_MESSAGE: &str =
    "updateStrategy.timeZone and window are valid only with updateStrategy.schedule: set a schedule, or remove them";
pub(super) const UPDATE_WINDOW_MESSAGE: &str = "updateStrategy.window must be at least 1m: use e.g. 2h";

/// How changes are rolled out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum UpdateKind {
    #[default]
    Rolling,
    OnDelete,
}

/// What happens to the data when the object is deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum DeletionPolicy {
    #[default]
    Retain,
    Delete,
    SnapshotThenDelete,
}

/// Defaults of the schema.
mod defaults {
    use super::{Duration, Quantity};

    pub fn replicas() -> i32 {
        3
    }
    pub fn progress_deadline() -> i32 {
        600
    }
    pub fn min_ready() -> i32 {
        10
    }
    pub fn enabled() -> bool {
        true
    }
    pub fn zero() -> Duration {
        "0s".into()
    }
    pub fn issuer_kind() -> String {
        "Issuer".into()
    }
    pub fn issuer_group() -> String {
        "cert-manager.io".into()
    }
    pub fn storage_size() -> Quantity {
        "16Gi".into()
    }
    pub fn retain_for() -> Duration {
        "24h".into()
    }
    pub fn validity() -> Duration {
        "8760h".into()
    }
    pub fn renew_before() -> Duration {
        "2160h".into()
    }
    pub fn ca_validity() -> Duration {
        "43800h".into()
    }
    pub fn ca_renew_before() -> Duration {
        "8760h".into()
    }
    pub fn snapshot_count() -> i64 {
        10_000
    }
    pub fn heartbeat() -> Duration {
        "100ms".into()
    }
    pub fn election() -> Duration {
        "1000ms".into()
    }
    pub fn max_request() -> Quantity {
        "1536Ki".into()
    }
    pub fn repair_after() -> Duration {
        "5m".into()
    }
    pub fn settle() -> Duration {
        "36s".into()
    }
    pub fn free_space_above() -> Quantity {
        "200Mi".into()
    }
    pub fn quota_usage_above() -> String {
        "80%".into()
    }
    pub fn min_reclaim() -> Quantity {
        "32Mi".into()
    }
}

impl Engine {
    /// How much larger than the quota a volume must be, for copies of the database.
    pub fn volume_per_quota(self) -> f64 {
        match self {
            Engine::Quorate => 1.5,
            Engine::Etcd => 2.0,
        }
    }
}

impl EtcdClusterSpec {
    /// The largest quota that fits the volume, in bytes.
    pub fn largest_quota(&self) -> u64 {
        let size = self.storage.size.bytes().unwrap_or(u64::MAX);
        (size as f64 / self.engine.volume_per_quota()) as u64
    }

    /// The quota of the owner, or else the largest that fits. etcd recommends at most 8Gi. Beyond that, our engine gets
    /// half of the volume, which leaves room for a database from the leader beside its own.
    pub fn quota(&self) -> Quantity {
        let half = self.storage.size.bytes().unwrap_or(0) / 2;
        match &self.options.quota_backend_bytes {
            Some(quota) => quota.clone(),
            None if self.engine == Engine::Quorate && half > 8 << 30 => Quantity(format!("{}Mi", half >> 20)),
            None if self.largest_quota() >= 8 << 30 => Quantity("8Gi".into()),
            None => Quantity(format!("{}Mi", self.largest_quota() >> 20)),
        }
    }
}

/// Derives `Default` from an empty object, so that every default is defined only once.
macro_rules! default_as_read {
    ($($kind:ty),*) => {$(
        impl Default for $kind {
            fn default() -> Self {
                serde_json::from_value(serde_json::json!({})).expect("every field has a default")
            }
        }
    )*};
}

default_as_read!(
    EtcdClusterSpec,
    Storage,
    Rotation,
    Options,
    Switch,
    NetworkPolicy,
    Repair,
    Defrag,
    DefragRule,
    UpdateStrategy
);
