//! The scheduling constraints that a member gets in addition to those of its pod template. Pure.
//!
//! Invariants:
//! 1. They only narrow the choice that the template leaves, and do not constrain other pods.
//! 2. They name no node. Karpenter provisions nothing for a node affinity with `matchFields` or a host name.

use crate::operator::runtime::kubernetes::names::{HOSTNAME, MEMBER, ZONE};
use crate::operator::runtime::kubernetes::objects::scheduling;
use crate::planner::step::Placement;
use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeSelectorRequirement, PodAffinityTerm, PodAntiAffinity, PodSpec, Toleration,
    TopologySpreadConstraint, WeightedPodAffinityTerm,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use std::collections::BTreeSet;

const DO_NOT_SCHEDULE: &str = "DoNotSchedule";
const NO_SCHEDULE: &str = "NoSchedule";

/// Adds the default spreading and the requirements of a move. `members` selects all members of the cluster.
pub(crate) fn constrain(pod: &mut PodSpec, member: &str, members: &LabelSelector, placement: &Placement) {
    let others = match &placement.replaces {
        Some(old) => by_name(members, "NotIn", vec![old.clone()]),
        None => members.clone(),
    };
    let affinity = pod.affinity.get_or_insert_with(|| prefer_other_nodes(others.clone()));
    if !placement.zones.is_empty() {
        require_zones(affinity, &placement.zones);
    }
    let spread = pod.topology_spread_constraints.get_or_insert_default();
    if spread.is_empty() {
        spread.push(prefer_other_zones(others));
    }
    // The API server rejects a second constraint of the same kind.
    let has_own = spread
        .iter()
        .any(|own| own.topology_key == HOSTNAME && own.when_unsatisfiable == DO_NOT_SCHEDULE);
    if !placement.apart_from.is_empty() && !has_own {
        spread.push(require_other_node(member, members, &placement.apart_from));
    }
}

/// Removes what [`constrain`] has required for a move.
pub(crate) fn remove_move_requirements(pod: &mut PodSpec) {
    let names_members = |constraint: &mut TopologySpreadConstraint| {
        let mut requirements = constraint
            .label_selector
            .iter()
            .flat_map(|selector| selector.match_expressions.iter().flatten());
        constraint.when_unsatisfiable == DO_NOT_SCHEDULE && requirements.any(|requirement| requirement.key == MEMBER)
    };

    // A move is recognized by its required spread that names members. Without one, the node affinity is left alone,
    // because a zone requirement may be the template's own.
    let has_moved = pod
        .topology_spread_constraints
        .get_or_insert_default()
        .extract_if(.., names_members)
        .count()
        > 0;

    let affinity = pod
        .affinity
        .as_mut()
        .and_then(|affinity| affinity.node_affinity.as_mut());
    if let Some(affinity) = affinity.filter(|_| has_moved) {
        let required = &mut affinity.required_during_scheduling_ignored_during_execution;
        // `require_zones` has appended its requirement to every term, and has added a term if there was none.
        for term in required
            .iter_mut()
            .flat_map(|required| &mut required.node_selector_terms)
        {
            term.match_expressions
                .get_or_insert_default()
                .pop_if(|last| last.key == ZONE);
            term.match_expressions.take_if(|all| all.is_empty());
        }
        // A term that is empty now is the added one. It would match no node.
        required.take_if(|required| required.node_selector_terms.contains(&Default::default()));
    }
}

fn by_name(members: &LabelSelector, operator: &str, names: Vec<String>) -> LabelSelector {
    let requirement = LabelSelectorRequirement {
        key: MEMBER.into(),
        operator: operator.into(),
        values: Some(names),
    };
    LabelSelector {
        match_expressions: Some(vec![requirement]),
        ..members.clone()
    }
}

fn prefer_other_nodes(others: LabelSelector) -> Affinity {
    let term = PodAffinityTerm {
        label_selector: Some(others),
        topology_key: HOSTNAME.into(),
        ..PodAffinityTerm::default()
    };
    Affinity {
        pod_anti_affinity: Some(PodAntiAffinity {
            preferred_during_scheduling_ignored_during_execution: Some(vec![WeightedPodAffinityTerm {
                weight: 100,
                pod_affinity_term: term,
            }]),
            ..PodAntiAffinity::default()
        }),
        ..Affinity::default()
    }
}

fn prefer_other_zones(others: LabelSelector) -> TopologySpreadConstraint {
    TopologySpreadConstraint {
        max_skew: 1,
        topology_key: ZONE.into(),
        when_unsatisfiable: "ScheduleAnyway".into(),
        label_selector: Some(others),
        ..TopologySpreadConstraint::default()
    }
}

/// Requires a node without the `avoided` members. An anti-affinity would also keep them off the new member's node
/// later.
fn require_other_node(member: &str, members: &LabelSelector, avoided: &[String]) -> TopologySpreadConstraint {
    let names = [avoided, &[member.to_owned()]].concat();
    TopologySpreadConstraint {
        // The new pod uses up the skew. With this many nodes one is empty, and with fewer the minimum counts as zero.
        max_skew: 1,
        min_domains: i32::try_from(names.len()).ok(),
        topology_key: HOSTNAME.into(),
        when_unsatisfiable: DO_NOT_SCHEDULE.into(),
        label_selector: Some(by_name(members, "In", names)),
        ..TopologySpreadConstraint::default()
    }
}

/// A node must match one of the terms, so each gets the requirement.
fn require_zones(affinity: &mut Affinity, zones: &[String]) {
    let node_affinity = affinity.node_affinity.get_or_insert_default();
    let required = &mut node_affinity.required_during_scheduling_ignored_during_execution;
    let terms = &mut required.get_or_insert_default().node_selector_terms;
    if terms.is_empty() {
        terms.push(Default::default());
    }
    for term in terms {
        term.match_expressions
            .get_or_insert_default()
            .push(NodeSelectorRequirement {
                key: ZONE.into(),
                operator: "In".into(),
                values: Some(zones.to_vec()),
            });
    }
}

/// Keeps a pod off the nodes that are being drained. A toleration of all taints cannot have exceptions, so for the
/// effect `NoSchedule` it is replaced by tolerations of the other taints that the `nodes` have.
pub(crate) fn avoid_drained_nodes<'a>(pod: &mut PodSpec, nodes: impl Iterator<Item = &'a Node>) {
    let tolerations = pod.tolerations.get_or_insert_default();
    let removed: Vec<Toleration> = tolerations
        .extract_if(.., |one| scheduling::tolerates_drains(one))
        .collect();
    for toleration in removed.iter().filter(|one| one.effect.as_deref() != Some(NO_SCHEDULE)) {
        tolerations.extend(["NoExecute", "PreferNoSchedule"].map(|effect| Toleration {
            effect: Some(effect.into()),
            ..toleration.clone()
        }));
    }
    if removed.iter().any(|one| one.key.as_ref().is_none_or(String::is_empty)) {
        let taints = nodes
            .flat_map(scheduling::taints)
            .filter(|taint| scheduling::is_lasting(taint));
        let keys: BTreeSet<&String> = taints.map(|taint| &taint.key).collect();
        tolerations.extend(keys.into_iter().map(|key| Toleration {
            key: Some(key.clone()),
            operator: Some("Exists".into()),
            effect: Some(NO_SCHEDULE.into()),
            ..Toleration::default()
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::parts;

    fn moved(fields: &str) -> PodSpec {
        let mut pod = serde_yaml::from_str(&format!("{{containers: [], {fields}}}")).unwrap();
        let placement = Placement {
            replaces: Some("old".into()),
            apart_from: vec!["old".into()],
            zones: vec!["c".into(), "d".into()],
        };
        constrain(&mut pod, "new", &LabelSelector::default(), &placement);
        pod
    }

    #[test]
    fn zones_narrow_every_term_of_the_template() {
        let selected = |affinity: &str| -> Vec<&str> {
            let template = parts::PodSpec {
                affinity: moved(affinity).affinity,
                ..Default::default()
            };
            let node = |zone| serde_yaml::from_str(&format!("metadata: {{labels: {{{ZONE}: {zone}}}}}")).unwrap();
            ["a", "b", "c", "d"]
                .into_iter()
                .filter(|zone| scheduling::is_selected(&node(*zone), &template))
                .collect()
        };
        assert_eq!(selected(""), ["c", "d"]);
        let term = |values| format!("{{matchExpressions: [{{key: {ZONE}, operator: In, values: {values}}}]}}");
        let terms = format!("{{nodeSelectorTerms: [{}, {}]}}", term("[a]"), term("[b, c]"));
        let own = format!("affinity: {{nodeAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: {terms}}}}}");
        assert_eq!(selected(&own), ["c"]);
    }

    #[test]
    fn spread_constraint_of_the_template_is_not_duplicated() {
        let own = format!("{{maxSkew: 2, topologyKey: {HOSTNAME}, whenUnsatisfiable: DoNotSchedule}}");
        let constraints = moved(&format!("topologySpreadConstraints: [{own}]")).topology_spread_constraints;
        assert_eq!(constraints.unwrap(), [serde_yaml::from_str(&own).unwrap()]);
    }

    #[test]
    fn wildcard_toleration_keeps_everything_but_drains() {
        let mut pod = moved("tolerations: [{operator: Exists}]");
        let node =
            "spec: {taints: [{key: etcd, effect: NoSchedule}, {key: karpenter.sh/disrupted, effect: NoSchedule}]}";
        avoid_drained_nodes(&mut pod, [serde_yaml::from_str(node).unwrap()].iter());
        let expected = "[{operator: Exists, effect: NoExecute}, {operator: Exists, effect: PreferNoSchedule},
            {key: etcd, operator: Exists, effect: NoSchedule}]";
        assert_eq!(pod.tolerations, serde_yaml::from_str(expected).unwrap());
    }
}
