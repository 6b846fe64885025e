//! Decides when a change of the members' settings may start. [`super::rollout`] then restarts them.
//!
//! A change is an edit of the spec, or comes from the operator: a new default image, or flags that a new release renders differently. It
//! waits for the maintenance window, then for its turn among all clusters ([`super::fleet`]), then for a trial.
//!
//! Then it is the [candidate](Candidate), until all voters serve with it.
//!
//! Invariants:
//! - Until a change has started, no member gets any part of it.
//! - A change that has started waits for neither the window nor other clusters.
//! - A reverting edit waits for nothing. An edit of a cluster in trouble waits only for the trial.

mod candidate;
mod choice;
mod probation;
mod state;
mod trial;

use crate::prelude::*;
use crate::report::status::values::ConditionReason;
use core::fmt;
use core::time::Duration;

use super::fleet::{RolloutPhase, RolloutStatus, Turn};
use crate::data::maintenance;
use crate::input::settings::MemberSettings;
use crate::input::spec::Program;
use crate::input::state::{Data, Member, Process};
use crate::input::view::ClusterView;
use crate::members::migration;
use crate::report::reason::Reason;
use crate::report::{conditions, status};
use crate::{Next, Timestamp};
pub use candidate::{Attempt, Candidate, CandidateFailure, Evidence, Scope};
pub(crate) use candidate::{awaits_its_node, does_not_start, serves};
pub use probation::{Probation, Verdict};
pub use state::{Pending, Previous, Requested, UpdateCause, Updates};
pub use trial::{Trial, Tried};

/// Its name in earlier releases.
pub use self::UpdateCause as Cause;

/// A member that has been unhealthy for this long is not just restarting.
const BROKEN_AFTER: Duration = Duration::from_secs(60);
/// For this long after a crash, an edit is taken to be its remedy.
const CRASH_TIME: Duration = Duration::from_secs(3600);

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
    /// An edit needs a trial even without a new image, such as for a new RuntimeClass or sysctl, which a node has to support.
    pub needs_trial: bool,
    /// The hash of the settings that are being tried, once there is a result.
    pub trial: Option<(String, Trial)>,
}

/// Why an update does not start or continue.
#[derive(Clone, Debug, PartialEq)]
pub enum Hold {
    Window {
        next: Option<Timestamp>,
    },
    Others {
        stage: Option<u32>,
    },
    Halted {
        cluster: String,
    },
    Trying {
        tried: Tried,
    },
    Unusable {
        tried: Tried,
        why: String,
    },
    /// An operator upgrade has failed.
    Failed {
        why: String,
    },
    /// An edit of these fields has failed.
    Undone {
        fields: String,
        why: String,
        retry_at: Option<Timestamp>,
    },
}

impl Hold {
    pub(crate) fn code(&self) -> ConditionReason {
        match self {
            Hold::Window { .. } => ConditionReason::OutsideWindow,
            Hold::Others { .. } => ConditionReason::OthersFirst,
            Hold::Halted { .. } => ConditionReason::UpdateHalted,
            Hold::Trying { .. } => ConditionReason::TryingImage,
            Hold::Unusable { .. } => ConditionReason::ImageUnusable,
            Hold::Failed { .. } | Hold::Undone { .. } => ConditionReason::UpdateFailed,
        }
    }

    /// The cluster has nothing to do meanwhile, possibly for days.
    pub fn is_idle(&self) -> bool {
        matches!(self, Hold::Window { .. } | Hold::Others { .. } | Hold::Halted { .. })
    }
}

impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Hold::Window { next } => {
                f.write_str("an update waits for the next window of updateStrategy.schedule")?;
                next.map_or(Ok(()), |next| write!(f, ", at {next}"))
            }
            Hold::Others { stage: None } => f.write_str("an update waits for its turn among the operator's clusters"),
            Hold::Others { stage: Some(stage) } => write!(f, "an update waits for the clusters of stage {stage}"),
            Hold::Halted { cluster } => write!(
                f,
                "the operator's update is halted, because it failed in EtcdCluster {cluster}"
            ),
            Hold::Trying { tried } => write!(f, "trying {tried} before a member is restarted with it"),
            Hold::Unusable { tried, why } => write!(
                f,
                "no member is restarted with {tried}. Correct it, or what keeps a pod from running: its trial pod {why}"
            ),
            Hold::Undone { fields, why, retry_at } => {
                write!(
                    f,
                    "the change of {fields} is not in effect, because {why}. Members start with the last settings that worked. "
                )?;
                retry_at.map_or(Ok(()), |at| write!(f, "The next attempt is at {at}. "))?;
                f.write_str("Correct the spec, or try again with a new value of the annotation quorate.dev/restart")
            }
            Hold::Failed { why } => write!(
                f,
                "{why}, so the operator's update is halted. Roll the operator back, or correct its default image"
            ),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Decision {
    pub updates: Option<Updates>,
    /// The spec has changed since the candidate has started.
    is_superseded: bool,
    /// The target has the pod template of the spec, by which nodes are observed.
    pub has_requested_placement: bool,
    pub hold: Option<Hold>,
    /// The cluster is as ready as its spec demands, although an update is pending.
    pub is_deferred: bool,
    /// The settings for the trial pod.
    pub trial: Option<Box<MemberSettings>>,
    pub rollout_status: RolloutStatus,
}

/// Settings that differ from those that have started.
struct Change {
    settings: MemberSettings,
    /// Identifies a change of the operator across clusters; `None` for an edit.
    origin: Option<String>,
}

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
    let operator = view.state.operator.as_ref();
    let mut updates = stored(view, selected);
    let is_active = !spec.paused && spec.deleting.is_none() && spec.replicas > 0;
    if is_active {
        updates.judge(view);
    }
    let change = requested_change(view, &mut updates, selected);
    let mut decision = Decision::default();
    if change.settings.template == updates.started().template {
        updates.withdraw_admission();
        updates.pending = Pending::Nothing;
        // The hash does not cover the version, and settings that were read from a pod are not exact.
        match &mut updates.candidate {
            Some(candidate) => candidate.settings = change.settings,
            None => updates.working = change.settings,
        }
    } else if is_active {
        decision.advance(view, &mut updates, &change);
        decision.is_superseded =
            updates.pending != Pending::Nothing && change.origin.is_none() && updates.active_candidate().is_some();
    }
    if is_active {
        probation::observe(view, &mut updates);
        decision.report(view, &updates);
    } else if !spec.paused && spec.deleting.is_none() {
        // Hibernation does not end a halt.
        let halting = updates.probation.as_ref().filter(|probation| {
            probation.failure().is_some() && operator.is_some_and(|operator| probation.is_current(operator))
        });
        decision.rollout_status.change = halting.map(|probation| (probation.origin.clone(), RolloutPhase::Failed));
    }
    decision.has_requested_placement = updates.target().pod.template == spec.pod.template;
    decision.updates = Some(updates);
    decision
}

/// What the spec and the operator's defaults ask for next. An edit goes before a new default image.
fn requested_change(view: &ClusterView<'_>, updates: &mut Updates, selected: &Program) -> Change {
    let settings = |program: &Program| MemberSettings::of(&view.spec.with_program(program));
    let current = match &updates.candidate {
        // The user has taken this image back.
        Some(edit) if edit.origin.is_none() && edit.settings.program.image != selected.image => {
            &updates.working.program
        }
        _ => &updates.started().program,
    };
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
    let is_inherited = updates.requested.cause == UpdateCause::Release;
    if edited.template != updates.started().template && !is_inherited && !updates.reverts_to(&desired.template) {
        return Change {
            settings: edited,
            origin: None,
        };
    }
    // An operator upgrade would carry a failed edit to the members again.
    if let Some(failed) = updates.failed_candidate()
        && failed.origin.is_none()
        && edited.template == failed.settings.template
        && !updates.reverts_to(&desired.template)
    {
        return Change {
            settings: edited,
            origin: None,
        };
    }
    let image = selected.image.clone().filter(|_| has_new_default);
    Change {
        settings: desired,
        origin: image.or(is_inherited.then(|| updates.requested.release.clone())),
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

/// The recorded state. Settings that it lacks are taken from the members.
fn stored(view: &ClusterView<'_>, selected: &Program) -> Updates {
    let journal = &view.state.journal;
    let mut updates = journal.updates.clone().unwrap_or_default();
    if updates.has_settings() {
        return updates;
    }
    let recorded = MemberSettings::of(&view.spec.with_program(journal.program.as_ref().unwrap_or(selected)));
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
        updates.requested.cause = if is_new_release && updates.started().restart_token == view.spec.restart_token {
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

/// Whether the cluster is being recovered, or has been without quorum for longer than a restart takes.
fn is_down(view: &ClusterView<'_>) -> bool {
    let journal = &view.state.journal;
    let is_lost = journal
        .quorum_lost_since
        .is_some_and(|since| view.now.since(since) >= BROKEN_AFTER);
    journal.recovery.is_some() || (is_lost && !view.quorate)
}

/// Whether an edit may be the remedy for a problem, such as a higher quota or memory limit.
fn is_in_trouble(view: &ClusterView<'_>) -> bool {
    let has_problem = |member: &Member| {
        let cannot_run = match member.process {
            Process::Exited { restarts, .. } => restarts > 1,
            Process::Pending { .. } | Process::Absent => member.health_for(view.now) >= BROKEN_AFTER,
            Process::Running { .. } | Process::Unknown { .. } => member.access_denied.is_some(),
        };
        let used = member
            .report
            .as_ref()
            .map(|report| status::percent(report.db_bytes, maintenance::quota(view.spec, report)));
        cannot_run
            || used >= Some(conditions::QUOTA_NEARLY_USED_PERCENT)
            || member
                .last_crash
                .as_ref()
                .is_some_and(|crash| view.now.since(crash.at) < CRASH_TIME)
    };
    view.alarms().next().is_some() || is_down(view) || own_members(view).any(has_problem)
}

impl Decision {
    /// Starts a change, or determines what it waits for.
    fn advance(&mut self, view: &ClusterView<'_>, updates: &mut Updates, change: &Change) {
        let is_revert = updates.reverts_to(&change.settings.template);
        let probation = updates
            .probation
            .as_ref()
            .filter(|probation| probation.template == updates.started().template);
        let is_unproven = probation.is_some_and(|probation| probation.verdict != Verdict::Proven);
        let has_failed = updates.has_failed_upgrade();
        if is_revert
            && (change.origin.is_none() || is_unproven || updates.candidate.is_some() || !is_complete(view, updates))
        {
            return updates.start(view, change);
        }
        let is_urgent = match change.origin {
            Some(_) => has_failed,
            None => {
                is_in_trouble(view)
                    || !view.spec.update.rolling
                    || updates.started().restart_token != view.spec.restart_token
            }
        };
        let since = updates.pending.wait(view.now);
        let window = if is_urgent || is_revert {
            None
        } else {
            view.spec.update.window.as_ref()
        };
        let closed = window.filter(|window| !window.is_open(since, view.now));
        self.is_deferred = closed.is_some() || change.origin.is_some();
        // A failed trial halts other clusters, so it is also retried outside the window.
        let is_retried = updates
            .probation
            .as_ref()
            .is_some_and(|tried| tried.template == change.settings.template && tried.failure().is_some());
        if !is_retried && (closed.is_some() || !updates.pending.admits(&change.settings.template)) {
            updates.withdraw_admission();
            let phase = phase(view, updates, closed.is_some());
            let hold = match (wait_for_turn(view, change, phase), closed) {
                (halted @ Some(Hold::Halted { .. }), _) => halted,
                (_, Some(window)) => Some(Hold::Window { next: window.next }),
                (hold, None) => hold,
            };
            if hold.is_some() && !is_urgent {
                self.rollout_status.has_edit = change.origin.is_none() && closed.is_none();
                self.rollout_status.change = change.origin.clone().map(|origin| (origin, phase));
                // A turn that cannot be used would be withheld from the others.
                self.rollout_status
                    .change
                    .take_if(|_| phase == RolloutPhase::Follower && closed.is_some());
                self.hold = hold;
                return;
            }
            updates.pending = Pending::Admitted {
                since,
                template: change.settings.template.clone(),
            };
            if let Some(origin) = change.origin.clone()
                && (has_failed || phase != RolloutPhase::Follower)
            {
                updates.probation = Some(Probation::new(origin, change.settings.template.clone(), view.now));
            }
        }
        self.hold = trial::wait(view, updates, change);
        match self.hold {
            Some(_) => self.trial = Some(Box::new(change.settings.clone())),
            None if closed.is_some() => (updates.probation, updates.pending) = (None, Pending::Waiting { since }),
            None => {
                self.is_deferred = false;
                updates.start(view, change);
            }
        }
    }

    /// Completes what the cluster reports to the others, and stops a rollout that has failed.
    fn report(&mut self, view: &ClusterView<'_>, updates: &Updates) {
        let is_trying = matches!(self.hold, Some(Hold::Trying { .. }));
        let is_recent = view.now.since(updates.started_at) < view.spec.progress_deadline;
        self.rollout_status.stage = view.spec.update.stage;
        self.rollout_status.is_tolerant = view.voters().count() > 2;
        self.rollout_status.is_restarting = is_trying
            || (is_recent
                && updates.failed_candidate().is_none()
                && view.spec.update.rolling
                && !is_complete(view, updates));
        // A corrected edit that waits has replaced the failed one in the spec.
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
            self.hold = self.hold.take().filter(|other| !other.is_idle()).or(Some(hold));
        }
        let Some(probation) = &updates.probation else { return };
        let is_obstructed = matches!(self.hold, Some(Hold::Unusable { .. }));
        let phase = probation
            .phase(view)
            .filter(|phase| *phase == RolloutPhase::Failed || !is_obstructed);
        if self.rollout_status.change.is_none() || phase == Some(RolloutPhase::Failed) {
            self.rollout_status.change = phase.map(|phase| (probation.origin.clone(), phase));
        }
        if let Verdict::Failed(why) = &probation.verdict
            && probation.template == updates.working.template
            && updates.candidate.is_none()
        {
            self.hold.get_or_insert(Hold::Failed { why: why.clone() });
        }
    }

    /// Whether members may be restarted with the target settings.
    pub fn allows_restarts(&self) -> bool {
        !self.is_superseded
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

fn wait_for_turn(view: &ClusterView<'_>, change: &Change, phase: RolloutPhase) -> Option<Hold> {
    match (&view.state.operator.as_ref()?.turn, &change.origin) {
        (Turn::Edit, None) => None,
        (Turn::Change(granted), Some(origin)) if granted == origin && phase != RolloutPhase::Later => None,
        (Turn::Halted(cluster), Some(_)) => Some(Hold::Halted {
            cluster: cluster.clone(),
        }),
        (Turn::WaitForStage(stage), Some(_)) => Some(Hold::Others { stage: Some(*stage) }),
        _ => Some(Hold::Others { stage: None }),
    }
}
