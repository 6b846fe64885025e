//! Every pod other than a member: backup, check, removal, recorder, history, search, restore, salvage and quorum
//! recovery.
//!
//! `manifests::job` builds the pod of a job, and `observation::progress` derives its state and its deadline.
//!
//! Invariants:
//! 1. A pod is deleted without its kubelet's confirmation only if its job has ended, or may overlap with the next one.
//! 2. A running pod on a member's volume is never deleted that way.

pub(super) mod account;
pub mod backups;
mod gate;
pub(super) mod on_volume;
pub mod surveys;
pub mod volume_command;

pub use super::manifests::job::{JobPod, Mount, StoreAccess, scratch_bytes};
pub use super::observation::progress::{JobFailure, Progress, is_outdated, is_stranded, progress};

use crate::operator::runtime::kubernetes::api_client::{admission, apply};
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::manifests::job::with_scratch_limit;
use crate::operator::runtime::kubernetes::names::MEMBER;
use crate::operator::runtime::kubernetes::objects::{containers, pods};
use crate::operator::runtime::kubernetes::observation::progress::deadline;
use crate::planner::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt};

/// Creates the pod of a job, and its ServiceAccount if that is the default one.
pub async fn create(client: &Client, pod: &Pod) -> kube::Result<Pod> {
    submit(client, &apply::post(), pod).await
}

/// Lets the API server validate and admit the pod of a job, without storing it.
pub async fn create_dry_run(client: &Client, pod: &Pod) -> kube::Result<Pod> {
    let params = PostParams {
        dry_run: true,
        ..apply::post()
    };
    submit(client, &params, pod).await
}

async fn submit(client: &Client, params: &PostParams, pod: &Pod) -> kube::Result<Pod> {
    let accounts = Api::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
    match account::ensure(&accounts, pod).await {
        // A user of the plugin may lack this permission. If the account is missing, the pod's rejection reports that.
        Err(kube::Error::Api(status)) if status.code == 403 => {}
        result => result?,
    }

    // A LimitRange adds its default limit, and a pod that requests more than its limit is invalid.
    let result = admission::create_pod(client, params, pod).await;
    let is_invalid = matches!(&result, Err(kube::Error::Api(status)) if status.code == 422);
    match is_invalid.then(|| with_scratch_limit(pod)).flatten() {
        Some(limited) => admission::create_pod(client, params, &limited).await,
        None => result,
    }
}

/// Deletes this version of a job's pod. Call it until the pod is gone, because the kubelet of a failed node never
/// confirms that.
pub async fn delete(api: &Api<Pod>, pod: &Pod, now: Timestamp) -> Result<(), Failure> {
    match (needs_no_confirmation(pod, now), &pod.metadata.deletion_timestamp) {
        (true, _) => apply::delete(api, pod, Some(0)).await,
        (false, None) => apply::delete(api, pod, None).await,
        (false, Some(_)) => Ok(()),
    }
}

fn needs_no_confirmation(pod: &Pod, now: Timestamp) -> bool {
    // Injected containers need no grace period once the job has exited.
    if containers::termination(pod, pods::job_container(pod)).is_some() {
        return true;
    }
    let grace_end = pod.metadata.deletion_timestamp.as_ref().map(pods::timestamp);
    // A node that is only disconnected stops the job at its deadline. Recorders have no deadline, and may overlap.
    grace_end.is_some_and(|end| end < now)
        && deadline(pod).is_none_or(|deadline| deadline < now)
        && !pod.labels().contains_key(MEMBER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_force_deleted_only_after_its_deadline_and_never_from_a_members_volume() {
        let is_forced = |labels: &str, deadline: &str, seconds| {
            let pod = format!(
                "{{metadata: {{labels: {{{labels}}}, creationTimestamp: '1970-01-01T00:00:00Z', deletionTimestamp: \
                 '1970-01-01T00:00:30Z'}}, spec: {{containers: [], nodeName: a, activeDeadlineSeconds: {deadline}}}}}"
            );
            needs_no_confirmation(&serde_yaml::from_str(&pod).unwrap(), Timestamp::from_seconds(seconds))
        };
        assert_eq!([99, 101].map(|at| is_forced("", "100", at)), [false, true]);
        assert_eq!([29, 31].map(|at| is_forced("", "null", at)), [false, true]);
        assert!(!is_forced("quorate.dev/member: m", "100", 100_000));
    }
}
