//! Changes the resources of a running member without a restart.
//!
//! Two pod annotations identify a member's settings. `TEMPLATE` is the hash by which the planner finds outdated
//! members. `SHAPE` covers only the settings that cannot change without a restart.

use super::Members;
use crate::operator::reconciler::runtime::{Error, Observer};
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::failure::{Failure, Veto};
use crate::operator::runtime::kubernetes::names::{RESIZED, SHAPE, TEMPLATE};
use crate::operator::runtime::kubernetes::objects::{containers, pods, resources};
use crate::operator::runtime::kubernetes::preflight::successor::Preflight;
use crate::planner::resources::template;
use crate::planner::state::HealthStatus;
use crate::planner::step::StartMode;
use crate::system::clock;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use kube::ResourceExt;
use kube::api::{Api, Patch};
use serde_json::json;
use std::time::Duration;

/// A pod that is not resized within this time is restarted.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(20);

impl Members<'_> {
    /// Brings a running pod up to date without a restart, which is possible if at most its resources change. Returns
    /// false if the pod must be replaced instead. Fails with a [`Veto`] if its replacement could not run.
    pub(crate) async fn resize(&mut self, member: &str) -> Result<bool, Error> {
        let Some(live) = self.observer.find::<Pod>(member).await? else {
            return Ok(false);
        };
        let next = self.observer.render.pod(member, &StartMode::Resume);
        let admitted = self.preflight().admit_successor(&live, &next).await?;

        let desired = &admitted.resources;
        // Only a pod whose container runs has an address here. Any other pod is replaced.
        if pods::address(&live).is_none() || live.metadata.deletion_timestamp.is_some() {
            return Ok(false);
        }
        let current = resources::of_pod(&live).unwrap_or_default();
        let health = self.observer.health.get(member);
        let is_unhealthy = health.is_some_and(|health| health.status != HealthStatus::Healthy);
        if !pods::in_service(&live) && is_unhealthy {
            // The member serves no clients, so it may be stopped without the checks below.
            return Ok(false);
        }

        let same_shape = live.annotations().get(SHAPE) == next.annotations().get(SHAPE);
        // An earlier attempt may have changed the spec of the pod, and not its container.
        let is_unchanged = resources::equal(&current, desired) && !pods::is_resizing(&live);
        let is_updated_in_place = same_shape && (is_unchanged || self.resize_pod(member, &current, desired).await?);
        if !is_updated_in_place {
            self.preflight().check_variables(&live, &next).await?;
            self.preflight().check_nodes(member, &live, &admitted).await?;
            return Ok(false);
        }

        let mut annotations = json!({ TEMPLATE: template(&self.observer.render.desired) });
        if !is_unchanged {
            annotations[RESIZED] = json!(self.observer.now().0.to_string());
        }
        self.writer.patch_metadata(&live, "annotations", annotations).await?;
        Ok(true)
    }

    /// Requests the `desired` resources for a running pod, and waits until it has them. Returns false if the pod needs
    /// a restart instead. A timeout restores `current` and fails: with a [`Veto`] if the only node that the member can
    /// use has rejected the resize, and otherwise with `InProgress`. The restart is then planned again, because it may
    /// no longer be safe after the wait.
    async fn resize_pod(
        &mut self,
        member: &str,
        current: &ResourceRequirements,
        desired: &ResourceRequirements,
    ) -> Result<bool, Error> {
        let attempt = (member.to_owned(), desired.clone());
        // This resize has already timed out, and the restart has been planned again since.
        if self.abandoned_resize.as_ref() == Some(&attempt) {
            return Ok(false);
        }

        let pods: Api<Pod> = self.writer.api();
        let request = async |resources: &ResourceRequirements| {
            let body = json!({ "spec": { "containers": [{ "name": containers::MEMBER, "resources": resources }] } });
            pods.patch_resize(member, &apply::merge(), &Patch::Strategic(&body))
                .await
        };
        // Older API servers lack this subresource, and all refuse some changes (of the QoS class).
        if let Err(error) = request(desired).await {
            tracing::info!(pod = member, %error, "cannot resize in place, restarting");
            return Ok(false);
        }

        let end = clock::now() + RESIZE_TIMEOUT;
        let rejection = loop {
            let pod = pods.get(member).await?;
            if pods::is_resized(&pod, desired) {
                return Ok(true);
            }
            if clock::now() > end {
                break pods::resize_rejection(&pod);
            }
            clock::sleep(Duration::from_millis(500)).await;
        };

        if let Err(error) = request(current).await {
            tracing::info!(pod = member, %error, "cannot withdraw a resize");
        }
        match (rejection, self.preflight().only_node(member).await?) {
            (Some(why), Some(node)) => Err(Failure::from(Veto::ResizeRejected { node, why }).into()),
            _ => {
                *self.abandoned_resize = Some(attempt);
                Err(Error::InProgress(
                    "the pod was not resized, so it is restarted".to_owned(),
                ))
            }
        }
    }

    fn preflight(&mut self) -> Preflight<'_> {
        Preflight {
            observer: self.observer,
            writer: self.writer,
        }
    }
}
