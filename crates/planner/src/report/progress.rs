//! Decides whether a cluster has missed its progress deadline.
//!
//! Invariant: while a cluster does not match its spec, only what brings it closer restarts the deadline. Retries, new
//! learners and routine work such as comparisons do not.

use mutant::Bug;

use crate::vocabulary::journal::{Journal, Progress};
use crate::vocabulary::state::{Member, Process};
use crate::{ClusterView, Next};

/// Starts or stops the deadline, and returns whether it has passed. In a cluster that matches its spec, it applies to
/// each step or wait of the maintenance.
pub(crate) fn is_overdue(view: &ClusterView<'_>, journal: &mut Journal, next: &Next, matches_spec: bool) -> bool {
    let is_working = matches!(next, Next::Take { .. } | Next::Wait { .. }) && !next.is_idle();
    let generation = view.spec.generation;
    let known = journal.progress.take().filter(|known| known.generation == generation);
    if !is_working {
        // Pods that are created again and again alternate with a blocked plan.
        let is_starting = |member: &Member| matches!(member.process, Process::Pending { .. });
        if matches!(next, Next::Blocked { .. }) && view.members().any(is_starting) {
            journal.progress = known;
        }
        return false;
    }
    let since = if matches_spec || mutant::planted(Bug::CountRoutineWorkAsProgress) {
        journal.next_since.as_ref().map_or(view.now, |(_, since)| *since)
    } else {
        let at = view.now;
        journal.progress.insert(known.unwrap_or(Progress { generation, at })).at
    };
    view.now.since(since) >= view.spec.progress_deadline
}
