//! The order of the deciders. The first one with a result determines the next action.

use crate::changes::program::SelectedProgram;
use crate::changes::{revocation, rollout};
use crate::data::{commits, maintenance, recovery};
use crate::input::view::ClusterView;
use crate::members::{
    bootstrap, deletion, denied, external, hibernation, membership, migration, processes, replacement,
};
use crate::{Journal, Next};

pub(crate) fn decide(view: &ClusterView<'_>, program: &SelectedProgram, journal: &mut Journal) -> Next {
    if view.spec.is_external() {
        return external::decide(view, journal);
    }
    suspend_management(view, journal)
        .or_else(|| run_members(view, journal))
        .or_else(|| restore_service(view, journal))
        .or_else(|| repair_membership(view, program, journal))
        .or_else(|| apply_changes(view, program, journal))
        .or_else(|| maintain(view, journal))
        .or_else(|| report_unfinished_work(view, program, journal))
        .unwrap_or(Next::Settled)
}

/// States in which the later stages would work against the user, or without evidence.
fn suspend_management(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    processes::paused(view)
        .or_else(|| deletion::decide(view, journal))
        .or_else(|| denied::decide(view, journal))
        .or_else(|| migration::decide(view, journal))
        .or_else(|| hibernation::decide(view))
}

/// Steps that need no quorum and lose no data. They may make a recovery unnecessary.
fn run_members(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    rollout::restart_stuck_member(view)
        .or_else(|| bootstrap::decide(view, journal))
        .or_else(|| processes::start(view, journal))
        .or_else(|| processes::check_lost_data(view, journal))
        .or_else(|| rollout::expand_volumes(view, journal))
}

/// All later stages need a quorum that commits.
fn restore_service(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    migration::wait_for_quorum(view)
        .or_else(|| recovery::decide(view, journal))
        .or_else(|| recovery::in_place::decide(view, journal))
        .or_else(|| commits::wait(view))
}

/// Restores the spare voters that restarts need.
fn repair_membership(view: &ClusterView<'_>, program: &SelectedProgram, journal: &mut Journal) -> Option<Next> {
    program
        .admit_new_member(view, journal)
        .or_else(|| migration::point_service(view, journal))
        .or_else(|| membership::decide(view, journal))
        .or_else(|| maintenance::while_members_differ(view, journal))
}

/// Restarts healthy members. This precedes maintenance, because a higher quota may be the cure for an alarm.
fn apply_changes(view: &ClusterView<'_>, program: &SelectedProgram, journal: &mut Journal) -> Option<Next> {
    revocation::decide(view, journal)
        .or_else(|| program.prepare(view, journal))
        .or_else(|| {
            program
                .allows_rollout()
                .then(|| rollout::decide(view, journal))
                .flatten()
        })
}

fn maintain(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    migration::maintain(view, journal).or_else(|| maintenance::decide(view, journal))
}

/// Retries and waits come last, so that they hold up no other work.
fn report_unfinished_work(view: &ClusterView<'_>, program: &SelectedProgram, journal: &Journal) -> Option<Next> {
    processes::retry_start(view, journal)
        .or_else(|| rollout::retry_expansion(view, journal))
        .or_else(|| rollout::wait_for_quota(view))
        .or_else(|| program.wait(view, journal))
        .or_else(|| membership::wait(view))
        .or_else(|| replacement::report_failed_drain(view))
        .or_else(|| processes::wait_for_service(view))
        .or_else(|| rollout::wait(view))
        .or_else(|| revocation::wait(view, journal))
        .or_else(|| view.update.wait().filter(|_| view.spec.rejected.is_none()))
}
