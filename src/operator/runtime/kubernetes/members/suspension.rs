//! Stops and starts a member's process while its pod stays.
//!
//! `kubectl drain` waits only for the pods that it has found at its start, so a new pod would not hold it. The image is
//! the only field of a pod that stops a container: the kubelet ends the container when the image changes, and cannot
//! start one with an invalid name. The pod stays in the phase `Running`, so its disruption budget still applies.
//!
//! Invariant: a pod is changed only at the resource version that was read in the same step.

use super::{Members, stop_timeout};
use crate::operator::reconciler::runtime::{Error, Observer};
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::{SUSPENDED, TEMPLATE};
use crate::operator::runtime::kubernetes::objects::{containers, pods};
use crate::planner::resources::template;
use crate::planner::state::Scheduling;
use crate::system::clock;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::Patch;
use serde_json::json;
use std::time::Duration;

/// This is no digest, so no registry is contacted. The registry's name stays, because admission policies check it.
const IMAGE_SUFFIX: &str = "@stopped-for-recovery";

impl Members<'_> {
    /// Returns when the kubelet has confirmed that the member's container is stopped.
    pub(crate) async fn suspend(&mut self, member: &str) -> Result<(), Failure> {
        let start = clock::now();
        while let Some(pod) = self.observer.find::<Pod>(member).await? {
            if pods::is_suspended(&pod) {
                break;
            }
            if pod.metadata.deletion_timestamp.is_some() || containers::have_all_ended(&pod) {
                return self.stop(member).await;
            }
            if !pod.annotations().contains_key(SUSPENDED) {
                match self.set_suspended(&pod, true).await {
                    // A kubelet wrote its status in between.
                    Err(kube::Error::Api(status)) if status.code == 409 => {}
                    // The recovery must not depend on an admission policy for images.
                    Err(kube::Error::Api(status)) if [400, 403, 422].contains(&status.code) => {
                        tracing::warn!(
                            member,
                            "its pod cannot be kept, so a drain does not wait: {}",
                            status.message
                        );
                        return self.stop(member).await;
                    }
                    result => result?,
                }
            }
            if clock::since(start) > stop_timeout(&pod) {
                let node = pods::node_name(&pod);
                return Err(Failure::Other(format!(
                    "the container of pod {member} has not stopped: check its node {node}"
                )));
            }
            clock::sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    /// Whether a suspended member should continue in its pod. New settings need a new one, unless that ends a drain.
    pub(super) async fn keeps_pod(&mut self, pod: &Pod) -> bool {
        if !pods::is_suspended(pod) || pod.metadata.deletion_timestamp.is_some() {
            return false;
        }
        let (node, now) = (pods::node_name(pod), self.observer.now());
        pod.annotations().get(TEMPLATE) == Some(&template(&self.observer.render.desired))
            || self.observer.observe_node(&node, now).await.scheduling == Scheduling::Cordoned
    }

    /// Lets the kubelet start the container of a suspended member again.
    pub(super) async fn resume(&mut self, pod: &Pod) -> Result<(), Error> {
        Ok(self.set_suspended(pod, false).await?)
    }

    async fn set_suspended(&self, pod: &Pod, is_suspended: bool) -> kube::Result<()> {
        let image = containers::spec(pod, containers::MEMBER).and_then(|container| container.image.as_deref());
        let mut image = image.unwrap_or_default().trim_end_matches(IMAGE_SUFFIX).to_owned();
        image.extend(is_suspended.then_some(IMAGE_SUFFIX));
        let patch = json!({
            "metadata": {
                "resourceVersion": pod.resource_version(),
                "annotations": { SUSPENDED: is_suspended.then_some("true") },
            },
            "spec": { "containers": [{ "name": containers::MEMBER, "image": image }] },
        });
        let api = self.writer.api::<Pod>();
        api.patch(&pod.name_any(), &apply::merge(), &Patch::Strategic(patch))
            .await
            .map(drop)
    }
}
