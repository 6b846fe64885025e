//! Scheduling of pods, and binding of the claims that they mount.

use super::claim_of;
use crate::api::object::{Key, field, is_deleting, text, uid};
use crate::api::quota::{cpu_requests, millicores};
use crate::api::resources::Kind;
use crate::world::State;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

pub const ZONE: &str = "topology.kubernetes.io/zone";
const HOSTNAME: &str = "kubernetes.io/hostname";

/// The number of pods on each node that is ready.
type Load = BTreeMap<String, usize>;

/// Assigns one pod of each namespace to a node.
pub fn schedule(state: &mut State) {
    let nodes = state.store.list("nodes", None).into_iter();
    let ready = nodes.filter(|(_, node)| is_ready(node));
    let mut load: Load = ready.map(|(key, _)| (key.name, 0)).collect();
    let pods = state.store.list("pods", None);
    for (_, pod) in &pods {
        load.entry(text(pod, "/spec/nodeName").to_owned())
            .and_modify(|pods| *pods += 1);
    }
    let mut served = None;
    for (key, pod) in pods {
        let is_gated = field(&pod, "/spec/schedulingGates/0").is_some();
        if !text(&pod, "/spec/nodeName").is_empty()
            || is_deleting(&pod)
            || is_gated
            || served.as_ref() == Some(&key.namespace)
        {
            continue;
        }
        let claim = claim_of(&pod).map(|name| Key::new("persistentvolumeclaims", &key.namespace, name));
        match find_node(state, &pod, claim.as_ref(), &load) {
            Ok(node) => {
                if let Some(claim) = claim {
                    bind(state, &claim, &node);
                }
                state.store.edit(&key, |pod| pod["spec"]["nodeName"] = json!(node));
                load.entry(node).and_modify(|pods| *pods += 1);
                served = Some(key.namespace);
            }
            Err(message) => state.store.edit(&key, |pod| {
                pod["status"]["conditions"] =
                    json!([{"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message}]);
            }),
        }
    }
}

fn is_ready(node: &Value) -> bool {
    text(node, "/status/conditions/0/status") == "True"
}

pub fn is_schedulable(node: &Value) -> bool {
    is_ready(node) && node["spec"]["unschedulable"] != json!(true)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn has_labels(labels: &Value, object: &Value) -> bool {
    labels
        .as_object()
        .into_iter()
        .flatten()
        .all(|(name, value)| object["metadata"]["labels"][name] == *value)
}

/// Whether a label selector or a node selector term selects an object. It may use `In` and `NotIn`.
pub(super) fn selects(selector: &Value, object: &Value) -> bool {
    selector.is_object()
        && has_labels(&selector["matchLabels"], object)
        && items(&selector["matchExpressions"]).all(|one| {
            let label = &object["metadata"]["labels"][text(one, "/key")];
            items(&one["values"]).any(|value| value == label) == (one["operator"] == "In")
        })
}

fn meets_affinity(required: &Value, node: &Value) -> bool {
    required.is_null() || items(&required["nodeSelectorTerms"]).any(|term| selects(term, node))
}

/// Whether the node selector and the required node affinity allow a node.
pub fn allows_node(pod: &Value, node: &Value) -> bool {
    let affinity = &pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    has_labels(&pod["spec"]["nodeSelector"], node) && meets_affinity(affinity, node)
}

fn tolerates_taints(pod: &Value, node: &Value) -> bool {
    items(&node["spec"]["taints"]).all(|taint| items(&pod["spec"]["tolerations"]).any(|one| one["key"] == taint["key"]))
}

/// Whether a node has the CPU for a pod beside its other ones. A node without a size has no limit.
pub(super) fn has_room(state: &State, node: &str, pod: &Value) -> bool {
    let found = state.store.get(&Key::new("nodes", "", node)).unwrap_or_default();
    let Some(size) = field(&found, "/status/allocatable/cpu") else {
        return true;
    };
    let pods = state.store.list("pods", None);
    let others = pods
        .iter()
        .filter(|(_, other)| text(other, "/spec/nodeName") == node && uid(other) != uid(pod));
    others.map(|(_, other)| cpu_requests(other)).sum::<u64>() + cpu_requests(pod) <= millicores(size)
}

/// Of the ready nodes that have room and can mount the claim, the one with the fewest pods that the new one avoids, on
/// the node and then in its zone, and then with the fewest pods.
fn find_node(state: &State, pod: &Value, claim: Option<&Key>, load: &Load) -> Result<String, &'static str> {
    let volume = claim
        .map(|claim| volume_of(state, claim))
        .transpose()?
        .unwrap_or_default();
    let node_of = |name: &str| state.store.get(&Key::new("nodes", "", name)).unwrap_or_default();
    let pods = state.store.list("pods", Some(text(pod, "/metadata/namespace")));
    let placed: Vec<_> = pods
        .iter()
        .map(|(_, other)| (other, node_of(text(other, "/spec/nodeName"))))
        .collect();
    // The pods that an affinity term or a spread constraint selects in the domain of a node.
    let count = |term: &Value, node: &Value| {
        let key = text(term, "/topologyKey");
        let domain = &node["metadata"]["labels"][key];
        let inside = placed
            .iter()
            .filter(|(_, other)| !domain.is_null() && other["metadata"]["labels"][key] == *domain);
        inside
            .filter(|(other, _)| selects(&term["labelSelector"], other))
            .count()
    };
    let anti_affinity = &pod["spec"]["affinity"]["podAntiAffinity"];
    let avoided = &anti_affinity["preferredDuringSchedulingIgnoredDuringExecution"][0]["podAffinityTerm"];
    let constraints = || items(&pod["spec"]["topologySpreadConstraints"]);
    let tolerates_cordon =
        items(&pod["spec"]["tolerations"]).any(|one| one["key"] == "node.kubernetes.io/unschedulable");
    let nodes = load.keys().map(|name| (name, node_of(name)));
    let nodes = nodes.filter(|(_, node)| (tolerates_cordon || is_schedulable(node)) && tolerates_taints(pod, node));
    let possible = nodes.filter(|(name, node)| {
        meets_affinity(&volume["spec"]["nodeAffinity"]["required"], node) && has_room(state, name, pod)
    });
    // The operator's only required spread, with `minDomains`, admits the nodes without a selected pod.
    let is_allowed = |node: &Value| {
        allows_node(pod, node) && constraints().all(|one| one["minDomains"].is_null() || count(one, node) == 0)
    };
    let chosen = match &state.kubernetes.forced_node {
        Some(forced) => possible.min_by_key(|(name, _)| *name != forced),
        None => possible
            .filter(|(_, node)| is_allowed(node))
            .min_by_key(|(name, node)| {
                let in_zone: usize = constraints().map(|one| count(one, node)).sum();
                (count(avoided, node), in_zone, load[*name])
            }),
    };
    chosen.map(|(name, _)| name.clone()).ok_or("0 nodes are available")
}

/// The volume of a claim; null if it is not bound yet.
fn volume_of(state: &State, claim: &Key) -> Result<Arc<Value>, &'static str> {
    let claim = state.store.get(claim).ok_or("persistentvolumeclaim not found")?;
    if is_deleting(&claim) {
        return Err("persistentvolumeclaim is being deleted");
    }
    let volume = text(&claim, "/spec/volumeName");
    if volume.is_empty() {
        return match text(&claim, "/spec/storageClassName") {
            "none" => Err("pod has unbound immediate PersistentVolumeClaims"),
            _ => Ok(Arc::default()),
        };
    }
    let volume = state.store.get(&Key::new("persistentvolumes", "", volume));
    Ok(volume.unwrap_or_default())
}

/// Creates a volume for an unbound claim; of class `local`, only for this node, and of class `zonal`, for its zone.
fn bind(state: &mut State, key: &Key, node: &str) {
    let Some(claim) = state.store.get(key) else { return };
    if !text(&claim, "/spec/volumeName").is_empty() {
        return;
    }
    state.kubernetes.volumes += 1;
    let name = format!("pv-{}", state.kubernetes.volumes);
    let mut volume = json!({
        "metadata": {"name": name},
        "spec": {"capacity": claim["spec"]["resources"]["requests"], "claimRef": {"uid": uid(&claim)}},
    });
    let label = match text(&claim, "/spec/storageClassName") {
        "local" => HOSTNAME,
        "zonal" => ZONE,
        _ => "",
    };
    let node = state.store.get(&Key::new("nodes", "", node)).unwrap_or_default();
    if let Some(value) = node["metadata"]["labels"].get(label) {
        volume["spec"]["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [
            {"key": label, "operator": "In", "values": [value]}]}]}});
    }
    crate::checks::placement::check_new_volume(state);
    if let Some(kind) = Kind::from_plural("persistentvolumes") {
        let _ = state.store.create(kind, "", volume, "kubernetes");
    }
    state.store.edit(key, |claim| {
        claim["spec"]["volumeName"] = json!(name);
        claim["status"] = json!({"phase": "Bound", "capacity": claim["spec"]["resources"]["requests"]});
    });
}
