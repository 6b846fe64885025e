//! Plans the next action for one etcd cluster. The crate is `no_std`, so it has no clock, thread, file or socket.
//!
//! [`plan`] compares the [spec](ClusterSpec) with the observed [state](ClusterState) and returns a [`Plan`].
//! `stages.rs` lists the deciders in their order.
//!
//! Invariants, checked for every plan in the model tests:
//! - A plan has at most one step, [`Next::Take`]. After it was carried out, the cluster is observed and planned again.
//! - A step identifies a member by name, volume and member id; the runtime refuses the step if they have changed.
//! - [`Plan::journal`] is persisted *before* the step is carried out. The only other input is observable state, so a
//!   restarted operator continues where it stopped.
//! - A voter is removed or stopped only if the healthy voters that remain are a quorum of the remaining voters.
//! - `initial-cluster-state=new` is used only for the members of the recorded bootstrap decision, and only while no
//!   cluster id is recorded.

#![no_std]

#[cfg_attr(not(test), macro_use)]
extern crate alloc;
#[cfg(test)]
#[macro_use]
extern crate std;

/// The part of the standard prelude that `no_std` omits.
mod prelude {
    pub use alloc::borrow::ToOwned;
    pub use alloc::boxed::Box;
    pub use alloc::string::{String, ToString};
    pub use alloc::vec::Vec;
}

mod backoff;
mod backups;
pub mod cause;
mod changes;
mod data;
mod facts;
pub mod fleet;
pub mod forecast;
mod ids;
mod members;
mod report;
mod safety;
mod stages;
mod vocabulary;

#[cfg(test)]
mod model;

// The public modules.
pub use backups::{backup, continuous, resolver};
pub use changes::{revocation, update};
pub use data::maintenance::DISARM_BELOW_PERCENT;
pub use data::{survey, verification};
pub use facts::room;
pub use forecast::estimate;
pub use members::{migration, replacement};
pub use report::{credentials, status};
pub use vocabulary::{access, journal, limits, reason, requests, resources, settings, spec, state, step};

use crate::prelude::*;
pub use ids::{ClusterId, LineageLabel, MemberId};
pub use journal::Journal;
use journal::StepFailure;
pub use reason::Reason;
pub use resources::Ensure;
pub use settings::MemberSettings;
pub use spec::{ClusterSpec, Program};
pub use state::ClusterState;
pub use status::Status;
pub use step::{MemberRef, Step};

use alloc::borrow::Cow;
use alloc::sync::Arc;
use changes::{program, quota};
use core::fmt;
use core::time::Duration;
use data::{recovery, restorable};
use facts::view;
use members::{bootstrap, deletion, retention};

/// Milliseconds since the Unix epoch, by the runtime's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct Timestamp(pub u64);

impl Timestamp {
    pub const fn from_seconds(seconds: u64) -> Self {
        Timestamp(seconds.saturating_mul(1000))
    }

    /// Times after the year 9999 are clamped.
    fn calendar(self) -> jiff::Timestamp {
        let milliseconds = i64::try_from(self.0).unwrap_or(i64::MAX);
        jiff::Timestamp::from_millisecond(milliseconds).unwrap_or(jiff::Timestamp::MAX)
    }

    /// RFC 3339 in UTC, to the millisecond.
    pub fn exact(self) -> String {
        let time = i64::try_from(self.0)
            .ok()
            .and_then(|time| jiff::Timestamp::from_millisecond(time).ok());
        time.map(|time| time.to_string()).unwrap_or_default()
    }

    /// Time since `earlier`; zero if the clock was set back.
    pub fn since(self, earlier: Timestamp) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    pub fn minus(self, duration: Duration) -> Timestamp {
        Timestamp(
            self.0
                .saturating_sub(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)),
        )
    }

    pub fn plus(self, duration: Duration) -> Timestamp {
        Timestamp(
            self.0
                .saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)),
        )
    }
}

/// In UTC, to the minute. Unlike an age, it stays true in a status that is not updated.
impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.calendar().strftime("%Y-%m-%d %H:%M UTC"))
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// Resources to keep in place; applied on every reconcile.
    pub ensure: Vec<Ensure>,
    /// Tasks that disrupt no member. They run alongside `next`.
    pub background: Vec<BackgroundTask>,
    /// The jobs that read stores. Their results return in [`ClusterState::stores`].
    pub surveys: Vec<survey::SurveyJob>,
    /// At most one disruptive step.
    pub next: Next,
    /// The settings of the member that `next` starts or restarts, and otherwise those of `effective`.
    pub settings: MemberSettings,
    /// The spec for resources and jobs. It has the last settings that worked.
    pub effective: Arc<ClusterSpec>,
    pub status: Status,
    /// What other clusters need to know about its update.
    pub rollout_status: fleet::RolloutStatus,
    /// Persist it **before** `next` is carried out, and return it in [`ClusterState::journal`].
    pub journal: Journal,
}

/// The next action, or why there is none.
#[derive(Clone, Debug, PartialEq)]
pub enum Next {
    /// The cluster is up to date.
    Settled,
    /// Carry out this step, then reconcile again immediately.
    Take { step: Step, reason: Reason },
    /// Something is in progress: reconcile again after `requeue_after` or when something changes.
    Wait { reason: Reason, requeue_after: Duration },
    /// Requires manual action or a change of the spec; the reason names the remedy.
    Blocked { reason: Reason },
}

impl Next {
    fn reason(&self) -> Option<&Reason> {
        match self {
            Next::Settled => None,
            Next::Take { reason, .. } | Next::Wait { reason, .. } | Next::Blocked { reason } => Some(reason),
        }
    }

    /// Whether it is a step that is not delayed after a failure.
    fn is_due(&self, view: &view::ClusterView<'_>) -> bool {
        matches!(self, Next::Take { step, .. } if failure_backoff(step, &view.state.journal, view.now).is_none())
    }

    /// Whether the cluster has nothing to do, except for an update that may have to wait for days.
    pub fn is_idle(&self) -> bool {
        match self {
            Next::Wait {
                reason: Reason::UpdateHeld(hold),
                ..
            } => hold.is_idle(),
            next => *next == Next::Settled,
        }
    }
}

/// A task that disrupts no member.
#[derive(Clone, Debug, PartialEq)]
pub enum BackgroundTask {
    /// Take a backup outside of its schedule.
    Backup(backup::Request),
    /// Compare the data of these members, given by name and id. The result returns in [`ClusterState::comparison`].
    Compare { members: Vec<(String, MemberId)> },
    /// Delete the copy that a recovery of an earlier release has left on the volume of a member.
    RemoveCopy(MemberRef),
    /// Delete a retired volume whose retention has expired.
    PurgeVolume {
        /// Name of the removed member.
        name: String,
        /// UID of the volume; refused if another volume has the name now.
        volume: String,
    },
}

/// Plans the next action.
pub fn plan(spec: &ClusterSpec, state: &ClusterState, now: Timestamp) -> Plan {
    let corrected_state = recovery::changed_survivors::correct(spec, state, now);
    let state = corrected_state.as_ref().unwrap_or(state);
    // Ignore requests that were handled earlier, so that a revert in Git does not repeat them.
    let requests = requests::Requests::of(&state.journal);
    let spec = &requests.remove_from(spec, state.journal.updates.as_ref());

    // The deciders see an adjusted spec. It omits what would harm an adopted cluster and a quota that has to wait, keeps
    // the credentials that members still need, and has the member settings that the current update aims for.
    let view = view::ClusterView::new(spec, state, now);
    let selection = program::select(&view);
    let restrained = migration::restrained(spec, &state.journal);
    let view = view.with_spec(&restrained);
    let deferred_quota = quota::deferred(&view, &selection.program);
    let restrained = quota::spec_without(&view, deferred_quota);
    let mut view = view.with_spec(&restrained);
    view.update = update::decide(&view, &selection.program);
    if let Some(updates) = &mut view.update.updates {
        updates.deferred_quota = deferred_quota;
    }
    let updates = view.update.updates.clone();
    let (target, base_spec) = match &updates {
        Some(updates) => (updates.target().clone(), updates.with_needed_credentials(&restrained)),
        None => (
            MemberSettings::of(&restrained.with_program(&selection.program)),
            Cow::Borrowed(view.spec),
        ),
    };

    let spec = &target.apply_to(&base_spec);
    let mut view = view.with_spec(spec);
    view.replacements = replacement::advance(&view);
    let mut journal = view.updated_journal();
    journal.requests = requests;
    survey::collect(&view, &mut journal);
    restorable::note_recorded(&view, &mut journal);
    selection.note(&view, &mut journal);
    revocation::advance(&view, &mut journal);
    credentials::note_ca_change(&view, &mut journal);

    let next = stages::decide(&view, &selection, &mut journal);
    // Add the requests that the deciders have just acted on.
    journal.requests = requests::Requests::of(&journal);
    migration::note(&view, &mut journal, &next);
    // Note the step before the back-off turns it into a wait, so that its retries count as the same step.
    journal.note_next(&next, now);
    // Delay a step that keeps failing, and report what a requested rollback waits for (`offer`). A rejected spec is
    // reported only when nothing else is left to do.
    let next = back_off(next, &journal, now);
    // The offer replaces only the reported reason. A repair may wait for one of these tasks.
    let background = background(&view, &selection, &journal, &next);
    let next = match (recovery::in_place::offer(&view, &journal, next), &spec.rejected) {
        (Next::Settled, Some(why)) => Next::Blocked {
            reason: Reason::SpecRefused { why: why.clone() },
        },
        (next, _) => next,
    };

    // Jobs and resources normally keep the last settings that worked, while a step may start a member with new ones.
    let default = updates
        .as_ref()
        .map_or(&target, |updates| updates.default_settings(&view));
    let settings = settings_of_step(&view, &next, &mut journal).unwrap_or_else(|| default.clone());
    let mut ensure = resources::ensure(&view, &journal);
    // The local runtime and previews have no `operator`, and run no image trials.
    ensure.extend(
        state
            .operator
            .as_ref()
            .map(|_| Ensure::ImageTrial(view.update.trial.clone())),
    );
    Plan {
        ensure,
        surveys: surveys(&view, &mut journal),
        rollout_status: fleet::RolloutStatus {
            moves: replacement::move_status(&view),
            ..view.update.rollout_status.clone()
        },
        background,
        status: status::status(&view, &mut journal, &next),
        next,
        settings,
        effective: Arc::new(default.apply_to(&base_spec)),
        journal,
    }
}

/// The settings of the member that a step starts. The journal records who gets the candidate.
fn settings_of_step(view: &view::ClusterView<'_>, next: &Next, journal: &mut Journal) -> Option<MemberSettings> {
    let (Next::Take { step, .. }, Some(updates)) = (next, &view.update.updates) else {
        return None;
    };
    let (member, settings) = match step {
        Step::StartMember { member, .. } => (member, updates.settings_for(view, view.member(&member.name)?)),
        Step::RestartMember { member, .. } => (member, updates.target()),
        Step::FenceMember { member } if mutant::planted(mutant::Bug::FenceWithHeldEdit) => (member, updates.target()),
        Step::FenceMember { member } => (member, updates.settings_in_use(view.member(&member.name)?)),
        _ => return None,
    };
    journal.updates.as_mut()?.note_planned(&member.name, settings);
    Some(updates.keeping_quota(&member.name, settings))
}

/// The jobs that read stores for a restore, or for the status.
fn surveys(view: &view::ClusterView<'_>, journal: &mut Journal) -> Vec<survey::SurveyJob> {
    let stores = &view.state.stores.known;
    let restores = [
        bootstrap::restore::inquiry(view, journal),
        recovery::stores::inquiry(view, journal),
        recovery::in_place::inquiry(view, journal),
    ];
    let status = restorable::inquiry(view, journal);
    let mut needed = Vec::new();
    for store in stores {
        needed.extend(
            restores
                .iter()
                .flatten()
                .map(|inquiry| (inquiry, store, survey::Schedule::Retry)),
        );
        if let Some(inquiry) = &status {
            needed
                .extend(restorable::schedule(view, journal, inquiry, store).map(|schedule| (inquiry, store, schedule)));
        }
    }
    if view.spec.paused || view.spec.deleting.is_some() || view.spec.is_external() {
        for (_, _, schedule) in &mut needed {
            *schedule = survey::Schedule::Keep;
        }
    }
    survey::advance(view, journal, &needed)
}

fn background(
    view: &view::ClusterView<'_>,
    selection: &program::SelectedProgram,
    journal: &Journal,
    next: &Next,
) -> Vec<BackgroundTask> {
    let backups = deletion::backups(view, journal)
        .into_iter()
        .chain(selection.backup(view, journal))
        .chain(recovery::in_place::backup(view, journal))
        .map(BackgroundTask::Backup);
    backups
        .chain(retention::volumes_to_purge(view))
        .chain(retention::copies_to_remove(view))
        .chain(verification::task(view, next))
        .collect()
}

/// Delays a failed step, twice as long after each failure, so that an external fault (full disk, wrong image) does not
/// cause a hot loop. Meanwhile the plan reports the error.
fn back_off(next: Next, journal: &Journal, now: Timestamp) -> Next {
    let Next::Take { step, reason } = &next else {
        return next;
    };
    let Some((failure, left)) = failure_backoff(step, journal, now) else {
        return next;
    };
    Next::Wait {
        reason: failure.reason(step, reason),
        requeue_after: left,
    }
}

/// The last failure of this step and the remaining delay; `None` if the step may be tried.
fn failure_backoff<'a>(step: &Step, journal: &'a Journal, now: Timestamp) -> Option<(&'a StepFailure, Duration)> {
    let failure = journal.failure(step)?;
    let pause = backoff::doubled(Duration::from_millis(500), failure.count.min(6));
    let left = pause
        .checked_sub(now.since(failure.at))
        .filter(|left| !left.is_zero())?;
    Some((failure, left))
}
