//! The last spec that the operator has accepted. Repair and deletion continue with it while the current one is
//! rejected.

use super::{HANDOVER_ANNOTATION, cluster_spec};
use crate::etcd_cluster::EtcdClusterSpec;
use crate::{EtcdCluster, decode};
use kube::ResourceExt;
use planner::Timestamp;
use serde::{Deserialize, Serialize};

/// Everything in an object that can make it invalid.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Accepted {
    pub spec: EtcdClusterSpec,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    handover: Option<String>,
}

impl Accepted {
    pub fn of(object: &EtcdCluster) -> Accepted {
        Accepted {
            spec: object.spec.clone(),
            handover: object.annotations().get(HANDOVER_ANNOTATION).cloned(),
        }
    }

    /// Enough to delete a cluster whose spec an earlier release has not recorded. `None` if it may have external
    /// members.
    pub fn for_deletion(object: &EtcdCluster) -> Option<Accepted> {
        let Accepted { spec, handover } = Accepted::of(object);
        let adopts = spec.bootstrap.is_some_and(|bootstrap| bootstrap.adopt.is_some());
        let is_managed = spec.external.is_none() && !adopts && handover.is_none();
        if !is_managed || object.metadata.deletion_timestamp.is_none() {
            return None;
        }
        let minimal =
            serde_json::json!({ "tls": { "insecure": spec.tls.insecure }, "clusterDomain": spec.cluster_domain });
        let spec = serde_json::from_value(minimal).ok()?;
        Some(Accepted { spec, handover })
    }

    /// The rejected object with this spec. Pausing, deleting and approving a recovery must keep working, so those
    /// fields are taken from the object as far as they are valid.
    pub fn apply_to(&self, rejected: &EtcdCluster) -> EtcdCluster {
        let mut object = rejected.clone();
        object.spec = self.spec.clone();
        decode::clear_errors(&mut object);
        object.annotations_mut().remove(HANDOVER_ANNOTATION);
        object
            .annotations_mut()
            .extend(self.handover.clone().map(|goal| (HANDOVER_ANNOTATION.to_owned(), goal)));
        object.spec.paused = rejected.spec.paused;
        let mut with = |change: &dyn Fn(&mut EtcdClusterSpec)| {
            let mut changed = object.clone();
            change(&mut changed.spec);
            if cluster_spec(&changed, &[], Timestamp::default()).is_ok() {
                object = changed;
            }
        };
        with(&|spec| spec.deletion_policy = rejected.spec.deletion_policy);
        if decode::errors_in(rejected, "spec.recovery").is_empty() {
            with(&|spec| spec.recovery = rejected.spec.recovery.clone());
        }
        object
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use planner::spec::DeletionPolicy;

    fn object(spec: &str) -> EtcdCluster {
        EtcdCluster::new("db", serde_yaml::from_str(spec).unwrap())
    }

    #[test]
    fn deletion_policy_and_approval_of_a_rejected_spec_apply() {
        let accepted = Accepted::of(&object("{replicas: 5, deletionPolicy: Delete}"));
        let rejected = object("{replicas: 4, deletionPolicy: Retain, recovery: {acknowledge: 0123456789abcdef}}");
        let spec = cluster_spec(&accepted.apply_to(&rejected), &[], Timestamp::default()).unwrap();
        assert_eq!((spec.replicas, spec.deletion_policy), (5, DeletionPolicy::Retain));
        assert_eq!(spec.recovery.acknowledged, ["0123456789abcdef"]);
    }

    #[test]
    fn a_cluster_without_a_recorded_spec_can_be_deleted() {
        let mut rejected = object("{replicas: 4}");
        assert_eq!(Accepted::for_deletion(&rejected), None);
        rejected.metadata.deletion_timestamp = serde_json::from_str("\"2026-01-01T00:00:00Z\"").unwrap();
        let object = Accepted::for_deletion(&rejected).unwrap().apply_to(&rejected);
        assert!(
            cluster_spec(&object, &[], Timestamp::default())
                .unwrap()
                .deleting
                .is_some()
        );
    }
}
