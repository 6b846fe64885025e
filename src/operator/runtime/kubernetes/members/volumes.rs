//! PersistentVolumeClaims of members: recorded state, expansion and deletion.
//!
//! Invariant: a claim is the member's only if it has the recorded uid.

use super::Members;
use crate::api::events::EventReason;
use crate::api::keys::{CLUSTER_ID, MEMBER_ID, UNREADABLE_VOLUME};
use crate::api::stored::Unreadable;
use crate::operator::reconciler::runtime::{Error, Event};
use crate::operator::reconciler::volume::VolumeState;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::names::{INSTANCE, MEMBER, RETIRED, VOLUME};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use kube::api::{Api, Patch};
use serde_json::json;
use std::collections::BTreeMap;

impl Members<'_> {
    /// The member's claim, if it still is the one with this uid.
    pub(crate) async fn live_claim(&self, member: &str, uid: &str) -> Result<Option<PersistentVolumeClaim>, Failure> {
        let live = self.writer.api::<PersistentVolumeClaim>().get_opt(member).await?;
        Ok(live.filter(|claim| claim.uid().as_deref() == Some(uid)))
    }

    pub(crate) async fn check_volume(&self, member: &str) -> Result<(), Error> {
        let uid = self.observer.recorded_volume(member).map(|volume| volume.uid.clone());
        match self.live_claim(member, &uid.unwrap_or_default()).await? {
            None => Err(Error::refused("its PersistentVolumeClaim is gone")),
            Some(claim) if claim.metadata.deletion_timestamp.is_some() => {
                Err(Error::refused("its PersistentVolumeClaim is being deleted"))
            }
            Some(_) => Ok(()),
        }
    }

    pub(crate) async fn save_volume(&mut self, member: &str, state: VolumeState) -> Result<(), Error> {
        if let Some(volume) = self.observer.recorded_volume(member)
            && volume.state != state
        {
            let uid = volume.uid.clone();
            self.write_state(member, &uid, state).await?;
        }
        Ok(())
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
        self.writer
            .api::<PersistentVolumeClaim>()
            .patch(member, &apply::merge(), &Patch::Merge(&body))
            .await?;
        self.observer.record_state(member, state);
        Ok(())
    }

    pub(crate) async fn keep_unreadable_state(
        &mut self,
        claim: &PersistentVolumeClaim,
        cause: &Unreadable,
    ) -> Result<(), Failure> {
        let (name, state) = (claim.name_any(), claim.annotations().get(VOLUME));
        let body = json!({ "metadata": { "uid": claim.uid(), "annotations": { UNREADABLE_VOLUME: state } } });
        self.writer
            .api::<PersistentVolumeClaim>()
            .patch(&name, &apply::merge(), &Patch::Merge(&body))
            .await?;

        let message = format!(
            "the annotation {VOLUME} of PersistentVolumeClaim {name} {cause}: the operator continues with what it \
             can read; inspect the original in the annotation {UNREADABLE_VOLUME}"
        );
        let event = Event::warning(EventReason::StateUnreadable, message);
        self.events.emit(&self.observer.reference(), &event).await;
        Ok(())
    }

    /// Removes a label of earlier releases, by which Argo CD takes volumes for its own and deletes them.
    pub(crate) async fn remove_instance_label(&self, claim: &PersistentVolumeClaim) -> Result<(), Failure> {
        let body = json!({ "metadata": { "uid": claim.uid(), "labels": { INSTANCE: null } } });
        let api: Api<PersistentVolumeClaim> = self.writer.api();
        api.patch(&claim.name_any(), &apply::merge(), &Patch::Merge(&body))
            .await?;
        Ok(())
    }

    /// Requests a size of `bytes` for a member's claim. Does nothing if the member has no recorded volume.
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
        let claims: Api<PersistentVolumeClaim> = self.writer.api();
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
                apply::delete(&self.writer.api::<PersistentVolumeClaim>(), &claim, None).await
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Deletes all pods of the cluster, and its volumes if asked to.
    pub(crate) async fn delete_all(&mut self, delete_data: bool) -> Result<(), Failure> {
        let pods: Api<Pod> = self.writer.api();
        let of_cluster = self.observer.render.names.list_params();
        for pod in pods.list(&of_cluster).await? {
            if self.observer.is_ours(&pod) && pod.labels().contains_key(MEMBER) {
                apply::delete(&pods, &pod, None).await?;
            }
        }
        if delete_data {
            let claims: Api<PersistentVolumeClaim> = self.writer.api();
            for claim in claims.list(&of_cluster).await? {
                let recorded = self.observer.recorded_volume(&claim.name_any());
                if recorded.is_some_and(|volume| claim.uid().as_deref() == Some(&volume.uid)) {
                    apply::delete(&claims, &claim, None).await?;
                }
            }
        }
        Ok(())
    }
}
