//! Lets cluster-autoscaler remove the nodes of members. Pure.
//!
//! It never evicts a pod of a controller that it does not know, unless the pod is marked as safe to evict.
//!
//! Invariants:
//! 1. Members are marked only if the cluster survives an eviction: it has several members and a PodDisruptionBudget.
//! 2. The mark is changed on running pods, so it never causes a restart.
//! 3. A value from `podTemplate` or from admission is kept.

use super::render::Render;
use crate::api::keys::EVICTABLE;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub(crate) const SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";

impl Render {
    fn is_evictable(&self) -> bool {
        let own = self.pod_template().metadata.unwrap_or_default().annotations;
        self.desired.disruption_budget && self.desired.replicas != 1 && !own.contains_key(SAFE_TO_EVICT)
    }

    /// The annotations of a new member.
    pub(crate) fn eviction_annotations(&self) -> BTreeMap<String, String> {
        if !self.is_evictable() {
            return BTreeMap::new();
        }
        let keys = [SAFE_TO_EVICT, EVICTABLE].into_iter();
        keys.map(|key| (key.to_owned(), "true".to_owned())).collect()
    }

    /// A merge patch for the annotations of an existing member, if they are out of date.
    pub(crate) fn eviction_patch(&self, pod: &Pod) -> Option<Value> {
        let annotations = pod.annotations();
        if self.is_evictable() {
            let is_unmarked = !annotations.contains_key(SAFE_TO_EVICT) && !annotations.contains_key(EVICTABLE);
            return is_unmarked.then(|| json!(self.eviction_annotations()));
        }
        let is_marked = annotations.contains_key(EVICTABLE);
        is_marked.then(|| json!({ SAFE_TO_EVICT: null, EVICTABLE: null }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{EtcdCluster, convert};
    use crate::planner::Timestamp;
    use crate::planner::step::StartMode;
    use std::sync::Arc;

    fn render(spec: &str) -> Render {
        let object = EtcdCluster::new("c", serde_yaml::from_str(spec).expect("a spec"));
        let desired = convert::cluster_spec(&object, &[], Timestamp::default()).expect("is valid");
        Render::new(desired, Arc::new(object), Arc::default())
    }

    fn member(spec: &str) -> Pod {
        render(spec).pod("m", &StartMode::Resume)
    }

    #[test]
    fn members_are_safe_to_evict_if_the_cluster_survives_it() {
        let mark = |spec: &str| member(spec).annotations().get(SAFE_TO_EVICT).cloned();
        assert_eq!(mark("replicas: 3").as_deref(), Some("true"));
        assert_eq!(mark("replicas: 1"), None);
        assert_eq!(mark("podDisruptionBudget: {enabled: false}"), None);
        let own = format!("podTemplate: {{metadata: {{annotations: {{{SAFE_TO_EVICT}: 'false'}}}}}}");
        assert_eq!(mark(&own).as_deref(), Some("false"));
    }

    #[test]
    fn running_members_are_marked_in_place() {
        let (single, three) = (member("replicas: 1"), member("replicas: 3"));
        let shape = |pod: &Pod| pod.annotations()[crate::api::keys::SHAPE].clone();
        assert_eq!(shape(&single), shape(&three));
        let patch = |spec: &str, pod: &Pod| render(spec).eviction_patch(pod);
        assert_eq!(patch("replicas: 3", &single).unwrap()[SAFE_TO_EVICT], "true");
        assert_eq!(
            patch("replicas: 1", &three).unwrap().get(SAFE_TO_EVICT),
            Some(&Value::Null)
        );
        assert_eq!(patch("replicas: 3", &three), None);

        let mut admitted = single;
        admitted.annotations_mut().insert(SAFE_TO_EVICT.into(), "false".into());
        assert_eq!(patch("replicas: 3", &admitted), None);
        assert_eq!(patch("replicas: 1", &admitted), None);
    }
}
