//! Reports a recovery or a restore that does not finish, with the other sources of data and what each would lose.
//!
//! Invariant: a stall changes only the status. The operator keeps retrying, and only the user changes the source.

use super::{QuorumLoss, archived, changed_survivors, execution, proposal, replacement, stores};
use crate::backups::resolver::{Choice, RestorePlan};
use crate::facts::inquiry::{self, Answer};
use crate::prelude::*;
use crate::vocabulary::journal::{Journal, RecoveryDecision, RecoverySource};
use crate::vocabulary::spec::Bootstrap;
use crate::vocabulary::state::{Crash, Member};
use crate::vocabulary::step::RestoreData;
use crate::{ClusterView, cause};

/// Fewer failures in a row may be chance.
const FAILURES_MAX: u32 = 3;

/// Whether a recovery, a rollback or the restore of a new cluster is in progress.
fn is_restoring(view: &ClusterView<'_>, journal: &Journal) -> bool {
    let is_suspended = view.spec.paused || view.spec.deleting.is_some() || view.spec.replicas == 0;
    let is_bootstrap = matches!(view.spec.bootstrap, Bootstrap::Restore(_)) && journal.cluster_id.is_none();
    !is_suspended && (journal.recovery.is_some() || is_bootstrap)
}

/// Describes the member with the recovered or restored data, if it keeps exiting.
fn crash_loop(view: &ClusterView<'_>, journal: &Journal) -> Option<String> {
    let has_new_data = |member: &&Member| {
        let decision = journal.recovery.as_ref();
        decision.is_none_or(|decision| member.volume.recovering.as_ref() == Some(&decision.hash))
    };
    view.members().filter(has_new_data).find_map(|member| {
        let Crash { count, message, .. } = member.last_exit()?;
        (count >= FAILURES_MAX).then(|| format!("{} keeps exiting ({})", member.name, cause::short(&message)))
    })
}

/// Whether one of its steps, or the member that it has started, keeps failing.
fn keeps_failing(view: &ClusterView<'_>, journal: &Journal) -> bool {
    let has_failing_step = journal.failures.iter().any(|failure| failure.count >= FAILURES_MAX);
    is_restoring(view, journal) && (has_failing_step || crash_loop(view, journal).is_some())
}

/// The deadline covers whatever hangs or repeats itself without an error.
pub(super) fn is_stalled(view: &ClusterView<'_>, journal: &Journal) -> bool {
    let is_overdue = journal
        .progress
        .is_some_and(|progress| view.now.since(progress.at) >= view.spec.progress_deadline);
    keeps_failing(view, journal) || (is_overdue && is_restoring(view, journal))
}

/// What the user can do about a stall. `None` if there is no stall.
pub(crate) fn advice(view: &ClusterView<'_>, journal: &Journal) -> Option<String> {
    if !is_stalled(view, journal) {
        return None;
    }

    let options = match &journal.recovery {
        Some(decision) => recovery_options(view, journal, decision),
        None => match journal
            .bootstrap
            .as_ref()
            .and_then(|decision| decision.restore.as_ref())
        {
            Some(restore) => earlier_states(view, &restore.data, "spec.bootstrap.restore"),
            None => Vec::new(),
        },
    };
    let options = if options.is_empty() {
        "none is known, but quorate backups lists everything in a store".to_owned()
    } else {
        options.join("; or ")
    };

    let crash = crash_loop(view, journal).map_or_else(String::new, |crash| format!("{crash}. "));
    Some(format!(
        "{crash}An edit of spec.storage.size or spec.resources reaches the next attempt. Other sources: {options}"
    ))
}

fn recovery_options(view: &ClusterView<'_>, journal: &Journal, decision: &RecoveryDecision) -> Vec<String> {
    if decision.request.is_some() {
        let loss = journal
            .set_aside
            .as_ref()
            .map(|earlier| format!("may lose {}", earlier.loss_bound));
        return vec![format!(
            "remove the annotation quorate.dev/restore to keep the current data, which {}",
            loss.as_deref().unwrap_or("loses nothing")
        )];
    }

    let mut options = Vec::new();
    match &decision.from {
        RecoverySource::Survivor { .. } => options.extend(recovered_survivor(view, decision)),
        RecoverySource::Replacement(_) => {
            options.extend(survivor(view, journal).or_else(|| changed_survivors::describe_abandoned(view)))
        }
    }
    match decision.from.replacement().and_then(|new| new.data.as_ref()) {
        Some(data @ RestoreData::Backup(_)) => {
            options.extend(salvage(view, journal));
            options.extend(earlier_states(
                view,
                data,
                "spec.recovery.from to Backup and spec.recovery",
            ));
        }
        Some(RestoreData::Salvage { .. } | RestoreData::Empty) | None => options.extend(latest_state(view, journal)),
    }
    options
}

/// The survivor that waits while the later writes are restored from a store.
fn recovered_survivor(view: &ClusterView<'_>, decision: &RecoveryDecision) -> Option<String> {
    decision
        .from
        .replacement()
        .filter(|new| view.member(&new.member).is_none())?;
    let survivor = execution::recovered_member(view, decision)?;
    Some(format!(
        "set spec.recovery.acknowledge to {} to continue with {}, which loses all writes after revision {}",
        archived::waiver(decision),
        survivor.name,
        archived::recovered_revision(view, survivor)?
    ))
}

fn survivor(view: &ClusterView<'_>, journal: &Journal) -> Option<String> {
    if let (Some(member), Some(decision)) = (changed_survivors::waiting(view), &journal.set_aside) {
        return Some(format!(
            "set spec.recovery.from to Survivor to continue with {}, which may lose {}",
            member.name, decision.loss_bound
        ));
    }
    let survivors = QuorumLoss::new(view).survivors().into_iter();
    let (listed, member) = survivors.max_by_key(|(listed, member)| proposal::completeness(journal, listed, member))?;
    let loss = proposal::loss_bound(view, journal, false, proposal::revision(journal, listed, member));
    Some(format!(
        "set spec.recovery.from to Survivor to continue with {}, which may lose {loss}",
        member.name
    ))
}

fn salvage(view: &ClusterView<'_>, journal: &Journal) -> Option<String> {
    let members: Vec<&Member> = view.voter_members().collect();
    let best = replacement::best_salvage(view, journal, &members).0?;
    Some(format!(
        "set spec.recovery.from to Salvage to use the damaged data of {}, which loses {}",
        best.member.name,
        replacement::salvage_loss(journal, best.salvage, best.content)
    ))
}

fn latest_state(view: &ClusterView<'_>, journal: &Journal) -> Option<String> {
    let resolution = match stores::resolve(view, journal, None)? {
        Answer::Waiting(pending) => return Some(format!("wait for the survey of {}", pending.join(" and "))),
        Answer::Refused(refusal) => return Some(format!("no backup can be restored now: {refusal}")),
        Answer::Resolved(resolution) => resolution,
    };
    let Choice::Backup(plan) = &resolution.choice else {
        return None;
    };
    Some(format!(
        "set spec.recovery.from to Backup to {}, which loses {}",
        inquiry::describe(view, plan),
        stores::loss_bound(view, journal, plan, &resolution.caveats)
    ))
}

/// The snapshot of a plan without its archive, and the newest other backup. `field` is the parent of `target` and
/// `backupRef`.
fn earlier_states(view: &ClusterView<'_>, data: &RestoreData, field: &str) -> Vec<String> {
    let RestoreData::Backup(plan) = data else {
        return Vec::new();
    };
    let RestorePlan { route, cluster_id, .. } = &**plan;

    let without_archive = Some(&route.snapshot)
        .filter(|base| base.revision < route.revision)
        .map(|base| (format!("target.revision to {}", base.revision), base));
    let backups = view.state.stores.known.iter().flat_map(|store| &store.backups);
    let other = backups
        .filter(|backup| backup.is_verified && backup.defect.is_none() && Some(backup.cluster_id) == *cluster_id)
        .map(|backup| &backup.snapshot)
        .filter(|other| other.backup != route.snapshot.backup && other.revision <= route.revision)
        .max_by_key(|other| other.revision)
        .map(|other| (format!("backupRef.name to {}", other.backup), other));

    let options = without_archive.into_iter().chain(other).map(|(setting, snapshot)| {
        format!(
            "set {field}.{setting}, which loses all writes after revision {} ({})",
            snapshot.revision, snapshot.taken
        )
    });
    options.collect()
}
