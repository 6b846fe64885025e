//! Makes a [`Plan`] in four phases: find the spec that applies, build the view, decide, and report.

use alloc::sync::Arc;

use crate::changes::program::SelectedProgram;
use crate::changes::{ca_separation, connections, program, quota, revocation, update};
use crate::data::{identity, recovery, restorable, survey, verification};
use crate::facts::peer_port;
use crate::members::{bootstrap, deletion, migration, replacement, resources, retention};
use crate::prelude::*;
use crate::report::status::{self, Status};
use crate::report::{conditions, progress};
use crate::vocabulary::credentials::Keeping;
use crate::vocabulary::requests::Requests;
use crate::vocabulary::resources::Ensure;
use crate::vocabulary::survey::SurveyJob;
use crate::vocabulary::update::{Decision, Updates};
use crate::{
    BackgroundTask, ClusterSpec, ClusterState, ClusterView, Journal, MemberSettings, Next, Reason, Step, Timestamp,
    fleet, stages,
};

#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// Resources to keep in place; applied on every reconcile.
    pub ensure: Vec<Ensure>,
    /// Carry it out before `ensure`, which writes the credentials that a new cluster may take over.
    pub keeping: Option<Keeping>,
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

    let (target, update) = find_target(spec, state, now);

    let observed = ClusterView::with_update(&target.spec, state, now, update);
    let view = ClusterView {
        replacements: replacement::advance(&observed),
        ..observed
    };
    let mut journal = record_observation(&view, &target.program);

    let (next, background) = decide(&view, &target.program, &mut journal);
    let step_settings = settings_of_step(&view, &next, &mut journal);
    let surveys = surveys(&view, &mut journal);
    let matches_spec = conditions::matches_spec(&view, &journal, &next);
    journal.progress = progress::updated(&view, &journal, &next, matches_spec);

    let decided = Decided {
        next,
        step_settings,
        background,
        surveys,
    };
    let mut plan = report(&view, &target, journal, decided);
    for condition in &plan.status.conditions {
        plan.journal
            .note_condition(condition.kind.name(), condition.status.to_string(), condition.since);
    }
    plan
}

/// The part of the user's spec that applies now.
struct Target {
    program: SelectedProgram,
    /// The spec without what must not take effect now, and with the credentials that members still need.
    base: ClusterSpec,
    /// The member settings that the current update aims for.
    settings: MemberSettings,
    /// `base` with `settings`. The deciders see only this spec.
    spec: ClusterSpec,
}

/// Derives the target from the spec as the user has `written` it. This advances the update, which determines the
/// member settings.
fn find_target(written: &ClusterSpec, state: &ClusterState, now: Timestamp) -> (Target, Decision) {
    let written = &ClusterSpec {
        unhashed_quota_compaction: state
            .journal
            .updates
            .as_ref()
            .is_none_or(Updates::unhashed_quota_compaction),
        ..written.clone()
    };
    // Ignore requests that were handled earlier, so that a revert in Git does not repeat them.
    let requested = Requests::of(&state.journal).remove_from(written, state.journal.updates.as_ref());
    let requested = revocation::with_list(&requested, state);
    let requested = peer_port::restricted(&requested, state);
    let safe_for_adoption = migration::restrained(&requested, &state.journal);

    // Another version or quota has to wait until it suits the members' data and volumes.
    let view = ClusterView::new(&safe_for_adoption, state, now);
    let program = program::select(&view);
    let deferred_quota = quota::deferred(&view, &program.program);
    let feasible = quota::spec_without(&view, deferred_quota);

    let mut update = update::decide(&view.with_spec(&feasible), &program.program);
    let (settings, base) = match &mut update.updates {
        Some(updates) => {
            updates.deferred_quota = deferred_quota;
            (
                updates.target().clone(),
                update::with_needed_credentials(updates, &feasible).into_owned(),
            )
        }
        None => (
            MemberSettings::of(&feasible.with_program(&program.program)),
            feasible.into_owned(),
        ),
    };
    let target = Target {
        spec: settings.apply_to(&base),
        program,
        base,
        settings,
    };
    (target, update)
}

/// Returns the journal with everything that this observation shows, before anything is decided.
fn record_observation(view: &ClusterView<'_>, program: &SelectedProgram) -> Journal {
    let mut journal = view.updated_journal();
    journal.requests = Requests::of(&view.state.journal);
    survey::collect(view, &mut journal);
    restorable::note_recorded(view, &mut journal);
    program.note(view, &mut journal);
    journal.access.note(&view.state.credentials);
    // Before the revocation, whose next stage would hide that the new passwords are its own.
    connections::advance(view, &mut journal);
    revocation::advance(view, &mut journal);
    revocation::note_ca_change(view, &mut journal);
    ca_separation::advance(view, &mut journal);
    journal
}

/// Chooses the next action and the tasks that run alongside it, and records the choice.
fn decide(view: &ClusterView<'_>, program: &SelectedProgram, journal: &mut Journal) -> (Next, Vec<BackgroundTask>) {
    let next = stages::decide(view, program, journal);
    // Add the requests that the deciders have just acted on.
    journal.requests = Requests::of(journal);
    migration::note(view, journal, &next);
    connections::note_prepared_data(view, journal, &next);
    // Note the step before the back-off turns it into a wait, so that its retries count as the same step.
    journal.note_next(&next, view.now);
    let next = back_off(next, journal, view.now);

    // The tasks are chosen before the reason is replaced below, because a repair may be waiting for one of them.
    let background = background(view, program, journal, &next);
    // Report what a requested rollback waits for. A rejected spec is reported only when nothing else is left to do.
    match (
        recovery::in_place::offer(view, journal, next),
        view.spec.rejected.clone(),
    ) {
        (Next::Settled, Some(why)) => (Next::blocked(Reason::SpecRefused { why }), background),
        (next, _) => (next, background),
    }
}

/// What is to be done next.
struct Decided {
    next: Next,
    /// The settings of the member that `next` starts.
    step_settings: Option<MemberSettings>,
    background: Vec<BackgroundTask>,
    surveys: Vec<SurveyJob>,
}

/// Describes the decision to the runtime, with the resources that go with it and the status. It only reads the journal.
fn report(view: &ClusterView<'_>, target: &Target, journal: Journal, decided: Decided) -> Plan {
    // Jobs and resources normally keep the last settings that worked, while a step may start a member with new ones.
    let updates = view.update.updates.as_ref();
    let default = updates.map_or(&target.settings, |updates| updates.default_settings(view));
    let settings = decided.step_settings.unwrap_or_else(|| default.clone());

    let mut ensure = resources::ensure(view, &journal);
    // The local runtime and previews have no `operator`, and run no image trials.
    if view.state.operator.is_some() {
        ensure.push(Ensure::ImageTrial(view.update.trial.clone()));
    }

    Plan {
        ensure,
        keeping: identity::keeping(view, &journal, &decided.next),
        surveys: decided.surveys,
        rollout_status: fleet::RolloutStatus {
            moves: replacement::move_status(view),
            ..view.update.rollout_status.clone()
        },
        background: decided.background,
        status: status::status(view, &journal, &decided.next),
        next: decided.next,
        settings,
        effective: Arc::new(default.apply_to(&target.base)),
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
    let (search, status) = (bootstrap::earlier::inquiry(view), restorable::inquiry(view, journal));
    let mut needed = Vec::new();
    for store in stores {
        let search = search.iter().filter(|_| !store.policies.is_empty());
        let urgent = restores.iter().flatten().chain(search);
        needed.extend(urgent.map(|inquiry| (inquiry, store, survey::Schedule::Retry)));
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
    program: &SelectedProgram,
    journal: &Journal,
    next: &Next,
) -> Vec<BackgroundTask> {
    let backups = deletion::backups(view, journal)
        .into_iter()
        .chain(program.backup(view, journal))
        .chain(recovery::in_place::backup(view, journal))
        .map(BackgroundTask::Backup);
    backups
        .chain(retention::volumes_to_purge(view))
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
