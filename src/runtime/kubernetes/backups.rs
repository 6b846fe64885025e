//! Creates the `EtcdBackup`s of policies.

use super::events::Recorder;
use crate::api::decode::Decoded;
use crate::api::etcd_backup::BackupOwnerReference;
use crate::api::schedule::rfc3339;
use crate::api::{EtcdBackup, convert};
use crate::planner::backup::Request;
use crate::reconciler::runtime::Event;
use kube::api::PostParams;
use kube::{Api, Resource, ResourceExt};

/// Keeps a policy until the last backup of its cluster is taken.
pub const LAST_BACKUP_FINALIZER: &str = "quorate.dev/last-backup";

/// Creates a backup unless it exists. The last backup of a cluster is kept when its policy is deleted.
pub async fn create(
    api: &Api<Decoded<EtcdBackup>>,
    events: &Recorder,
    policy: &EtcdBackup,
    request: &Request,
    is_last: bool,
) -> Result<(), kube::Error> {
    let is_held = policy.finalizers().iter().any(|name| name == LAST_BACKUP_FINALIZER);
    if policy.metadata.deletion_timestamp.is_some() && !is_held {
        return Ok(());
    }
    let mut child = convert::child(policy, &request.name, request.scheduled);
    if policy.spec.backup_owner_reference == Some(BackupOwnerReference::Policy) && !is_last {
        child.metadata.owner_references = policy.controller_owner_ref(&()).map(|owner| vec![owner]);
    }
    match api.create(&PostParams::default(), &Decoded(child)).await {
        Ok(_) => {
            let message = format!(
                "backup {} has been due since {}",
                request.name,
                rfc3339(request.scheduled)
            );
            events
                .emit(&policy.object_ref(&()), &Event::normal("BackupScheduled", message))
                .await;
            Ok(())
        }
        // Another operator has acted on this tick, or the cache is stale.
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        Err(error) => Err(error),
    }
}
