//! The fields of the spec that shape a member's pod, except for its image and flags. Pure.

use super::placement;
use crate::api::etcd_cluster::ImagePullPolicy;
use crate::api::parts::{NameRef, PodSpec, PodTemplate};
use crate::api::{EtcdClusterSpec, convert};
use crate::operator::runtime::kubernetes::objects::containers;
use crate::planner::resources::MEMBER_VARIABLES;
use crate::planner::spec::PodSettings;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};

/// The typed form of [`PodSettings`].
#[derive(Clone, Debug)]
pub(crate) struct PodFields {
    pub template: Option<PodTemplate>,
    pub resources: Option<ResourceRequirements>,
    pub pull_policy: Option<ImagePullPolicy>,
    pub pull_secrets: Vec<NameRef>,
}

impl PodFields {
    pub fn of(spec: &EtcdClusterSpec) -> PodFields {
        PodFields {
            template: spec.pod_template.clone(),
            resources: spec.resources.clone(),
            pull_policy: spec.image_pull_policy,
            pull_secrets: spec.image_pull_secrets.clone(),
        }
    }

    pub fn decode(stored: &PodSettings) -> PodFields {
        PodFields {
            template: serde_json::from_str(&stored.template).ok(),
            resources: serde_json::from_str(&stored.resources).ok(),
            pull_policy: serde_json::from_str(&stored.pull_policy).ok(),
            pull_secrets: serde_json::from_str(&stored.pull_secrets).unwrap_or_default(),
        }
    }

    /// Whether the scheduler sees no difference. Labels and annotations may matter through affinities and admission.
    pub fn is_placed_like(&self, other: &PodFields) -> bool {
        let scheduled = |fields: &PodFields| {
            let template = fields.template.clone().unwrap_or_default();
            let pod = PodSpec {
                env: Vec::new(),
                security_context: None,
                service_account_name: None,
                termination_grace_period_seconds: None,
                ..template.spec.unwrap_or_default()
            };
            (template.metadata, pod)
        };
        self.resources == other.resources && scheduled(self) == scheduled(other)
    }

    /// Whether the members that run with these fields are no evidence that one would start with the `new` ones: its
    /// image is pulled for every start, or it asks for something that a node has to support.
    pub fn needs_trial_for(&self, new: &PodFields) -> bool {
        let pod = |fields: &PodFields| {
            fields
                .template
                .clone()
                .and_then(|template| template.spec)
                .unwrap_or_default()
        };
        new.pull_policy == Some(ImagePullPolicy::Always) || !has_sandbox(pod(self), pod(new))
    }
}

/// Settings that create a pod like this one. Controllers add labels and annotations, so those are taken from `spec`.
pub(crate) fn of_pod(pod: &Pod, spec: &EtcdClusterSpec) -> Option<PodSettings> {
    let container = containers::spec(pod, containers::MEMBER)?;
    let mut live = pod.spec.clone()?;
    placement::remove_move_requirements(&mut live);
    // The template's fields have the names of a pod's.
    let mut template: PodSpec = serde_json::from_value(serde_json::to_value(&live).ok()?).ok()?;
    template.env = container.env.clone().unwrap_or_default();
    let given = spec.pod_template.iter().flat_map(|template| &template.spec);
    let is_given = |name: &str| given.clone().flat_map(|pod| &pod.env).any(|given| given.name == name);
    let is_added = |name: &str| MEMBER_VARIABLES.contains(&name) && !is_given(name);
    template
        .env
        .retain(|variable| !variable.name.starts_with("ETCD_INITIAL_CLUSTER") && !is_added(&variable.name));
    let secrets = live.image_pull_secrets.into_iter().flatten();
    Some(convert::pod_settings(&EtcdClusterSpec {
        pod_template: Some(PodTemplate {
            metadata: spec.pod_template.clone().and_then(|template| template.metadata),
            spec: Some(template),
        }),
        resources: container.resources.clone(),
        image_pull_policy: serde_json::from_value(container.image_pull_policy.clone().into()).ok(),
        image_pull_secrets: secrets.map(|secret| NameRef { name: secret.name }).collect(),
        ..EtcdClusterSpec::default()
    }))
}

/// Whether `old` has all those settings of `new` that the API server accepts, although a node may not support them.
fn has_sandbox(old: PodSpec, new: PodSpec) -> bool {
    let actual = old.security_context.unwrap_or_default();
    let wanted = new.security_context.unwrap_or_default();
    let sysctls = actual.sysctls.unwrap_or_default();
    // Only a profile that is a file on the node can be missing.
    let seccomp_file = wanted
        .seccomp_profile
        .filter(|profile| profile.localhost_profile.is_some());
    (new.runtime_class_name.is_none() || new.runtime_class_name == old.runtime_class_name)
        && wanted.sysctls.iter().flatten().all(|sysctl| sysctls.contains(sysctl))
        && (seccomp_file.is_none() || seccomp_file == actual.seccomp_profile)
        && (wanted.app_armor_profile.is_none() || wanted.app_armor_profile == actual.app_armor_profile)
}

#[test]
fn only_what_a_node_or_a_registry_may_refuse_needs_a_trial() {
    let spec = |text: &str| serde_yaml::from_str::<EtcdClusterSpec>(text).unwrap();
    let needs_trial = |old: &str, new: &str| PodFields::of(&spec(old)).needs_trial_for(&PodFields::of(&spec(new)));
    let class = "podTemplate: {spec: {runtimeClassName: sandbox}}";
    assert!(needs_trial("{}", class));
    assert!(!needs_trial(class, class));
    assert!(!needs_trial(class, "{}"));
    assert!(!needs_trial(
        "{}",
        "podTemplate: {spec: {securityContext: {runAsUser: 1}}}"
    ));
    assert!(needs_trial("imagePullPolicy: Always", "imagePullPolicy: Always"));
}
