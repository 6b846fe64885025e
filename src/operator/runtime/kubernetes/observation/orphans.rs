//! Recognizes a deletion with the propagation policy `Orphan`, as `kubectl delete --cascade=orphan` requests it.
//!
//! Kubernetes adds a finalizer together with the deletion timestamp, removes the owner references of all dependents, and
//! then removes that finalizer. The operator may see the cluster only after that.

use super::observer::KubernetesObserver;
use super::predecessor::has_no_owner;
use crate::api::EtcdCluster;
use crate::operator::runtime::kubernetes::failure::Failure;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::ResourceExt;

const ORPHAN_FINALIZER: &str = "orphan";

impl KubernetesObserver {
    /// The names of the record and the members have a hash of the cluster's uid, so no other cluster has left them.
    pub(crate) async fn is_orphaning(&self, cluster: &EtcdCluster) -> Result<bool, Failure> {
        if cluster.metadata.deletion_timestamp.is_none() {
            return Ok(false);
        }
        if cluster.finalizers().iter().any(|name| name == ORPHAN_FINALIZER) {
            return Ok(true);
        }

        let names = &self.render.names;
        if let Some(record) = self.api::<ConfigMap>().get_metadata_opt(&names.record()).await? {
            return Ok(has_no_owner(&record));
        }
        let pods = self.api::<Pod>().list_metadata(&names.list_params()).await?;
        Ok(pods
            .iter()
            .any(|pod| pod.name_any().starts_with(names.own()) && has_no_owner(pod)))
    }
}
