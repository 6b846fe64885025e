//! Waits until the continuous backups of a fenced cluster have its last revision.
//!
//! Invariant: the archives delay a deletion for at most [`ARCHIVE_TIME`] after the fence is complete.

use core::time::Duration;

use crate::backups::backup::{self, Phase, Policy, Request, Run};
use crate::prelude::*;
use crate::vocabulary::journal::{Fence, Journal};
use crate::{ClusterView, Next, Reason};

/// How long the archives may take to get the last revision.
const ARCHIVE_TIME: Duration = Duration::from_secs(120);
/// After this time, a snapshot is taken in place of a recorder that has not caught up.
const RECORDER_TIME: Duration = Duration::from_secs(40);

pub(super) fn policies<'a>(view: &ClusterView<'a>) -> impl Iterator<Item = &'a Policy> {
    let policies = view.spec.backups.iter();
    policies.filter(|policy| policy.continuous.is_some() && !policy.suspended)
}

/// The continuous policies from whose stores this revision cannot be restored.
pub(super) fn lagging<'a>(view: &ClusterView<'a>, revision: i64) -> Vec<&'a Policy> {
    let id = view.cluster_id();
    let has_revision = |policy: &Policy| {
        let mut windows = policy.continuous.iter().flat_map(|continuous| &continuous.windows);
        let is_enough = |run: &Run| run.stored.cluster_id == id && run.stored.revision >= revision;
        windows.any(|window| window.cluster_id == id && window.last >= revision)
            || runs_of(view, policy).any(|run| run.phase == Phase::Completed && is_enough(run))
    };
    policies(view).filter(|policy| !has_revision(policy)).collect()
}

fn runs_of<'a>(view: &ClusterView<'a>, policy: &Policy) -> impl Iterator<Item = &'a Run> {
    let runs = view.state.backups.iter();
    runs.filter(|run| run.policy.as_ref() == Some(&policy.name))
}

pub(super) fn wait(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    let Some(Fence::Complete { at, last_write, .. }) = journal.fence else {
        return None;
    };
    let mut awaited = lagging(view, last_write.revision);
    // Only snapshots have users and roles, so the one that a recorder has requested for a change must finish.
    if awaited.is_empty() {
        awaited.extend(policies(view).filter(|policy| runs_of(view, policy).any(|run| run.phase.open())));
    }
    let until = at.plus(ARCHIVE_TIME);
    if awaited.is_empty() || view.now >= until {
        return None;
    }

    let names: Vec<&str> = awaited.iter().map(|policy| policy.name.as_str()).collect();
    let reason = Reason::LastWrites {
        policies: names.join(" and "),
        revision: last_write.revision,
        until,
    };
    Some(Next::wait(reason, Duration::from_secs(1)))
}

/// The snapshots that take the place of recorders that have not caught up.
pub(super) fn snapshots(view: &ClusterView<'_>, journal: &Journal) -> Vec<Request> {
    match journal.fence {
        Some(Fence::Complete {
            at,
            backups_since,
            last_write,
        }) if (RECORDER_TIME..ARCHIVE_TIME).contains(&view.now.since(at)) => {
            let lagging = lagging(view, last_write.revision).into_iter();
            let idle = lagging.filter(|policy| runs_of(view, policy).all(|run| run.scheduled < backups_since));
            idle.map(|policy| backup::request_since(&policy.into(), &view.state.backups, backups_since))
                .collect()
        }
        _ => Vec::new(),
    }
}
