//! The user that pods run as. Pure.
//!
//! OpenShift assigns a range of ids to each namespace, and its restricted security context constraints reject all
//! others.

use k8s_openapi::api::core::v1::{Capabilities, PodSecurityContext, SeccompProfile, SecurityContext};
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
pub fn assigned_context(annotations: &BTreeMap<String, String>) -> Option<PodSecurityContext> {
    let first = |key: &str| {
        let id: u32 = annotations.get(key)?.split(['/', '-']).next()?.trim().parse().ok()?;
        (id > 0).then_some(i64::from(id))
    };
    let user = first(USER_RANGE)?;
    Some(context(user, first(GROUP_RANGES).unwrap_or(user)))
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
