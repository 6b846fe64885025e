//! Deletes a cluster according to its deletion policy: fence the members, save the last writes, stop, release.
//!
//! Invariants:
//! - Members are fenced only if there is a place for the last writes.
//! - The final backup and the archives are complete only with what was acknowledged before the [`fence`].
//! - A deletion warns unless its last revision is known to be final and stored.
//! - Retained volumes record their last write, so that a later restore can tell whether it lacks any.

mod archives;
mod fence;
mod final_backup;

pub(crate) use final_backup::stall;

use core::time::Duration;
use mutant::Bug;

use super::{migration, processes};
use crate::backups::backup::Request;
use crate::prelude::*;
use crate::vocabulary::journal::{Fence, Journal, LiftCause};
use crate::vocabulary::spec::DeletionPolicy;
use crate::vocabulary::state::LastWrite;
use crate::vocabulary::step::{StartMode, Step};
use crate::{ClusterView, Next, Reason};

pub(crate) fn decide(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    view.spec.deleting?;
    // The external members keep running, so later deciders first undo what the migration has changed in their cluster.
    if migration::must_leave_first(view) {
        return None;
    }

    if final_backup::lacks_destination(view, journal) && !mutant::planted(Bug::FenceWithoutDestination) {
        return Some(wait_for_destination(view, journal));
    }
    if needs_fence(view)
        && let Some(fencing) = fence::advance(view, journal)
    {
        return Some(fencing);
    }
    if let Some(saving) = wait_for_final_backup(view, journal).or_else(|| wait_for_archives(view, journal)) {
        return Some(saving);
    }

    let reason = match (unsaved(view, journal), final_backup::find(view, journal)) {
        (Some(why), _) => Reason::DeletingUnsaved { why },
        (None, Some(run)) => Reason::DeletingSaved {
            backup: run.name.clone(),
        },
        (None, None) => Reason::Deleting,
    };
    processes::stop_next(view, reason.clone()).or_else(|| {
        let step = release(view, journal);
        Some(Next::take(step, reason))
    })
}

/// Whether the deletion reads from the members, which then need their certificates and Services.
pub(crate) fn needs_members(view: &ClusterView<'_>) -> bool {
    view.spec.deletion_policy == DeletionPolicy::SnapshotThenDelete || needs_fence(view)
}

/// External members outlive the deletion and keep their clients, so a cluster that has any is never fenced.
fn needs_fence(view: &ClusterView<'_>) -> bool {
    let is_own = view.cluster_id().is_some() && !view.spec.has_external_members(&view.state.journal);
    let is_saved = final_backup::is_needed(view) || archives::policies(view).next().is_some();
    is_own && is_saved && !mutant::planted(Bug::DeleteWhileClientsWrite)
}

/// This may take days, so the members keep serving. They are fenced again once there is a destination.
fn wait_for_destination(view: &ClusterView<'_>, journal: &mut Journal) -> Next {
    journal.fence.take_if(|fence| !matches!(fence, Fence::Lifted { .. }));
    let reason = final_backup::why_no_destination(view);
    let opening = fence::open(view, journal, &reason).filter(|_| view.spec.replicas > 0);
    opening.unwrap_or(Next::blocked(reason))
}

/// Keeps the members running until the final backup exists. Returns `None` once it does, or if none is needed.
fn wait_for_final_backup(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    if !final_backup::is_needed(view) || final_backup::find(view, journal).is_some() {
        return None;
    }

    // A backup that may lack the last writes is better than one that can never be taken.
    fence::lift_if_unreachable(view, journal);
    let reason = match journal.fence {
        Some(Fence::Lifted { cause, .. }) => Reason::FinalBackupUnfenced { cause },
        _ => Reason::FinalBackup { no_destination: false },
    };

    // The backup needs a running member, and the cluster may be hibernating. Behind a complete fence, a member must
    // start fenced, or clients could write after the last revision. Without one, the job uses the clients' port.
    let step = match journal.fence {
        Some(Fence::Complete { .. }) => start_member(view, journal, &StartMode::Fenced),
        _ => fence::open(view, journal, &reason),
    };
    Some(step.unwrap_or(Next::wait(reason, Duration::from_secs(5))))
}

fn wait_for_archives(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    let wait = archives::wait(view, journal)?;
    let start = start_member(view, journal, &StartMode::Fenced).filter(|_| !view.quorate);
    start.or(Some(wait))
}

/// With a quorum, the deletion does not wait for a member that cannot start.
fn start_member(view: &ClusterView<'_>, journal: &Journal, mode: &StartMode) -> Option<Next> {
    processes::start_as(view, journal, mode).filter(|start| !view.quorate || start.is_due(view))
}

/// Why the backups may lack the last writes.
fn unsaved(view: &ClusterView<'_>, journal: &Journal) -> Option<String> {
    let LastWrite { revision, is_final } = match journal.fence? {
        Fence::Complete { last_write, .. } => last_write,
        Fence::Lifted { cause, .. } => return Some(cause.to_string()),
        Fence::Restarting { .. } | Fence::Abandoned => return Some(LiftCause::Unfinished.to_string()),
    };

    let short_backup = final_backup::find(view, journal).filter(|run| run.stored.revision < revision);
    let lagging = archives::lagging(view, revision).into_iter().map(|policy| &policy.name);
    let lacking: Vec<&str> = lagging
        .chain(short_backup.map(|run| &run.name))
        .map(String::as_str)
        .collect();
    if !lacking.is_empty() {
        return Some(format!(
            "{} did not store revision {revision} in time",
            lacking.join(" and ")
        ));
    }
    (!is_final && !mutant::planted(Bug::TrustCompleteFence))
        .then(|| format!("a member could not be stopped, and may have accepted writes after revision {revision}"))
}

fn release(view: &ClusterView<'_>, journal: &Journal) -> Step {
    let delete_data = view.spec.deletion_policy != DeletionPolicy::Retain;
    let last_write = match journal.fence {
        Some(Fence::Complete { last_write, .. }) => last_write,
        _ => LastWrite {
            revision: journal.revision_high_water,
            is_final: false,
        },
    };
    // A revision from before the deletion would pass for the last one, although clients may have written since.
    let is_recent = journal.fence.is_some() || view.spec.replicas == 0 || journal.revision_seen >= view.spec.deleting;
    let retained = view
        .members()
        .filter(|member| is_recent && !delete_data && member.external_url.is_none() && !member.volume.deleted);
    Step::Release {
        delete_data,
        retained: retained.map(|member| (member.name.clone(), last_write)).collect(),
    }
}

/// The backups that the deletion needs now.
pub(crate) fn backups(view: &ClusterView<'_>, journal: &Journal) -> Vec<Request> {
    let mut requests = Vec::from_iter(final_backup::request(view, journal));
    requests.extend(archives::snapshots(view, journal));
    requests.dedup();
    requests
}
