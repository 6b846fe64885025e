//! What a pod shows about a container that the operator has stopped with an invalid image. Pure.
//!
//! The kubelet reports the invalid image only briefly after each attempt to start the container, and `CrashLoopBackOff`
//! in between, which a container that will start again shows too. An annotation therefore records the first report.

use super::containers;
use crate::operator::runtime::kubernetes::names::SUSPENDED;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use mutant::Bug;
use serde_json::{Value, json};

/// This is no digest, so no registry is contacted. The registry's name stays, because admission policies check it.
const IMAGE_SUFFIX: &str = "@stopped-for-recovery";
pub(super) const INVALID_IMAGE: &str = "InvalidImageName";

/// The values of the annotation before and after the kubelet's report.
pub(crate) const REQUESTED: &str = "true";
const CONFIRMED: &str = "stopped";

fn current_image(pod: &Pod) -> &str {
    let container = containers::spec(pod, containers::MEMBER);
    container
        .and_then(|container| container.image.as_deref())
        .unwrap_or_default()
}

/// The member's image, or its invalid form.
pub(crate) fn image(pod: &Pod, is_invalid: bool) -> String {
    let valid = current_image(pod).trim_end_matches(IMAGE_SUFFIX);
    format!("{valid}{}", if is_invalid { IMAGE_SUFFIX } else { "" })
}

pub(crate) fn has_invalid_image(pod: &Pod) -> bool {
    current_image(pod).ends_with(IMAGE_SUFFIX)
}

fn is_confirmed(pod: &Pod) -> bool {
    pod.annotations().get(SUSPENDED).is_some_and(|value| value == CONFIRMED)
}

/// Whether the member's container is stopped, and cannot start.
pub(crate) fn is_suspended(pod: &Pod) -> bool {
    let state = containers::status(pod, containers::MEMBER).and_then(|container| container.state.as_ref());
    let is_reported = state.and_then(|state| state.waiting.as_ref()?.reason.as_deref()) == Some(INVALID_IMAGE);
    let was_reported = is_confirmed(pod) && !mutant::planted(Bug::TakeBackOffForProcess);
    has_invalid_image(pod) && (is_reported || was_reported) && !containers::is_running(pod, containers::MEMBER)
}

/// The change of the annotations that records the kubelet's report, if that is still to be done.
pub(crate) fn confirmation(pod: &Pod) -> Option<Value> {
    (is_suspended(pod) && !is_confirmed(pod)).then(|| json!({ SUSPENDED: CONFIRMED }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::runtime::kubernetes::api_client::watched::trim_pod;

    #[test]
    fn needs_the_invalid_image_and_one_report_of_the_kubelet() {
        let is_suspended = |annotation: &str, suffix: &str, state: &str| {
            let pod = format!(
                "{{metadata: {{annotations: {{{SUSPENDED}: '{annotation}'}}}}, \
                 spec: {{containers: [{{name: etcd, image: 'server:1{suffix}'}}]}}, \
                 status: {{containerStatuses: [{{name: etcd, state: {{{state}}}}}]}}}}"
            );
            is_suspended(&trim_pod(serde_yaml::from_str(&pod).unwrap()))
        };
        let (invalid, back_off) = (
            "waiting: {reason: InvalidImageName}",
            "waiting: {reason: CrashLoopBackOff}",
        );

        assert!(is_suspended(REQUESTED, IMAGE_SUFFIX, invalid));
        assert!(is_suspended(CONFIRMED, IMAGE_SUFFIX, back_off));
        assert!(!is_suspended(REQUESTED, IMAGE_SUFFIX, back_off));
        assert!(!is_suspended(CONFIRMED, IMAGE_SUFFIX, "running: {}"));
        assert!(!is_suspended(CONFIRMED, "", invalid), "the image was written back");
    }
}
