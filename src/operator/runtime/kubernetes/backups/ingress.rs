//! Maintains the NetworkPolicy that admits the operator to a recorder.
//!
//! Invariants:
//! 1. The EtcdBackup owns it, because a recorder may have no EtcdCluster. Foreign objects are never changed.
//! 2. It costs no request while it exists and the recorder responds.

use super::{KubernetesBackups, cluster_of};
use crate::api::EtcdBackup;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::api_client::cache::Key;
use crate::operator::runtime::kubernetes::api_client::watched::OWNED;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::manifests::network_policy;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ObjectMeta;
use kube::{Api, ResourceExt};

impl KubernetesBackups<'_> {
    /// Creates, corrects or deletes the NetworkPolicy, which has the name of the recorder's pod. `policy` is the backup
    /// policy. `responds` is whether the last query has reached the recorder.
    pub(super) async fn ensure_ingress(
        &self,
        policy: &EtcdBackup,
        recorder: &Pod,
        responds: bool,
    ) -> Result<(), Failure> {
        let cluster = cluster_of(policy).and_then(|key| self.context.clusters.get(&key));
        let is_desired = cluster.is_none_or(|cluster| cluster.spec.network_policy.enabled);
        let is_cached = self
            .context
            .watched
            .versions::<NetworkPolicy>()
            .get(&Key::of(recorder))
            .is_some();
        if responds && is_cached == is_desired {
            return Ok(());
        }

        let desired = NetworkPolicy {
            metadata: ObjectMeta {
                name: recorder.metadata.name.clone(),
                namespace: recorder.namespace(),
                labels: Some([(OWNED.0.to_owned(), OWNED.1.to_owned())].into()),
                owner_references: recorder.metadata.owner_references.clone(),
                ..ObjectMeta::default()
            },
            spec: Some(network_policy::for_recorder(
                self.name,
                self.context.settings.operator_namespace.as_deref(),
            )),
        };

        let api = Api::<NetworkPolicy>::namespaced(self.context.client.clone(), self.namespace);
        match api.get_opt(&recorder.name_any()).await? {
            // A user may have written a NetworkPolicy with the same name.
            Some(live) if !apply::is_ours(&live, &policy.uid().unwrap_or_default()) => Ok(()),
            Some(live) if !is_desired => apply::delete(&api, &live, None).await,
            // The watch selects by label. A NetworkPolicy that is not cached may have lost that label, so it is up to
            // date only if it is cached too.
            Some(live) if is_cached && live.spec == desired.spec => Ok(()),
            None if !is_desired => Ok(()),
            live => apply::write(&api, &desired, live.as_ref()).await.map(drop),
        }
    }
}
