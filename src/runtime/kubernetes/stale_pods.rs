//! Guards against stale pods: create requests of a previous leader that reach the API server after it has lost its lease.
//!
//! A create request has no precondition, so the API server cannot reject it.
//!
//! Invariants:
//! 1. A job on a volume is created with a scheduling gate. The patch that removes the gate requires the pod's resource version.
//! 2. Each observation deletes gated pods, pods of retired members, and finished search pods that are no longer needed.

use super::names::{MEMBER, WORK_GATE};
use super::pods::{is_data_job, is_member, job_result};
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

/// Search pods are the only jobs without a member label.
fn is_finished_search(pod: &Pod) -> bool {
    is_data_job(pod) && !pod.labels().contains_key(MEMBER) && job_result(pod).is_some()
}

impl KubernetesRuntime {
    /// Returns a complaint for each pod that could not be deleted.
    pub(super) async fn delete_stale_pods(
        &mut self,
        pods: &[Pod],
        claims: &BTreeMap<String, PersistentVolumeClaim>,
    ) -> Vec<String> {
        let was_searching = std::mem::take(&mut self.is_searching);
        let mut complaints = Vec::new();
        for pod in pods {
            let is_live = self.is_ours(pod) && pod.metadata.deletion_timestamp.is_none();
            let is_unneeded =
                is_gated(pod) || self.is_of_retired_member(pod, claims) || !was_searching && is_finished_search(pod);
            if is_live
                && is_unneeded
                && let Err(error) = apply::delete(&self.api::<Pod>(), pod, None).await
            {
                complaints.push(format!("cannot delete the unneeded pod {}: {error}", pod.name_any()));
            }
        }
        complaints
    }

    fn is_of_retired_member(&self, pod: &Pod, claims: &BTreeMap<String, PersistentVolumeClaim>) -> bool {
        if !is_member(pod) {
            return false;
        }
        let name = pod.name_any();
        match self.recorded_volume(&name) {
            Some(volume) => volume.state.retired.is_some(),
            // A scheduled pod is kept: the record may be lost, and its claim may lack the labels.
            None => !claims.contains_key(&name) && pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_none()),
        }
    }
}
