//! Keeps a backend quota from a member that it would harm.
//!
//! The quota is one of the member settings, and its default follows `storage.size`. A quota that has to wait therefore
//! holds back the other settings at first, so that one restart can bring them all. If it keeps waiting, it is
//! *deferred*: the other settings are rolled out with the quota that has worked.
//!
//! Invariant: a healthy member gets no quota that could fill its volume, and none that its database exceeds already.

use alloc::borrow::Cow;
use core::time::Duration;

use crate::facts::capacity::quota_obstacle;
use crate::facts::outdated::{is_outdated, reason_to_keep_quota};
use crate::vocabulary::resources;
use crate::{ClusterSpec, ClusterView, Next, Program, Reason};

/// A quota is deferred after this long without progress.
const PATIENCE: Duration = Duration::from_secs(30);

/// The quota of the spec, if it is deferred. `program` is the server that members should run.
pub(crate) fn deferred(view: &ClusterView<'_>, program: &Program) -> Option<u64> {
    let (journal, quota) = (&view.state.journal, view.spec.options.quota_bytes);
    let updates = journal.updates.as_ref()?;
    let working = updates.working.quota()?;
    if !view.spec.update.rolling || working == quota {
        return None;
    }

    let is_obstructed = view
        .members()
        .any(|member| quota_obstacle(view, member, quota).is_some());
    if updates.deferred_quota == Some(quota) {
        // The size of a database varies, so a lower quota returns only between two rollouts. A higher one joins the
        // rollout at once, because writes may be waiting for it, and a volume does not shrink again.
        let is_timely = quota > working || updates.active_candidate().is_none();
        let may_return = view.quorate && !is_obstructed && is_timely;
        return (!may_return).then_some(quota);
    }

    let progress = journal
        .progress
        .filter(|known| known.generation == view.spec.generation);
    if !is_obstructed || progress.is_none_or(|progress| view.now.since(progress.at) < PATIENCE) {
        return None;
    }
    // Members that have the new quota would lose it again, which is worthwhile only if something else needs restarts.
    let rest = spec_without(view, Some(quota)).with_program(program);
    let is_revoking = journal
        .revocation
        .as_ref()
        .is_some_and(|last| !last.restarts.is_empty());
    (is_revoking || resources::template(&rest) != updates.working.template).then_some(quota)
}

/// The spec with the working quota in place of a deferred one.
pub(crate) fn spec_without<'a>(view: &ClusterView<'a>, deferred: Option<u64>) -> Cow<'a, ClusterSpec> {
    let mut spec = Cow::Borrowed(view.spec);
    let updates = deferred.and(view.state.journal.updates.as_ref());
    if let Some(working) = updates.and_then(|updates| updates.working.quota()) {
        spec.to_mut().options.quota_bytes = working;
    }
    spec
}

/// Why a member cannot have the quota of the spec.
pub(crate) fn obstacle(view: &ClusterView<'_>) -> Option<Reason> {
    let mut members = view.members();
    match view.update.updates.as_ref().and_then(|updates| updates.deferred_quota) {
        Some(quota) => members.find_map(|member| quota_obstacle(view, member, quota)),
        None => members
            .filter(|member| is_outdated(view, member) && view.spec.update.rolling)
            .find_map(|member| reason_to_keep_quota(view, member)),
    }
}

pub(crate) fn wait(view: &ClusterView<'_>) -> Option<Next> {
    Some(Next::wait(obstacle(view)?, Duration::from_secs(5)))
}
