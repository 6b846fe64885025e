//! Stops and starts a member's process while its pod stays.
//!
//! `kubectl drain` waits only for the pods that it has found at its start, so a new pod would not hold it. The image is
//! the only field of a pod that stops a container: the kubelet ends the container when the image changes, and cannot
//! start one with an invalid name. The pod stays in the phase `Running`, so its disruption budget still applies.
//!
//! Invariants:
//! 1. A pod's image is changed only at the resource version that was read in the same step.
//! 2. A recovery does not depend on admission: if the image cannot be changed, the pod is deleted after all.
//! 3. Only the kubelet's report shows that a process has ended, and never a time limit.

use super::{Members, stop_timeout};
use crate::operator::reconciler::runtime::Observer;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::{SUSPENDED, TEMPLATE};
use crate::operator::runtime::kubernetes::objects::suspension::{self, is_suspended};
use crate::operator::runtime::kubernetes::objects::{containers, pods};
use crate::planner::resources::template;
use crate::planner::state::Scheduling;
use crate::system::clock::{self, Instant};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::Patch;
use mutant::Bug;
use serde_json::json;
use std::time::Duration;

/// How long the change of an image is retried. A webhook that is only restarting must not cost the pod.
const IMAGE_CHANGE_TIME: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

fn is_ending(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some() || containers::have_all_ended(pod)
}

impl Members<'_> {
    /// Returns when the kubelet has confirmed that the member's container is stopped, or when its pod is gone.
    pub(crate) async fn suspend(&mut self, member: &str) -> Result<(), Failure> {
        let deadline = clock::now() + IMAGE_CHANGE_TIME;
        while self.change_image(member, true, deadline).await? {
            if self.wait_until_suspended(member).await? {
                return Ok(());
            }
        }
        self.stop(member).await
    }

    /// Returns false if the pod is ending, or has a valid image again.
    async fn wait_until_suspended(&self, member: &str) -> Result<bool, Failure> {
        let start = clock::now();
        while let Some(pod) = self.observer.find::<Pod>(member).await? {
            if is_suspended(&pod) {
                // After a failure, the next observation records it.
                if let Some(patch) = suspension::confirmation(&pod)
                    && let Err(error) = self.writer.patch_metadata(&pod, "annotations", patch).await
                {
                    tracing::warn!(member, %error, "cannot record that its container has stopped");
                }
                return Ok(true);
            }
            if is_ending(&pod) || !suspension::has_invalid_image(&pod) {
                break;
            }
            if clock::since(start) > stop_timeout(&pod) {
                let node = pods::node_name(&pod);
                return Err(Failure::Other(format!(
                    "the container of pod {member} has not stopped: check its node {node}"
                )));
            }
            clock::sleep(POLL_INTERVAL).await;
        }
        Ok(false)
    }

    /// Whether a suspended member should continue in its pod. New settings need a new one, unless that ends a drain.
    pub(super) async fn keeps_pod(&mut self, pod: &Pod) -> bool {
        if !is_suspended(pod) || pod.metadata.deletion_timestamp.is_some() {
            return false;
        }
        let (node, now) = (pods::node_name(pod), self.observer.now());
        pod.annotations().get(TEMPLATE) == Some(&template(&self.observer.render.desired))
            || self.observer.observe_node(&node, now).await.scheduling == Scheduling::Cordoned
    }

    /// Lets the kubelet start the container of a suspended member again. Returns false if that needs a new pod.
    pub(super) async fn resume(&mut self, member: &str) -> Result<bool, Failure> {
        self.change_image(member, false, clock::now() + IMAGE_CHANGE_TIME).await
    }

    /// Returns whether the stored pod has the requested kind of image by the deadline. Admission may reject the change
    /// with any error, or accept it and write the previous image back.
    async fn change_image(&self, member: &str, is_invalid: bool, deadline: Instant) -> Result<bool, Failure> {
        let mut problem = "the previous image was written back".to_owned();
        while let Some(pod) = self.observer.find::<Pod>(member).await?.filter(|pod| !is_ending(pod)) {
            if suspension::has_invalid_image(&pod) == is_invalid {
                return Ok(true);
            }
            if clock::now() > deadline {
                if mutant::planted(Bug::RetryImageChangeForEver) {
                    return Err(Failure::Other(problem));
                }
                tracing::warn!(member, "its pod cannot be kept, so a drain does not wait: {problem}");
                break;
            }

            match self.patch_image(&pod, is_invalid).await {
                Ok(stored) if suspension::has_invalid_image(&stored) == is_invalid => return Ok(true),
                Ok(_) => {}
                Err(error) => problem = error.to_string(),
            }
            clock::sleep(RETRY_PAUSE).await;
        }
        Ok(false)
    }

    async fn patch_image(&self, pod: &Pod, is_invalid: bool) -> kube::Result<Pod> {
        let patch = json!({
            "metadata": {
                "resourceVersion": pod.resource_version(),
                "annotations": { SUSPENDED: is_invalid.then_some(suspension::REQUESTED) },
            },
            "spec": { "containers": [{ "name": containers::MEMBER, "image": suspension::image(pod, is_invalid) }] },
        });
        let api = self.writer.api::<Pod>();
        api.patch(&pod.name_any(), &apply::merge(), &Patch::Strategic(patch))
            .await
    }
}
