//! Finds the pods of members whose labels somebody has removed or changed, and restores them.
//!
//! Invariant: a pod is that of a member if it has the member's name and the cluster owns it, whatever its labels say.

use super::chores::Chore;
use super::observer::KubernetesObserver;
use crate::operator::runtime::kubernetes::api_client::watched::trim_pod;
use crate::operator::runtime::kubernetes::failure::Failure;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use std::collections::BTreeMap;

impl KubernetesObserver {
    /// Adds the members that `pods`, which were selected by label, are missing. Afterwards all members have their
    /// labels.
    pub(crate) async fn restore_labels(&mut self, pods: &mut Vec<Pod>) -> Result<(), Failure> {
        let volumes = self.record.iter().flat_map(|record| &record.volumes);
        let should_run = volumes.filter(|(_, volume)| {
            volume.state.started && volume.state.retired.is_none() && volume.state.stopped.is_none()
        });
        let members: Vec<String> = should_run.map(|(name, _)| name.clone()).collect();
        for member in members {
            if !pods.iter().any(|pod| pod.name_any() == member) {
                pods.extend(self.find::<Pod>(&member).await?.map(trim_pod));
            }
            let Some(pod) = pods
                .iter_mut()
                .find(|pod| pod.name_any() == member && self.is_ours(&**pod))
            else {
                continue;
            };
            let mut wrong: BTreeMap<String, String> = self.render.member_labels(&member);
            wrong.retain(|key, value| pod.labels().get(key) != Some(value));
            if !wrong.is_empty() {
                pod.labels_mut().extend(wrong.clone());
                self.chores.push(Chore::Label(Box::new(pod.clone()), wrong));
            }
        }
        Ok(())
    }
}
