//! Namespace deletion, garbage collection, claim protection, volume expansion and node lifecycle.

use super::claim_of;
use crate::api::admission::Expansion;
use crate::api::object::{Key, is_deleting, text, timestamp, uid};
use crate::api::resources::KINDS;
use crate::api::store::DeleteOptions;
use crate::world::State;
use quorate::system::clock;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Time without a heartbeat until a node is NotReady.
pub(super) const NODE_MONITOR_GRACE_PERIOD: Duration = Duration::from_secs(40);
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// Time until the pods of a missing node are deleted.
const ORPHANED_POD_GRACE_PERIOD: Duration = Duration::from_secs(20);

/// Deletes the contents of terminating namespaces, and then the namespaces.
pub fn delete_namespaces(state: &mut State) {
    for (key, namespace) in state.store.list("namespaces", None) {
        if !is_deleting(&namespace) {
            continue;
        }
        let mut empty = true;
        for kind in KINDS.iter().filter(|kind| kind.namespaced) {
            for (content, object) in state.store.list(kind.plural, Some(&key.name)) {
                empty &= kind.plural == "events";
                if !is_deleting(&object) {
                    let _ = state.store.delete(&content, &DeleteOptions::default());
                }
            }
        }
        if empty {
            state.store.remove(&key);
        }
    }
}

fn owners(object: &Value) -> &[Value] {
    object["metadata"]["ownerReferences"]
        .as_array()
        .map_or(&[], Vec::as_slice)
}

/// Deletes what an object owns, as a foreground deletion does. References that do not block it are not waited for, so the object is an
/// ordinary owner again afterwards.
pub fn delete_dependents(state: &mut State, owner: &str) {
    let objects = KINDS.iter().flat_map(|kind| state.store.list(kind.plural, None));
    for (key, object) in objects.collect::<Vec<_>>() {
        if owners(&object).iter().any(|reference| text(reference, "/uid") == owner) {
            let _ = state.store.delete(&key, &DeleteOptions::default());
        }
    }
}

/// Removes the references to an owner, as an orphaning deletion does.
pub fn orphan_dependents(state: &mut State, owner: &str) {
    let objects = KINDS.iter().flat_map(|kind| state.store.list(kind.plural, None));
    for (key, object) in objects.collect::<Vec<_>>() {
        if owners(&object).iter().any(|reference| text(reference, "/uid") == owner) {
            state.store.edit(&key, |object| {
                if let Some(metadata) = object["metadata"].as_object_mut() {
                    metadata.remove("ownerReferences");
                }
            });
        }
    }
}

/// Deletes objects whose owners are all gone.
pub fn collect_garbage(state: &mut State) {
    let objects: Vec<_> = KINDS
        .iter()
        .flat_map(|kind| state.store.list(kind.plural, None))
        .collect();
    let uids: BTreeSet<&str> = objects.iter().map(|(_, object)| uid(object)).collect();
    for (key, object) in &objects {
        let owners = owners(object);
        let orphaned = !owners.is_empty() && owners.iter().all(|owner| !uids.contains(text(owner, "/uid")));
        if orphaned && !is_deleting(object) {
            let _ = state.store.delete(key, &DeleteOptions::default());
        }
    }
}

/// Removes deleted claims that no pod uses any more, with their volumes.
pub fn release_claims(state: &mut State) {
    let pods = state.store.list("pods", None);
    for (key, claim) in state.store.list("persistentvolumeclaims", None) {
        let uses_it = |(pod, object): &(Key, _)| {
            pod.namespace == key.namespace && claim_of(Arc::as_ref(object)) == Some(&key.name)
        };
        if !is_deleting(&claim) || pods.iter().any(uses_it) {
            continue;
        }
        state.etcd.volumes.remove(uid(&claim));
        state.store.edit(&key, |claim| {
            if let Some(metadata) = claim["metadata"].as_object_mut() {
                metadata.remove("finalizers");
            }
        });
        let volume = text(&claim, "/spec/volumeName");
        state.store.remove(&Key::new("persistentvolumes", "", volume));
    }
}

/// Expands the volumes of bound claims that request more than they have.
pub fn expand_volumes(state: &mut State) {
    for (key, claim) in state.store.list("persistentvolumeclaims", None) {
        let (status, requested) = (&claim["status"], &claim["spec"]["resources"]["requests"]);
        if status["phase"] != "Bound" || status["capacity"] == *requested {
            continue;
        }
        let is_mounted = state
            .etcd
            .processes
            .values()
            .any(|process| process.volume == uid(&claim));
        let mut status = json!({"phase": "Bound", "capacity": requested});
        match state.store.admission.expansion {
            Expansion::Refused | Expansion::Hangs => continue,
            Expansion::Offline if is_mounted => {
                status["capacity"] = claim["status"]["capacity"].clone();
                status["conditions"] = json!([{"type": "FileSystemResizePending", "status": "True"}]);
            }
            Expansion::Offline | Expansion::Online => {}
        }
        state.store.edit(&key, |claim| claim["status"] = status);
    }
}

fn mark_pods_unready(state: &mut State, node: &str) {
    for (key, pod) in state.store.list("pods", None) {
        if text(&pod, "/spec/nodeName") == node {
            state.store.edit(&key, |pod| {
                pod["status"]["conditions"] = json!([{"type": "Ready", "status": "False"}])
            });
        }
    }
}

/// Sets the condition Ready of nodes.
pub fn update_nodes(state: &mut State) {
    let now = timestamp(state.store.now());
    for (key, node) in state.store.list("nodes", None) {
        let silent_nodes = &mut state.kubernetes.silent_nodes;
        let has_stopped = state.kubernetes.stopped_kubelets.contains(&key.name);
        let ready = if has_stopped || state.etcd.partitioned_nodes.contains(&key.name) {
            let since = *silent_nodes.entry(key.name.clone()).or_insert_with(clock::now);
            clock::since(since) < NODE_MONITOR_GRACE_PERIOD
        } else {
            silent_nodes.remove(&key.name);
            true
        };
        if ready != (text(&node, "/status/conditions/0/status") == "True") {
            if has_stopped {
                mark_pods_unready(state, &key.name);
            }
            let status = if ready { "True" } else { "Unknown" };
            state.store.edit(&key, |node| {
                node["status"]["conditions"] =
                    json!([{"type": "Ready", "status": status, "lastTransitionTime": now, "reason": "Simulated", "message": ""}]);
            });
        }
    }
}

pub fn delete_orphaned_pods(state: &mut State) {
    for (key, pod) in state.store.list("pods", None) {
        let node = text(&pod, "/spec/nodeName");
        if node.is_empty() || state.store.get(&Key::new("nodes", "", node)).is_some() {
            continue;
        }
        let orphaned = &mut state.kubernetes.orphaned_pods;
        let since = *orphaned.entry(uid(&pod).to_owned()).or_insert_with(clock::now);
        if clock::since(since) >= ORPHANED_POD_GRACE_PERIOD {
            state.store.remove(&key);
        }
    }
}

/// Removes the terminating pods of nodes that are out of service and not ready.
pub fn remove_pods_out_of_service(state: &mut State) {
    for (key, pod) in state.store.list("pods", None) {
        let node = state.store.get(&Key::new("nodes", "", text(&pod, "/spec/nodeName")));
        let is_out_of_service = |node: Arc<Value>| {
            text(&node, "/spec/taints/0/key") == OUT_OF_SERVICE && text(&node, "/status/conditions/0/status") != "True"
        };
        if is_deleting(&pod) && node.is_some_and(is_out_of_service) {
            state.store.remove(&key);
        }
    }
}
