//! PersistentVolumeClaims of members: recorded state, expansion and deletion.
//!
//! Invariant: a claim is the member's only if it has the recorded uid.

use crate::api::keys::{CLUSTER_ID, MEMBER_ID};
use crate::api::quantity::Quantity;
use crate::operator::reconciler::volume::VolumeState;
use crate::operator::runtime::kubernetes::access::clients::InUse;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::manifests::names::{INSTANCE, MEMBER, RETIRED, VOLUME};
use crate::operator::runtime::kubernetes::{Failure, KubernetesRuntime};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use kube::ResourceExt;
use kube::api::{Api, Patch};
use serde_json::json;
use std::collections::BTreeMap;

/// Whether a claim was never bound, so that it holds no data.
pub fn is_unbound(claim: &PersistentVolumeClaim) -> bool {
    let volume = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
    volume.is_none_or(str::is_empty) && phase.is_none_or(|phase| phase == "Pending")
}

fn storage(amounts: Option<&BTreeMap<String, ApiQuantity>>) -> Option<u64> {
    Quantity::from(amounts?.get("storage")?.0.as_str()).bytes().ok()
}

/// The size that was asked for.
pub fn requested_bytes(claim: &PersistentVolumeClaim) -> Option<u64> {
    storage(claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref())
}

/// What the volume can hold. Growing may take long, or fail for good.
pub fn usable_bytes(claim: &PersistentVolumeClaim) -> Option<u64> {
    let status = claim.status.as_ref()?;
    let mut conditions = status.conditions.iter().flatten();
    // Only the file system is missing, which grows when the member restarts.
    if conditions.any(|condition| condition.type_ == "FileSystemResizePending" && condition.status == "True") {
        requested_bytes(claim)
    } else {
        storage(status.capacity.as_ref())
    }
}

/// See [`Volume::classes`](crate::planner::state::Volume::classes).
pub fn classes(claim: &PersistentVolumeClaim) -> Vec<String> {
    let actual = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.clone());
    let requested = claim
        .annotations()
        .get(crate::operator::runtime::kubernetes::manifests::names::REQUESTED_CLASS)
        .cloned();
    requested.into_iter().chain([actual.unwrap_or_default()]).collect()
}

impl KubernetesRuntime {
    /// The member's claim, if it still is the one with this uid.
    pub(crate) async fn live_claim(&self, member: &str, uid: &str) -> Result<Option<PersistentVolumeClaim>, Failure> {
        let live = self.api::<PersistentVolumeClaim>().get_opt(member).await?;
        Ok(live.filter(|claim| claim.uid().as_deref() == Some(uid)))
    }

    /// Writes the state of a volume onto its claim, and records it. The uid in the patch makes sure that it is the same
    /// claim.
    pub(crate) async fn write_state(&mut self, member: &str, uid: &str, state: VolumeState) -> Result<(), Failure> {
        let mut annotations = BTreeMap::from([(VOLUME, serde_json::to_string(&state).unwrap_or_default())]);
        // For people.
        annotations.insert(MEMBER_ID, state.member_id.map(|id| id.to_string()).unwrap_or_default());
        annotations.insert(
            CLUSTER_ID,
            state.cluster_id.map(|id| id.to_string()).unwrap_or_default(),
        );
        let mut metadata = json!({ "uid": uid, "annotations": annotations });
        if state.retired.is_some() {
            metadata["labels"] = json!({ RETIRED: "true" });
        }
        let body = json!({ "metadata": metadata });
        self.api::<PersistentVolumeClaim>()
            .patch(member, &apply::merge(), &Patch::Merge(&body))
            .await?;
        self.observer.record_state(member, state);
        Ok(())
    }

    /// Removes a label of earlier releases, by which Argo CD takes volumes for its own and deletes them.
    pub(crate) async fn remove_instance_label(&self, claim: &PersistentVolumeClaim) -> Result<(), Failure> {
        let body = json!({ "metadata": { "uid": claim.uid(), "labels": { INSTANCE: null } } });
        let api: Api<PersistentVolumeClaim> = self.api();
        api.patch(&claim.name_any(), &apply::merge(), &Patch::Merge(&body))
            .await?;
        Ok(())
    }

    pub(crate) async fn expand(&self, member: &str, bytes: u64) -> Result<(), Failure> {
        let Some(volume) = self.observer.recorded_volume(member) else {
            return Ok(());
        };

        // Keep the spec's notation if it denotes this size.
        let size = &self.observer.render.object.spec.storage.size;
        let size = match size.bytes() {
            Ok(written) if written == bytes => size.to_string(),
            _ => bytes.to_string(),
        };
        let body = json!({
            "metadata": { "uid": volume.uid },
            "spec": { "resources": { "requests": { "storage": size } } },
        });

        let class = self
            .observer
            .render
            .desired
            .storage
            .class
            .as_deref()
            .unwrap_or("the default class");
        let claims: Api<PersistentVolumeClaim> = self.api();
        match claims.patch(member, &apply::merge(), &Patch::Merge(&body)).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.code == 403 || status.code == 422 => Err(Failure::Other(format!(
                "{class} does not let volumes grow (set allowVolumeExpansion: true in the StorageClass, or \
                 storage.expansion: Replace): {}",
                status.message
            ))),
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes the data of a retired volume.
    pub(crate) async fn purge(&mut self, member: &str, uid: &str) -> Result<(), Failure> {
        let retired = self
            .observer
            .recorded_volume(member)
            .is_some_and(|volume| volume.uid == uid && volume.state.retired.is_some());
        if !retired {
            return Ok(());
        }
        match self.live_claim(member, uid).await? {
            Some(claim) if claim.labels().contains_key(RETIRED) => {
                apply::delete(&self.api::<PersistentVolumeClaim>(), &claim, None).await
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Deletes all pods of the cluster, its volumes if asked to, and then removes the finalizer.
    pub(crate) async fn release_cluster(&mut self, delete_data: bool) -> Result<(), Failure> {
        let pods: Api<Pod> = self.api();
        let of_cluster = self.observer.render.names.list_params();
        for pod in pods.list(&of_cluster).await? {
            if self.observer.is_ours(&pod) && pod.labels().contains_key(MEMBER) {
                apply::delete(&pods, &pod, None).await?;
            }
        }
        if delete_data {
            let claims: Api<PersistentVolumeClaim> = self.api();
            for claim in claims.list(&of_cluster).await? {
                let recorded = self.observer.recorded_volume(&claim.name_any());
                if recorded.is_some_and(|volume| claim.uid().as_deref() == Some(&volume.uid)) {
                    apply::delete(&claims, &claim, None).await?;
                }
            }
        }
        self.delete_published(&InUse::default()).await?;
        // The cluster owns their Secrets, so that little is lost.
        if let Err(error) = self.delete_all_certificates().await {
            tracing::warn!(
                cluster = self.observer.render.desired.name,
                %error,
                "cannot delete its cert-manager Certificates"
            );
        }
        self.set_finalizer(false).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_has_grown_when_its_status_says_so() {
        let size = |status: &str| {
            let text = format!("{{spec: {{resources: {{requests: {{storage: 4Gi}}}}}}, status: {status}}}");
            let claim: PersistentVolumeClaim = serde_yaml::from_str(&text).unwrap();
            (
                requested_bytes(&claim).unwrap() >> 30,
                usable_bytes(&claim).unwrap_or(0) >> 30,
            )
        };
        assert_eq!(size("{phase: Pending}"), (4, 0));
        assert_eq!(size("{capacity: {storage: 1Gi}}"), (4, 1));
        assert_eq!(size("{capacity: {storage: 4Gi}}"), (4, 4));
        let pending = "{capacity: {storage: 1Gi}, conditions: [{type: FileSystemResizePending, status: 'True'}]}";
        assert_eq!(size(pending), (4, 4), "it grows with the restart");
    }
}
