//! Asks the resolver for the data of a recovery, and says what its answer means for the plan and its approval.
//!
//! Invariants:
//! - A store that cannot be read delays an automatic recovery until `repair.after` has passed, and no longer.
//! - A recovery that leaves stored writes behind is never automatic, unless they are in an unreadable store and
//!   `recovery.fromBackup` accepts such a loss.

use super::{GRACE_PROVEN, QuorumLoss, in_place, lost_for, stall};
use crate::ClusterView;
use crate::backups::continuous::Target;
use crate::backups::resolver::{Caveat, Choice, Request, Resolution, RestorePlan, Subject, Survivor};
use crate::facts::inquiry::{Answer, Inquiry};
use crate::prelude::*;
use crate::vocabulary::journal::{Journal, RecoverySource, Replacement, StoreCheck};
use crate::vocabulary::reason::{Reason, rounded};
use crate::vocabulary::spec::RecoveryPreference;
use crate::vocabulary::step::RestoreData;
use crate::vocabulary::survey::Purpose;

/// What `spec.recovery` requests.
pub(super) fn request(view: &ClusterView<'_>) -> Request {
    match &view.spec.recovery.from {
        RecoveryPreference::Backup {
            name: Some(name),
            target,
        } => view.state.stores.request(name, *target),
        RecoveryPreference::Backup { name: None, target } => Request::State(target.unwrap_or(Target::Latest)),
        RecoveryPreference::Survivor | RecoveryPreference::Salvage => Request::LATEST,
    }
}

/// The question of the current quorum loss. A decision asks again, because a recorder may have uploaded more in the
/// meantime.
fn current(view: &ClusterView<'_>, journal: &Journal) -> Option<Inquiry> {
    let decision = view.state.journal.recovery.as_ref().map(|decision| decision.at);
    Some(Inquiry {
        purpose: Purpose::Recovery,
        subject: Subject::Known(view.identity(journal)?),
        request: request(view),
        since: format!("{:?} {decision:?}", journal.quorum_lost_since),
    })
}

/// The question for which the stores must be read now.
pub(crate) fn inquiry(view: &ClusterView<'_>, journal: &Journal) -> Option<Inquiry> {
    if view.quorate || view.spec.replicas == 0 {
        return None;
    }
    let is_needed = match &journal.recovery {
        Some(decision) if decision.request.is_some() => false,
        // The status offers what the stores have.
        Some(_) if stall::is_stalled(view, journal) => true,
        Some(decision) => match &decision.from {
            RecoverySource::Survivor { .. } if view.spec.recovery.from != RecoveryPreference::Survivor => true,
            RecoverySource::Survivor {
                stores: StoreCheck::Due { .. },
                ..
            } => true,
            from => from.replacement().is_some_and(|new| is_failing(journal, new)),
        },
        None => {
            let (loss, lost_for) = (QuorumLoss::new(view), lost_for(view, journal));
            let is_electing = loss.alive.len() >= view.quorum() && lost_for < view.spec.repair.after;
            loss.voters > 0 && !is_electing && lost_for >= GRACE_PROVEN
        }
    };
    if is_needed { current(view, journal) } else { None }
}

/// `None` if the id of the cluster is unknown, so that no backup can be shown to be its own.
pub(super) fn resolve(view: &ClusterView<'_>, journal: &Journal, survivor: Option<Survivor>) -> Option<Answer> {
    Some(current(view, journal)?.resolve(view, journal, survivor))
}

/// Whether the restore into a new member has failed, for example because its store has gone down.
pub(super) fn is_failing(journal: &Journal, new: &Replacement) -> bool {
    matches!(new.data, Some(RestoreData::Backup(_))) && journal.has_failed_to_create(&new.member)
}

/// Whether a restore keeps failing, and the resolver now has another answer.
pub(super) fn has_alternative(
    view: &ClusterView<'_>,
    journal: &Journal,
    new: &Replacement,
    survivor: Option<Survivor>,
) -> bool {
    if !is_failing(journal, new) {
        return false;
    }
    let Some(RestoreData::Backup(planned)) = &new.data else {
        return false;
    };

    let decision = journal.recovery.as_ref();
    let is_rollback = decision.is_some_and(|decision| decision.request.is_some());
    let answer = match in_place::inquiry(view, journal) {
        Some(inquiry) if is_rollback => Some(inquiry.resolve(view, journal, None)),
        _ => resolve(view, journal, survivor),
    };

    match answer {
        Some(Answer::Resolved(Resolution {
            choice: Choice::Backup(plan),
            ..
        })) => plan.store != planned.store,
        Some(Answer::Resolved(_)) => true,
        Some(Answer::Waiting(_) | Answer::Refused(_)) | None => false,
    }
}

/// Restores data into a new member.
pub(super) fn replacement(view: &ClusterView<'_>, data: RestoreData, hash: &str) -> Result<Replacement, Reason> {
    Ok(Replacement {
        data: Some(data),
        member: view.state.fresh_names.first().cloned().ok_or(Reason::NoFreshName)?,
        token: format!("{}-{hash}", view.spec.uid),
    })
}

/// Why the state of the stores keeps a recovery from being automatic.
pub(super) fn objection(view: &ClusterView<'_>, journal: &Journal, resolution: &Resolution) -> Option<String> {
    if resolution.caveats.contains(&Caveat::Unencrypted) {
        return Some("the data is not encrypted, and may be forged".to_owned());
    }
    if !resolution.caveats.is_empty() {
        return Some("newer data was backed up than the plan restores, or the data is in doubt".to_owned());
    }
    let unread = resolution.unread.first()?;
    if let Some(newer) = resolution.unread.iter().find(|unread| unread.newer_revision.is_some())
        && !view.spec.recovery.from_backup_automatic
    {
        return Some(format!(
            "{} had newer writes (recovery.fromBackup is Acknowledge)",
            newer.store
        ));
    }
    let left = view.spec.repair.after.saturating_sub(lost_for(view, journal));
    (!left.is_zero()).then(|| {
        format!(
            "{} may hold newer writes, and is waited for until repair.after has passed ({} left)",
            unread.store,
            rounded(left)
        )
    })
}

/// The writes that a plan may lose.
pub(super) fn loss_bound(view: &ClusterView<'_>, journal: &Journal, plan: &RestorePlan, caveats: &[Caveat]) -> String {
    let (revision, high, taken) = (
        plan.route.revision,
        journal.revision_high_water,
        plan.route.snapshot.taken,
    );
    if caveats.contains(&Caveat::Foreign) {
        return format!(
            "all data of this cluster: the backup was taken from another cluster with this name, at {taken}"
        );
    }
    let origin = match plan.route.timeline {
        Some(_) => "of the archive".to_owned(),
        None => format!("of the backup, taken at {taken}"),
    };
    if plan.cluster_id != view.cluster_id() {
        return format!(
            "all writes after revision {revision} {origin}, including all since the last restore (the highest \
             observed revision is {high})"
        );
    }
    let known = high.saturating_sub(revision).max(0);
    format!(
        "all writes after revision {revision} {origin}: at least {known} revisions, up to the highest observed ({high})"
    )
}
