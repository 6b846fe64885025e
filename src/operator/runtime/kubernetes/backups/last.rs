//! Keeps the policy that takes the last backup of a cluster, or archives its last writes. A tool that deletes all
//! objects of an application at once would delete it too early. Pure.
//!
//! Invariant: a policy is held no longer than its cluster exists.

use crate::api::etcd_backup::Verify;
use crate::api::etcd_cluster::DeletionPolicy;
use crate::api::schedule::parse_rfc3339;
use crate::api::{EtcdBackup, EtcdCluster};
use crate::operator::runtime::kubernetes::jobs::backups::LAST_BACKUP_FINALIZER as STORED_OBJECT_FINALIZER;
use crate::planner::Timestamp;
use kube::ResourceExt;
use std::time::Duration;

/// A cluster that is deleted together with its policy is deleted within this time.
const TOGETHER: Duration = Duration::from_secs(30);

/// Whether a policy must not disappear now. `cluster` is the one that it backs up.
pub fn must_stay(policy: &EtcdBackup, cluster: Option<&EtcdCluster>, now: Timestamp) -> bool {
    let Some(cluster) = cluster else {
        return false;
    };
    let takes_last_backup =
        cluster.spec.deletion_policy == DeletionPolicy::SnapshotThenDelete && policy.spec.verify != Verify::None;
    let archives_last_writes =
        policy.spec.continuous.is_some() && policy.spec.suspend != Some(true) && cluster.spec.external.is_none();
    let deleted = policy.metadata.deletion_timestamp.as_ref();
    let since = deleted.and_then(|time| parse_rfc3339(&time.0.to_string()));
    let is_alone =
        since.is_some_and(|since| now.since(since) >= TOGETHER) && cluster.metadata.deletion_timestamp.is_none();
    (takes_last_backup || archives_last_writes) && !is_alone
}

/// The finalizers that a policy should have, if they are others than now.
pub fn change(policy: &EtcdBackup, must_stay: bool) -> Option<Vec<String>> {
    let is_held = policy.finalizers().iter().any(|known| known == STORED_OBJECT_FINALIZER);
    // None can be added to an object that is being deleted.
    if is_held == must_stay || (must_stay && policy.metadata.deletion_timestamp.is_some()) {
        return None;
    }
    let others = policy
        .finalizers()
        .iter()
        .filter(|known| *known != STORED_OBJECT_FINALIZER)
        .cloned();
    Some(
        others
            .chain(must_stay.then(|| STORED_OBJECT_FINALIZER.to_owned()))
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::schedule::rfc3339;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    const NOW: Timestamp = Timestamp::from_seconds(1_800_000_000);

    fn time(seconds_ago: u64) -> Option<Time> {
        let at = Timestamp(NOW.0 - seconds_ago * 1000);
        Some(Time(rfc3339(at).parse().unwrap()))
    }

    fn policy() -> EtcdBackup {
        let spec = "{clusterRef: {name: db}, schedule: '0 3 * * *', destination: {s3: {bucket: abc}}}";
        EtcdBackup::new("nightly", serde_yaml::from_str(spec).unwrap())
    }

    fn cluster(deletion_policy: &str) -> EtcdCluster {
        let spec = format!("{{deletionPolicy: {deletion_policy}}}");
        EtcdCluster::new("db", serde_yaml::from_str(&spec).unwrap())
    }

    #[test]
    fn a_policy_stays_until_its_cluster_is_gone() {
        let (mut policy, mut cluster) = (policy(), cluster("SnapshotThenDelete"));
        assert!(must_stay(&policy, Some(&cluster), NOW));
        // Both are deleted at once, and the cluster is seen later.
        policy.metadata.deletion_timestamp = time(5);
        assert!(must_stay(&policy, Some(&cluster), NOW));
        cluster.metadata.deletion_timestamp = time(4);
        policy.metadata.deletion_timestamp = time(600);
        assert!(must_stay(&policy, Some(&cluster), NOW));
        assert!(!must_stay(&policy, None, NOW));
    }

    #[test]
    fn a_policy_that_is_deleted_alone_or_not_needed_goes() {
        let mut policy = policy();
        assert!(!must_stay(&policy, Some(&cluster("Retain")), NOW));
        policy.metadata.deletion_timestamp = time(60);
        assert!(!must_stay(&policy, Some(&cluster("SnapshotThenDelete")), NOW));
        policy.metadata.deletion_timestamp = None;
        policy.spec.verify = Verify::None;
        assert!(!must_stay(&policy, Some(&cluster("SnapshotThenDelete")), NOW));
    }

    #[test]
    fn a_continuous_policy_stays_with_every_deletion_policy() {
        let mut policy = policy();
        policy.spec.continuous = serde_yaml::from_str("{}").unwrap();
        assert!(must_stay(&policy, Some(&cluster("Retain")), NOW));
        policy.spec.suspend = Some(true);
        assert!(!must_stay(&policy, Some(&cluster("Retain")), NOW));
    }

    #[test]
    fn finalizers_of_others_are_kept() {
        let mut policy = policy();
        assert_eq!(change(&policy, false), None);
        assert_eq!(change(&policy, true), Some(vec![STORED_OBJECT_FINALIZER.to_owned()]));
        policy.metadata.finalizers = Some(vec!["a/b".into(), STORED_OBJECT_FINALIZER.into()]);
        assert_eq!(change(&policy, true), None);
        assert_eq!(change(&policy, false), Some(vec!["a/b".to_owned()]));
        policy.metadata = Default::default();
        policy.metadata.deletion_timestamp = time(1);
        assert_eq!(change(&policy, true), None);
    }
}
