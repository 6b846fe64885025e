//! Builds the pod of a job. Pure.
//!
//! Invariants:
//! 1. It meets the `restricted` Pod Security Standard unless a template changes that, and has no token for the API
//!    server.
//! 2. A pod that opens a store has the ServiceAccount, labels, annotations and variables of the pods that write to that
//!    store.

use super::autoscaler::SAFE_TO_EVICT;
use super::pod_security;
use super::render::{PRE_STOP_SECONDS, pre_stop};
use crate::api::convert;
use crate::api::keys::JOB_SETTINGS;
use crate::api::parts::{NameRef, PodTemplate, Store};
use crate::backup::jobs::mounts;
use crate::operator::runtime::kubernetes::names::BACKUP_ACCOUNT;
use crate::operator::runtime::kubernetes::objects::{containers, pods};
use crate::operator::runtime::kubernetes::settings::Settings;
use crate::planner::resources::short_hash;
use k8s_openapi::api::core::v1::{
    Container, EnvVar, LocalObjectReference, Pod, PodSpec, ResourceRequirements, Toleration, Volume, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;
use std::time::Duration;

const EPHEMERAL_STORAGE: &str = "ephemeral-storage";
const RECORDER_STOP_DELAY_SECONDS: i64 = PRE_STOP_SECONDS + 5;

pub type Mount = (Volume, VolumeMount);

/// Describes a pod that runs the operator's binary.
#[derive(Debug, Clone, Default)]
pub struct JobPod {
    /// Its labels and annotations take precedence over those of the templates.
    pub metadata: ObjectMeta,
    pub arguments: Vec<String>,
    /// Determines the node and the user.
    pub template: PodTemplate,
    pub store: Option<StoreAccess>,
    /// Volumes other than those of the store.
    pub mounts: Vec<Mount>,
    /// The default suits a job that streams its data.
    pub resources: Option<ResourceRequirements>,
    /// The space that the job needs on its node, if that is known.
    pub scratch_bytes: Option<u64>,
    pub pull_secrets: Vec<NameRef>,
    /// The time until the deadline. Without it, the job is restarted whenever it exits.
    pub lifetime: Option<Duration>,
}

#[derive(Debug, Clone)]
pub struct StoreAccess {
    pub store: Store,
    pub read_only: bool,
    /// The pod template of the EtcdBackup that has this store as its destination, if there is such an object.
    pub identity: Option<PodTemplate>,
}

/// The space for two files with the data of a database that is still growing, and for the container's log.
pub fn scratch_bytes([first, second]: [i64; 2]) -> u64 {
    (first.saturating_add(second).unsigned_abs() / 8)
        .saturating_mul(9)
        .saturating_add(64 << 20)
}

impl JobPod {
    pub fn render(&self, settings: &Settings) -> Pod {
        let mut pod = Pod {
            metadata: self.metadata.clone(),
            ..Pod::default()
        };
        let container = pods::job_container(&pod);

        let (mut volumes, mut volume_mounts): (Vec<_>, Vec<_>) = self.mounts.iter().cloned().unzip();
        if let Some(access) = &self.store {
            let (of_store, mounted) = mounts::store_volumes(&access.store, access.read_only);
            volumes.extend(of_store);
            volume_mounts.extend(mounted);
        }

        let template = self.template.spec.clone().unwrap_or_default();
        let pull_secrets = self.pull_secrets.iter().map(|secret| LocalObjectReference {
            name: secret.name.clone(),
        });
        let mut spec = PodSpec {
            containers: vec![Container {
                name: container.into(),
                image: Some(settings.operator_image.clone()),
                args: Some(self.arguments.clone()),
                env: non_empty(self.variables(settings)),
                resources: Some(self.resources()),
                volume_mounts: Some(volume_mounts),
                security_context: Some(pod_security::container_context()),
                // The last log lines of a killed container are better than no message.
                termination_message_policy: Some("FallbackToLogsOnError".into()),
                ..Container::default()
            }],
            volumes: Some(volumes),
            restart_policy: Some("Never".into()),
            // The API server rejects a deadline that does not fit into 32 bits.
            active_deadline_seconds: self
                .lifetime
                .map(|lifetime| i32::try_from(lifetime.as_secs()).unwrap_or(i32::MAX).into()),
            termination_grace_period_seconds: Some(5),
            automount_service_account_token: Some(false),
            enable_service_links: Some(false),
            service_account_name: self.service_account(),
            image_pull_secrets: non_empty(pull_secrets.collect()),
            security_context: Some(template.security_context.unwrap_or_else(pod_security::default_context)),
            affinity: template.affinity,
            node_selector: (!template.node_selector.is_empty()).then_some(template.node_selector),
            tolerations: non_empty(template.tolerations),
            topology_spread_constraints: non_empty(template.topology_spread_constraints),
            priority_class_name: template.priority_class_name,
            runtime_class_name: template.runtime_class_name,
            ..PodSpec::default()
        };

        // Only backup jobs must be non-root. A job on a member's volume runs as the member's user, which may be root.
        if container == containers::BACKUP {
            spec.containers[0]
                .security_context
                .get_or_insert_default()
                .run_as_non_root = Some(true);
        }
        if let Some(access) = &self.store {
            mounts::prefer_recorder_node(&mut spec, &access.store);
        }
        // A job without a lifetime is a recorder.
        if self.lifetime.is_none() {
            keep_running(&mut spec);
        }

        (pod.metadata, pod.spec) = (self.merged_metadata(container, settings), Some(spec));
        pod
    }

    /// The templates that provide labels, annotations and variables. The last one takes precedence.
    fn templates(&self) -> impl Iterator<Item = &PodTemplate> {
        let identity = self.store.as_ref().and_then(|access| access.identity.as_ref());
        std::iter::once(&self.template).chain(identity)
    }

    fn merged_metadata(&self, container: &str, settings: &Settings) -> ObjectMeta {
        let mut metadata = self.metadata.clone();
        let labels = metadata.labels.insert(Default::default());
        let annotations = metadata
            .annotations
            .insert([(containers::DEFAULT_CONTAINER.into(), container.into())].into());
        if self.lifetime.is_none() {
            // Otherwise cluster-autoscaler would never remove the node.
            annotations.insert(SAFE_TO_EVICT.into(), "true".into());
        }
        for given in self.templates().filter_map(|template| template.metadata.clone()) {
            labels.extend(given.labels);
            annotations.extend(given.annotations);
        }
        labels.extend(self.metadata.labels.clone().unwrap_or_default());
        annotations.extend(self.metadata.annotations.clone().unwrap_or_default());
        let templates: Vec<_> = self.templates().collect();
        let hashed = json!([
            templates,
            self.resources,
            self.pull_secrets,
            self.mounts,
            settings.operator_image,
            // A tag may move to an image that lacks the command of an existing pod.
            self.arguments.first()
        ]);
        annotations.insert(JOB_SETTINGS.into(), short_hash(&hashed.to_string()));
        metadata
    }

    fn service_account(&self) -> Option<String> {
        let named = |template: &PodTemplate| template.spec.as_ref()?.service_account_name.clone();
        let Some(access) = &self.store else {
            return named(&self.template);
        };
        let name = match &access.identity {
            // The backups were written with the default account's cloud identity, unless their template names another
            // one.
            Some(identity) if access.store.uses_cloud_identity() => named(identity),
            _ => self.templates().filter_map(named).last(),
        };
        Some(name.unwrap_or_else(|| BACKUP_ACCOUNT.to_owned()))
    }

    /// The variables of the templates. A pod that opens a store also inherits the proxy variables that they do not set.
    fn variables(&self, settings: &Settings) -> Vec<EnvVar> {
        let inherited = if self.store.is_some() {
            settings.proxy_variables.iter()
        } else {
            Default::default()
        };
        let mut all: Vec<EnvVar> = inherited
            .map(|(name, value)| EnvVar {
                name: name.clone(),
                value: Some(value.clone()),
                value_from: None,
            })
            .collect();
        for spec in self.templates().filter_map(|template| template.spec.as_ref()) {
            // HTTPS_PROXY would take precedence over a template's https_proxy.
            all.retain(|known| !spec.env.iter().any(|own| own.name.eq_ignore_ascii_case(&known.name)));
            // Searches and restores also use the templates of EtcdBackups that were rejected as invalid.
            all.extend(
                spec.env
                    .iter()
                    .filter(|own| convert::reserved_variable(&own.name).is_none())
                    .cloned(),
            );
        }
        all
    }

    /// Requesting the scratch space keeps the pod off nodes that lack it. GKE Autopilot also makes the request the
    /// limit.
    fn resources(&self) -> ResourceRequirements {
        let quantity = |(name, amount): (&str, &str)| (name.to_owned(), Quantity(amount.to_owned()));
        let mut resources = self.resources.clone().unwrap_or_else(|| ResourceRequirements {
            requests: Some([("cpu", "50m"), ("memory", "64Mi")].map(quantity).into()),
            limits: Some([("memory", "256Mi")].map(quantity).into()),
            ..ResourceRequirements::default()
        });
        let is_limited = resources
            .limits
            .iter()
            .any(|limits| limits.contains_key(EPHEMERAL_STORAGE));
        if let Some(bytes) = self.scratch_bytes
            && !is_limited
        {
            let request = resources
                .requests
                .get_or_insert_default()
                .entry(EPHEMERAL_STORAGE.into());
            request.or_insert_with(|| Quantity(format!("{}Mi", bytes.div_ceil(1 << 20))));
        }
        resources
    }
}

/// The pod of a job, limited to the scratch space that it requests. `None` if it requests none, or has a limit already.
pub(crate) fn with_scratch_limit(pod: &Pod) -> Option<Pod> {
    let mut pod = pod.clone();
    let resources = pod.spec.as_mut()?.containers.first_mut()?.resources.as_mut()?;
    let request = resources.requests.as_ref()?.get(EPHEMERAL_STORAGE)?.clone();
    let limits = resources.limits.get_or_insert_default();
    limits
        .insert(EPHEMERAL_STORAGE.into(), request)
        .is_none()
        .then_some(pod)
}

fn non_empty<T>(items: Vec<T>) -> Option<Vec<T>> {
    (!items.is_empty()).then_some(items)
}

/// The kubelet restarts a recorder without the operator. It leaves a failed node well before kube-apiserver compacts
/// the history.
fn keep_running(spec: &mut PodSpec) {
    spec.restart_policy = Some("Always".into());
    // The deletion of a namespace ends all pods at once. The members serve for a few more seconds, which the recorder
    // must outlast.
    spec.containers[0].lifecycle = Some(pre_stop(RECORDER_STOP_DELAY_SECONDS));
    *spec.termination_grace_period_seconds.get_or_insert_default() += RECORDER_STOP_DELAY_SECONDS;
    let tolerations = spec.tolerations.get_or_insert_default();
    for taint in ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"] {
        if tolerations.iter().all(|own| own.key.as_deref() != Some(taint)) {
            tolerations.push(Toleration {
                key: Some(taint.into()),
                operator: Some("Exists".into()),
                effect: Some("NoExecute".into()),
                toleration_seconds: Some(15),
                value: None,
            });
        }
    }
}
