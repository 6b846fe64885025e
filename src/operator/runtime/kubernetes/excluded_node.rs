//! Starts a member whose volume is bound to a node that the pod template no longer selects.
//!
//! Such a member is replaced, but that needs a quorum, of which it may be a part. It therefore returns to its node, where it would
//! have kept running if its pod had not been lost.
//!
//! Invariant: once it runs, it counts as outdated, so that it does not stay there.

use super::names::{SHAPE, TEMPLATE};
use super::{KubernetesRuntime, pods, scheduling};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

/// Follows the hashes of a pod that was created without its node selection.
const SUFFIX: &str = "-unselected";

impl KubernetesRuntime {
    /// Whether the volume of a member is known to be bound to a node that its template does not select.
    pub(super) async fn is_on_excluded_node(&mut self, member: &str) -> bool {
        let template = self.observer.render.pod_template().spec.unwrap_or_default();
        if template.node_selector.is_empty() && template.affinity.is_none() {
            return false;
        }
        let Ok(Some(name)) = self.only_node(member).await else {
            return false;
        };
        matches!(self.observer.node(&name).await, Ok(Some(node)) if !scheduling::is_selected(&node, &template))
    }
}

/// Leaves the choice of the node to the pod's volume.
pub(super) fn remove_node_selection(pod: &mut Pod) {
    if let Some(spec) = &mut pod.spec {
        spec.node_selector = None;
        if let Some(affinity) = &mut spec.affinity {
            affinity.node_affinity = None;
        }
    }
    for key in [TEMPLATE, SHAPE] {
        if let Some(hash) = pod.annotations_mut().get_mut(key) {
            hash.push_str(SUFFIX);
        }
    }
}

/// The hash of a pod's settings. An outdated pod that does not run would be recreated at once.
pub(super) fn template_of(pod: &Pod) -> Option<String> {
    let hash = pod.annotations().get(TEMPLATE)?;
    if pods::address(pod).is_some() {
        return Some(hash.clone());
    }
    Some(hash.trim_end_matches(SUFFIX).to_owned())
}
