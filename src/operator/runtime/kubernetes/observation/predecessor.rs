//! What is left of an earlier cluster with the same name: retained volumes, or everything that a backup tool has
//! restored.
//!
//! Invariant: an object without an owner was restored or orphaned. Those of a cluster that was deleted still name it, until they
//! are gone.

use super::observer::KubernetesObserver;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::{CLUSTER_UID, MEMBER};
use crate::operator::runtime::kubernetes::objects::pods;
use crate::operator::runtime::kubernetes::record::state_of;
use crate::planner::state::{LeftContent, LeftVolumes, Predecessor};
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod};
use kube::{Resource, ResourceExt};
use std::cmp::Reverse;
use std::collections::BTreeMap;

pub(super) fn has_no_owner(object: &impl Resource) -> bool {
    object.meta().owner_references.as_ref().is_none_or(Vec::is_empty)
}

fn content(claim: &PersistentVolumeClaim) -> Option<LeftContent> {
    let state = state_of(claim)?;
    Some(LeftContent {
        volume: claim.name_any(),
        cluster_id: state.cluster_id,
        last_write: state.last_write,
        stopped: state.stopped,
    })
}

/// The volumes with data of another cluster, except for those that were taken out of use.
fn volumes_of_others(claims: &BTreeMap<String, PersistentVolumeClaim>, cluster_uid: &str) -> LeftVolumes {
    let is_other = |claim: &&PersistentVolumeClaim| {
        let uid = claim.annotations().get(CLUSTER_UID);
        claim.metadata.deletion_timestamp.is_none()
            && uid.is_some_and(|uid| uid != cluster_uid)
            && state_of(claim).is_some_and(|state| state.wrote && !state.lost && state.retired.is_none())
    };
    let stopped = |claim: &PersistentVolumeClaim| state_of(claim)?.stopped;
    let mut found: Vec<_> = claims.values().filter(is_other).collect();
    found.sort_by_cached_key(|claim| Reverse(stopped(claim).unwrap_or_else(|| pods::creation_time(*claim))));
    // A member that the operator did not stop may have outlived the others.
    let newest_cluster = found.first().and_then(|claim| claim.annotations().get(CLUSTER_UID));
    let of_newest_cluster = || {
        found
            .iter()
            .filter(|claim| claim.annotations().get(CLUSTER_UID) == newest_cluster)
    };
    LeftVolumes {
        is_first_newest: of_newest_cluster().count() == 1 || of_newest_cluster().all(|claim| stopped(claim).is_some()),
        contents: found.iter().filter_map(|claim| content(claim)).collect(),
        names: found.iter().map(|claim| claim.name_any()).collect(),
    }
}

impl KubernetesObserver {
    /// `claims` and `pods` have the label of this cluster's name.
    pub(crate) async fn observe_predecessor(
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
        if is_new && !volumes.names.is_empty() {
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

    fn claim(name: &str, uid: &str, state: &str) -> (String, PersistentVolumeClaim) {
        let state = format!(r#"{{"origin":{{"kind":"joiner"}},"started":true{state}}}"#);
        let text = format!(
            "metadata: {{name: {name}, annotations: {{quorate.dev/cluster-uid: {uid}, quorate.dev/volume: '{state}'}}}}"
        );
        (name.to_owned(), serde_yaml::from_str(&text).unwrap())
    }

    #[test]
    fn finds_volumes_with_data_of_another_cluster() {
        let claims = BTreeMap::from([
            claim("empty", "old", ""),
            claim("left", "old", r#","wrote":true"#),
            claim("own", "new", r#","wrote":true"#),
            claim("retired", "old", r#","wrote":true,"retired":1"#),
        ]);
        let found = volumes_of_others(&claims, "new");
        assert!(found.names == ["left"] && found.is_first_newest, "{found:?}");
    }

    #[test]
    fn offers_the_volume_that_was_stopped_last() {
        let mut claims = BTreeMap::from([
            claim("a", "old", r#","wrote":true,"stopped":10"#),
            claim("b", "old", r#","wrote":true,"stopped":30"#),
            claim("c", "older", r#","wrote":true"#),
        ]);
        let found = volumes_of_others(&claims, "new");
        assert!(found.names == ["b", "a", "c"] && found.is_first_newest, "{found:?}");
        claims.extend([claim("d", "old", r#","wrote":true"#)]);
        assert!(!volumes_of_others(&claims, "new").is_first_newest);
    }
}
