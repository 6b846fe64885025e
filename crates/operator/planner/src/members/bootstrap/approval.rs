//! Decides whether a `bootstrap.restore` needs approval, and identifies the plan that is approved.
//!
//! Invariants:
//! - A manifest that was applied before does not go back behind the cluster that came from it.
//! - An optional restore does not pass over retained volumes that may have newer data.
//! - An approval can always be given: its hash stays the same while the restored data only grows. It changes with the
//!   object, the cluster id, a new objection, and more writes to give up.

use crate::backups::continuous::Target;
use crate::backups::resolver::{Caveat, Request, Resolution, RestorePlan};
use crate::facts::inquiry::{self, Inquiry};
use crate::ids::short_hash;
use crate::prelude::*;
use crate::vocabulary::reason::{Occasion, Reason, UseVolumes, rounded};
use crate::vocabulary::spec::RestoreSource;
use crate::{ClusterView, Journal};

/// What the resolver has chosen for the spec.
pub(super) struct Candidate<'a> {
    pub source: &'a RestoreSource,
    pub inquiry: &'a Inquiry,
    pub resolution: &'a Resolution,
    pub plan: &'a RestorePlan,
}

/// Why a restore needs approval.
pub(super) struct Objection {
    /// What it adds to the hash. It is empty if [`inquiry::concerns`] covers the objection.
    pub key: String,
    pub loss: String,
    pub why: String,
}

/// Returns the plan that the user must approve, or `None` if the restore may start. One approval overrides all
/// objections, so the plan names each of them.
pub(super) fn required(
    view: &ClusterView<'_>,
    journal: &mut Journal,
    candidate: &Candidate<'_>,
    of_site: Option<Objection>,
) -> Option<Reason> {
    let &Candidate { resolution, plan, .. } = candidate;
    let is_rebuild = candidate.source.is_rebuild() && candidate.inquiry.request == Request::LATEST;
    let objections = [
        of_site,
        descendant(resolution),
        newer_volumes(view, plan).filter(|_| is_rebuild),
        unencrypted(resolution),
        unread_store(view, journal, resolution),
    ];
    let objections: Vec<Objection> = objections.into_iter().flatten().collect();
    if objections.is_empty() {
        return None;
    }

    let keys: String = objections.iter().map(|objection| objection.key.as_str()).collect();
    let (data, concerns) = (identify_data(journal, candidate), inquiry::concerns(resolution));
    let hash = short_hash(&format!("bootstrap {} {data} {keys}{concerns}", view.spec.uid));
    if view.spec.recovery.acknowledged.contains(&hash) {
        return None;
    }

    let (losses, reasons): (Vec<_>, Vec<_>) = objections.into_iter().map(|found| (found.loss, found.why)).unzip();
    Some(Reason::RecoveryRequired {
        hash,
        plan: inquiry::describe(view, plan) + &inquiry::remarks(resolution),
        loss_bound: losses.join(", and "),
        approval_reason: reasons.join(", and because "),
        occasion: Occasion::Bootstrap,
        backup: Some(plan.route.snapshot.backup.clone()),
    })
}

/// Identifies the data for the hash. The latest state of a cluster that runs has another revision at each survey, so
/// only a fall of that revision counts: the restore would then lack writes that the user was offered.
fn identify_data(journal: &mut Journal, candidate: &Candidate<'_>) -> String {
    let plan = candidate.plan;
    let (Some(Target::Latest), Some(cluster_id)) = (candidate.inquiry.request.target(), plan.cluster_id) else {
        return plan.state();
    };
    let offered = journal.offered_restore.get_or_insert_default();
    if plan.route.revision < offered.revision {
        offered.setbacks = offered.setbacks.saturating_add(1);
    }
    offered.revision = plan.route.revision;
    format!("{cluster_id} after {} setbacks", offered.setbacks)
}

/// Applying an old EtcdCluster manifest again could discard the writes of a *descendant*: a cluster that was restored
/// from the same data before.
fn descendant(resolution: &Resolution) -> Option<Objection> {
    resolution.caveats.iter().find_map(|caveat| match caveat {
        Caveat::Descendant {
            cluster_id, revision, ..
        } => Some(Objection {
            key: String::new(),
            loss: format!("all writes of cluster id {cluster_id}, up to revision {revision}"),
            why: "this manifest may be left from an earlier restore. To get the newest data instead, set \
                  bootstrap.restore to backupRef with the cluster's own policy, without target and clusterID"
                .to_owned(),
        }),
        _ => None,
    })
}

fn newer_volumes(view: &ClusterView<'_>, plan: &RestorePlan) -> Option<Objection> {
    let volumes = &view.state.predecessor.volumes;
    let newest = volumes.contents.first()?;

    let has_all = if newest.cluster_id == plan.cluster_id {
        // A cluster is fenced before its deletion only if it has an archive. Otherwise the revision at which it was
        // stopped is all that can be known, and a snapshot with that revision shows that it was idle.
        let is_archived = view.spec.backups.iter().any(|policy| policy.continuous.is_some());
        let last_write = newest.last_write.filter(|last| last.is_final || !is_archived);
        last_write.is_some_and(|last| last.revision <= plan.route.revision)
    } else {
        // Another cluster has taken this backup after the volume's cluster had ended.
        newest
            .stopped
            .is_some_and(|stopped| stopped < plan.route.snapshot.taken)
    };
    (!has_all).then(|| Objection {
        key: format!("volumes {}", volumes.names.join(" ")),
        loss: format!(
            "the writes after revision {} on the retained volumes",
            plan.route.revision
        ),
        why: format!(
            "an earlier cluster has left volumes that may have newer data. {}",
            UseVolumes(volumes)
        ),
    })
}

fn unencrypted(resolution: &Resolution) -> Option<Objection> {
    resolution.caveats.contains(&Caveat::Unencrypted).then(|| Objection {
        key: String::new(),
        loss: "all data, if the backup is forged".to_owned(),
        why: "the data is not encrypted, and no EtcdBackup vouches for it".to_owned(),
    })
}

/// An unread store may hold a descendant. Once `repair.after` has passed, the restore starts without it.
fn unread_store(view: &ClusterView<'_>, journal: &Journal, resolution: &Resolution) -> Option<Objection> {
    let unread = resolution.unread.first()?;
    let waited = view.now.since(journal.bootstrap.as_ref()?.at);
    let left = view.spec.repair.after.checked_sub(waited)?;
    Some(Objection {
        key: String::new(),
        loss: format!("the writes that only {} has", unread.store),
        why: format!(
            "that store is waited for until repair.after has passed ({} left)",
            rounded(left)
        ),
    })
}
