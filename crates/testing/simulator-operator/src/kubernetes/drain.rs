//! Drains nodes as `kubectl drain` does: the first evictions follow the cordon at once, and PodDisruptionBudgets can refuse them.

use super::scheduler::selects;
use crate::api::object::{Key, is_deleting, text};
use crate::api::store::DeleteOptions;
use crate::world::State;
use quorate::system::clock;
use serde_json::{Value, json};
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub fn set_unschedulable(state: &mut State, node: &str, unschedulable: bool) {
    let key = Key::new("nodes", "", node);
    state
        .store
        .edit(&key, |node| node["spec"]["unschedulable"] = json!(unschedulable));
}

pub fn start(state: &mut State, node: &str) {
    set_unschedulable(state, node, true);
    state.kubernetes.draining.insert(node.to_owned(), clock::now());
    evict(state);
}

/// Stops all drains, and uncordons their nodes.
pub fn end_all(state: &mut State) {
    for node in std::mem::take(&mut state.kubernetes.draining).keys() {
        set_unschedulable(state, node, false);
    }
}

/// Whether no pod is left on the nodes that are being drained.
pub fn is_done(state: &State) -> bool {
    let pods = state.store.list("pods", None);
    pods.iter()
        .all(|(_, pod)| !state.kubernetes.draining.contains_key(text(pod, "/spec/nodeName")))
}

pub(super) fn evict(state: &mut State) {
    for (node, due) in state.kubernetes.draining.clone() {
        if due > clock::now() {
            continue;
        }
        for (key, pod) in state.store.list("pods", None) {
            if text(&pod, "/spec/nodeName") == node && may_evict(state, &key, &pod) {
                crate::checks::placement::check_eviction(state, &key, &pod);
                let _ = state.store.delete(&key, &DeleteOptions::default());
            }
        }
        state.kubernetes.draining.insert(node, clock::now() + RETRY_INTERVAL);
    }
}

pub fn is_ready(pod: &Value) -> bool {
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    !is_deleting(pod) && conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// As in k8s.io/kubernetes/pkg/registry/core/pod/storage/eviction.go.
fn may_evict(state: &State, key: &Key, pod: &Value) -> bool {
    if text(pod, "/status/phase") != "Running" {
        return true;
    }
    let pods = state.store.list("pods", Some(&key.namespace));
    let budgets = state.store.list("poddisruptionbudgets", Some(&key.namespace));
    let mut own = budgets
        .iter()
        .map(|(_, budget)| &budget["spec"])
        .filter(|budget| selects(&budget["selector"], pod));
    own.all(|budget| {
        let others = pods
            .iter()
            .filter(|(other, pod)| other != key && selects(&budget["selector"], pod) && is_ready(pod));
        let is_kept = u64::try_from(others.count()).ok() >= budget["minAvailable"].as_u64();
        is_kept || (!is_ready(pod) && budget["unhealthyPodEvictionPolicy"] == "AlwaysAllow")
    })
}
