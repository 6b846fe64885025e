//! The writes that follow from an observation. They come before the plan is made, and disrupt no member.

use super::Members;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::observation::chores::Chore;
use crate::planner::step::StartMode;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use kube::api::PostParams;
use serde_json::json;

impl Members<'_> {
    /// Executes the writes that the last observation has queued. Fails if a fact about a member's data cannot be
    /// stored. Returns the other failures, which do not affect the plan.
    pub(crate) async fn do_chores(&mut self) -> Result<Vec<String>, Failure> {
        let mut problems = Vec::new();
        for chore in std::mem::take(&mut self.observer.chores) {
            let mut report = |what: &str, name: String, result: Result<(), Failure>| {
                problems.extend(result.err().map(|error| format!("cannot {what} {name}: {error}")));
            };
            match chore {
                Chore::DeletePod(pod) => {
                    let deleted = apply::delete(&self.writer.api::<Pod>(), &*pod, None).await;
                    report("delete the unneeded pod", pod.name_any(), deleted);
                }
                Chore::ForceDeletePod(pod) => {
                    let deleted = apply::delete(&self.writer.api::<Pod>(), &*pod, Some(0)).await;
                    report("delete the terminating pod", pod.name_any(), deleted);
                }
                Chore::DeleteClaim(claim) => {
                    let deleted = apply::delete(&self.writer.api::<PersistentVolumeClaim>(), &*claim, None).await;
                    report("delete the unfinished volume", claim.name_any(), deleted);
                }
                Chore::Annotate(pod, annotations) => {
                    let annotated = self.writer.patch_metadata(&pod, "annotations", annotations).await;
                    report("annotate pod", pod.name_any(), annotated);
                }
                Chore::Label(pod, labels) => {
                    let labelled = self.writer.patch_metadata(&pod, "labels", json!(labels)).await;
                    report("restore the labels of pod", pod.name_any(), labelled);
                }
                Chore::ResumeOnly(pod) => self.resume_only(&pod).await?,
                Chore::KeepUnreadableState(claim, cause) => self.keep_unreadable_state(&claim, &cause).await?,
                Chore::SaveVolume { member, uid, state } => self.write_state(&member, &uid, *state).await?,
                Chore::RemoveInstanceLabel(claim) => {
                    let removed = self.remove_instance_label(&claim).await;
                    report("remove an outdated label of volume", claim.name_any(), removed);
                }
                Chore::ProbeNamespace => {
                    self.observer.namespace_terminating = self.is_namespace_terminating().await;
                    if self.observer.namespace_terminating {
                        let desired = &self.observer.render.desired;
                        tracing::warn!(
                            namespace = desired.namespace,
                            cluster = desired.name,
                            "the namespace is being deleted with its volumes, and no pod can start in it: no last \
                             backup is taken"
                        );
                    }
                }
            }
        }
        Ok(problems)
    }

    async fn resume_only(&self, pod: &Pod) -> Result<(), Failure> {
        let annotations = self.observer.render.initial(&pod.name_any(), &StartMode::Resume);
        self.writer.patch_metadata(pod, "annotations", json!(annotations)).await
    }

    /// Whether the namespace is being deleted, so that the API server creates nothing in it.
    async fn is_namespace_terminating(&self) -> bool {
        let probe = ConfigMap {
            metadata: self
                .observer
                .render
                .meta(&format!("{}-probe", self.observer.render.names.own())),
            ..ConfigMap::default()
        };
        let dry = PostParams {
            dry_run: true,
            ..apply::post()
        };
        let refused = self.writer.api::<ConfigMap>().create(&dry, &probe).await;
        matches!(refused, Err(kube::Error::Api(said)) if said.code == 403 && said.message.contains("being terminated"))
    }
}
