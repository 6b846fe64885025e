//! Scheduling of pods, and binding of the claims that they mount.

use super::claim_of;
use crate::api::object::{Key, field, is_deleting, text, uid};
use crate::api::quota::{cpu_requests, millicores};
use crate::api::resources::Kind;
use crate::world::State;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The number of pods on each node that is ready and schedulable.
type Load = BTreeMap<String, usize>;

/// Assigns one pod of each namespace to a node.
pub fn schedule(state: &mut State) {
    let nodes = state.store.list("nodes", None).into_iter();
    let ready = nodes.filter(|(_, node)| {
        text(node, "/status/conditions/0/status") == "True" && node["spec"]["unschedulable"] != json!(true)
    });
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

/// Whether a label selector with `matchLabels` and `NotIn` selects an object.
pub(super) fn selects(selector: &Value, object: &Value) -> bool {
    let labels = &object["metadata"]["labels"];
    let equal = selector["matchLabels"].as_object();
    let mut except = selector["matchExpressions"].as_array().into_iter().flatten();
    equal.is_some_and(|equal| equal.iter().all(|(name, value)| labels[name] == *value))
        && except.all(|one| {
            let values = one["values"].as_array();
            values.is_none_or(|values| !values.contains(&labels[text(one, "/key")]))
        })
}

/// Whether the node selector and the required node affinity, both on host names, allow a node.
fn allows_node(pod: &Value, node: &str) -> bool {
    let affinity = &pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    let pool = affinity["nodeSelectorTerms"][0]["matchExpressions"][0]["values"].as_array();
    let selected = pod["spec"]["nodeSelector"]["kubernetes.io/hostname"].as_str();
    pool.is_none_or(|pool| pool.contains(&json!(node))) && selected.is_none_or(|selected| selected == node)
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

/// Of the ready nodes that have room and can mount the claim, the one with the fewest pods that the new one avoids, and then with the fewest pods. A
/// spread that is required excludes the others.
fn find_node(state: &State, pod: &Value, claim: Option<&Key>, load: &Load) -> Result<String, &'static str> {
    let required = match claim {
        Some(claim) => required_node(state, claim)?,
        None => None,
    };
    let pods = state.store.list("pods", Some(text(pod, "/metadata/namespace")));
    let preferred = "/spec/affinity/podAntiAffinity/preferredDuringSchedulingIgnoredDuringExecution/0/podAffinityTerm";
    let avoided = field(pod, preferred).map(|term| &term["labelSelector"]);
    let avoids = |node: &str| {
        let here = pods.iter().filter(|(_, other)| text(other, "/spec/nodeName") == node);
        here.filter(|(_, other)| avoided.is_some_and(|selector| selects(selector, other)))
            .count()
    };
    let constraints = pod["spec"]["topologySpreadConstraints"].as_array();
    let strict = constraints.is_some_and(|all| all.iter().any(|one| one["whenUnsatisfiable"] == "DoNotSchedule"));
    let fewest = load
        .keys()
        .filter(|node| allows_node(pod, node))
        .map(|node| avoids(node))
        .min()
        .unwrap_or(0);
    load.keys()
        .filter(|node| required.as_ref().is_none_or(|required| required == *node))
        .filter(|node| allows_node(pod, node))
        .filter(|node| has_room(state, node, pod))
        .filter(|node| !strict || avoids(node) == fewest)
        .min_by_key(|node| (avoids(node), load[*node]))
        .cloned()
        .ok_or("0 nodes are available")
}

/// The node that the claim's volume is bound to, if it is a local one.
fn required_node(state: &State, claim: &Key) -> Result<Option<String>, &'static str> {
    let claim = state.store.get(claim).ok_or("persistentvolumeclaim not found")?;
    if is_deleting(&claim) {
        return Err("persistentvolumeclaim is being deleted");
    }
    let volume = text(&claim, "/spec/volumeName");
    if volume.is_empty() {
        return match text(&claim, "/spec/storageClassName") {
            "none" => Err("pod has unbound immediate PersistentVolumeClaims"),
            _ => Ok(None),
        };
    }
    let volume = state.store.get(&Key::new("persistentvolumes", "", volume));
    Ok(volume.and_then(|volume| {
        let path = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";
        field(&volume, path).and_then(Value::as_str).map(str::to_owned)
    }))
}

/// Creates a volume for an unbound claim; of class `local`, only for this node.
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
    if text(&claim, "/spec/storageClassName") == "local" {
        volume["spec"]["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [
            {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}]}});
    }
    if let Some(kind) = Kind::from_plural("persistentvolumes") {
        let _ = state.store.create(kind, "", volume, "kubernetes");
    }
    state.store.edit(key, |claim| {
        claim["spec"]["volumeName"] = json!(name);
        claim["status"] = json!({"phase": "Bound", "capacity": claim["spec"]["resources"]["requests"]});
    });
}
