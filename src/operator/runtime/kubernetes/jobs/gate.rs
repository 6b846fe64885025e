//! The scheduling gate that keeps a previous leader's delayed create request from starting a job on a volume.
//!
//! Invariant: the patch that removes the gate requires the pod's resource version.

use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::WORK_GATE;
use crate::operator::runtime::kubernetes::objects::pods::{gates, is_gated};
use k8s_openapi::api::core::v1::{Pod, PodSchedulingGate};
use kube::ResourceExt;
use kube::api::{Api, Patch};
use serde_json::json;

pub(crate) fn add(pod: &mut Pod) {
    let gate = PodSchedulingGate {
        name: WORK_GATE.to_owned(),
    };
    pod.spec.get_or_insert_default().scheduling_gates = Some(vec![gate]);
}

/// Lets a pod be scheduled. Gates that admission controllers have added stay.
pub(crate) async fn remove(api: &Api<Pod>, pod: &Pod) -> Result<(), Failure> {
    if !is_gated(pod) {
        return Ok(());
    }
    let others: Vec<_> = gates(pod).filter(|gate| gate.name != WORK_GATE).collect();
    let patch = json!({"metadata": {"resourceVersion": pod.resource_version()}, "spec": {"schedulingGates": others}});
    api.patch(&pod.name_any(), &apply::merge(), &Patch::Merge(&patch))
        .await?;
    Ok(())
}
