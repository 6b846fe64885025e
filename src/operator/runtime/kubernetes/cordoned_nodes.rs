//! Keeps the new member of a move off the nodes that are being drained, if its tolerations would let it run there.

use super::{Failure, KubernetesRuntime, scheduling};
use crate::planner::state::Scheduling;
use k8s_openapi::api::core::v1::{Node, NodeSelectorRequirement, Pod};
use kube::ResourceExt;
use kube::api::ListParams;

impl KubernetesRuntime {
    pub(super) async fn avoid_cordoned_nodes(&self, pod: &mut Pod) -> Result<(), Failure> {
        let template = self.observer.render.pod_template().spec.unwrap_or_default();
        if !scheduling::tolerates_drains(&template) {
            return Ok(());
        }
        let nodes = self.observer.reader.all::<Node>().list(&ListParams::default()).await?;
        for node in &nodes {
            if scheduling::of_node(node, &template) == Scheduling::Cordoned {
                exclude_node(pod, node.name_any());
            }
        }
        Ok(())
    }
}

/// A node must match one of the terms, so each gets the requirement. A requirement on a field takes only one value.
fn exclude_node(pod: &mut Pod, node: String) {
    let affinity = pod.spec.get_or_insert_default().affinity.get_or_insert_default();
    let node_affinity = affinity.node_affinity.get_or_insert_default();
    let required = &mut node_affinity.required_during_scheduling_ignored_during_execution;
    let terms = &mut required.get_or_insert_default().node_selector_terms;
    if terms.is_empty() {
        terms.push(Default::default());
    }
    let requirement = NodeSelectorRequirement {
        key: "metadata.name".to_owned(),
        operator: "NotIn".to_owned(),
        values: Some(vec![node]),
    };
    for term in terms {
        term.match_fields.get_or_insert_default().push(requirement.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::parts::PodSpec;

    fn selected_nodes(affinity: &str) -> Vec<&'static str> {
        let mut pod: Pod = serde_yaml::from_str(&format!("spec: {{containers: [], affinity: {affinity}}}")).unwrap();
        exclude_node(&mut pod, "a".to_owned());
        exclude_node(&mut pod, "b".to_owned());
        let template = PodSpec {
            affinity: pod.spec.unwrap().affinity,
            ..PodSpec::default()
        };
        let node = |name: &str| {
            serde_yaml::from_str(&format!("metadata: {{name: {name}, labels: {{pool: {name}}}}}")).unwrap()
        };
        let nodes = ["a", "b", "c", "d"].into_iter();
        nodes
            .filter(|name| scheduling::is_selected(&node(name), &template))
            .collect()
    }

    #[test]
    fn excludes_nodes_from_every_term() {
        assert_eq!(selected_nodes("{}"), ["c", "d"]);
        let term = |values| format!("{{matchExpressions: [{{key: pool, operator: In, values: {values}}}]}}");
        let terms = format!("{{nodeSelectorTerms: [{}, {}]}}", term("[a]"), term("[b, c]"));
        let affinity = format!("{{nodeAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: {terms}}}}}");
        assert_eq!(selected_nodes(&affinity), ["c"]);
    }
}
