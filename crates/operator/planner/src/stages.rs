//! The order of the deciders, and what each of them holds back while it waits.
//!
//! The first step that is due and not held back is the next action. A decider waits if it returns a wait, if it is
//! blocked, or if its step has failed and is not due again yet. The search then continues with the later deciders.
//!
//! External clusters have a shorter order, [`for_external`].
//!
//! Invariant: a decider that waits holds back only the steps that would be unsafe meanwhile. [`Holds`] names them.

use core::ops::ControlFlow::{self, Break, Continue};
use mutant::Bug;

use crate::changes::program::SelectedProgram;
use crate::changes::{ca_separation, connections, quota, revocation, rollout, update, volumes};
use crate::data::{commits, maintenance, recovery, verification};
use crate::members::{
    bootstrap, deletion, denied, external, hibernation, membership, migration, processes, replacement,
};
use crate::prelude::*;
use crate::vocabulary::state::Member;
use crate::{ClusterView, Journal, Next, Reason, Step};

/// The steps of later deciders that must not be taken while one waits. Each level includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Holds {
    Nothing,
    /// Defragmentations and leader transfers, unless they end NOSPACE.
    RoutineDisruptions,
    /// Restarts of healthy members, defragmentations and leader transfers.
    Disruptions,
    /// Every step. An earlier wait may still be the one that is reported.
    Steps,
    /// The later deciders are not even asked, because what they observe means nothing in this state.
    Everything,
}

struct Search<'a> {
    view: &'a ClusterView<'a>,
    /// The most that any of the waits holds back.
    holds: Holds,
    waits: Vec<Next>,
}

pub(crate) fn decide(view: &ClusterView<'_>, program: &SelectedProgram, journal: &mut Journal) -> Next {
    if view.spec.is_external() {
        return for_external(view, journal);
    }
    let mut search = Search {
        view,
        holds: Holds::Nothing,
        waits: Vec::new(),
    };
    match search.ask_all(program, journal) {
        Break(next) => next,
        Continue(()) => search.waits.into_iter().min_by_key(rank).unwrap_or(Next::Settled),
    }
}

impl Search<'_> {
    fn ask_all(&mut self, program: &SelectedProgram, journal: &mut Journal) -> ControlFlow<Next> {
        self.suspend_management(journal)?;
        self.run_members(journal)?;
        self.restore_service(journal)?;
        self.repair_membership(program, journal)?;
        self.apply_changes(program, journal)?;
        self.maintain(journal)?;
        self.report_unfinished_work(program, journal)
    }

    /// States in which the later stages would work against the user, or without evidence.
    fn suspend_management(&mut self, journal: &mut Journal) -> ControlFlow<Next> {
        let view = self.view;
        self.consider(Holds::Everything, processes::paused(view))?;
        self.consider(Holds::Everything, deletion::decide(view, journal))?;
        self.consider(Holds::Everything, while_denied(view, journal))?;
        self.consider(Holds::Everything, migration::decide(view, journal))?;
        self.consider(Holds::Everything, hibernation::decide(view))
    }

    /// Steps that need no quorum and lose no data. They may make a recovery unnecessary.
    fn run_members(&mut self, journal: &mut Journal) -> ControlFlow<Next> {
        let view = self.view;
        self.consider(Holds::Nothing, rollout::restart_stuck_member(view))?;
        self.consider(Holds::Everything, bootstrap::decide(view, journal))?;

        // A recovery must not give up a member that has not had its chance to restore the quorum.
        let holds = if view.quorate {
            Holds::Nothing
        } else {
            Holds::Everything
        };
        self.consider(holds, processes::start(view, journal))?;
        self.consider(Holds::Nothing, processes::check_lost_data(view, journal))?;
        self.consider(Holds::Nothing, volumes::expand(view))
    }

    /// All later stages need a quorum that commits.
    fn restore_service(&mut self, journal: &mut Journal) -> ControlFlow<Next> {
        let view = self.view;
        self.consider(Holds::Everything, migration::wait_for_quorum(view))?;
        self.consider(Holds::Everything, recovery::decide(view, journal))?;
        self.consider(Holds::Everything, recovery::in_place::decide(view, journal))?;
        self.consider(Holds::Everything, commits::wait(view))
    }

    /// Restores the spare voters that restarts need.
    fn repair_membership(&mut self, program: &SelectedProgram, journal: &Journal) -> ControlFlow<Next> {
        let view = self.view;
        self.consider(Holds::Nothing, program.admit_new_member(view, journal))?;

        // An adoption must not remove the old members while clients are routed to them.
        let holds = migration::adoption(view).map_or(Holds::Nothing, |_| Holds::Everything);
        self.consider(holds, migration::point_service(view, journal))?;

        // A disruption would make a copy or a comparison start again. Neither runs while a new member is stuck.
        let change = membership::decide(view, journal);
        let is_comparing = matches!(
            change.as_ref().and_then(Next::reason),
            Some(Reason::Comparing { problem: None })
        );
        let is_advancing = is_comparing || membership::is_learner_advancing(view, journal);
        self.consider(
            if is_advancing {
                Holds::Disruptions
            } else {
                Holds::Nothing
            },
            change,
        )?;

        // A restarted member could receive the database of a damaged leader.
        self.consider(Holds::Nothing, maintenance::while_members_differ(view, journal))?;
        self.consider(Holds::Steps, verification::wait_for_agreement(view))
    }

    /// Restarts healthy members. This precedes maintenance, because a higher quota may be the cure for an alarm.
    fn apply_changes(&mut self, program: &SelectedProgram, journal: &Journal) -> ControlFlow<Next> {
        let view = self.view;
        self.consider(Holds::Nothing, revocation::decide(view, journal))?;
        self.consider(Holds::Nothing, ca_separation::decide(view, journal))?;
        self.consider(Holds::Nothing, connections::decide(view, journal))?;
        self.consider(Holds::Disruptions, rollout::wait_for_peer_name(view))?;
        // A member of the later version does not start until a downgrade is canceled.
        self.consider(Holds::Disruptions, program.prepare(view, journal))?;

        let restart = rollout::decide(view, journal).filter(|_| program.allows_rollout());
        self.consider(between_members(restart.as_ref()), restart)
    }

    fn maintain(&mut self, journal: &mut Journal) -> ControlFlow<Next> {
        let view = self.view;
        // An adoption that is on hold leaves the cluster as its owner has it.
        self.consider(Holds::Steps, migration::maintain(view, journal))?;

        let upkeep = maintenance::decide(view, journal);
        self.consider(between_members(upkeep.as_ref()), upkeep)?;
        self.consider(Holds::Nothing, maintenance::requested_leader(view, journal))
    }

    /// Work for which no decider has a step.
    fn report_unfinished_work(&mut self, program: &SelectedProgram, journal: &Journal) -> ControlFlow<Next> {
        let view = self.view;
        let waits = [
            quota::wait(view),
            program.wait(view, journal),
            membership::wait(view),
            replacement::report_failed_drain(view),
            processes::wait_for_service(view),
            rollout::wait(view),
            revocation::wait(view, journal),
            ca_separation::wait(journal),
            connections::wait(view, journal),
            volumes::wait(view),
            update::wait(view).filter(|_| view.spec.rejected.is_none()),
        ];
        self.waits.extend(waits.into_iter().flatten());
        Continue(())
    }

    /// Ends the search with the result of a decider if that is a step which can be taken. `holds` applies if it waits.
    fn consider(&mut self, holds: Holds, result: Option<Next>) -> ControlFlow<Next> {
        let Some(next) = result else { return Continue(()) };
        if matches!(&next, Next::Take { step, reason } if self.is_held_back(step, reason)) {
            return Continue(());
        }
        if next.is_due(self.view) || holds == Holds::Everything || mutant::planted(Bug::WaitHoldsEverything) {
            return Break(next);
        }
        self.holds = self.holds.max(holds);
        self.waits.push(next);
        Continue(())
    }

    fn is_held_back(&self, step: &Step, reason: &Reason) -> bool {
        let level = match step {
            Step::Defragment { .. } | Step::MoveLeader { .. } => match reason.goal() {
                Reason::Fragmented { .. } | Reason::DefragDue { .. } | Reason::Requested { .. } => {
                    Holds::RoutineDisruptions
                }
                _ => Holds::Disruptions,
            },
            Step::RestartMember { member, .. } if self.view.member(&member.name).is_some_and(Member::healthy) => {
                Holds::Disruptions
            }
            _ => Holds::Steps,
        };
        self.holds >= level
    }
}

/// Starts members that should run, and otherwise reports the rejection. `None` if access is not denied.
fn while_denied(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    let reason = denied::reason(view)?;
    let is_step = |next: &Next| matches!(next, Next::Take { .. });
    let has_own_members = view.own_members().next().is_some();
    let step = match (has_own_members, view.state.journal.recovery.is_some()) {
        (false, _) => None,
        // It was decided while the cluster could be observed.
        (true, true) => recovery::decide(view, journal).filter(is_step),
        (true, false) => None
            .or_else(|| rollout::restart_stuck_member(view))
            .or_else(|| bootstrap::decide(view, journal).filter(is_step))
            .or_else(|| processes::start(view, journal)),
    };
    step.or(Some(Next::blocked(reason)))
}

/// The order for an external cluster. No step needs a process or a volume, whatever the spec says.
fn for_external(view: &ClusterView<'_>, journal: &mut Journal) -> Next {
    if view.spec.deleting.is_some() {
        let step = Step::Release {
            delete_data: false,
            retained: Vec::new(),
        };
        return Next::take(step, Reason::Deleting);
    }
    None.or_else(|| processes::paused(view))
        .or_else(|| denied::reason(view).map(Next::blocked))
        .or_else(|| external::unreachable(view, journal))
        .or_else(|| maintenance::while_members_differ(view, journal))
        .or_else(|| verification::wait_for_agreement(view))
        .or_else(|| match maintain_external(view, journal) {
            // Its owner has to repair it, and maintenance follows.
            Some(
                waiting @ Next::Wait {
                    reason: Reason::OtherUnhealthy { .. },
                    ..
                },
            ) => external::unhealthy(view).or(Some(waiting)),
            decided => decided.or_else(|| external::unhealthy(view)),
        })
        .unwrap_or(Next::Settled)
}

/// A leader transfer does not wait for maintenance that has no step.
fn maintain_external(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    let results = [
        maintenance::decide(view, journal),
        maintenance::requested_leader(view, journal),
    ];
    results.into_iter().flatten().min_by_key(|next| {
        let is_between_members = matches!(next.reason(), Some(Reason::Settle | Reason::SettlingDown { .. }));
        !next.is_due(view) && !is_between_members
    })
}

/// Work that disrupts one member after the other lets each of them settle, and another disruption would restart that time.
fn between_members(next: Option<&Next>) -> Holds {
    match next.and_then(Next::reason) {
        Some(Reason::SettlingDown { .. } | Reason::Starting { .. } | Reason::FarBehind { .. } | Reason::Settle) => {
            Holds::RoutineDisruptions
        }
        _ => Holds::Nothing,
    }
}

/// The plan reports one wait: of those with the lowest rank, that of the earliest decider.
fn rank(wait: &Next) -> u8 {
    match wait.reason() {
        // Only the reported wait has a start time, and only a reported comparison is started at once.
        Some(Reason::RecorderBehind { .. }) => 0,
        Some(Reason::Comparing { .. }) => 1,
        // These may last for days, while all members serve.
        Some(Reason::VolumeTooSmall { .. } | Reason::VolumeGrowing { .. }) => 3,
        _ if wait.is_idle() => 4,
        _ => 2,
    }
}
