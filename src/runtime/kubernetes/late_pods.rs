//! Pods whose creation reaches the API server after the operator that requested it has lost its lease.
//!
//! A creation has no precondition, and the next operator may have moved on by then.
//!
//! Invariants:
//! 1. A pod that works on a volume is created behind a scheduling gate. Only a second write, which names its resource version, lets it run.
//! 2. Between two steps, pods are deleted that wait behind that gate, belong to a former member, or have a result that nobody reads.

use super::names::{MEMBER, ROLE, WORK, WORK_GATE};
use super::pods::job_result;
use super::{Failure, KubernetesRuntime, apply};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodSchedulingGate};
use kube::ResourceExt;
use kube::api::{Api, Patch};
use serde_json::json;
use std::collections::BTreeMap;

pub(super) fn add_gate(pod: &mut Pod) {
    let gate = PodSchedulingGate {
        name: WORK_GATE.to_owned(),
    };
    pod.spec.get_or_insert_default().scheduling_gates = Some(vec![gate]);
}

/// Lets a pod be scheduled. Gates that admission controllers have added stay.
pub(super) async fn remove_gate(api: &Api<Pod>, pod: &Pod) -> Result<(), Failure> {
    if !is_gated(pod) {
        return Ok(());
    }
    let others: Vec<_> = gates(pod).filter(|gate| gate.name != WORK_GATE).collect();
    let patch = json!({"metadata": {"resourceVersion": pod.resource_version()}, "spec": {"schedulingGates": others}});
    api.patch(&pod.name_any(), &apply::merge(), &Patch::Merge(&patch))
        .await?;
    Ok(())
}

fn gates(pod: &Pod) -> impl Iterator<Item = &PodSchedulingGate> {
    pod.spec.iter().flat_map(|spec| spec.scheduling_gates.iter().flatten())
}

fn is_gated(pod: &Pod) -> bool {
    gates(pod).any(|gate| gate.name == WORK_GATE)
}

/// Searches are the only work without a member.
fn is_finished_search(pod: &Pod) -> bool {
    let labels = pod.labels();
    labels.get(ROLE).is_some_and(|role| role == WORK) && !labels.contains_key(MEMBER) && job_result(pod).is_some()
}

impl KubernetesRuntime {
    /// Returns a complaint for each pod that could not be deleted.
    pub(super) async fn delete_late_pods(
        &mut self,
        pods: &[Pod],
        claims: &BTreeMap<String, PersistentVolumeClaim>,
    ) -> Vec<String> {
        let was_searching = std::mem::take(&mut self.is_searching);
        let mut complaints = Vec::new();
        for pod in pods {
            let is_live = self.is_ours(pod) && pod.metadata.deletion_timestamp.is_none();
            let is_unneeded =
                is_gated(pod) || self.is_of_former_member(pod, claims) || !was_searching && is_finished_search(pod);
            if is_live
                && is_unneeded
                && let Err(error) = apply::delete(&self.api::<Pod>(), pod, None).await
            {
                complaints.push(format!("cannot delete the unneeded pod {}: {error}", pod.name_any()));
            }
        }
        complaints
    }

    fn is_of_former_member(&self, pod: &Pod, claims: &BTreeMap<String, PersistentVolumeClaim>) -> bool {
        if pod.labels().get(ROLE).is_none_or(|role| role != "member") {
            return false;
        }
        let name = pod.name_any();
        match self.recorded_volume(&name) {
            Some(volume) => volume.state.retired.is_some(),
            // The record may be lost, and the claim without its labels. Then the pod has a node.
            None => !claims.contains_key(&name) && pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_none()),
        }
    }
}
