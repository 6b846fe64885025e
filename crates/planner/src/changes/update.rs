//! Decides which settings the members should have. [`super::rollout`] then restarts them.
//!
//! A change is an edit of the spec, or an upgrade of the operator: a new default image, or flags that a new release
//! renders differently. [`admission`] decides when it starts. It is then the [`Candidate`], until all voters serve with
//! it and it becomes the working settings. [`transition`] has the states, and makes every move between them.
//!
//! Invariants:
//! - Until a change has started, no member gets any part of it.
//! - A change that has started waits for neither the window nor other clusters, unless it was started for a new member.
//! - Windows and turns protect members that serve. [`urgency`] decides when there is nothing to protect.

mod access;
mod admission;
mod candidate;
mod choice;
mod decision;
mod fallback;
mod hold;
mod probation;
mod request;
mod state;
mod transition;
mod trial;
mod urgency;

use core::time::Duration;

use crate::Program;
use crate::facts::view::ClusterView;
use crate::fleet::Turn;
use crate::members::migration;
use crate::prelude::*;
use crate::vocabulary::state::{Data, Member};
pub use candidate::{Attempt, Candidate, CandidateFailure, Evidence, Scope};
pub(crate) use candidate::{awaits_its_node, has_missed_its_start, serves};
pub(crate) use decision::Decision;
pub use hold::Hold;
pub use probation::{Probation, Verdict};
use request::Change;
pub use state::{Pending, Previous, Requested, Updates};
use transition::Transition;
pub use trial::Trial;

/// A member that has been unhealthy for this long is not just restarting.
const BROKEN_AFTER: Duration = Duration::from_secs(60);

/// What the operator on Kubernetes knows beyond one cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct Operator {
    /// Identifies its version.
    pub release: String,
    /// The image of this cluster's members if the spec named none.
    pub default_image: String,
    pub is_image_default: bool,
    /// How long a cluster must stay healthy with a change before more clusters get it.
    pub soak: Duration,
    pub turn: Turn,
    /// It is the turn of this cluster to move a member for a better spread.
    pub may_move: bool,
    /// An edit needs a trial even without a new image, such as for a new RuntimeClass or sysctl, which a node has to
    /// support.
    pub needs_trial: bool,
    /// The scheduler may find other nodes for the spec than for the working settings.
    pub changes_placement: bool,
    /// The hash of the settings that are being tried, once there is a result.
    pub trial: Option<(String, Trial)>,
}

/// Judges the change in progress, and starts the next one or determines its hold. `selected` is the engine, version and
/// image that the members should run.
pub(crate) fn decide(view: &ClusterView<'_>, selected: &Program) -> Decision {
    let has_joined = migration::adoption(view).is_none() || own_members(view).any(|m| m.data == Data::Present);
    // The first members of a cluster have nothing to lose.
    if view.spec.is_external() || view.state.journal.cluster_id.is_none() || !has_joined {
        return Decision::default();
    }

    let mut updates = request::stored(view, selected);
    // A revert drops the record of settings that a member may still have, so this is noted before and after it.
    updates.note_mixed_access(view);
    if is_active(view)
        && let Some(transition) = updates.judge(view)
    {
        updates.apply(view, transition);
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

fn is_managed(view: &ClusterView<'_>) -> bool {
    !view.spec.paused && view.spec.deleting.is_none()
}

/// Whether the operator keeps the members running, so that they show whether their settings work.
fn is_active(view: &ClusterView<'_>) -> bool {
    is_managed(view) && view.spec.replicas > 0
}

/// Includes a recovered member, which has no id until it responds.
fn listed_members<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = &'a Member> {
    own_members(view).filter(|member| member.id().is_none() || view.listed_for(member).is_some())
}

/// Learners, and initial members that have not started yet.
fn new_members<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = &'a Member> {
    view.learner_members()
        .chain(voters(view).filter(|voter| voter.is_new()))
}

fn own_members<'a>(view: &ClusterView<'a>) -> impl Iterator<Item = &'a Member> {
    view.state.members.iter().filter(|member| member.external_url.is_none())
}

fn voters<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = &'a Member> {
    own_members(view).filter(|member| view.is_voter(member))
}

/// Whether all voters are healthy with the settings that have started.
fn is_complete(view: &ClusterView<'_>, updates: &Updates) -> bool {
    view.quorate && voters(view).all(|m| m.healthy() && m.template.as_ref() == Some(&updates.started().template))
}
