//! Decides which settings the members should have. [`super::rollout`] then restarts them.
//!
//! A change is an edit of the spec, or an upgrade of the operator: a new default image, or flags that a new release
//! renders differently. [`admission`] decides when it starts. It is then the *candidate*, until all voters serve with it
//! and it becomes the *working settings*. [`judgement`] decides whether it has finished or failed, and [`transition`]
//! moves it from one state to the next. Two modules keep records beside that state: [`request`] notes what the spec asks
//! for, and rebuilds a state that the journal lacks; [`probation`] gives the verdict for other clusters.
//!
//! Suppose that an edit works on the first of three members, and crashes the second. The rollout stops there, because a
//! member is restarted only while the others are healthy. Two crashes, of any members, fail the candidate, so the target is
//! the working settings again. The crashed member returns to them at once, with its data. Once it serves, the first member
//! returns too, and the third one is never restarted. The cluster is `Stalled`, and [`fallback`] retries the edit later.
//!
//! Invariants:
//! - Until a change has started, no member gets any part of it.
//! - A change that has started waits for neither the window nor other clusters, unless it was started for a new member.
//! - Windows and turns protect members that serve. [`urgency`] decides when there is nothing to protect.

mod access;
mod admission;
mod candidate;
mod decision;
mod fallback;
mod judgement;
mod probation;
mod request;
mod transition;
mod trial;
mod urgency;

use core::time::Duration;

use crate::members::migration;
use crate::vocabulary::state::{Data, Member};
use crate::vocabulary::update::{Decision, Hold, Updates};
use crate::{ClusterView, Next, Program, Reason};
pub(crate) use access::with_needed_credentials;
pub(crate) use candidate::has_missed_its_start;
use request::Change;
use transition::Transition;

/// A member that has been unhealthy for this long is not just restarting.
const BROKEN_AFTER: Duration = Duration::from_secs(60);

/// Judges the change in progress, and starts the next one or determines its hold. `selected` is the engine, version and
/// image that the members should run.
pub(crate) fn decide(view: &ClusterView<'_>, selected: &Program) -> Decision {
    let has_joined = migration::adoption(view).is_none() || view.own_members().any(|m| m.data == Data::Present);
    // The first members of a cluster have nothing to lose.
    if view.spec.is_external() || view.state.journal.cluster_id.is_none() || !has_joined {
        return Decision::default();
    }

    let mut updates = request::stored(view, selected);
    // A revert drops the record of settings that a member may still have, so this is noted before and after it.
    updates.note_mixed_access(view);
    if is_active(view) {
        let crash = judgement::record_evidence(view, &mut updates);
        if let Some(transition) = judgement::judge(view, &updates, crash) {
            updates.apply(view, transition);
        }
    }

    let change = request::requested_change(view, &mut updates, selected);
    let progress = admission::advance(view, &mut updates, &change);
    if is_managed(view) && urgency::is_asleep(view) {
        updates.apply(view, Transition::Wake);
    }
    updates.note_mixed_access(view);
    if is_active(view) {
        probation::observe(view, &mut updates);
    }

    Decision::new(view, updates, &change, progress)
}

/// Reports the hold when the cluster has nothing else to do.
pub(crate) fn wait(view: &ClusterView<'_>) -> Option<Next> {
    let hold = view.update.hold.clone()?;
    let needs_action = hold.is_failure() || matches!(hold, Hold::Unusable { .. });
    if needs_action {
        return Some(Next::blocked(Reason::UpdateHeld(hold)));
    }
    Some(Next::wait(Reason::UpdateHeld(hold), Duration::from_secs(1)))
}

fn is_managed(view: &ClusterView<'_>) -> bool {
    !view.spec.paused && view.spec.deleting.is_none()
}

/// Whether the operator keeps the members running, so that they show whether their settings work.
fn is_active(view: &ClusterView<'_>) -> bool {
    is_managed(view) && view.spec.replicas > 0
}

/// Includes a recovered member, which has no id until it responds.
fn listed_members<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = &'a Member> {
    view.own_members()
        .filter(|member| member.id().is_none() || view.listed_for(member).is_some())
}

/// Learners, and initial members that have not started yet.
fn new_members<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = &'a Member> {
    view.learner_members()
        .chain(view.own_voters().filter(|voter| voter.is_new()))
}

/// Whether all voters are healthy with the settings that have started.
fn is_complete(view: &ClusterView<'_>, updates: &Updates) -> bool {
    view.quorate && view.own_voters().all(|m| m.healthy() && m.has(updates.started()))
}
