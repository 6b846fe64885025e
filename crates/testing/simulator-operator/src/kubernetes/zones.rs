//! Zones of nodes, and their outages.

use super::scheduler::ZONE;
use crate::world::State;
use serde_json::json;

/// Assigns the nodes to `zone-1` and the following zones in turn.
pub fn label(state: &mut State, count: usize) {
    for ((key, _), number) in state.store.list("nodes", None).into_iter().zip((1..=count).cycle()) {
        state.store.edit(&key, |node| {
            node["metadata"]["labels"][ZONE] = json!(format!("zone-{number}"))
        });
    }
}

pub fn partition(state: &mut State, zone: &str) {
    let nodes = state.store.list("nodes", None).into_iter();
    let inside = nodes.filter(|(_, node)| node["metadata"]["labels"][ZONE] == zone);
    state.etcd.partitioned_nodes.extend(inside.map(|(key, _)| key.name));
}
