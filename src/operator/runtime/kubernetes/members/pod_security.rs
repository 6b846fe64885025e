//! The user that pods run as, and the creation of pods on platforms that assign users.
//!
//! OpenShift assigns a range of ids to each namespace, and its restricted security context constraints reject all
//! others.
//!
//! Invariants:
//! 1. A security context from `podTemplate` is never changed.
//! 2. The ids of the namespace are used only if the default ones are rejected. They are no part of a member's template,
//!    so no member is restarted because of them.

use k8s_openapi::api::core::v1::{Capabilities, Namespace, Pod, PodSecurityContext, SeccompProfile, SecurityContext};
use kube::api::{Api, PostParams};
use kube::{Client, ResourceExt};
use std::collections::BTreeMap;

/// An unprivileged user, as in distroless images.
const USER: i64 = 65532;
/// Annotations of a namespace: comma-separated ranges, each `FIRST/COUNT` or `FIRST-LAST`.
const USER_RANGE: &str = "openshift.io/sa.scc.uid-range";
const GROUP_RANGES: &str = "openshift.io/sa.scc.supplemental-groups";

/// The security context of pods without one in their template.
pub fn default_context() -> PodSecurityContext {
    context(USER, USER)
}

pub fn container_context() -> SecurityContext {
    SecurityContext {
        allow_privilege_escalation: Some(false),
        read_only_root_filesystem: Some(true),
        capabilities: Some(Capabilities {
            drop: Some(vec!["ALL".into()]),
            add: None,
        }),
        ..SecurityContext::default()
    }
}

fn context(user: i64, group: i64) -> PodSecurityContext {
    PodSecurityContext {
        run_as_non_root: Some(true),
        run_as_user: Some(user),
        run_as_group: Some(group),
        fs_group: Some(group),
        fs_group_change_policy: Some("OnRootMismatch".into()),
        seccomp_profile: Some(SeccompProfile {
            type_: "RuntimeDefault".into(),
            localhost_profile: None,
        }),
        ..PodSecurityContext::default()
    }
}

/// The security context with the first ids that the annotations of a namespace assign.
fn assigned_context(annotations: &BTreeMap<String, String>) -> Option<PodSecurityContext> {
    let first = |key: &str| {
        let id: u32 = annotations.get(key)?.split(['/', '-']).next()?.trim().parse().ok()?;
        (id > 0).then_some(i64::from(id))
    };
    let user = first(USER_RANGE)?;
    Some(context(user, first(GROUP_RANGES).unwrap_or(user)))
}

/// Creates a pod. If admission rejects it and its namespace assigns ids, creates it with those.
pub async fn create(client: &Client, params: &PostParams, pod: &Pod) -> kube::Result<Pod> {
    let namespace = pod.namespace().unwrap_or_default();
    let pods: Api<Pod> = Api::namespaced(client.clone(), &namespace);
    let result = pods.create(params, pod).await;
    let is_forbidden = matches!(&result, Err(kube::Error::Api(status)) if status.code == 403);
    let context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    if !is_forbidden || context != Some(&default_context()) {
        return result;
    }
    let namespace = match Api::<Namespace>::all(client.clone()).get_metadata(&namespace).await {
        Ok(namespace) => namespace,
        // The rejection of the pod explains more than that of this request.
        Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => return result,
        Err(error) => return Err(error),
    };
    let Some(assigned) = assigned_context(namespace.annotations()) else {
        return result;
    };
    let mut pod = pod.clone();
    pod.spec.get_or_insert_default().security_context = Some(assigned);
    pods.create(params, &pod).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_the_first_ids_of_the_namespace() {
        let ids = |ranges: &[(&str, &str)]| {
            let annotations = ranges
                .iter()
                .map(|(key, range)| ((*key).to_owned(), (*range).to_owned()));
            let context = assigned_context(&annotations.collect())?;
            context.run_as_user.zip(context.fs_group)
        };
        assert_eq!(
            ids(&[(USER_RANGE, "1000660000/10000")]),
            Some((1_000_660_000, 1_000_660_000))
        );
        assert_eq!(
            ids(&[(USER_RANGE, "5000-5999"), (GROUP_RANGES, "7000/10,9000/10")]),
            Some((5000, 7000))
        );
        for range in ["", "0/10", "-5", "many"] {
            assert_eq!(ids(&[(USER_RANGE, range)]), None, "{range}");
        }
        assert_eq!(ids(&[]), None);
    }
}
