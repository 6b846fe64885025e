//! PersistentVolumeClaims that were never bound: they are created again when their StorageClass changes, or when a user
//! deletes one, before the cluster is bootstrapped.
//!
//! Invariants:
//! 1. A claim is deleted only if it was never bound, and only before the cluster has an id, so it holds no data.
//! 2. It is removed from the record before it is deleted, so that a crash in between leaves a claim that is found
//!    again.

use super::Members;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::failure::Failure;
use crate::operator::runtime::kubernetes::objects::claims::{classes, is_unbound};
use crate::operator::runtime::kubernetes::publish::record_store::RecordStore;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use kube::api::Api;

impl Members<'_> {
    /// Deletes the unbound claims with an outdated StorageClass, or all unbound claims if a user has deleted one. The
    /// planner creates their members again, under the same names.
    pub(crate) async fn recreate_unusable_claims(&mut self, store: &mut RecordStore) -> Result<(), Failure> {
        let Some(record) = self.observer.record.clone() else {
            return Ok(());
        };
        // Only a cluster that was never bootstrapped is known to have no data on these claims.
        if record.journal.cluster_id.is_some() || !self.observer.has_unusable_claims {
            return Ok(());
        }
        // The observation may come from stale watch caches.
        if !self.observer.confirm().await? {
            return Ok(());
        }

        let claims: Api<PersistentVolumeClaim> = self.writer.api();
        let mut untouched = Vec::new();
        for (name, volume) in record.volumes.iter().filter(|(_, volume)| !volume.state.wrote) {
            let live = claims.get_opt(name).await?;
            untouched.push((name, live.filter(|claim| claim.uid().as_deref() == Some(&volume.uid))));
        }

        let has_data = record.volumes.values().any(|volume| volume.state.wrote);
        // A user who deletes a pending claim wants a new attempt, also for the others. The bootstrap can start over
        // only while no member has written.
        let retry = !has_data && untouched.iter().any(|(_, live)| live.is_none());
        let (mut recreated, mut deleted) = (Vec::new(), Vec::new());
        for (name, live) in untouched {
            let is_unusable = match &live {
                None => retry,
                Some(claim) => {
                    is_unbound(claim) && (retry || !self.observer.render.desired.storage.accepts(&classes(claim)))
                }
            };
            if is_unusable {
                tracing::info!(claim = name, "recreating an unusable claim");
                self.stop(name).await?;
                recreated.push(name);
                deleted.extend(live);
            }
        }
        if recreated.is_empty() {
            return Ok(());
        }

        // The record changes first, so that a crash in between leaves a claim that is found again.
        if let Some(record) = &mut self.observer.record {
            record.volumes.retain(|name, _| !recreated.contains(&name));
        }
        store
            .persist(self.observer, self.writer, &record.journal)
            .await
            .map_err(|error| Failure::Other(error.to_string()))?;
        for claim in &deleted {
            // It may have been bound since. Then it stays.
            let live = claims.get_opt(&claim.name_any()).await?;
            if let Some(live) = live.filter(|live| live.uid() == claim.uid() && is_unbound(live)) {
                apply::delete(&claims, &live, None).await?;
            }
        }
        Ok(())
    }
}
