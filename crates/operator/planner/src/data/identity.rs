//! Decides what happens to the copy of a cluster's credentials, by which its clients know it after it was deleted.
//!
//! Invariants:
//! - The copy is not updated during a deletion. Secrets may then be gone already, and their successors are of no use.
//! - A copy does not outlast a revocation that its cluster has not finished.

use alloc::collections::BTreeSet;

use crate::backups::backup::Provenance;
use crate::members::bootstrap;
use crate::prelude::*;
use crate::vocabulary::credentials::Keeping;
use crate::vocabulary::spec::DeletionPolicy;
use crate::vocabulary::step::RestoreData;
use crate::{ClusterView, Journal, Next, Step};

pub(crate) fn keeping(view: &ClusterView<'_>, journal: &Journal, next: &Next) -> Option<Keeping> {
    let spec = view.spec;
    if spec.is_external() || (spec.tls.client.is_none() && spec.passwords.is_none()) {
        return None;
    }
    let step = match next {
        Next::Take { step, .. } => Some(step),
        Next::Settled | Next::Wait { .. } | Next::Blocked { .. } => None,
    };
    let is_revoking = journal.revocation.as_ref().is_some_and(|last| !last.is_finished());

    if spec.deleting.is_some() {
        let is_released = matches!(step, Some(Step::Release { .. }));
        let is_discarded = is_released && spec.deletion_policy == DeletionPolicy::Delete;
        return (is_discarded || is_revoking).then_some(Keeping::Delete);
    }

    let origins = origins(view, journal);
    if view.cluster_id().is_none() {
        let is_final =
            spec.adopts() || !bootstrap::is_unstarted(view) || matches!(step, Some(Step::StartMember { .. }));
        return Some(Keeping::TakeOver { origins, is_final });
    }
    Some(Keeping::Update {
        origins,
        revocations: journal.requests.revocations(),
        is_revoking,
        may_create: view.own_members().count() >= spec.replicas as usize,
    })
}

/// The names of the data that the cluster has, or is about to get.
fn origins(view: &ClusterView<'_>, journal: &Journal) -> BTreeSet<String> {
    let mut origins = BTreeSet::from([view.spec.uid.clone()]);
    origins.extend(view.cluster_id().map(|id| id.to_string()));
    let Some((lineage, cluster_id)) = restored(view, journal) else {
        return origins;
    };

    // A member's database file does not show its cluster id, but the record of its volume does.
    let mut left = view.state.predecessor.volumes.contents.iter();
    let volume = left.find(|content| Some(&content.volume) == view.spec.restored_claim.as_ref());
    origins.extend(cluster_id.or_else(|| Some(volume?.cluster_id?.to_string())));
    origins.extend(lineage);
    origins
}

/// The lineage and the cluster id of the last restore, or of the planned first one.
fn restored(view: &ClusterView<'_>, journal: &Journal) -> Option<(Option<String>, Option<String>)> {
    let on_volume = || view.members().find_map(|member| member.volume.provenance.as_ref());
    if let Some(Provenance {
        lineage, cluster_id, ..
    }) = journal.provenance.as_ref().or_else(on_volume)
    {
        return Some((lineage.clone(), cluster_id.clone()));
    }
    let planned = journal.bootstrap.as_ref()?.restore.as_ref()?;
    match &planned.data {
        RestoreData::Backup(plan) if bootstrap::is_unstarted(view) => {
            Some((Some(plan.lineage.to_string()), plan.cluster_id.map(|id| id.to_string())))
        }
        RestoreData::Backup(_) | RestoreData::Salvage { .. } | RestoreData::Empty => None,
    }
}
