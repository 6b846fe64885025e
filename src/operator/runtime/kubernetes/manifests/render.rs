//! Renders the Kubernetes objects of a cluster. Pure.
//!
//! Invariants:
//! 1. Every pod meets the `restricted` Pod Security Standard, unless the owner's template says otherwise.
//! 2. A member reads `--initial-cluster` and its state from annotations of its pod. They change once it has written
//!    data, so that a restarted container never bootstraps or joins a second time.
//! 3. Volumes have no owner reference, so no deletion cascades to data.

use super::pod_security;
use super::pod_settings::PodFields;
use crate::api::parts::PodTemplate;
use crate::api::{EtcdCluster, EtcdClusterSpec};
use crate::operator::reconciler::arguments::{MemberArguments, initial_cluster};
use crate::operator::reconciler::certificates::{PEER_CLIENT, REVOCATION_LIST};
use crate::operator::reconciler::volume::VolumeState;
use crate::operator::runtime::kubernetes::names::{
    CLIENT_PORT, CLUSTER_UID, FENCE_PORT, FENCED, INITIAL_CLUSTER, INITIAL_STATE, MEMBER, METRICS_PORT, Names,
    PEER_PORT, REQUESTED_CLASS, ROLE, SHAPE, TEMPLATE, VOLUME,
};
use crate::operator::runtime::kubernetes::objects::containers;
use crate::operator::runtime::kubernetes::settings::Settings;
use crate::planner::ClusterSpec;
use crate::planner::resources::{hashed_variables, member_variables, short_hash, template};
use crate::planner::spec::{ClientService, Engine, Issuer, Mode, Program};
use crate::planner::step::{Placement, StartMode};
use k8s_openapi::api::core::v1::{
    Container, ContainerPort, EnvVar, EnvVarSource, HTTPGetAction, KeyToPath, Lifecycle, LifecycleHandler,
    LocalObjectReference, ObjectFieldSelector, PersistentVolumeClaim, PersistentVolumeClaimSpec,
    PersistentVolumeClaimVolumeSource, Pod, PodSpec, Probe, ResourceRequirements, SecretVolumeSource, Service,
    ServicePort, ServiceSpec, SleepAction, TCPSocketAction, Toleration, Volume, VolumeMount,
    VolumeResourceRequirements,
};
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::Resource;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Mount path of a member's volume.
pub const MOUNT: &str = "/var/lib/etcd";
/// A member's data directory. It is below the mount point, so that it can be renamed and does not contain `lost+found`.
pub const DATA: &str = "/var/lib/etcd/data";
const TLS: &str = "/etc/etcd/tls";
/// Mount path of the key that signs tokens.
const TOKEN_KEY: &str = "/run/quorate/token";
/// Mount path of the list of revoked client certificates.
const REVOKED: &str = "/run/quorate/revoked";
/// Time to transfer the leadership and close all files.
const TERMINATION_GRACE_SECONDS: i64 = 30;
/// Nodes may send new connections to a terminating pod for this long. Until then the member keeps serving, so that a
/// client does not reconnect to a member that is shutting down.
pub(super) const PRE_STOP_SECONDS: i64 = 3;

/// What the objects of one cluster are rendered from.
#[derive(Debug, Clone)]
pub struct Render {
    pub desired: Arc<ClusterSpec>,
    /// The object, for fields that the planner does not use.
    pub object: Arc<EtcdCluster>,
    /// The pod settings in use. They differ from those of the object while an edit has not proven itself.
    pub(crate) pod: PodFields,
    pub names: Names,
    pub settings: Arc<Settings>,
}

impl Render {
    pub fn new(mut desired: ClusterSpec, object: Arc<EtcdCluster>, settings: Arc<Settings>) -> Render {
        // Members follow the operator's default images too.
        desired.image = Some(image(&desired.program(), &settings));
        if let Mode::Migrating(migration) = &mut desired.mode {
            for stage in &mut migration.via {
                stage.image = Some(image(stage, &settings));
            }
        }
        let domain = object.spec.cluster_domain.as_deref();
        Render {
            names: Names::new(&desired, domain.unwrap_or(&settings.cluster_domain)),
            desired: Arc::new(desired),
            pod: PodFields::of(&object.spec),
            object,
            settings,
        }
    }

    /// Renders pods with the member settings of this spec.
    pub(crate) fn use_spec(&mut self, spec: Arc<ClusterSpec>) {
        if spec.pod != self.desired.pod {
            self.pod = PodFields::decode(&spec.pod);
        }
        self.desired = spec;
    }

    pub(crate) fn spec(&self) -> &EtcdClusterSpec {
        &self.object.spec
    }

    /// The image that the members would have without `spec.image`.
    pub(crate) fn default_image(&self) -> String {
        image(
            &Program {
                image: None,
                ..self.desired.program()
            },
            &self.settings,
        )
    }

    /// A controller reference to the cluster that does not block its foreground deletion.
    pub fn owner(&self) -> OwnerReference {
        OwnerReference {
            api_version: EtcdCluster::api_version(&()).into_owned(),
            kind: EtcdCluster::kind(&()).into_owned(),
            name: self.desired.name.clone(),
            uid: self.desired.uid.clone(),
            controller: Some(true),
            block_owner_deletion: Some(false),
        }
    }

    /// Metadata of an object that is deleted with the cluster.
    pub fn meta(&self, name: &str) -> ObjectMeta {
        ObjectMeta {
            name: Some(name.to_owned()),
            namespace: Some(self.desired.namespace.clone()),
            labels: Some(self.names.labels()),
            owner_references: Some(vec![self.owner()]),
            ..ObjectMeta::default()
        }
    }

    pub fn client_url(&self, host: &str) -> String {
        url(self.desired.tls.client.is_some(), host, CLIENT_PORT)
    }

    /// Where a fenced member at this host listens.
    pub(crate) fn fence_url(&self, host: &str) -> String {
        url(self.desired.tls.client.is_some(), host, FENCE_PORT)
    }

    pub fn peer_url(&self, member: &str) -> String {
        let host = self.names.member_host(member);
        url(self.desired.tls.peer.is_some(), &host, PEER_PORT)
    }

    /// A new member's volume, with its state as an annotation.
    pub fn claim(&self, member: &str, state: &VolumeState) -> PersistentVolumeClaim {
        let mut labels = self.names.labels_without_owner();
        labels.insert(MEMBER.into(), member.into());
        let mut metadata = self.meta(member);
        metadata.labels = Some(labels);
        // Without an owner, no deletion cascades to the data.
        metadata.owner_references = None;
        metadata.annotations = Some(BTreeMap::from([
            (CLUSTER_UID.to_owned(), self.desired.uid.clone()),
            (VOLUME.to_owned(), serde_json::to_string(state).unwrap_or_default()),
        ]));
        let requested = self
            .desired
            .storage
            .class
            .clone()
            .map(|class| (REQUESTED_CLASS.to_owned(), class));
        metadata.annotations.get_or_insert_default().extend(requested);

        let size = Quantity(self.spec().storage.size.to_string());
        PersistentVolumeClaim {
            metadata,
            spec: Some(PersistentVolumeClaimSpec {
                access_modes: Some(vec!["ReadWriteOnce".into()]),
                resources: Some(VolumeResourceRequirements {
                    requests: Some(BTreeMap::from([("storage".to_owned(), size)])),
                    ..VolumeResourceRequirements::default()
                }),
                storage_class_name: self.desired.storage.class.clone(),
                ..PersistentVolumeClaimSpec::default()
            }),
            status: None,
        }
    }

    pub fn pod(&self, member: &str, start: &StartMode) -> Pod {
        let own = self.pod_template();
        let mut metadata = self.meta(member);
        let mut labels = own.metadata.as_ref().map(|m| m.labels.clone()).unwrap_or_default();
        labels.extend(self.member_labels(member));
        metadata.labels = Some(labels);
        let mut annotations = own.metadata.as_ref().map(|m| m.annotations.clone()).unwrap_or_default();
        annotations.insert(TEMPLATE.into(), template(&self.desired));
        annotations.extend(self.initial(member, start));
        annotations
            .entry(containers::DEFAULT_CONTAINER.into())
            .or_insert_with(|| containers::MEMBER.into());
        annotations.extend(self.eviction_annotations());
        annotations.extend((*start == StartMode::Fenced).then(|| (FENCED.into(), "true".into())));
        let mut pod = Pod {
            metadata,
            spec: Some(self.pod_spec(member, start, &own)),
            status: None,
        };
        // Settings that need a restart are part of the shape. How it joins matters only once.
        let requested = own.metadata.as_ref().map(|m| &m.annotations);
        let resumed = Pod {
            spec: Some(self.pod_spec(member, &StartMode::Resume, &own)),
            ..pod.clone()
        };
        let (token, variables) = (&self.desired.restart_token, hashed_variables(&self.desired));
        let shape = format!("{} {requested:?} {token}{variables}", shape(&resumed));
        annotations.insert(SHAPE.into(), short_hash(&shape));
        pod.metadata.annotations = Some(annotations);
        self.add_member_variables(&mut pod);
        pod
    }

    /// Only a change of them is part of the shape, or a pod without them could not be resized in place.
    fn add_member_variables(&self, pod: &mut Pod) {
        let containers = pod.spec.iter_mut().flat_map(|spec| &mut spec.containers);
        for variables in containers.filter_map(|container| container.env.as_mut()) {
            let mut added = member_variables(&self.desired);
            added.retain(|(name, _)| variables.iter().all(|given| given.name != *name));
            variables.extend(added.into_iter().map(|(name, value)| EnvVar {
                name: name.into(),
                value: Some(value),
                value_from: None,
            }));
        }
    }

    /// The labels by which the operator, Services and policies find a member's pod.
    pub(crate) fn member_labels(&self, member: &str) -> BTreeMap<String, String> {
        let mut labels = self.names.labels();
        labels.insert(MEMBER.into(), member.into());
        labels.insert(ROLE.into(), "member".into());
        labels
    }

    /// The annotations that a member reads through its environment.
    pub fn initial(&self, member: &str, start: &StartMode) -> BTreeMap<String, String> {
        let (members, state) = initial_cluster(member, &self.peer_url(member), start);
        BTreeMap::from([
            (INITIAL_CLUSTER.to_owned(), members),
            (INITIAL_STATE.to_owned(), state.to_owned()),
        ])
    }

    pub(crate) fn pod_template(&self) -> PodTemplate {
        self.pod.template.clone().unwrap_or_default()
    }

    /// The spec of a member's pod, based on the template `own`. The planner adds a placement only for a joining member.
    fn pod_spec(&self, member: &str, start: &StartMode, own: &PodTemplate) -> PodSpec {
        let template = own.spec.clone().unwrap_or_default();
        let placement = match start {
            StartMode::Join { placement, .. } => placement.clone(),
            StartMode::New { .. } | StartMode::Resume | StartMode::Fenced => Placement::default(),
        };

        let mut tolerations = template.tolerations.clone();
        for key in ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"] {
            // By default, Kubernetes evicts a pod from such a node after five minutes. This toleration has no time
            // limit, because the planner decides when a member has been away for too long (`repair.after`).
            if !tolerations.iter().any(|t| t.key.as_deref() == Some(key)) {
                tolerations.push(Toleration {
                    key: Some(key.into()),
                    operator: Some("Exists".into()),
                    effect: Some("NoExecute".into()),
                    ..Toleration::default()
                });
            }
        }

        let grace = template
            .termination_grace_period_seconds
            .unwrap_or(TERMINATION_GRACE_SECONDS);
        let mut pod = PodSpec {
            hostname: Some(member.to_owned()),
            subdomain: Some(self.names.peer_service()),
            restart_policy: Some("Always".into()),
            automount_service_account_token: Some(false),
            enable_service_links: Some(false),
            service_account_name: template.service_account_name,
            termination_grace_period_seconds: Some(grace),
            security_context: Some(template.security_context.unwrap_or_else(pod_security::default_context)),
            affinity: template.affinity,
            topology_spread_constraints: Some(template.topology_spread_constraints),
            node_selector: (!template.node_selector.is_empty()).then_some(template.node_selector),
            tolerations: Some(tolerations),
            priority_class_name: template.priority_class_name,
            runtime_class_name: template.runtime_class_name,
            image_pull_secrets: self.pull_secrets(),
            containers: vec![Container {
                // The API server refuses a pre-stop sleep that is longer than the grace period.
                lifecycle: (grace > PRE_STOP_SECONDS).then(|| pre_stop(PRE_STOP_SECONDS)),
                ..self.container(member, start)
            }],
            volumes: Some(self.volumes(member)),
            ..PodSpec::default()
        };

        super::placement::constrain(&mut pod, member, &self.selector(), &placement);
        pod
    }

    fn pull_secrets(&self) -> Option<Vec<LocalObjectReference>> {
        let secrets = &self.pod.pull_secrets;
        let reference = |secret: &crate::api::parts::NameRef| LocalObjectReference {
            name: secret.name.clone(),
        };
        (!secrets.is_empty()).then(|| secrets.iter().map(reference).collect())
    }

    pub(crate) fn pull_policy(&self) -> Option<String> {
        self.pod.pull_policy.map(|policy| format!("{policy:?}"))
    }

    /// The container that runs a member's server.
    fn container(&self, member: &str, start: &StartMode) -> Container {
        let from_annotation = |variable: &str, annotation: &str| EnvVar {
            name: variable.to_owned(),
            value_from: Some(EnvVarSource {
                field_ref: Some(ObjectFieldSelector {
                    field_path: format!("metadata.annotations['{annotation}']"),
                    ..ObjectFieldSelector::default()
                }),
                ..EnvVarSource::default()
            }),
            ..EnvVar::default()
        };
        let mut variables = vec![
            from_annotation("ETCD_INITIAL_CLUSTER", INITIAL_CLUSTER),
            from_annotation("ETCD_INITIAL_CLUSTER_STATE", INITIAL_STATE),
        ];
        // Proxy variables are meant for restore pods. A member would send its peer traffic to the proxy.
        let given = self.pod_template().spec.unwrap_or_default().env.into_iter();
        variables.extend(given.filter(|variable| !crate::system::proxy::is_variable(&variable.name)));

        let port = |name: &str, port: i32| ContainerPort {
            name: Some(name.to_owned()),
            container_port: port,
            protocol: Some("TCP".into()),
            ..ContainerPort::default()
        };

        // The client Service selects its port by name, so it does not lead to a fenced member.
        let client_port = match start {
            StartMode::Fenced => port("tcp-fence", FENCE_PORT),
            _ => port("tcp-client", CLIENT_PORT),
        };

        let probe = |path, period, timeout, failures| self.probe(path, period, timeout, failures);

        Container {
            name: containers::MEMBER.into(),
            image: self.desired.image.clone(),
            image_pull_policy: self.pull_policy(),
            // Upstream's image has no entry point.
            command: (self.desired.engine == Engine::Etcd).then(|| vec!["etcd".into()]),
            args: Some(self.arguments(member, start)),
            env: Some(variables),
            ports: Some(vec![
                client_port,
                port("tcp-peer", PEER_PORT),
                port("http-metrics", METRICS_PORT),
            ]),
            resources: Some(self.resources()),
            volume_mounts: Some(self.mounts()),
            // Opening a large database on a slow volume may take hours, and a restart would begin again. The operator
            // judges a start by its progress, so the kubelet waits for a day.
            startup_probe: Some(probe("/livez", 1, 5, 86_400)),
            // Both paths ignore the alarm NOSPACE: a full member still serves reads and deletions, and a restart would
            // not help.
            liveness_probe: Some(probe("/livez", 10, 10, 6)),
            readiness_probe: Some(probe("/readyz", 3, 5, 2)),
            security_context: Some(pod_security::container_context()),
            // The last log lines explain why a member exited.
            termination_message_policy: Some("FallbackToLogsOnError".into()),
            ..Container::default()
        }
    }

    fn probe(&self, path: &str, period: i32, timeout: i32, failures: i32) -> Probe {
        let get = |path: &str| HTTPGetAction {
            path: Some(path.to_owned()),
            port: IntOrString::Int(METRICS_PORT),
            scheme: Some("HTTP".into()),
            ..HTTPGetAction::default()
        };
        // Older releases of etcd have only /health, which fails without a quorum: restarts would not help then.
        let is_old = !self.desired.runs((3, 4, 29)) || (self.desired.runs((3, 5, 0)) && !self.desired.runs((3, 5, 11)));

        Probe {
            http_get: match (is_old, path) {
                (false, path) => Some(get(path)),
                (true, "/readyz") => Some(get("/health")),
                (true, _) => None,
            },
            tcp_socket: (is_old && path != "/readyz").then(|| TCPSocketAction {
                port: IntOrString::Int(METRICS_PORT),
                ..TCPSocketAction::default()
            }),
            period_seconds: Some(period),
            timeout_seconds: Some(timeout),
            failure_threshold: Some(failures),
            ..Probe::default()
        }
    }

    fn mounts(&self) -> Vec<VolumeMount> {
        let mut mounts = vec![VolumeMount {
            name: "data".into(),
            mount_path: MOUNT.into(),
            ..VolumeMount::default()
        }];
        mounts.extend(self.has_tls().then(|| read_only_mount("tls", TLS)));
        let (has_key, has_list) = (
            self.desired.signed_tokens().is_some(),
            self.desired.checks_revocations(),
        );
        mounts.extend(has_key.then(|| read_only_mount("token-key", TOKEN_KEY)));
        mounts.extend(has_list.then(|| read_only_mount("revoked", REVOKED)));
        mounts
    }

    /// Requests and limits. The default fits a small cluster.
    pub fn resources(&self) -> ResourceRequirements {
        self.pod.resources.clone().unwrap_or_else(|| ResourceRequirements {
            requests: Some(BTreeMap::from([
                ("cpu".to_owned(), Quantity("200m".into())),
                ("memory".to_owned(), Quantity("512Mi".into())),
            ])),
            ..ResourceRequirements::default()
        })
    }

    pub fn has_tls(&self) -> bool {
        self.desired.tls.client.is_some() || self.desired.tls.peer.is_some()
    }

    fn volumes(&self, member: &str) -> Vec<Volume> {
        let mut volumes = vec![data_volume(member)];

        if self.has_tls() {
            volumes.push(Volume {
                name: "tls".into(),
                secret: Some(SecretVolumeSource {
                    secret_name: Some(Names::member_secret(member)),
                    default_mode: Some(0o440),
                    ..SecretVolumeSource::default()
                }),
                ..Volume::default()
            });
        }

        if let Some(tokens) = self.desired.signed_tokens() {
            // Only the key: members do not need the root password.
            volumes.push(secret_file(
                "token-key",
                self.names.login_secret(),
                &tokens.method.key_file(),
            ));
        }
        if self.desired.checks_revocations() {
            volumes.push(secret_file("revoked", self.names.issued_secret(), REVOCATION_LIST));
        }
        volumes
    }

    fn arguments(&self, member: &str, start: &StartMode) -> Vec<String> {
        let (client, peer) = (self.desired.tls.client.is_some(), self.desired.tls.peer.is_some());
        let client_port = match start {
            StartMode::Fenced => FENCE_PORT,
            _ => CLIENT_PORT,
        };
        MemberArguments {
            name: member,
            data_dir: DATA,
            listen_client_url: url(client, "0.0.0.0", client_port),
            client_url: self.client_url(&self.names.member_host(member)),
            listen_peer_url: url(peer, "0.0.0.0", PEER_PORT),
            peer_url: self.peer_url(member),
            metrics_url: url(false, "0.0.0.0", METRICS_PORT),
            initial_flags: Vec::new(),
            peer_flags: self.peer_name_flags(),
            tls_dir: TLS,
            revocation_list: &format!("{REVOKED}/{REVOCATION_LIST}"),
            token_key_dir: TOKEN_KEY,
        }
        .build(&self.desired, start)
    }

    /// The SAN check compares the names in a peer's certificate with its source address, and rejects a joining member
    /// until its name is in DNS. These flags avoid it.
    fn peer_name_flags(&self) -> Vec<String> {
        let mut flags = Vec::new();
        let has_skip_flag = self.trusts_peers_alone();
        if has_skip_flag {
            flags.push("--peer-skip-client-san-verification=true".to_owned());
        }
        if self.has_peer_client_certificate() {
            flags.push(format!("--peer-client-cert-file={TLS}/{PEER_CLIENT}.crt"));
            flags.push(format!("--peer-client-key-file={TLS}/{PEER_CLIENT}.key"));
            // To accept the old members, new ones must skip their own SAN check even on etcd 3.5, where the flag has
            // this name.
            if !has_skip_flag {
                flags.push("--experimental-peer-skip-client-san-verification=true".to_owned());
            }
        }
        flags
    }

    /// Whether members connect to their peers with a certificate without names. etcd compares the names in a peer's
    /// certificate with its source address, which NAT between the old and the new members changes. (etcd has the flags
    /// since 3.5.)
    pub(crate) fn has_peer_client_certificate(&self) -> bool {
        let is_adopted = self
            .desired
            .tls
            .peer
            .as_ref()
            .is_some_and(|side| side.first_ca.is_some());
        is_adopted && self.desired.runs((3, 5, 0))
    }

    /// Whether members can skip the DNS check of peer certificates. The peer CA signs certificates of this cluster
    /// only, and a joining member would be rejected until its name is in DNS. (etcd has the flag since 3.6.)
    fn trusts_peers_alone(&self) -> bool {
        let own = self
            .desired
            .tls
            .peer
            .as_ref()
            .is_some_and(|side| side.issuer == Issuer::SelfSigned);
        own && self.desired.runs((3, 6, 0))
    }

    pub(crate) fn selector(&self) -> LabelSelector {
        LabelSelector {
            match_labels: Some(self.names.selector()),
            ..LabelSelector::default()
        }
    }

    /// The headless Service of the members.
    pub fn peer_service(&self) -> Service {
        let policy = self.spec().service.client.ip_family_policy;
        let mut ports = vec![
            service_port("tcp-client", CLIENT_PORT, "tcp"),
            service_port("tcp-peer", PEER_PORT, "tcp"),
            service_port("http-metrics", METRICS_PORT, "http"),
        ];
        // A service mesh routes only the ports that a Service declares.
        ports.extend(
            self.desired
                .deleting
                .map(|_| service_port("tcp-fence", FENCE_PORT, "tcp")),
        );
        Service {
            metadata: self.meta(&self.names.peer_service()),
            spec: Some(ServiceSpec {
                cluster_ip: Some("None".into()),
                publish_not_ready_addresses: Some(true),
                selector: Some(self.names.selector()),
                ip_family_policy: Some(policy.map_or_else(|| "PreferDualStack".into(), |policy| format!("{policy:?}"))),
                ports: Some(ports),
                ..ServiceSpec::default()
            }),
            status: None,
        }
    }

    /// The Service of the clients.
    pub fn client_service(&self, desired: &ClientService) -> Service {
        let mut metadata = self.meta(self.names.client_service());
        let mut labels = desired.labels.clone();
        labels.extend(self.names.labels());
        metadata.labels = Some(labels);
        metadata.annotations = (!desired.annotations.is_empty()).then(|| desired.annotations.clone());
        Service {
            metadata,
            spec: Some(ServiceSpec {
                type_: Some(desired.kind.clone()),
                selector: Some(self.names.selector()),
                traffic_distribution: desired.traffic_distribution.clone(),
                ip_family_policy: Some(
                    desired
                        .ip_family_policy
                        .clone()
                        .unwrap_or_else(|| "PreferDualStack".into()),
                ),
                ports: Some(vec![service_port("tcp-client", CLIENT_PORT, "tcp")]),
                ..ServiceSpec::default()
            }),
            status: None,
        }
    }

    /// Keeps at least this many voters during node drains.
    pub fn disruption_budget(&self, min_available: u32, evicts_unready: bool) -> PodDisruptionBudget {
        PodDisruptionBudget {
            metadata: self.meta(self.names.own()),
            spec: Some(PodDisruptionBudgetSpec {
                // Not `maxUnavailable`: while a cluster shrinks, that is relative to the new size and would allow too
                // many evictions.
                min_available: Some(IntOrString::Int(i32::try_from(min_available).unwrap_or(i32::MAX))),
                selector: Some(self.selector()),
                // The default is stated too: an apply that omits the field keeps the value that the budget was created
                // with.
                unhealthy_pod_eviction_policy: Some(
                    if evicts_unready {
                        "AlwaysAllow"
                    } else {
                        "IfHealthyBudget"
                    }
                    .to_owned(),
                ),
                ..PodDisruptionBudgetSpec::default()
            }),
            status: None,
        }
    }
}

/// The image of members.
fn image(desired: &Program, settings: &Settings) -> String {
    match (&desired.image, desired.engine, &desired.version) {
        (Some(image), _, _) => image.clone(),
        (None, Engine::Etcd, Some(version)) => format!("{}:v{version}", settings.etcd_repository),
        (None, Engine::Etcd | Engine::Quorate, _) => settings.server_image.clone(),
    }
}

fn url(tls: bool, host: &str, port: i32) -> String {
    format!("{}://{host}:{port}", if tls { "https" } else { "http" })
}

/// Hash of a pod's manifest without its resources and without annotations that change on their own.
fn shape(pod: &Pod) -> String {
    let mut plain = pod.clone();
    plain.metadata.annotations = None;
    if let Some(spec) = &mut plain.spec {
        for container in &mut spec.containers {
            container.resources = None;
            // How long a start may take is no reason to restart a pod that runs. The stored hashes include this value.
            if let Some(probe) = &mut container.startup_probe {
                probe.failure_threshold = Some(1800);
            }
        }
    }
    short_hash(&serde_json::to_string(&plain).unwrap_or_default())
}

fn data_volume(member: &str) -> Volume {
    Volume {
        name: "data".into(),
        persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
            claim_name: member.to_owned(),
            read_only: None,
        }),
        ..Volume::default()
    }
}

fn service_port(name: &str, port: i32, protocol: &str) -> ServicePort {
    ServicePort {
        name: Some(name.into()),
        port,
        target_port: Some(IntOrString::String(name.into())),
        app_protocol: Some(protocol.into()),
        protocol: Some("TCP".into()),
        ..ServicePort::default()
    }
}

/// A volume with one entry of a Secret.
pub(super) fn secret_file(volume: &str, secret: String, entry: &str) -> Volume {
    let item = KeyToPath {
        key: entry.to_owned(),
        path: entry.to_owned(),
        mode: None,
    };
    Volume {
        name: volume.into(),
        secret: Some(SecretVolumeSource {
            secret_name: Some(secret),
            items: Some(vec![item]),
            default_mode: Some(0o440),
            ..SecretVolumeSource::default()
        }),
        ..Volume::default()
    }
}

pub(super) fn read_only_mount(volume: &str, path: &str) -> VolumeMount {
    VolumeMount {
        name: volume.into(),
        mount_path: path.into(),
        read_only: Some(true),
        ..VolumeMount::default()
    }
}

/// The kubelet sleeps, because the image has no shell.
pub(super) fn pre_stop(seconds: i64) -> Lifecycle {
    Lifecycle {
        pre_stop: Some(LifecycleHandler {
            sleep: Some(SleepAction { seconds }),
            ..LifecycleHandler::default()
        }),
        ..Lifecycle::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::convert;
    use crate::planner::Timestamp;
    use crate::planner::state::Origin;

    /// Compares the rendered objects of a manifest with a file. UPDATE=1 writes the file.
    fn check(name: &str, manifest: &str) {
        let mut object: EtcdCluster = serde_yaml::from_str(manifest).expect("reads");
        object.metadata.uid = Some("5a4c1f4e-0b52-4f0e-9a0e-6f2d6a0f7e11".into());
        object.metadata.namespace = Some("etcd".into());
        let settings = Settings {
            operator_namespace: Some("quorate-system".into()),
            ..Settings::default()
        };
        let desired = convert::cluster_spec(&object, &[], Timestamp(0)).expect("is valid");
        let render = Render::new(desired, Arc::new(object), Arc::new(settings));
        let desired = &render.desired;
        let member = render.names.member(0);
        let start = StartMode::New {
            initial_cluster: vec![(member.clone(), render.peer_url(&member))],
            token: desired.uid.clone(),
        };
        let mut documents = vec![
            serde_yaml::to_string(&render.claim(&member, &VolumeState::new(Origin::Joiner))),
            serde_yaml::to_string(&render.pod(&member, &start)),
            serde_yaml::to_string(&render.peer_service()),
            serde_yaml::to_string(&render.client_service(&desired.client_service)),
        ];
        if desired.disruption_budget {
            documents.push(serde_yaml::to_string(&render.disruption_budget(2, true)));
        }
        if desired.network_policy {
            documents.push(serde_yaml::to_string(&render.network_policy(false)));
        }
        let mut job = render.volume_job(&member, "inspect", Vec::new());
        let store = serde_yaml::from_str("s3: {bucket: abc, credentialsSecretRef: {name: s3}}").expect("a store");
        crate::operator::runtime::kubernetes::manifests::cluster_jobs::read_for_restore(
            &mut job,
            &crate::backup::recovery::stores::Access { store, object: None },
        );
        documents.push(serde_yaml::to_string(&job.render(&render.settings)));
        let documents: Vec<String> = documents.into_iter().map(|text| text.expect("writes")).collect();
        let text = documents.join("---\n");
        let path = format!(
            "{}/src/operator/runtime/kubernetes/testdata/{name}.yaml",
            env!("CARGO_MANIFEST_DIR")
        );
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(&path, &text).expect("writes");
        }
        let known = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(
            known == text,
            "{path} is out of date; run the test with UPDATE=1 and review the change"
        );
    }

    #[test]
    fn renders_the_quick_start() {
        check(
            "quick-start",
            include_str!("../../../../../config/samples/quick-start.yaml"),
        );
    }

    #[test]
    fn renders_all_pod_options() {
        check(
            "wishes",
            "apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {name: wishes}
spec:
  replicas: 1
  engine: etcd
  version: 3.7.3
  imagePullPolicy: IfNotPresent
  imagePullSecrets: [{name: registry}]
  storage: {size: 20Gi, storageClassName: fast}
  tls: {insecure: true}
  networkPolicy: {enabled: false}
  podDisruptionBudget: {enabled: false}
  service: {client: {type: LoadBalancer, annotations: {a: b}, ipFamilyPolicy: SingleStack}}
  extraArgs: {pre-vote: \"true\"}
  resources: {requests: {cpu: \"1\", memory: 2Gi}, limits: {memory: 2Gi}}
  podTemplate:
    metadata: {labels: {team: storage}, annotations: {note: hello}}
    spec:
      nodeSelector: {disk: ssd}
      tolerations: [{key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 60}]
      priorityClassName: high
      terminationGracePeriodSeconds: 60
",
        );
    }

    #[test]
    fn old_releases_of_etcd_are_probed_without_their_missing_paths() {
        let probes = |version: &str| {
            let mut desired = ClusterSpec::new("c", "u", 3);
            (desired.engine, desired.version) = (Engine::Etcd, Some(version.to_owned()));
            let render = Render::new(
                desired,
                Arc::new(EtcdCluster::new("c", EtcdClusterSpec::default())),
                Arc::default(),
            );
            let container = render.pod("m", &StartMode::Resume).spec.unwrap().containers.remove(0);
            let path = |probe: Option<Probe>| {
                probe
                    .unwrap()
                    .http_get
                    .map_or("tcp".to_owned(), |get| get.path.unwrap())
            };
            (path(container.liveness_probe), path(container.readiness_probe))
        };
        let paths = |live: &str, ready: &str| (live.to_owned(), ready.to_owned());
        for version in ["3.4.28", "3.5.0", "3.5.10"] {
            assert_eq!(probes(version), paths("tcp", "/health"), "{version}");
        }
        for version in ["3.4.29", "3.5.11", "3.6.0", "3.7.3"] {
            assert_eq!(probes(version), paths("/livez", "/readyz"), "{version}");
        }
    }

    #[test]
    fn a_new_member_may_take_the_node_of_the_one_that_it_replaces() {
        let render = Render::new(
            ClusterSpec::new("c", "u", 3),
            Arc::new(EtcdCluster::new("c", EtcdClusterSpec::default())),
            Arc::default(),
        );
        let join = |is_move: bool| StartMode::Join {
            initial_cluster: Vec::new(),
            placement: Placement {
                replaces: Some("old".into()),
                apart_from: is_move.then(|| "old".into()).into_iter().collect(),
                zones: Vec::new(),
            },
        };
        let spec = |start: &StartMode| render.pod("m", start).spec.unwrap();
        let apart = spec(&join(false)).affinity.unwrap().pod_anti_affinity.unwrap();
        let terms = apart.preferred_during_scheduling_ignored_during_execution.unwrap();
        let selector = terms[0].pod_affinity_term.label_selector.clone().unwrap();
        let except = &selector.match_expressions.unwrap()[0];
        assert_eq!(
            (except.operator.as_str(), &except.values),
            ("NotIn", &Some(vec!["old".to_owned()]))
        );
        let required = |start: &StartMode| {
            let constraints = spec(start).topology_spread_constraints.unwrap();
            constraints
                .iter()
                .filter(|one| one.when_unsatisfiable == "DoNotSchedule")
                .count()
        };
        assert_eq!((required(&join(false)), required(&join(true))), (0, 1));
        let shape = |start: &StartMode| render.pod("m", start).metadata.annotations.unwrap()[SHAPE].clone();
        assert_eq!(shape(&join(true)), shape(&StartMode::Resume));
    }

    #[test]
    fn a_restarted_pod_resumes_or_exits() {
        let render = |spec: EtcdClusterSpec| {
            let object = Arc::new(EtcdCluster::new("c", spec));
            Render::new(ClusterSpec::new("c", "u", 3), object, Arc::default())
        };
        let bigger = render(EtcdClusterSpec {
            resources: Some(ResourceRequirements::default()),
            ..EtcdClusterSpec::default()
        });
        let render = render(EtcdClusterSpec::default());
        let resumed = render.initial("m", &StartMode::Resume);
        assert_eq!(resumed[INITIAL_STATE], "existing");
        assert!(
            !resumed[INITIAL_CLUSTER].contains(','),
            "the member has no peers to join"
        );
        let shape = |render: &Render| render.pod("m", &StartMode::Resume).metadata.annotations.unwrap()[SHAPE].clone();
        assert_eq!(shape(&render), shape(&bigger), "resources alone are no other shape");
    }

    #[test]
    fn pod_with_a_shorter_startup_probe_can_be_resized() {
        let object = Arc::new(EtcdCluster::new("c", EtcdClusterSpec::default()));
        let render = Render::new(ClusterSpec::new("c", "u", 3), object, Arc::default());
        let current = render.pod("m", &StartMode::Resume);
        let mut released = current.clone();
        let probe = released.spec.as_mut().unwrap().containers[0].startup_probe.as_mut();
        probe.unwrap().failure_threshold = Some(1800);
        assert_ne!(current, released);
        assert_eq!(shape(&current), shape(&released));
    }

    #[test]
    fn adopting_members_connect_to_peers_with_a_certificate_without_names() {
        let manifest = "{apiVersion: quorate.dev/v1alpha1, kind: EtcdCluster, metadata: {name: db}, spec: {bootstrap: \
            {adopt: {endpoints: ['https://a:2379'], clientTLSSecretRef: {name: client}, caSecretRef: {name: ca}}}}}";
        let object: EtcdCluster = serde_yaml::from_str(manifest).expect("reads");
        let desired = convert::cluster_spec(&object, &[], Timestamp(0)).expect("is valid");
        let mut render = Render::new(desired, Arc::new(object), Arc::default());
        let Mode::Migrating(migration) = render.desired.mode.clone() else {
            panic!("it adopts")
        };
        assert_eq!(
            migration.via[0].image,
            Some(format!("{}:v3.5.37", render.settings.etcd_repository))
        );
        for (program, skip) in [
            (render.desired.program(), "--peer-skip"),
            (migration.via[0].clone(), "--experimental-peer-skip"),
        ] {
            render.desired = Arc::new(render.desired.with_program(&program));
            let arguments = render.arguments("a", &StartMode::Resume);
            for flag in ["--peer-client-cert-file=", "--peer-client-key-file=", skip] {
                assert!(
                    arguments.iter().any(|argument| argument.starts_with(flag)),
                    "{arguments:?}"
                );
            }
        }
    }

    #[test]
    fn space_variables_need_a_restart_only_if_edited_and_yield_to_flags() {
        let pod = |change: fn(&mut ClusterSpec)| {
            let mut desired = ClusterSpec::new("c", "u", 3);
            change(&mut desired);
            let object = Arc::new(EtcdCluster::new("c", EtcdClusterSpec::default()));
            Render::new(desired, object, Arc::default()).pod("m", &StartMode::Resume)
        };
        let variables = |pod: &Pod| {
            let all = pod.spec.clone().unwrap().containers.remove(0).env.unwrap();
            Vec::from_iter(
                all.iter()
                    .filter_map(|v| Some(format!("{}={}", v.name, v.value.as_ref()?))),
            )
        };
        let (default, detect) = (pod(|_| {}), pod(|spec| spec.maintenance.nospace_auto = false));
        assert_eq!(
            variables(&default),
            ["ETCD_QUOTA_COMPACTION=true", "ETCD_AUTO_DEFRAG=near-quota"]
        );
        assert_eq!(variables(&detect)[0], "ETCD_QUOTA_COMPACTION=false");
        for key in [TEMPLATE, SHAPE] {
            let hash = |pod: &Pod| pod.metadata.annotations.as_ref().unwrap()[key].clone();
            assert_ne!(hash(&default), hash(&detect));
        }
        let upgraded = pod(|spec| (spec.maintenance.nospace_auto, spec.unhashed_quota_compaction) = (false, false));
        assert_eq!(variables(&upgraded), variables(&detect));
        assert_eq!(upgraded.metadata.annotations, default.metadata.annotations);

        let flagged = pod(|spec| drop(spec.extra_args.insert("auto-defrag".into(), "off".into())));
        assert_eq!(variables(&flagged), ["ETCD_QUOTA_COMPACTION=true"]);
        assert!(variables(&pod(|spec| spec.engine = Engine::Etcd)).is_empty());
    }
}
