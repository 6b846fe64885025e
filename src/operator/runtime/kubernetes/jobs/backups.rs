//! Creates the `EtcdBackup`s of policies.

use crate::api::convert::SCHEDULED_BY_LABEL;
use crate::api::decode::Decoded;
use crate::api::etcd_backup::BackupOwnerReference;
use crate::api::events::EventReason;
pub use crate::api::keys::LAST_BACKUP_FINALIZER;
use crate::api::schedule::rfc3339;
use crate::api::{EtcdBackup, convert};
use crate::operator::reconciler::runtime::Event;
use crate::operator::runtime::kubernetes::api_client::apply;
use crate::operator::runtime::kubernetes::publish::events::Recorder;
use crate::planner::backup::Request;
use crate::planner::resources::short_hash;
use kube::api::PostParams;
use kube::{Api, Resource, ResourceExt};

/// Creates a backup unless it exists. Its name gets a suffix if another object holds it. `is_last` marks the final
/// backup of a cluster that is being deleted, which must outlive the policy.
pub async fn create(
    api: &Api<Decoded<EtcdBackup>>,
    events: &Recorder,
    policy: &EtcdBackup,
    request: &Request,
    is_last: bool,
) -> Result<(), kube::Error> {
    // A policy that is being deleted creates backups only while it is kept for its cluster's last one.
    let is_held = policy.finalizers().iter().any(|name| name == LAST_BACKUP_FINALIZER);
    if policy.metadata.deletion_timestamp.is_some() && !is_held {
        return Ok(());
    }

    let mut child = convert::requested(policy, request);
    // Only scheduled backups have this label. Others get no owner, because they must not be deleted with the policy.
    let is_scheduled = child.labels().contains_key(SCHEDULED_BY_LABEL);
    if policy.spec.backup_owner_reference == Some(BackupOwnerReference::Policy) && is_scheduled && !is_last {
        child.metadata.owner_references = policy.controller_owner_ref(&()).map(|owner| vec![owner]);
    }

    let mut name = request.name.clone();
    loop {
        child.metadata.name = Some(name.clone());
        match apply::create(api, &PostParams::default(), &Decoded(child.clone())).await {
            Ok(_) => break,
            Err(kube::Error::Api(status)) if status.code == 409 => match api.get_metadata_opt(&name).await? {
                // Another operator has created this backup, or the cache is stale.
                Some(other) if other.labels().get(SCHEDULED_BY_LABEL) == child.labels().get(SCHEDULED_BY_LABEL) => {
                    return Ok(());
                }
                Some(_) if name == request.name => name = format!("{name}-{}", &short_hash(&name)[..6]),
                // Concurrent updates of a ResourceQuota cause conflicts too.
                _ => return Err(kube::Error::Api(status)),
            },
            Err(error) => return Err(error),
        }
    }

    let message = format!("backup {name} has been due since {}", rfc3339(request.scheduled));
    events
        .emit(
            &policy.object_ref(&()),
            &Event::normal(EventReason::BackupScheduled, message),
        )
        .await;
    Ok(())
}
