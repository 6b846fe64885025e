//! Decides whether a cluster has missed its progress deadline.
//!
//! Invariant: while a cluster does not match its spec, only what brings it closer restarts the deadline. Retries, new
//! learners and routine work such as comparisons do not.

use mutant::Bug;

use crate::vocabulary::journal::{Journal, Progress};
use crate::vocabulary::state::{Member, Process};
use crate::{ClusterView, Next};

fn is_working(next: &Next) -> bool {
    matches!(next, Next::Take { .. } | Next::Wait { .. }) && !next.is_idle()
}

/// The start of the deadline after this plan. `None` if the cluster does not work towards its spec.
pub(crate) fn updated(view: &ClusterView<'_>, journal: &Journal, next: &Next, matches_spec: bool) -> Option<Progress> {
    let generation = view.spec.generation;
    let known = journal.progress.filter(|known| known.generation == generation);
    if !is_working(next) {
        // Pods that are created again and again alternate with a blocked plan.
        let is_starting = |member: &Member| matches!(member.process, Process::Pending { .. });
        return known.filter(|_| matches!(next, Next::Blocked { .. }) && view.members().any(is_starting));
    }
    if matches_spec || mutant::planted(Bug::CountRoutineWorkAsProgress) {
        return None;
    }
    let at = view.now;
    Some(known.unwrap_or(Progress { generation, at }))
}

/// Whether the deadline has passed. In a cluster that matches its spec, it applies to each step or wait of the
/// maintenance.
pub(crate) fn is_overdue(view: &ClusterView<'_>, journal: &Journal, next: &Next) -> bool {
    let of_step = journal.next_since.as_ref().map_or(view.now, |next| next.at);
    let since = journal.progress.map_or(of_step, |progress| progress.at);
    is_working(next) && view.now.since(since) >= view.spec.progress_deadline
}
