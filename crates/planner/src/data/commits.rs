//! What the planner does while a quorum confirms reads, but commits nothing. Members whose disks hang behave like this.
//!
//! Invariants:
//! - No membership change is proposed in this state: it would take effect when the disks return.
//! - Members that were unhealthy together are not replaced because some of them recover a little later than others.

use core::cmp::Reverse;
use core::time::Duration;

use crate::facts::view::ClusterView;
use crate::prelude::*;
use crate::{Next, Reason};

const REQUEUE: Duration = Duration::from_secs(2);
/// How long the remaining members get to recover after a quorum has.
const GRACE: Duration = Duration::from_secs(30);

/// Why writes fail although there is a quorum.
pub(crate) fn failure(view: &ClusterView<'_>) -> Option<Reason> {
    let voters = || view.voter_members();
    let error = voters()
        .find_map(|member| member.report.as_ref()?.write_error.clone())
        .filter(|_| view.quorate)?;
    if let Some(full) = voters().find(|member| member.disk_full) {
        return Some(Reason::DiskFull {
            member: full.name.clone(),
        });
    }
    let unhealthy = voters().filter(|member| !member.healthy());
    Some(Reason::WritesStalled {
        error,
        unhealthy: unhealthy.map(|member| member.name.clone()).collect(),
    })
}

pub(crate) fn wait(view: &ClusterView<'_>) -> Option<Next> {
    Some(match failure(view)? {
        reason @ Reason::DiskFull { .. } => Next::Blocked { reason },
        reason => Next::Wait {
            reason,
            requeue_after: REQUEUE,
        },
    })
}

/// Whether a quorum became healthy less than [`GRACE`] ago. False while a learner exists, so that its replacement
/// continues.
pub(crate) fn have_just_resumed(view: &ClusterView<'_>) -> bool {
    let voters = view.voter_members();
    let mut healthy_for: Vec<Duration> = voters
        .filter(|member| member.healthy())
        .map(|member| member.health_for(view.now))
        .collect();
    healthy_for.sort_by_key(|time| Reverse(*time));
    healthy_for.truncate(view.quorum());
    let grace = GRACE.min(view.spec.repair.after);
    view.learners().next().is_none() && healthy_for.last().is_some_and(|time| *time < grace)
}
