//! What the planner does while a quorum confirms reads, but commits nothing. Members whose disks hang behave like this.
//!
//! Invariant: no membership change is proposed in this state, because it would take effect when the disks return.

use core::time::Duration;

use crate::{ClusterView, Next, Reason};

const REQUEUE: Duration = Duration::from_secs(2);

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
        reason @ Reason::DiskFull { .. } => Next::blocked(reason),
        reason => Next::wait(reason, REQUEUE),
    })
}
