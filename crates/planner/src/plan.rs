//! Makes a [`Plan`] from the spec and one observation.

use alloc::borrow::Cow;
use alloc::sync::Arc;

use crate::changes::{program, quota, revocation, update};
use crate::data::{recovery, restorable, survey, verification};
use crate::facts::view::ClusterView;
use crate::members::{bootstrap, deletion, migration, replacement, resources, retention};
use crate::prelude::*;
use crate::report::status::{self, Status};
use crate::vocabulary::requests::Requests;
use crate::vocabulary::resources::Ensure;
use crate::vocabulary::survey::SurveyJob;
use crate::{
    BackgroundTask, ClusterSpec, ClusterState, Journal, MemberSettings, Next, Reason, Step, Timestamp, fleet, stages,
};

#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// Resources to keep in place; applied on every reconcile.
    pub ensure: Vec<Ensure>,
    /// Tasks that disrupt no member. They run alongside `next`.
    pub background: Vec<BackgroundTask>,
    /// The jobs that read stores. Their results return in [`ClusterState::stores`].
    pub surveys: Vec<SurveyJob>,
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

/// Plans the next action.
pub fn plan(spec: &ClusterSpec, state: &ClusterState, now: Timestamp) -> Plan {
    let corrected_state = recovery::changed_survivors::correct(spec, state, now);
    let state = corrected_state.as_ref().unwrap_or(state);
    // Ignore requests that were handled earlier, so that a revert in Git does not repeat them.
    let requests = Requests::of(&state.journal);
    let spec = &requests.remove_from(spec, state.journal.updates.as_ref());

    // The deciders see an adjusted spec. It omits what would harm an adopted cluster and a quota that has to wait, keeps
    // the credentials that members still need, and has the member settings that the current update aims for.
    let view = ClusterView::new(spec, state, now);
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
        Some(updates) => (
            updates.target().clone(),
            update::with_needed_credentials(updates, &restrained),
        ),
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
    revocation::note_ca_change(&view, &mut journal);

    let next = stages::decide(&view, &selection, &mut journal);
    // Add the requests that the deciders have just acted on.
    journal.requests = Requests::of(&journal);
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
fn settings_of_step(view: &ClusterView<'_>, next: &Next, journal: &mut Journal) -> Option<MemberSettings> {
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
fn surveys(view: &ClusterView<'_>, journal: &mut Journal) -> Vec<SurveyJob> {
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
    view: &ClusterView<'_>,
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
    let Some((failure, left)) = journal.failure_backoff(step, now) else {
        return next;
    };
    Next::wait(failure.reason(step, reason), left)
}
