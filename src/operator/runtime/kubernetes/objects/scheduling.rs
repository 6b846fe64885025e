//! Which nodes could run a new pod of a member, as far as nodes and resource requests decide that. Pure.

use super::containers;
use super::quota::usage;
use super::resources::amount;
use crate::api::parts::PodSpec;
use crate::planner::state::Scheduling;
use k8s_openapi::api::core::v1::{
    self as core, Node, NodeSelectorRequirement, NodeSelectorTerm, Pod, ResourceRequirements, Taint, Toleration,
};
use kube::ResourceExt;

/// The taints with which kubectl, cluster-autoscaler and Karpenter prepare a drain.
const DRAIN_TAINTS: [&str; 3] = [
    "node.kubernetes.io/unschedulable",
    "ToBeDeletedByClusterAutoscaler",
    "karpenter.sh/disrupted",
];
/// The resources for which the pods of a node compete.
const SHARED_RESOURCES: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
/// Kubernetes sets and removes these taints with the conditions of a node.
const CONDITION_TAINT_PREFIX: &str = "node.kubernetes.io/";
/// Only repeats the condition `Ready`, with a delay.
const NOT_READY_TAINT: &str = "node.kubernetes.io/not-ready";

pub(crate) fn of_node(node: &Node, pod: &PodSpec) -> Scheduling {
    let is_unschedulable = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
    // A drain waits for the operator, whether the node is also excluded or not.
    if is_unschedulable || taints(node).any(is_drain_taint) {
        Scheduling::Cordoned
    } else if !is_selected(node, pod) || untolerated(node, pod).any(is_lasting) {
        Scheduling::Excluded
    } else {
        Scheduling::Allowed
    }
}

/// Whether a node takes such a pod now, if it is ready and has room.
pub(crate) fn admits(node: &Node, pod: &PodSpec) -> bool {
    of_node(node, pod) == Scheduling::Allowed && schedules(node, pod)
}

/// As [`admits`], but a node that is being drained takes a pod that tolerates that.
pub(crate) fn schedules(node: &Node, pod: &PodSpec) -> bool {
    let is_cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
    is_selected(node, pod)
        && (!is_cordoned || pod.tolerations.iter().any(tolerates_drains))
        && untolerated(node, pod).all(|taint| taint.key == NOT_READY_TAINT)
        && required_topology_keys(pod).all(|key| node.labels().contains_key(key))
}

/// Whether the template allows a member on a node, whatever the node's current state. A required affinity to other pods
/// is known to be met only in the domains of the `occupied` nodes.
pub(crate) fn is_eligible(node: &Node, pod: &PodSpec, occupied: &[&Node]) -> bool {
    is_selected(node, pod)
        && !untolerated(node, pod).any(is_lasting)
        && required_topology_keys(pod).all(|key| node.labels().contains_key(key))
        && pod_affinity_keys(pod).all(|key| {
            occupied
                .iter()
                .any(|other| other.labels().get(key) == node.labels().get(key))
        })
}

/// The labels without which a node meets neither a required spread nor a required affinity to other pods.
fn required_topology_keys(pod: &PodSpec) -> impl Iterator<Item = &String> {
    let spreads = pod.topology_spread_constraints.iter();
    let spreads = spreads.filter(|spread| spread.when_unsatisfiable == "DoNotSchedule");
    spreads.map(|spread| &spread.topology_key).chain(pod_affinity_keys(pod))
}

fn pod_affinity_keys(pod: &PodSpec) -> impl Iterator<Item = &String> {
    let affinity = pod.affinity.iter().flat_map(|affinity| &affinity.pod_affinity);
    let terms = affinity.flat_map(|affinity| {
        affinity
            .required_during_scheduling_ignored_during_execution
            .iter()
            .flatten()
    });
    terms.map(|term| &term.topology_key)
}

/// Whether a node without other pods would have room. It has to be read live, because the cache omits its size.
pub(crate) fn is_large_enough(node: &Node, resources: &ResourceRequirements) -> bool {
    let Some(allocatable) = node.status.as_ref().and_then(|status| status.allocatable.as_ref()) else {
        return true;
    };
    let mut requests = resources.requests.iter().flatten();
    requests.all(|(name, request)| amount(request) <= allocatable.get(name).map_or(0, amount))
}

/// Whether a pod requests more of some resource than another one.
pub(crate) fn needs_more(pod: &core::PodSpec, other: &core::PodSpec) -> bool {
    SHARED_RESOURCES
        .iter()
        .any(|name| usage(pod, name) > usage(other, name))
}

/// Whether a node has room for a pod without preempting the `others`, which are assigned to it.
pub(crate) fn fits_beside(node: &Node, pod: &core::PodSpec, others: &[Pod]) -> bool {
    let allocatable = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
    SHARED_RESOURCES.iter().all(|name| {
        let running = others
            .iter()
            .filter(|other| !containers::have_all_ended(other))
            .flat_map(|other| &other.spec);
        let used: u128 = running.map(|other| usage(other, name)).sum();
        let (needed, size) = (usage(pod, name), allocatable.and_then(|sizes| sizes.get(*name)));
        needed == 0 || size.is_none_or(|size| used + needed <= amount(size))
    })
}

pub(crate) fn taints(node: &Node) -> impl Iterator<Item = &Taint> {
    let all = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    all.filter(|taint| taint.effect != "PreferNoSchedule")
}

fn untolerated<'a>(node: &'a Node, pod: &'a PodSpec) -> impl Iterator<Item = &'a Taint> {
    taints(node).filter(|taint| !pod.tolerations.iter().any(|toleration| tolerates(toleration, taint)))
}

/// Whether a toleration lets a pod be scheduled on a node that is being drained.
pub(crate) fn tolerates_drains(toleration: &Toleration) -> bool {
    let key = toleration.key.as_deref().unwrap_or_default();
    matches!(toleration.effect.as_deref(), None | Some("" | "NoSchedule"))
        && (key.is_empty() || DRAIN_TAINTS.contains(&key))
}

/// Tolerations for what keeps pods off a node that works: a cordon, a drain, or a taint that was added later.
pub(crate) fn tolerations_to_return(node: &Node) -> Vec<Toleration> {
    let obstacles = taints(node).filter(|taint| is_drain_taint(taint) || is_lasting(taint));
    let mut keys: Vec<(&str, &str)> = obstacles.map(|taint| (&*taint.key, &*taint.effect)).collect();
    // The scheduler checks the field itself, and the taint follows it with a delay.
    let cordon = (DRAIN_TAINTS[0], "NoSchedule");
    if node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true)) && !keys.contains(&cordon) {
        keys.push(cordon);
    }
    let toleration = |(key, effect): (&str, &str)| Toleration {
        key: Some(key.to_owned()),
        operator: Some("Exists".to_owned()),
        effect: Some(effect.to_owned()),
        ..Toleration::default()
    };
    keys.into_iter().map(toleration).collect()
}

/// Whether a taint describes the purpose of a node, not its current state.
pub(crate) fn is_lasting(taint: &Taint) -> bool {
    !taint.key.starts_with(CONDITION_TAINT_PREFIX) && !is_drain_taint(taint)
}

fn is_drain_taint(taint: &Taint) -> bool {
    DRAIN_TAINTS.contains(&taint.key.as_str())
}

/// As in k8s.io/api/core/v1/toleration.go.
fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let given = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    given(&toleration.effect).is_none_or(|effect| effect == taint.effect)
        && given(&toleration.key).is_none_or(|key| key == taint.key)
        && match toleration.operator.as_deref() {
            Some("Exists") => true,
            _ => toleration.value.clone().unwrap_or_default() == taint.value.clone().unwrap_or_default(),
        }
}

/// Whether the node selector and the required node affinity select a node.
pub(crate) fn is_selected(node: &Node, pod: &PodSpec) -> bool {
    let affinity = pod
        .affinity
        .as_ref()
        .and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    let mut selector = pod.node_selector.iter();
    selector.all(|(key, value)| node.labels().get(key) == Some(value))
        && required.is_none_or(|required| required.node_selector_terms.iter().any(|term| matches_term(node, term)))
}

/// As in k8s.io/component-helpers/scheduling/corev1/nodeaffinity. An empty term matches no node.
fn matches_term(node: &Node, term: &NodeSelectorTerm) -> bool {
    let labels = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    !(labels.is_empty() && fields.is_empty())
        && labels.iter().all(|label| is_met(label, node.labels().get(&label.key)))
        // The name is the only field that can be selected.
        && fields.iter().all(|field| is_met(field, node.metadata.name.as_ref()))
}

fn is_met(requirement: &NodeSelectorRequirement, value: Option<&String>) -> bool {
    let values = requirement.values.as_deref().unwrap_or_default();
    let number = |text: Option<&String>| text?.parse::<i64>().ok();
    let numbers = number(value).zip(number(values.first()));
    match requirement.operator.as_str() {
        "In" => value.is_some_and(|value| values.contains(value)),
        "NotIn" => value.is_none_or(|value| !values.contains(value)),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => numbers.is_some_and(|(value, bound)| value > bound),
        "Lt" => numbers.is_some_and(|(value, bound)| value < bound),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Scheduling::{Allowed, Cordoned, Excluded};

    fn node(spec: &str) -> Node {
        let status = "{allocatable: {cpu: 1900m, memory: 4Gi}}";
        let text =
            format!("{{metadata: {{name: n1, labels: {{disk: ssd, cores: '8'}}}}, spec: {spec}, status: {status}}}");
        serde_yaml::from_str(&text).unwrap()
    }

    #[test]
    fn required_spread_needs_its_label() {
        for (key, mode, is_admitted) in [
            ("disk", "DoNotSchedule", true),
            ("rack", "DoNotSchedule", false),
            ("rack", "ScheduleAnyway", true),
        ] {
            let text =
                format!("topologySpreadConstraints: [{{maxSkew: 1, topologyKey: {key}, whenUnsatisfiable: {mode}}}]");
            assert_eq!(
                admits(&node("{}"), &serde_yaml::from_str(&text).unwrap()),
                is_admitted,
                "{text}"
            );
        }
    }

    #[test]
    fn taints_exclude_cordon_or_only_delay() {
        let pod: PodSpec =
            serde_yaml::from_str("tolerations: [{key: a, operator: Exists}, {key: b, value: x}]").unwrap();
        for (spec, scheduling, is_admitted) in [
            ("{}", Allowed, true),
            ("{unschedulable: true}", Cordoned, false),
            (
                "{unschedulable: true, taints: [{key: c, effect: NoSchedule}]}",
                Cordoned,
                false,
            ),
            (
                "{taints: [{key: karpenter.sh/disrupted, effect: NoSchedule}]}",
                Cordoned,
                false,
            ),
            (
                "{taints: [{key: a, effect: NoSchedule, value: y}, {key: b, effect: NoExecute, value: x}]}",
                Allowed,
                true,
            ),
            ("{taints: [{key: b, effect: NoSchedule, value: y}]}", Excluded, false),
            ("{taints: [{key: c, effect: PreferNoSchedule}]}", Allowed, true),
            (
                "{taints: [{key: node.kubernetes.io/disk-pressure, effect: NoSchedule}]}",
                Allowed,
                false,
            ),
        ] {
            assert_eq!(
                (of_node(&node(spec), &pod), admits(&node(spec), &pod)),
                (scheduling, is_admitted),
                "{spec}"
            );
        }
    }

    #[test]
    fn selectors_and_affinities_select_nodes() {
        let selects = |pod: &str| is_selected(&node("{}"), &serde_yaml::from_str(pod).unwrap());
        assert!(selects("nodeSelector: {disk: ssd}") && !selects("nodeSelector: {disk: slow}"));
        for (terms, expected) in [
            (
                "[{matchExpressions: [{key: disk, operator: NotIn, values: [ssd]}]}]",
                false,
            ),
            (
                "[{}, {matchExpressions: [{key: cores, operator: Gt, values: ['4']}]}]",
                true,
            ),
            (
                "[{matchFields: [{key: metadata.name, operator: In, values: [n2]}]}]",
                false,
            ),
            ("[{matchExpressions: [{key: spot, operator: DoesNotExist}]}]", true),
            ("[{}]", false),
        ] {
            let required = format!("requiredDuringSchedulingIgnoredDuringExecution: {{nodeSelectorTerms: {terms}}}");
            assert_eq!(
                selects(&format!("affinity: {{nodeAffinity: {{{required}}}}}")),
                expected,
                "{terms}"
            );
        }
    }

    #[test]
    fn requests_must_fit_an_empty_node() {
        let fits = |requests: &str| is_large_enough(&node("{}"), &serde_yaml::from_str(requests).unwrap());
        assert!(fits("requests: {cpu: '1', memory: 4Gi}"));
        assert!(!fits("requests: {cpu: '2'}"));
    }
}
