//! Decides when a change of the members' settings may start. [`super::rollout`] then restarts them.
//!
//! A change is an edit of the spec, or comes from the operator: a new default image, or flags that a new release
//! renders differently. It waits for the maintenance window, then for its turn among all clusters ([`super::fleet`]),
//! then for a trial.
//!
//! Then it is the [candidate](Candidate), until all voters serve with it.
//!
//! Terms:
//! - A `template` is the hash of member settings. The started settings are the candidate, or else the working settings.
//! - The `origin` of an operator's change is the default image or release that caused it. An edit has none.
//! - A trial runs the new settings in a separate pod, before any member gets them. A change is admitted to its trial
//!   once it has passed the window and the turn.
//! - A hold is what a change waits for.
//! - A probation watches whether the cluster stays healthy with an operator's change, from the trial until after the
//!   rollout. If it fails, the change is halted: other clusters do not start it.
//! - `rollout_status` is what this cluster reports to the others, and how it requests a turn.
//! - A cluster is asleep if it hibernates, or has not served since it woke.
//!
//! Invariants:
//! - Until a change has started, no member gets any part of it.
//! - A change that has started waits for neither the window nor other clusters, unless it was started for a new member.
//! - Windows and turns protect members that serve. [`urgency`] decides when there is nothing to protect.

mod access;
mod candidate;
mod choice;
mod fallback;
mod hold;
mod probation;
mod state;
mod trial;
mod urgency;

use crate::prelude::*;
use core::time::Duration;

use super::fleet::{RolloutPhase, RolloutStatus, Turn};
use crate::input::settings::MemberSettings;
use crate::input::spec::{Program, Window};
use crate::input::state::{Data, Member};
use crate::input::view::ClusterView;
use crate::members::migration;
use crate::report::reason::Reason;
use crate::{Next, Timestamp};
pub use candidate::{Attempt, Candidate, CandidateFailure, Evidence, Scope};
pub(crate) use candidate::{awaits_its_node, has_missed_its_start, serves};
pub use hold::Hold;
pub use probation::{Probation, Verdict};
pub use state::{Pending, Previous, Requested, UpdateCause, Updates};
pub use trial::{Trial, Tried};
use urgency::Urgency;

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

#[derive(Clone, Debug, Default)]
pub(crate) struct Decision {
    pub updates: Option<Updates>,
    /// The candidate restarts no member, because a later edit waits or the window is closed.
    is_suspended: bool,
    /// The edit that some voter lacks.
    pub unapplied: Option<UnappliedEdit>,
    /// The target has the pod template of the spec, by which nodes are observed.
    pub has_requested_placement: bool,
    pub hold: Option<Hold>,
    /// The cluster is as ready as its spec demands, although an update is pending.
    pub is_deferred: bool,
    /// The settings for the trial pod.
    pub trial: Option<Box<MemberSettings>>,
    pub rollout_status: RolloutStatus,
}

#[derive(Clone, Debug)]
pub(crate) struct UnappliedEdit {
    pub fields: String,
    /// A member admits clients that the edit refuses.
    pub admits_other_clients: bool,
}

/// Settings that differ from those that have started.
struct Change {
    settings: MemberSettings,
    /// Identifies a change of the operator across clusters; `None` for an edit.
    origin: Option<String>,
}

impl Change {
    /// Whether the change comes from an edit of the spec, and not from the operator.
    fn is_user_edit(&self) -> bool {
        self.origin.is_none()
    }
}

/// Judges the change in progress, and starts the next one or determines its hold. `selected` is the engine, version and
/// image that the members should run.
pub(crate) fn decide(view: &ClusterView<'_>, selected: &Program) -> Decision {
    let (spec, journal) = (view.spec, &view.state.journal);
    let has_joined = migration::adoption(view).is_none() || own_members(view).any(|m| m.data == Data::Present);
    // The first members of a cluster have nothing to lose.
    if spec.is_external() || journal.cluster_id.is_none() || !has_joined {
        return Decision {
            has_requested_placement: true,
            ..Decision::default()
        };
    }

    let mut updates = stored(view, selected);
    // Members may differ in `clientCertAuth`. This is noted before and after the settings change below, because a
    // revert drops the record of settings that a member may still have.
    updates.note_mixed_access(view);
    let is_managed = !spec.paused && spec.deleting.is_none();
    let is_active = is_managed && spec.replicas > 0;
    if is_active {
        updates.judge(view);
    }

    let change = requested_change(view, &mut updates, selected);
    let mut decision = Decision::default();
    if is_active && change.settings.template != updates.started().template {
        decision.advance(view, &mut updates, &change);
    }
    // This is not an `else`, because `advance` may just have started the change.
    if change.settings.template == updates.started().template {
        decision.continue_started(view, &mut updates, &change);
    } else {
        // A later edit waits, so no further member is restarted with the candidate that it will replace.
        decision.is_suspended = is_active && change.is_user_edit() && updates.active_candidate().is_some();
    }
    if is_managed && urgency::is_asleep(view) {
        updates.wake_with_edit(view);
    }
    updates.note_mixed_access(view);

    if is_active {
        probation::observe(view, &mut updates);
        decision.report(view, &updates);
    } else if is_managed {
        // Hibernation does not end a halt.
        let operator = view.state.operator.as_ref();
        let halting = updates.probation.as_ref().filter(|probation| {
            probation.failure().is_some() && operator.is_some_and(|operator| probation.is_current(operator))
        });
        decision.rollout_status.change = halting.map(|probation| (probation.origin.clone(), RolloutPhase::Failed));
    }
    decision.unapplied = unapplied_edit(view, &updates, &change);
    decision.has_requested_placement = updates.target().pod.template == spec.pod.template;
    decision.updates = Some(updates);
    decision
}

fn unapplied_edit(view: &ClusterView<'_>, updates: &Updates, change: &Change) -> Option<UnappliedEdit> {
    let is_waiting = change.is_user_edit() && change.settings.template != updates.started().template;
    let edit = if is_waiting {
        &change.settings
    } else {
        updates.started()
    };
    let is_edit = is_waiting || updates.candidate.as_ref().is_some_and(|started| started.is_user_edit());
    let fields = match edit.differences(&updates.working) {
        fields if is_edit && !fields.is_empty() => fields,
        // After a revert, nothing else is known about the settings that are being replaced.
        _ if updates.has_mixed_access => "tls.client.clientCertAuth".to_owned(),
        _ => return None,
    };

    let lacks_it = |member: &Member| member.may_run() && !member.has(edit);
    let admits_other_clients = updates.may_admit_more_than(edit);
    voters(view).any(lacks_it).then_some(UnappliedEdit {
        fields,
        admits_other_clients,
    })
}

/// Names a change in messages.
fn describe(updates: &Updates, change: &Change) -> String {
    match change.origin {
        Some(_) => "an update".to_owned(),
        None => format!("the change of {}", change.settings.differences(&updates.working)),
    }
}

/// What the spec and the operator's defaults ask for next. An edit goes before a new default image.
fn requested_change(view: &ClusterView<'_>, updates: &mut Updates, selected: &Program) -> Change {
    let settings = |program: &Program| MemberSettings::of(&view.spec.with_program(program));
    let current = match &updates.candidate {
        // The user has taken this image back.
        Some(edit) if edit.is_user_edit() && edit.settings.program.image != selected.image => &updates.working.program,
        _ => &updates.started().program,
    };
    // Only the operator's default image has changed. That is a separate change, so `edited` keeps the current image,
    // while `desired` has both the edit and the new image.
    let has_new_default = view
        .state
        .operator
        .as_ref()
        .is_some_and(|operator| operator.is_image_default)
        && (selected.engine, &selected.version) == (current.engine, &current.version)
        && selected.image != current.image;
    let desired = settings(selected);
    let edited = if has_new_default {
        settings(current)
    } else {
        desired.clone()
    };
    note_request(view, updates, &edited.template);

    let is_from_release = updates.requested.cause == UpdateCause::Release;
    let is_new_edit = edited.template != updates.started().template && !is_from_release;
    // An operator upgrade would carry a failed edit to the members again.
    let has_failed_edit = updates
        .failed_candidate()
        .is_some_and(|failed| failed.is_user_edit() && edited.template == failed.settings.template);
    // If the current image is gone, the edit cannot pass its trial with it.
    let needs_new_image = has_new_default && urgency::lacks_quorum_from_failed_starts(view);
    // A revert is not split into an edit and an image change, because the desired settings have worked as a whole.
    if (is_new_edit || has_failed_edit) && !updates.reverts_to(&desired) && !needs_new_image {
        return Change {
            settings: edited,
            origin: None,
        };
    }

    let image = selected.image.clone().filter(|_| has_new_default);
    Change {
        settings: desired,
        origin: image.or(is_from_release.then(|| updates.requested.release.clone())),
    }
}

/// Includes a recovered member, which has no id until it responds.
fn listed_members<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = &'a Member> {
    own_members(view).filter(|member| member.id().is_none() || view.listed_for(member).is_some())
}

fn own_members<'a>(view: &ClusterView<'a>) -> impl Iterator<Item = &'a Member> {
    view.state.members.iter().filter(|member| member.external_url.is_none())
}

fn voters<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = &'a Member> {
    own_members(view).filter(|member| view.listed_for(member).is_some_and(|listed| !listed.learner))
}

/// Returns the recorded state. Settings that it lacks are taken from the members.
fn stored(view: &ClusterView<'_>, selected: &Program) -> Updates {
    let journal = &view.state.journal;
    let mut updates = journal.updates.clone().unwrap_or_default();
    if updates.has_settings() {
        return updates;
    }

    let recorded = MemberSettings::of(&view.spec.with_program(journal.program.as_ref().unwrap_or(selected)));
    // The record lacks the settings themselves, but may have the hash and restart token of those that last started.
    let started = core::mem::take(&mut updates.working);
    updates.working = match &view.state.running_settings {
        Some(running) if running.template != recorded.template => running.clone(),
        Some(_) | None => recorded.clone(),
    };
    if updates.working.template == started.template {
        updates.working.restart_token = started.restart_token;
    }

    // If a member has the settings of the spec, their rollout is under way.
    let mut requested = [MemberSettings::of(&view.spec.with_program(selected)), recorded].into_iter();
    let under_way = requested.find(|new| {
        new.template != updates.working.template
            && (new.template == started.template || own_members(view).any(|member| member.has(new)))
    });
    updates.candidate = under_way.map(|settings| {
        let probation = updates
            .probation
            .as_ref()
            .filter(|probation| probation.template == settings.template);
        let mut candidate = Candidate::new(view, settings, probation.map(|probation| probation.origin.clone()));
        candidate.attempt.failure = probation.and_then(Probation::failure).map(|why| CandidateFailure {
            member: String::new(),
            why: why.to_owned(),
            at: view.now,
            evidence: Evidence::Confirmed,
        });
        candidate
    });

    // Without a record, the started settings count as the last request, with which `note_request` compares the spec.
    if journal.updates.is_none() {
        updates.requested.template = updates.started().template.clone();
    }
    updates
}

/// Records the settings that the spec requests now, and the cause of their last change.
fn note_request(view: &ClusterView<'_>, updates: &mut Updates, requested: &str) {
    let release = view.state.operator.as_ref().map(|operator| &operator.release);
    if updates.requested.template != requested {
        let is_new_release = release.is_some_and(|release| *release != updates.requested.release);
        let is_edit_waiting =
            updates.requested.cause == UpdateCause::Edit && updates.requested.template != updates.started().template;
        let has_edit = is_edit_waiting || updates.started().restart_token != view.spec.restart_token;
        updates.requested.cause = if is_new_release && !has_edit {
            UpdateCause::Release
        } else {
            UpdateCause::Edit
        };
        updates.requested.template = requested.to_owned();
    }
    if let Some(release) = release {
        updates.requested.release.clone_from(release);
    }
}

/// Whether all voters are healthy with the settings that have started.
fn is_complete(view: &ClusterView<'_>, updates: &Updates) -> bool {
    view.quorate && voters(view).all(|m| m.healthy() && m.template.as_ref() == Some(&updates.started().template))
}

fn is_broken(view: &ClusterView<'_>) -> bool {
    view.verification.difference.is_some()
        || voters(view).any(|m| !m.healthy() && m.health_for(view.now) >= BROKEN_AFTER)
}

impl Decision {
    /// Starts a change, or determines what it waits for.
    fn advance(&mut self, view: &ClusterView<'_>, updates: &mut Updates, change: &Change) {
        let is_edit = change.is_user_edit();
        let is_revert = updates.reverts_to(&change.settings);
        let probation = updates
            .probation
            .as_ref()
            .filter(|probation| probation.template == updates.started().template);
        let is_unproven = probation.is_some_and(|probation| probation.verdict != Verdict::Proven);
        let is_unfinished = is_unproven || updates.candidate.is_some() || !is_complete(view, updates);
        // A revert returns to settings that have worked, so it starts at once, unless the operator takes back a change
        // that has finished without harm. An edit of a waking cluster starts at once too, because its members would
        // start with the old settings during a trial.
        if (is_revert && (is_edit || is_unfinished)) || (is_edit && urgency::is_asleep(view)) {
            return updates.start(view, change);
        }

        let urgency = urgency::of(view, updates, is_edit);
        let since = updates.pending.wait(view.now);
        let closed = closed_window(view, since).filter(|_| urgency == Urgency::CanWait && !is_revert);
        // A deferred change does not make the cluster less ready than its spec demands.
        self.is_deferred = closed.is_some() || !is_edit;

        // A failed trial halts other clusters, so it is also retried outside the window.
        let is_retried = updates
            .probation
            .as_ref()
            .is_some_and(|tried| tried.template == change.settings.template && tried.failure().is_some());
        if !is_retried && (closed.is_some() || !updates.pending.admits(&change.settings.template)) {
            self.hold = self.admit(view, updates, change, urgency, closed);
            if self.hold.is_some() {
                return;
            }
        }

        self.hold = trial::wait(view, updates, change);
        match self.hold {
            Some(_) => self.trial = Some(Box::new(change.settings.clone())),
            // A retried trial has passed outside the window. That ends the halt, but the change still has to wait.
            None if closed.is_some() => (updates.probation, updates.pending) = (None, Pending::Waiting { since }),
            None => {
                self.is_deferred = false;
                updates.start(view, change);
                if let Some(candidate) = updates.candidate.as_mut().filter(|_| urgency == Urgency::NewMember) {
                    (candidate.scope, updates.pending) = (Scope::NewMembers, Pending::Waiting { since });
                }
            }
        }
    }

    /// Admits a change to its trial, or returns the window or the turn that it waits for. `closed` is the maintenance
    /// window, if the change has to wait for it.
    fn admit(
        &mut self,
        view: &ClusterView<'_>,
        updates: &mut Updates,
        change: &Change,
        urgency: Urgency,
        closed: Option<&Window>,
    ) -> Option<Hold> {
        updates.withdraw_admission();
        // The phase is `Follower` (not the Raft role) if the cluster cannot test a change, for example because it is
        // broken or restarts no members. Otherwise it is `Ready`, or `Later` while the window is closed or other work
        // is unfinished.
        let phase = phase(view, updates, closed.is_some());
        let what = describe(updates, change);
        let hold = match (wait_for_turn(view, change, phase, what.clone()), closed) {
            (halted @ Some(Hold::Halted { .. }), _) => halted,
            (_, Some(window)) => Some(Hold::Window {
                what,
                next: window.next,
            }),
            (hold, None) => hold,
        };

        // A change that all members need does not wait. If only a new member needs it, the cluster still works, so the
        // operator's change waits and only a user's edit does not.
        let skips_turn = urgency == Urgency::AllMembers || (urgency == Urgency::NewMember && change.is_user_edit());
        if hold.is_some() && !skips_turn {
            // `has_edit` and `change` request a turn. While the window is closed, a turn would go unused and be
            // withheld from other clusters. `Later` is never granted a turn, but an edit or a `Follower` could be, so
            // they request none.
            self.rollout_status.has_edit = change.is_user_edit() && closed.is_none();
            let can_use_turn = phase != RolloutPhase::Follower || closed.is_none();
            self.rollout_status.change = change
                .origin
                .clone()
                .filter(|_| can_use_turn)
                .map(|origin| (origin, phase));
            return hold;
        }

        updates.pending = Pending::Admitted {
            since: updates.pending.wait(view.now),
            template: change.settings.template.clone(),
        };
        // A `Follower` cannot prove a change, so it gets a probation only to replace the failed probation of an earlier
        // change.
        if let Some(origin) = change.origin.clone()
            && (updates.has_failed_upgrade() || phase != RolloutPhase::Follower)
        {
            updates.probation = Some(Probation::new(origin, change.settings.template.clone(), view.now));
        }
        None
    }

    /// Handles requested settings that have already started: refreshes their record and ends their wait. If they
    /// started early for a new member, the other members still wait for the window.
    fn continue_started(&mut self, view: &ClusterView<'_>, updates: &mut Updates, change: &Change) {
        updates.withdraw_admission();
        // The hash does not cover the version, and settings that were read from a pod are not exact.
        match &mut updates.candidate {
            Some(candidate) => candidate.settings.clone_from(&change.settings),
            None => updates.working.clone_from(&change.settings),
        }

        // A revocation cannot restart members while the rollout is unfinished.
        let is_revoking = view
            .state
            .journal
            .revocation
            .as_ref()
            .is_some_and(|last| !last.restarts.is_empty());
        if let (Pending::Waiting { since }, Some(candidate)) = (&updates.pending, updates.active_candidate())
            && let Some(window) = closed_window(view, *since)
            && candidate.scope == Scope::NewMembers
            && urgency::of(view, updates, candidate.is_user_edit()) != Urgency::AllMembers
            && !is_revoking
        {
            self.hold = Some(Hold::Window {
                what: describe(updates, change),
                next: window.next,
            });
            (self.is_suspended, self.is_deferred) = (true, true);
        } else {
            updates.pending = Pending::Nothing;
        }
    }

    /// Completes what the cluster reports to the others, and stops a rollout that has failed.
    fn report(&mut self, view: &ClusterView<'_>, updates: &Updates) {
        let is_trying = matches!(self.hold, Some(Hold::Trying { .. }));
        // Only a few clusters may restart at once. A rollout that is overdue or has failed gives up its place.
        let is_recent = view.now.since(updates.started_at) < view.spec.progress_deadline;
        self.rollout_status.stage = view.spec.update.stage;
        self.rollout_status.is_tolerant = view.voters().count() > 2;
        self.rollout_status.is_restarting = is_trying
            || (is_recent
                && updates.failed_candidate().is_none()
                && view.spec.update.rolling
                && !is_complete(view, updates));

        // The failure is reported only while the spec requests the failed settings, and not after a correction.
        if let Some(failed) = updates.failed_candidate()
            && let Some(failure) = &failed.attempt.failure
            && failed.settings.template == updates.requested.template
        {
            let why = failure.why.clone();
            self.is_deferred = false;
            let hold = match failed.origin {
                Some(_) => Hold::Failed { why },
                None => Hold::Undone {
                    fields: failed.settings.differences(&updates.working),
                    why,
                    retry_at: failed.retry_at(view),
                },
            };
            // An idle hold waits for a window or for other clusters, possibly for days, and must not hide the failure.
            self.hold = self.hold.take().filter(|other| !other.is_idle()).or(Some(hold));
        }

        let Some(probation) = &updates.probation else { return };
        // A cluster whose trial pod cannot run proves nothing. As `Exposed`, it would keep another one from starting.
        let is_obstructed = matches!(self.hold, Some(Hold::Unusable { .. }));
        let phase = probation
            .phase(view)
            .filter(|phase| *phase == RolloutPhase::Failed || !is_obstructed);
        // A failure halts other clusters, so it is reported even in place of a later change that waits for its turn.
        if self.rollout_status.change.is_none() || phase == Some(RolloutPhase::Failed) {
            self.rollout_status.change = phase.map(|phase| (probation.origin.clone(), phase));
        }

        // The operator's change can also fail after it has become the working settings, when no candidate reports it.
        if let Verdict::Failed(why) = &probation.verdict
            && probation.template == updates.working.template
            && updates.candidate.is_none()
        {
            self.hold.get_or_insert(Hold::Failed { why: why.clone() });
        }
    }

    /// Whether members may be restarted with the target settings.
    pub fn allows_restarts(&self) -> bool {
        !self.is_suspended
    }

    /// The candidate, if the member runs with it.
    pub fn candidate_of(&self, member: &Member) -> Option<&Candidate> {
        self.updates
            .as_ref()?
            .candidate
            .as_ref()
            .filter(|candidate| member.has(&candidate.settings))
    }

    /// Why the settings of the spec have failed.
    pub fn failure(&self) -> Option<Reason> {
        self.hold
            .clone()
            .filter(|hold| matches!(hold, Hold::Failed { .. } | Hold::Undone { .. }))
            .map(Reason::UpdateHeld)
    }

    /// Why the operator's update is halted, as far as this cluster knows.
    pub fn halt(&self) -> Option<Hold> {
        let probation = self.updates.as_ref().and_then(|updates| updates.probation.as_ref());
        if let Some(why) = probation.and_then(Probation::failure)
            && matches!(self.rollout_status.change, Some((_, RolloutPhase::Failed)))
        {
            return Some(Hold::Failed { why: why.to_owned() });
        }
        self.hold.clone().filter(|hold| matches!(hold, Hold::Halted { .. }))
    }

    /// Reports the hold when the cluster has nothing else to do.
    pub fn wait(&self) -> Option<Next> {
        let hold = self.hold.clone()?;
        let needs_action = matches!(hold, Hold::Unusable { .. } | Hold::Failed { .. } | Hold::Undone { .. });
        let reason = Reason::UpdateHeld(hold);
        Some(if needs_action {
            Next::Blocked { reason }
        } else {
            Next::Wait {
                reason,
                requeue_after: Duration::from_secs(1),
            }
        })
    }
}

/// The phase of the cluster in a change of the operator that it has not started.
fn phase(view: &ClusterView<'_>, updates: &Updates, is_closed: bool) -> RolloutPhase {
    let is_overdue = view.now.since(updates.started_at) >= view.spec.progress_deadline;
    let is_stalled =
        is_overdue && voters(view).any(|m| m.template.as_ref() != Some(&updates.started().template) && m.healthy());
    if is_broken(view) || is_stalled || !view.spec.update.rolling || view.spec.rejected.is_some() {
        RolloutPhase::Follower
    } else if is_closed || !is_complete(view, updates) {
        RolloutPhase::Later
    } else {
        RolloutPhase::Ready
    }
}

fn closed_window<'a>(view: &ClusterView<'a>, waiting_since: Timestamp) -> Option<&'a Window> {
    let window = view.spec.update.window.as_ref();
    window.filter(|window| !window.is_open(waiting_since, view.now))
}

fn wait_for_turn(view: &ClusterView<'_>, change: &Change, phase: RolloutPhase, what: String) -> Option<Hold> {
    match (&view.state.operator.as_ref()?.turn, &change.origin) {
        (Turn::Edit, None) => None,
        (Turn::Change(granted), Some(origin)) if granted == origin && phase != RolloutPhase::Later => None,
        (Turn::Halted(cluster), Some(_)) => Some(Hold::Halted {
            cluster: cluster.clone(),
        }),
        (Turn::WaitForStage(stage), Some(_)) => Some(Hold::Others {
            what,
            stage: Some(*stage),
        }),
        _ => Some(Hold::Others { what, stage: None }),
    }
}
