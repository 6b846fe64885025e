//! The invariants of placement: the spread ends as good as the nodes allow, and no eviction takes the last copy.

use super::Invariant;
use crate::api::object::{Key, is_deleting, text, uid};
use crate::kubernetes::scheduler::{ZONE, allows_node, is_schedulable};
use crate::world::State;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) fn member_pods(state: &State, namespace: &str, owner: &str) -> Vec<Arc<Value>> {
    let pods = state
        .store
        .list("pods", Some(namespace))
        .into_iter()
        .map(|(_, pod)| pod);
    pods.filter(|pod| {
        text(pod, "/metadata/ownerReferences/0/uid") == owner
            && pod["metadata"]["labels"]["quorate.dev/role"] == "member"
            && !is_deleting(pod)
    })
    .collect()
}

/// Whether, in every cluster, the zones differ by at most one member, and so do the nodes of each zone.
pub fn is_spread(state: &State) -> bool {
    state.store.list("etcdclusters", None).iter().all(|(key, cluster)| {
        let pods = member_pods(state, &key.namespace, uid(cluster));
        let mut zones: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for (key, node) in state.store.list("nodes", None) {
            if is_schedulable(&node) && allows_node(&cluster["spec"]["podTemplate"], &node) {
                let here = pods
                    .iter()
                    .filter(|pod| text(pod, "/spec/nodeName") == key.name)
                    .count();
                zones
                    .entry(node["metadata"]["labels"][ZONE].to_string())
                    .or_default()
                    .push(here);
            }
        }
        let totals: Vec<usize> = zones.values().map(|nodes| nodes.iter().sum()).collect();
        let is_even = |counts: &Vec<usize>| counts.iter().all(|a| counts.iter().all(|b| a.abs_diff(*b) <= 1));
        let is_complete = cluster["spec"]["replicas"].as_u64().unwrap_or(3) == totals.iter().sum::<usize>() as u64;
        is_complete && is_even(&totals) && zones.values().all(is_even)
    })
}

/// Call it before a pod is evicted.
pub fn check_eviction(state: &mut State, key: &Key, pod: &Value) {
    let owner = text(pod, "/metadata/ownerReferences/0/uid");
    let object = |plural, name| {
        state
            .store
            .get(&Key::new(plural, &key.namespace, name))
            .unwrap_or_default()
    };
    let cluster = object("etcdclusters", text(pod, "/metadata/ownerReferences/0/name"));
    let may_lose_data = object("persistentvolumeclaims", &key.name)["spec"]["storageClassName"] == "local"
        && cluster["spec"]["repair"]["onCordon"] != "Keep";
    let works = |pod: &Value| {
        let process = state.etcd.processes.get(uid(pod));
        state.etcd.pod_data(uid(pod)).is_some()
            && process.is_some_and(|process| !state.etcd.hung.contains(&process.address))
    };
    let pods = member_pods(state, &key.namespace, owner);
    let copies: Vec<&str> = pods.iter().filter(|pod| works(pod)).map(|pod| uid(pod)).collect();
    if may_lose_data && copies == [uid(pod)] {
        state.checks.report(
            Invariant::LastCopyKept,
            format!("{key} is evicted with the last working copy"),
        );
    }
}

/// Call it after a volume was provisioned. An injected fault may cost further attempts.
pub fn check_new_volume(state: &mut State) {
    match state.checks.new_volumes_left {
        Some(0) if !state.faults.triggered => {
            let message = "more members are added than the script allows".to_owned();
            state.checks.report(Invariant::MovesBounded, message);
        }
        left => state.checks.new_volumes_left = left.map(|left| left.saturating_sub(1)),
    }
}
