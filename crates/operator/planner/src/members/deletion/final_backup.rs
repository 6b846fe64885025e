//! The backup that `SnapshotThenDelete` takes before the volumes are deleted.
//!
//! Invariants:
//! - Only a verified backup is final. If the cluster is fenced, it must have been created after that.
//! - A deletion waits for it without a limit. A stall changes only the status.

use core::time::Duration;

use crate::backups::backup::{self, Phase, Request, Run, Series};
use crate::prelude::*;
use crate::vocabulary::journal::{Fence, Journal};
use crate::vocabulary::spec::DeletionPolicy;
use crate::{ClusterView, Reason, Timestamp, cause};

/// Fewer failed attempts may be chance.
pub(super) const FAILURES_MAX: u32 = 2;
/// The deletion is stalled if its backup cannot start for this long.
const START_TIME: Duration = Duration::from_secs(180);
/// No retention deletes the failed backups of a one-off destination, so each of them adds this to the pause before the next.
const RETRY_STEP: Duration = Duration::from_secs(60);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(3600);

pub(super) fn is_needed(view: &ClusterView<'_>) -> bool {
    view.spec.deletion_policy == DeletionPolicy::SnapshotThenDelete && view.cluster_id().is_some()
}

pub(super) fn lacks_destination(view: &ClusterView<'_>, journal: &Journal) -> bool {
    is_needed(view) && policy(view).or_else(|| one_off(view)).is_none() && find(view, journal).is_none()
}

fn policy(view: &ClusterView<'_>) -> Option<Series> {
    view.spec
        .backups
        .iter()
        .find(|policy| policy.verifies && view.may_back_up_with(policy))
        .map(Series::from)
}

/// Why the cluster [lacks a destination](lacks_destination).
pub(super) fn why_no_destination(view: &ClusterView<'_>) -> Reason {
    // Any policy that verifies would be the destination, if it could be used.
    match view.spec.backups.iter().find(|policy| policy.verifies) {
        Some(policy) => Reason::FinalBackupSuspended {
            policy: policy.name.clone(),
        },
        None => Reason::FinalBackup { no_destination: true },
    }
}

/// A backup that had finished before the deletion does not count, because nobody has chosen its place for this purpose.
/// Neither do the operator's own failed attempts, so that the user can take a wrong destination back.
fn one_off(view: &ClusterView<'_>) -> Option<Series> {
    let prefix = format!("{}-final", view.spec.name);
    let is_own_failure = |run: &Run| run.phase == Phase::Failed && run.name.starts_with(&format!("{prefix}-"));
    let is_current = |run: &Run| run.phase.open() || (run.completed >= view.spec.deleting && !is_own_failure(run));
    let runs = view.state.backups.iter();
    let candidates = runs.filter(|run| run.policy.is_none() && run.verifies && is_current(run));
    Some(Series {
        settings: candidates.max_by_key(|run| run.scheduled)?.name.clone(),
        prefix,
    })
}

/// From when a backup counts as the final one. `None` if none is needed, and until the members are fenced.
fn since(view: &ClusterView<'_>, journal: &Journal) -> Option<Timestamp> {
    let since = match journal.fence {
        Some(Fence::Complete { backups_since, .. } | Fence::Lifted { backups_since, .. }) => Some(backups_since),
        _ => view.spec.deleting.filter(|_| !super::needs_fence(view)),
    };
    since.filter(|_| is_needed(view))
}

/// The backups that are final once they have succeeded.
pub(super) fn attempts<'a>(view: &ClusterView<'a>, journal: &Journal) -> impl Iterator<Item = &'a Run> + use<'a> {
    let since = since(view, journal);
    let runs = view.state.backups.iter();
    runs.filter(move |run| run.verifies && since.is_some_and(|since| run.scheduled >= since))
}

pub(super) fn find<'a>(view: &ClusterView<'a>, journal: &Journal) -> Option<&'a Run> {
    let since = since(view, journal)?;
    let is_final = |run: &&Run| {
        // A backup that has started before the fence may lack writes, whenever it completes.
        let is_new = match journal.fence {
            Some(_) => run.scheduled >= since,
            None => run.completed >= Some(since),
        };
        is_new && run.phase == Phase::Completed && run.verified && view.lineage().owns(run)
    };
    let finals = view.state.backups.iter().filter(is_final);
    finals.max_by_key(|run| run.stored.revision)
}

/// The backup to create now.
pub(super) fn request(view: &ClusterView<'_>, journal: &Journal) -> Option<Request> {
    let since = since(view, journal).filter(|_| find(view, journal).is_none())?;
    let series = policy(view).or_else(|| one_off(view).filter(|_| !is_pausing(view, journal)))?;
    backup::one_since(&series, &view.state.backups, since, view.now)
}

fn is_pausing(view: &ClusterView<'_>, journal: &Journal) -> bool {
    let ends = || attempts(view, journal).filter_map(|run| run.completed);
    let count = u32::try_from(ends().count()).unwrap_or(u32::MAX);
    let pause = RETRY_STEP.saturating_mul(count).min(RETRY_PAUSE_MAX);
    ends().any(|end| view.now.since(end) < pause)
}

/// Why the deletion is stalled, and what the user can do.
pub(crate) fn stall(view: &ClusterView<'_>, journal: &Journal) -> Option<String> {
    let since = since(view, journal).filter(|_| find(view, journal).is_none())?;
    let problem = repeated_failure(view, journal).or_else(|| late_start(view, journal, since))?;
    Some(format!(
        "{problem}. Correct that, or create an EtcdBackup with another destination. Nothing is deleted meanwhile"
    ))
}

fn repeated_failure(view: &ClusterView<'_>, journal: &Journal) -> Option<String> {
    // A backup that has ended without becoming final is disputed or unusable, even if its job has succeeded.
    let failures = |run: &Run| run.failures.max(u32::from(!run.phase.open()));
    let count: u32 = attempts(view, journal).map(failures).sum();
    let failed = attempts(view, journal).filter(|run| failures(run) > 0);
    let last = failed
        .max_by_key(|run| run.scheduled)
        .filter(|_| count >= FAILURES_MAX)?;
    let error = cause::short(last.problem.as_deref().unwrap_or("see its status"));
    Some(format!(
        "The final backup has failed {count} times ({}: {error})",
        last.name
    ))
}

fn late_start(view: &ClusterView<'_>, journal: &Journal, since: Timestamp) -> Option<String> {
    let is_late = |since| view.now.since(since) >= START_TIME;
    let Some(newest) = attempts(view, journal).max_by_key(|run| run.scheduled) else {
        return is_late(since).then(|| "The final backup cannot be created (see the events)".to_owned());
    };
    let wait = newest.wait.as_ref().filter(|wait| is_late(wait.since))?;
    Some(format!(
        "The final backup cannot start ({}: {})",
        newest.name,
        cause::short(&wait.cause)
    ))
}
