//! The pod settings of the last update that has started. Pure.
//!
//! Invariant: a member that loses its pod gets these settings again while an edit waits for its window, its turn or its trial.

use super::render::Render;
use crate::api::etcd_cluster::ImagePullPolicy;
use crate::api::parts::{NameRef, PodSpec, PodTemplate};
use crate::api::{EtcdClusterSpec, convert};
use k8s_openapi::api::core::v1::ResourceRequirements;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The fields of the spec that shape a member's pod, except for its image and flags.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StartedPod {
    #[serde(skip_serializing_if = "Option::is_none")]
    pod_template: Option<PodTemplate>,
    #[serde(skip_serializing_if = "Option::is_none")]
    resources: Option<ResourceRequirements>,
    #[serde(skip_serializing_if = "Option::is_none")]
    image_pull_policy: Option<ImagePullPolicy>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    image_pull_secrets: Vec<NameRef>,
}

impl StartedPod {
    pub(super) fn of(spec: &EtcdClusterSpec) -> StartedPod {
        StartedPod {
            pod_template: spec.pod_template.clone(),
            resources: spec.resources.clone(),
            image_pull_policy: spec.image_pull_policy,
            image_pull_secrets: spec.image_pull_secrets.clone(),
        }
    }

    /// `render` with these settings.
    pub(super) fn apply_to(&self, render: &Render) -> Render {
        let mut render = render.clone();
        let spec = &mut Arc::make_mut(&mut render.object).spec;
        spec.pod_template.clone_from(&self.pod_template);
        spec.resources.clone_from(&self.resources);
        spec.image_pull_policy = self.image_pull_policy;
        spec.image_pull_secrets.clone_from(&self.image_pull_secrets);
        Arc::make_mut(&mut render.desired).pod = convert::pod_settings(spec);
        render
    }

    /// Whether the members that run with these settings are no evidence that one would start with `spec`: its image is pulled for every
    /// start, or it asks for something new that a node has to support.
    pub(super) fn needs_trial_for(&self, spec: &EtcdClusterSpec) -> bool {
        let pod = |template: &Option<PodTemplate>| template.clone().and_then(|template| template.spec);
        let (old, new) = (pod(&self.pod_template), pod(&spec.pod_template));
        spec.image_pull_policy == Some(ImagePullPolicy::Always)
            || !has_sandbox(old.unwrap_or_default(), new.unwrap_or_default())
    }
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
    let needs_trial = |old: &str, new: &str| StartedPod::of(&spec(old)).needs_trial_for(&spec(new));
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
