//! The invariants of the last copy: the operator deletes neither the pod that protects it, nor its volume.

use super::{Invariant, find_cluster};
use crate::api::object::{Key, is_deleting, text, uid};
use crate::etcd::Volume;
use crate::world::State;
use serde_json::Value;

/// Call it before the operator deletes an object. The pod and the claim of a member have the same name.
pub(super) fn check_delete(state: &mut State, key: &Key) {
    let claim = state
        .store
        .get(&Key::new("persistentvolumeclaims", &key.namespace, &key.name));
    let Some(claim) = claim.filter(|claim| !is_deleting(claim)) else {
        return;
    };
    let Some(volume) = state.etcd.volumes.get(uid(&claim)) else {
        return;
    };
    let Some(cluster) = find_cluster(state, &volume.owner) else {
        return;
    };
    let (invariant, problem) = match key.plural {
        "pods" if holds_drain(state, key, &claim, volume, &cluster) => (Invariant::LastCopyKept, "ends a drain"),
        "persistentvolumeclaims" if !may_lose_writes(state, key, &cluster) => (Invariant::LastWriteKept, "is final"),
        _ => return,
    };
    let writes = state.etcd.last_copies(uid(&claim));
    if writes > 0 {
        let message = format!("the deletion of {key} {problem}, and no other copy has {writes} acknowledged writes");
        state.checks.report(invariant, message);
    }
}

/// Whether the pod of a survivor is all that keeps its node, and so its volume, from being removed.
fn holds_drain(state: &State, key: &Key, claim: &Value, volume: &Volume, cluster: &Value) -> bool {
    let pod = state.store.get(key).unwrap_or_default();
    let is_protected = claim["spec"]["storageClassName"] == "local"
        && cluster["spec"]["repair"]["onCordon"] != "Keep"
        && cluster["status"]["recovery"]["acting"] == true
        && !is_deleting(cluster);
    is_protected
        && !volume.damaged
        && !state.etcd.approved.contains_key(&volume.owner)
        && text(&pod, "/status/phase") == "Running"
        && state.kubernetes.draining.contains_key(text(&pod, "/spec/nodeName"))
}

fn may_lose_writes(state: &State, key: &Key, cluster: &Value) -> bool {
    if !is_deleting(cluster) {
        return state.etcd.approved.contains_key(uid(cluster)) || cluster["spec"]["recovery"].is_object();
    }
    // Kubernetes starts no pod in a namespace that is being deleted, and a fault may outlast the time for the fence.
    let namespace = state.store.get(&Key::new("namespaces", "", &key.namespace));
    cluster["spec"]["deletionPolicy"] != "SnapshotThenDelete"
        || namespace.is_none_or(|namespace| is_deleting(&namespace))
        || state.faults.triggered
        || state.checks.tolerates_loss
        || has_warned(state)
}

/// Whether the status of a deleted cluster has said that its backups may be incomplete.
pub fn has_warned(state: &State) -> bool {
    let mut changes = state
        .store
        .history
        .iter()
        .filter(|change| change.key.plural == "etcdclusters");
    changes.any(|change| change.object["status"].to_string().contains("may lack the last writes"))
}

/// Call it after a deletion. Unless `may_warn` is set, it must have been complete, and must not have warned.
pub fn check_saved(state: &mut State, may_warn: bool) -> Result<(), String> {
    let (unsaved, has_warned) = (state.etcd.unsaved_writes(), has_warned(state));
    state.checks.unsaved_writes = unsaved;
    let is_true = if has_warned {
        may_warn || state.faults.triggered
    } else {
        unsaved == 0
    };
    if is_true || state.checks.tolerates_loss {
        return Ok(());
    }
    let how = if has_warned { "with" } else { "without" };
    Err(format!(
        "the stores lack {unsaved} acknowledged writes, {how} a warning"
    ))
}
