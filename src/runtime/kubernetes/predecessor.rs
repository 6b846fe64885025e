//! What is left of an earlier cluster with the same name: retained volumes, or everything that a backup tool has restored.
//!
//! Invariant: an object without an owner was restored. Those of a cluster that was deleted still name it, until they are gone.

use super::names::{CLUSTER_UID, MEMBER};
use super::record::state_of;
use super::{Failure, KubernetesObserver, pods};
use crate::planner::state::Predecessor;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod};
use kube::{Resource, ResourceExt};
use std::collections::BTreeMap;

fn has_no_owner(object: &impl Resource) -> bool {
    object.meta().owner_references.as_ref().is_none_or(Vec::is_empty)
}

/// Names of the volumes with data of another cluster, except for those that were taken out of use.
fn volumes_of_others(claims: &BTreeMap<String, PersistentVolumeClaim>, cluster_uid: &str) -> Vec<String> {
    let is_other = |claim: &&PersistentVolumeClaim| {
        let uid = claim.annotations().get(CLUSTER_UID);
        claim.metadata.deletion_timestamp.is_none()
            && uid.is_some_and(|uid| uid != cluster_uid)
            && state_of(claim).is_some_and(|state| state.wrote && !state.lost && state.retired.is_none())
    };
    claims.values().filter(is_other).map(ResourceExt::name_any).collect()
}

impl KubernetesObserver {
    /// `claims` and `pods` have the label of this cluster's name.
    pub(super) async fn observe_predecessor(
        &self,
        claims: &BTreeMap<String, PersistentVolumeClaim>,
        pods: &[Pod],
    ) -> Result<Predecessor, Failure> {
        let is_member = |pod: &&Pod| has_no_owner(*pod) && pods::is_member(pod);
        let running = pods.iter().filter(is_member);
        let running = running.filter_map(|pod| pod.labels().get(MEMBER).cloned()).collect();
        let volumes = volumes_of_others(claims, &self.render.desired.uid);
        let journal = self.record.as_ref().map(|record| &record.journal);
        let is_new = journal.is_some_and(|journal| journal.bootstrap.is_none() && journal.cluster_id.is_none());
        let mut restored = false;
        if is_new && !volumes.is_empty() {
            let maps = self.api::<ConfigMap>();
            let maps = maps.list_metadata(&self.render.names.list_params()).await?;
            restored = maps.iter().any(has_no_owner);
        }
        Ok(Predecessor {
            volumes,
            running,
            restored,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_volumes_with_data_of_another_cluster() {
        let claim = |name: &str, uid: &str, state: &str| -> (String, PersistentVolumeClaim) {
            let text = format!(
                "metadata: {{name: {name}, annotations: {{quorate.dev/cluster-uid: {uid}, quorate.dev/volume: '{state}'}}}}"
            );
            (name.to_owned(), serde_yaml::from_str(&text).unwrap())
        };
        let wrote = r#"{"origin":{"kind":"joiner"},"started":true,"wrote":true}"#;
        let claims = BTreeMap::from([
            claim("empty", "old", r#"{"origin":{"kind":"joiner"}}"#),
            claim("left", "old", wrote),
            claim("own", "new", wrote),
            claim(
                "retired",
                "old",
                r#"{"origin":{"kind":"joiner"},"started":true,"wrote":true,"retired":1}"#,
            ),
        ]);
        assert_eq!(volumes_of_others(&claims, "new"), ["left"]);
    }
}
