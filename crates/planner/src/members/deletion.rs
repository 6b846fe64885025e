//! Deletes a cluster according to its deletion policy: fence the members, save the last writes, stop, release.
//!
//! Invariants:
//! - The final backup and the archives are complete only with what was acknowledged before the [`fence`].
//! - An archive delays a deletion for at most [`ARCHIVE_TIME`]. Only `SnapshotThenDelete` waits without a limit.
//! - Retained volumes record their last write, so that a later restore can tell whether it lacks any.

mod fence;

use crate::prelude::*;
use core::time::Duration;
use mutant::Bug;

use super::{migration, processes};
use crate::actions::step::{StartMode, Step};
use crate::data::backup::{self, Phase, Policy, Request, Run};
use crate::input::journal::{Fence, Journal};
use crate::input::spec::DeletionPolicy;
use crate::input::state::LastWrite;
use crate::input::view::ClusterView;
use crate::report::reason::Reason;
use crate::{Next, Timestamp};

/// How long the archives may take to get the last revision.
const ARCHIVE_TIME: Duration = Duration::from_secs(120);
/// After this time, a snapshot is taken in place of a recorder that has not caught up.
const RECORDER_TIME: Duration = Duration::from_secs(40);

pub(crate) fn decide(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    view.spec.deleting?;
    // The external members keep running, so later deciders first undo what the migration has changed in their cluster.
    if migration::must_leave_first(view) {
        return None;
    }

    let fencing = needs_fence(view).then(|| fence::advance(view, journal)).flatten();
    let saving = fencing
        .or_else(|| wait_for_final_backup(view, journal))
        .or_else(|| wait_for_archives(view, journal));
    saving.or_else(|| {
        let reason = unsaved(view, journal).map_or(Reason::Deleting, |why| Reason::DeletingUnsaved { why });
        Some(
            processes::stop_next(view, reason.clone()).unwrap_or_else(|| Next::Take {
                step: release(view, journal),
                reason,
            }),
        )
    })
}

/// Whether the deletion reads from the members, which then need their certificates and Services.
pub(crate) fn needs_members(view: &ClusterView<'_>) -> bool {
    view.spec.deletion_policy == DeletionPolicy::SnapshotThenDelete || needs_fence(view)
}

fn needs_final_backup(view: &ClusterView<'_>) -> bool {
    view.spec.deletion_policy == DeletionPolicy::SnapshotThenDelete && view.cluster_id().is_some()
}

/// External members outlive the deletion and keep their clients, so a cluster that has any is never fenced.
fn needs_fence(view: &ClusterView<'_>) -> bool {
    let is_own = view.cluster_id().is_some() && !view.spec.has_external_members(&view.state.journal);
    let is_saved = needs_final_backup(view) || archives(view).next().is_some();
    is_own && is_saved && !mutant::planted(Bug::DeleteWhileClientsWrite)
}

fn archives<'a>(view: &ClusterView<'a>) -> impl Iterator<Item = &'a Policy> {
    let policies = view.spec.backups.iter();
    policies.filter(|policy| policy.continuous.is_some() && !policy.suspended)
}

/// From when a backup counts as the final one. `None` while the members are being fenced.
fn final_since(view: &ClusterView<'_>, journal: &Journal) -> Option<Timestamp> {
    match journal.fence {
        Some(Fence::Complete { backups_since, .. }) => Some(backups_since),
        Some(Fence::Abandoned) => view.spec.deleting,
        _ => view.spec.deleting.filter(|_| !needs_fence(view)),
    }
}

fn wait_for_final_backup(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    let since = final_since(view, journal).filter(|_| needs_final_backup(view))?;
    let is_fenced = matches!(journal.fence, Some(Fence::Complete { .. }));
    // A backup that has started before the fence may lack writes, whenever it completes.
    let is_final = |run: &Run| {
        let is_new = if is_fenced {
            run.scheduled >= since
        } else {
            run.completed >= Some(since)
        };
        is_new && run.phase == Phase::Completed && run.verified && view.lineage().owns(run)
    };
    if view.state.backups.iter().any(is_final) {
        return None;
    }

    // The backup is taken from a running member, and the cluster may be hibernating.
    let start = if is_fenced {
        fence::start(view, journal)
    } else {
        fence::lift(view).or_else(|| start_member(view, journal, &StartMode::Resume))
    };
    // Only a verified backup counts as the final one, so the wait would never end without a policy that verifies.
    let no_destination = !view.spec.backups.iter().any(|policy| policy.verifies);
    let reason = Reason::FinalBackup { no_destination };
    start.or(Some(if no_destination {
        Next::Blocked { reason }
    } else {
        Next::Wait {
            reason,
            requeue_after: Duration::from_secs(5),
        }
    }))
}

/// With a quorum, the deletion does not wait for a member that cannot start.
fn start_member(view: &ClusterView<'_>, journal: &Journal, mode: &StartMode) -> Option<Next> {
    processes::start_as(view, journal, mode).filter(|start| !view.quorate || start.is_due(view))
}

/// The continuous policies from whose stores this revision cannot be restored.
fn lagging<'a>(view: &ClusterView<'a>, revision: i64) -> Vec<&'a Policy> {
    let id = view.cluster_id();
    let has_revision = |policy: &Policy| {
        let mut windows = policy.continuous.iter().flat_map(|continuous| &continuous.windows);
        let is_enough = |run: &Run| run.stored.cluster_id == id && run.stored.revision >= revision;
        windows.any(|window| window.cluster_id == id && window.last >= revision)
            || runs_of(view, policy).any(|run| run.phase == Phase::Completed && is_enough(run))
    };
    archives(view).filter(|policy| !has_revision(policy)).collect()
}

fn runs_of<'a>(view: &ClusterView<'a>, policy: &Policy) -> impl Iterator<Item = &'a Run> {
    let runs = view.state.backups.iter();
    runs.filter(|run| run.policy.as_ref() == Some(&policy.name))
}

fn names(policies: &[&Policy]) -> String {
    let names: Vec<&str> = policies.iter().map(|policy| policy.name.as_str()).collect();
    names.join(" and ")
}

fn wait_for_archives(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    let Some(Fence::Complete { at, last_write, .. }) = journal.fence else {
        return None;
    };
    let mut awaited = lagging(view, last_write.revision);
    // Only snapshots have users and roles, so the one that a recorder has requested for a change must finish.
    if awaited.is_empty() {
        awaited.extend(archives(view).filter(|policy| runs_of(view, policy).any(|run| run.phase.open())));
    }
    let until = at.plus(ARCHIVE_TIME);
    if awaited.is_empty() || view.now >= until {
        return None;
    }

    let start = fence::start(view, journal).filter(|_| !view.quorate);
    start.or(Some(Next::Wait {
        reason: Reason::LastWrites {
            policies: names(&awaited),
            revision: last_write.revision,
            until,
        },
        requeue_after: Duration::from_secs(1),
    }))
}

/// Why the backups may lack the last writes.
fn unsaved(view: &ClusterView<'_>, journal: &Journal) -> Option<String> {
    match journal.fence? {
        Fence::Complete { last_write, .. } => {
            let lagging = lagging(view, last_write.revision);
            let revision = last_write.revision;
            (!lagging.is_empty()).then(|| format!("{} did not store revision {revision} in time", names(&lagging)))
        }
        _ => Some("the members could not be closed to clients first".to_owned()),
    }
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
    let members = view.state.members.iter();
    let retained = members.filter(|member| !delete_data && member.external_url.is_none() && !member.volume.deleted);
    Step::Release {
        delete_data,
        retained: retained.map(|member| (member.name.clone(), last_write)).collect(),
    }
}

/// The backups that the deletion needs now.
pub(crate) fn backups(view: &ClusterView<'_>, journal: &Journal) -> Vec<Request> {
    let Some(since) = final_since(view, journal) else {
        return Vec::new();
    };
    let mut requests = Vec::from_iter(backup::last_backup(view.spec, view.state, since, view.now));
    if let Some(Fence::Complete { at, last_write, .. }) = journal.fence
        && (RECORDER_TIME..ARCHIVE_TIME).contains(&view.now.since(at))
    {
        let lagging = lagging(view, last_write.revision).into_iter();
        let idle = lagging.filter(|policy| runs_of(view, policy).all(|run| run.scheduled < since));
        requests.extend(idle.map(|policy| backup::request_since(policy, view.state, since)));
    }
    requests.dedup();
    requests
}
