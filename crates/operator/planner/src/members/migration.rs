//! Takes over an external cluster, or gives one away. Members of both sides form one cluster meanwhile.
//!
//! This module decides how many voters there should be, and which ones leave. The membership decider adds and removes
//! them, one at a time, as always: new members join as learners, and a leader is the last to leave.
//!
//! Taking over is an *adoption*, and giving away is a *handover*. The *goal* says which members stay: both sides
//! (`Join`), the operator's *own* members (`Replace`), or the external ones (`Leave`). A *setback* is a sign that the
//! old members' owner or the network is undoing an adoption.
//!
//! Invariants:
//! - Nothing joins before all checks have passed.
//! - Until the goal is `Replace`, the old members of an adopted cluster remain a quorum by themselves, unless the spec
//!   sets more voters.
//! - External members are removed only once all of the operator's are healthy voters. The operator's members leave only
//!   if the external ones keep a quorum.
//! - Once the operator's members have left in a handover, only the goal `Join` brings them back.
//! - While both sides are members, no recovery starts without approval: the other side may still run.
//! - Services select the side that stays before a member of the other side is removed.
//! - An adopted cluster keeps its history unless the spec sets a retention.
//!
//! An adoption rotates no client CA unless the spec requests it, and `Leave` restores members, alarms and Services. The
//! scripts `adopt*.txt` and `e2e adoption` check these rules.

mod alarms;
mod checks;
mod setbacks;

use alloc::borrow::Cow;
use core::time::Duration;

use crate::facts::versions;
use crate::prelude::*;
use crate::vocabulary::journal::{Journal, Setbacks};
use crate::vocabulary::spec::{AutoCompaction, ClusterSpec, Goal, Migration};
use crate::vocabulary::state::{ListedMember, Member, Process, Route};
use crate::vocabulary::values::{MigrationKind, MigrationStage};
use crate::{ClusterView, Next, Reason, Step, safety};
pub use checks::{Check, Outcome};

/// A learner that has run for this long without a leader is probably not reached by the old members.
const CONTACT_TIME: Duration = Duration::from_secs(30);

/// The progress of a migration.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MigrationStatus {
    pub kind: MigrationKind,
    pub stage: MigrationStage,
    /// What the stage means for users.
    pub message: String,
    pub checks: Vec<Check>,
    /// The remaining steps.
    pub steps: Vec<String>,
    /// Of all these steps.
    pub expected_duration: Option<String>,
    /// What clients notice of them.
    pub notes: Vec<String>,
}

/// A deleted cluster leaves before its processes are stopped.
fn goal(view: &ClusterView<'_>) -> Option<Goal> {
    let migration = view.migration()?;
    Some(if view.spec.deleting.is_some() || is_canceled_too_late(view) {
        Goal::Leave
    } else {
        migration.goal
    })
}

/// Whether a handover is canceled after the last of the operator's voters has left.
fn is_canceled_too_late(view: &ClusterView<'_>) -> bool {
    let is_canceled = view
        .migration()
        .is_some_and(|migration| migration.goal == Goal::Replace);
    let (own, external) = sides(view);
    is_canceled && !view.spec.adopts() && own.is_empty() && !external.is_empty()
}

/// Whether the operator's members leave because an adoption is undone or the cluster is deleted. Nothing may prevent
/// that.
pub(crate) fn is_undone(view: &ClusterView<'_>) -> bool {
    goal(view) == Some(Goal::Leave) && (view.spec.adopts() || view.spec.deleting.is_some())
}

fn sides<'a>(view: &'a ClusterView<'_>) -> (Vec<&'a ListedMember>, Vec<&'a ListedMember>) {
    view.voters().partition(|listed| !view.is_external(listed))
}

/// The spec without what would harm an adopted cluster: compaction that was not requested, and until the last old
/// member is gone, automatic maintenance.
pub fn restrained<'a>(spec: &'a ClusterSpec, journal: &Journal) -> Cow<'a, ClusterSpec> {
    let mut spec = Cow::Borrowed(spec);
    let is_adopting = spec.adopts() && !journal.adopted;
    if (is_adopting || journal.keeps_history) && !spec.options.compaction_is_explicit {
        spec.to_mut().options.auto_compaction = AutoCompaction::Off;
    }
    if is_adopting {
        // The history still belongs to the old cluster, so the whole request waits.
        if spec.requests_compaction() {
            spec.to_mut().defrag_token.clear();
        }
        let maintenance = &mut spec.to_mut().maintenance;
        maintenance.is_adopting = true;
        maintenance.defrag.free_above_bytes = u64::MAX;
        maintenance.defrag.min_reclaim_bytes = u64::MAX;
    }
    spec
}

/// The adoption, until the last old member was removed.
pub(crate) fn adoption<'a>(view: &'a ClusterView<'_>) -> Option<&'a Migration> {
    let (own, external) = sides(view);
    let is_finished = view.quorate && external.is_empty() && !own.is_empty();
    if view.spec.adopts() && !is_finished {
        view.migration()
    } else {
        None
    }
}

/// Stops or prepares a migration before anything else is decided.
pub(crate) fn decide(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    let goal = goal(view)?;
    let blocked = |problems| {
        let reason = Reason::MigrationBlocked { problems };
        Some(Next::blocked(reason))
    };

    if view.spec.adopts() {
        journal.keeps_history = true;
        let Some(adoption) = adoption(view) else {
            // The last old member was removed, so the adoption is finished.
            journal.adopted = true;
            journal.setbacks = Setbacks::default();
            return None;
        };
        setbacks::observe(view, journal, goal, adoption.attempt);
    }

    if let Some(next) = alarms::disarm_leftover(view) {
        return Some(next);
    }
    // `Leave` may settle below, before the later stage that points the Services for the other goals.
    if let Some(next) = point_service(view, journal)
        && goal == Goal::Leave
    {
        return Some(next);
    }

    // A cluster that is being deleted has the goal `Leave`. None of the problems below may block its deletion.
    if goal == Goal::Leave && view.own_members().next().is_none() {
        if is_canceled_too_late(view) && view.spec.deleting.is_none() {
            let problem = "the operator's members have left, so Cancel would remove the members that clients use: \
                annotate the cluster with quorate.dev/handover=Leave, or with Join to take it back";
            return blocked(vec![problem.into()]);
        }
        return Some(Next::Settled);
    }

    if view.spec.replicas == 0 && view.spec.deleting.is_none() {
        return blocked(vec!["spec.replicas is 0: set the number of members".into()]);
    }
    if goal == Goal::Leave {
        let (_, external_voters) = sides(view);
        let nobody_stays = view.quorate && external_voters.is_empty() && view.spec.deleting.is_none();
        if nobody_stays {
            return blocked(vec!["no external member is a voter yet: let them join first".into()]);
        }
        return None;
    }

    // The checks guard only the start of an adoption, until the first of the operator's members has joined.
    let has_joined =
        view.list.iter().any(|listed| !view.is_external(listed)) || view.own_members().any(|m| m.id().is_some());
    if !view.spec.adopts() || has_joined {
        return None;
    }
    let problems = setbacks::problem(journal).map_or_else(|| checks::problems(view), |problem| vec![problem]);
    if problems.is_empty() { None } else { blocked(problems) }
}

/// Records what an adoption is about to do.
pub(crate) fn note(view: &ClusterView<'_>, journal: &mut Journal, next: &Next) {
    if adoption(view).is_some() {
        setbacks::note(view, journal, next);
    }
}

/// Why an adoption that has started may neither add a member nor remove an old one.
pub(crate) fn hold(view: &ClusterView<'_>, journal: &Journal) -> Option<String> {
    if adoption(view).is_none() || goal(view) == Some(Goal::Leave) {
        return None;
    }
    setbacks::problem(journal)
        .or_else(|| checks::size(view))
        .or_else(|| checks::services(view))
}

/// Handles NOSPACE during an adoption, and reports why it is on hold.
pub(crate) fn maintain(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    if adoption(view).is_none() || !view.quorate {
        return None;
    }

    alarms::nospace(view).or_else(|| {
        let problems = vec![hold(view, journal)?];
        let reason = Reason::MigrationBlocked { problems };
        Some(Next::blocked(reason))
    })
}

/// Points a Service of the old cluster to the side that stays, also if its owner has changed it back.
pub(crate) fn point_service(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    // During a handover, the user points the Services to the next members.
    if !view.spec.adopts() {
        return None;
    }
    let is_adopting = adoption(view).is_some();
    let to_new_members = match goal(view) {
        None => true,
        Some(_) if !is_adopting => true,
        Some(Goal::Replace) if is_complete(view) && hold(view, journal).is_none() => true,
        Some(Goal::Leave) => false,
        Some(Goal::Join | Goal::Replace) => return None,
    };
    let (wrong, reason) = if to_new_members {
        (Route::OldMembers, Reason::Adopting)
    } else {
        (Route::NewMembers, Reason::HandingOver)
    };
    let service = view.state.services.iter().find(|service| service.route == wrong)?;
    let step = Step::PointService {
        name: service.name.clone(),
        to_new_members,
    };
    Some(Next::take(step, reason))
}

/// Waits for a quorum. The members of the other side may run although they do not respond, so a recovery from the
/// operator's members is offered only if these are meant to stay and no other member responds.
pub(crate) fn wait_for_quorum(view: &ClusterView<'_>) -> Option<Next> {
    let goal = goal(view)?;
    let (own, external) = sides(view);
    let journal = &view.state.journal;
    if view.quorate || external.is_empty() || journal.recovery.is_some() {
        return None;
    }

    let responds = |listed: &&ListedMember| view.member_for(listed).is_some_and(|m| m.report.is_some());
    let missing = view.voters().filter(|listed| !responds(listed));
    let missing: Vec<String> = missing.map(|listed| view.name_of(listed.id)).collect();
    let reason = Reason::QuorumLost {
        alive: view.voters().count() - missing.len(),
        quorum: view.quorum(),
        missing,
    };

    let lost_for = journal.quorum_lost_since.map(|since| view.now.since(since));
    if own.is_empty() || lost_for.is_none_or(|time| time < view.spec.repair.after) {
        return Some(Next::wait(reason, Duration::from_secs(1)));
    }
    // Leave this case to the recovery decider.
    if goal == Goal::Replace && !external.iter().any(responds) {
        return None;
    }

    let stay = if view.spec.adopts() {
        "set bootstrap.adopt.goal to Replace"
    } else {
        "annotate the cluster with quorate.dev/handover=Cancel"
    };
    let problem = format!(
        "{reason}. Bring the missing members back if you can. To continue with the operator's members alone, stop all \
         others and {stay}: a recovery plan is then offered. To continue with the others alone, see \"One side is \
         lost\" in docs/runbooks/move.md"
    );
    let reason = Reason::MigrationBlocked {
        problems: vec![problem],
    };
    Some(Next::blocked(reason))
}

/// The likely cause if a new member runs, but hears nothing of the old ones.
pub(crate) fn contact_problem(view: &ClusterView<'_>, learner: &Member) -> Option<String> {
    adoption(view)?;
    let has_waited = matches!(learner.process, Process::Running { since } if view.now.since(since) >= CONTACT_TIME);
    let is_leaderless = learner.report.as_ref().is_none_or(|report| report.leader.is_none());
    (has_waited && is_leaderless).then(|| {
        format!(
            "check that the old members resolve and reach {}, and that their logs show no rejected connection",
            learner.peer_url
        )
    })
}

/// Promotes an external learner, once it has caught up. Others can join only afterwards.
pub(crate) fn external_learner(view: &ClusterView<'_>) -> Option<Next> {
    view.migration()?;
    let listed = view.learners().find(|listed| view.is_external(listed))?;
    let name = view.name_of(listed.id);
    let member = view.member_for(listed);
    Some(match member.map(|m| (m, safety::reason_unsafe_to_promote(view, m))) {
        Some((member, None)) => Next::Take {
            step: Step::Promote {
                member: view.member_ref(member),
            },
            reason: Reason::LearnerReady { member: name },
        },
        Some((_, Some(reason @ (Reason::Comparing { .. } | Reason::DataDamaged { .. })))) => {
            crate::safety::wait_for(reason)
        }
        Some(_) | None => Next::Wait {
            reason: Reason::LearnerElsewhere {
                member: name,
                version: versions::data_version(view),
            },
            requeue_after: Duration::from_secs(1),
        },
    })
}

/// Whether all of the operator's members are healthy voters.
fn is_complete(view: &ClusterView<'_>) -> bool {
    let (own, _) = sides(view);
    let is_healthy = |listed: &&ListedMember| view.member_for(listed).is_some_and(Member::healthy);
    own.len() == view.spec.replicas as usize && own.iter().all(is_healthy)
}

/// How many of the operator's members should vote while both sides stay. Those that already vote are not demoted.
fn joined_voters(view: &ClusterView<'_>) -> usize {
    let (own, external) = sides(view);
    let adoption = adoption(view).filter(|adoption| adoption.goal == Goal::Join);
    let limit = adoption.map(|adoption| adoption.voters.unwrap_or(external.len().saturating_sub(1)));
    limit
        .unwrap_or(usize::MAX)
        .max(own.len())
        .min(view.spec.replicas as usize)
}

/// Beside a single old member, no new one can vote. A learner shows instead that the new members can join.
pub(crate) fn keeps_learner(view: &ClusterView<'_>) -> bool {
    goal(view) == Some(Goal::Join) && joined_voters(view) == 0
}

/// Reports that the loss of the new members would stop the old ones, although the user has not requested `Replace`.
pub(crate) fn old_quorum_problem(view: &ClusterView<'_>) -> Option<String> {
    if adoption(view).is_none() || goal(view) != Some(Goal::Join) {
        return None;
    }

    let (own, external) = sides(view);
    (!own.is_empty() && external.len() < view.quorum()).then(|| {
        format!(
            "the old members have {} of {} votes, so they stop if the new ones are lost: add an old member, or set \
             bootstrap.adopt.goal to Replace or Leave",
            external.len(),
            view.voters().count()
        )
    })
}

/// Describes the stage `Joined` of an adoption.
fn joined_message(view: &ClusterView<'_>) -> String {
    let (own, external) = sides(view);
    let (own, external) = (own.len(), external.len());
    let state = if own == 0 {
        "a new member follows the old cluster as a learner, which serves no clients".to_owned()
    } else if own < external {
        format!("{own} of the new members serve beside the {external} old ones, which remain a quorum by themselves")
    } else {
        format!("{own} of the new members serve beside the {external} old ones, which have no quorum without them")
    };
    let others = match own {
        0 => "set bootstrap.adopt.voters to 1 and move them to the new endpoints",
        _ => "move them to the new endpoints",
    };
    format!(
        "{state}. If there are clients that do not use bootstrap.adopt.services, {others}. Then set \
         bootstrap.adopt.goal to Replace"
    )
}

/// The number of voters that should exist. An external cluster has as many as its owner runs.
pub(crate) fn desired_voters(view: &ClusterView<'_>) -> usize {
    let (_, external) = sides(view);
    let replicas = view.spec.replicas as usize;
    match goal(view) {
        None if view.spec.is_external() => view.voters().count().max(1),
        None => replicas,
        Some(Goal::Replace) if is_complete(view) => replicas,
        Some(Goal::Join | Goal::Replace) => joined_voters(view) + external.len(),
        Some(Goal::Leave) => external.len(),
    }
}

/// The next voter to leave: an unhealthy or damaged one, else a follower, else the leader.
pub(crate) fn next_to_leave<'a>(view: &'a ClusterView<'_>) -> Option<(&'a ListedMember, Reason)> {
    let (own, external) = sides(view);
    let (leaving, reason) = match goal(view)? {
        Goal::Join => return None,
        Goal::Replace => (external, Reason::Adopting),
        Goal::Leave => (own, Reason::HandingOver),
    };
    let rank = |listed: &&ListedMember| {
        let healthy = view.member_for(listed).is_some_and(Member::healthy);
        (
            healthy,
            !view.verification.is_damaged(listed.id),
            view.leader == Some(listed.id),
            view.name_of(listed.id),
        )
    };
    Some((leaving.into_iter().min_by_key(rank)?, reason))
}

/// Whether a voter will leave, so that it should not become the leader.
pub(crate) fn leaves(view: &ClusterView<'_>, listed: &ListedMember) -> bool {
    match goal(view) {
        Some(Goal::Replace) => view.is_external(listed),
        Some(Goal::Leave) => !view.is_external(listed),
        Some(Goal::Join) | None => false,
    }
}

/// Whether a deleted cluster still has to restore the external one: its members, their alarms, or a Service.
pub(crate) fn must_leave_first(view: &ClusterView<'_>) -> bool {
    let (own, external) = sides(view);
    let has_learner = view.quorate && view.learners().any(|listed| !view.is_external(listed));
    let has_service = (view.state.services.iter()).any(|service| service.route == Route::NewMembers);
    let is_changed = !own.is_empty() || has_learner || has_service || alarms::disarm_leftover(view).is_some();
    goal(view) == Some(Goal::Leave) && !external.is_empty() && is_changed
}

/// The published progress; `None` without a migration, and once it is finished.
pub(crate) fn status(view: &ClusterView<'_>, journal: &Journal) -> Option<MigrationStatus> {
    // The migration may have finished just now.
    if !view.spec.has_external_members(journal) {
        return None;
    }
    let goal = goal(view)?;
    let (own, external) = sides(view);
    let has_members = view.own_members().next().is_some();
    let replicas = joined_voters(view);
    let mut learners = view.learner_members();
    let has_learner = learners.any(|learner| safety::reason_not_caught_up(view, learner).is_none());

    let adopts = view.spec.adopts();
    let leave = if adopts {
        "to undo the adoption, set bootstrap.adopt.goal to Leave"
    } else {
        "kubectl quorate handover shows the next step"
    };
    let (stage, message) = match goal {
        Goal::Leave if own.is_empty() => (
            MigrationStage::Left,
            "the cluster belongs to the other members: delete this EtcdCluster".to_owned(),
        ),
        Goal::Leave => (
            MigrationStage::Leaving,
            format!("{} of the operator's members are still voters", own.len()),
        ),
        Goal::Join | Goal::Replace if !has_members && adopts => {
            (MigrationStage::Checking, "nothing has been changed yet".to_owned())
        }
        Goal::Join | Goal::Replace if own.len() < replicas => (
            MigrationStage::Joining,
            format!("{} of {replicas} new members are voters; {leave}", own.len()),
        ),
        Goal::Replace => (
            MigrationStage::Replacing,
            format!("{} old members are left; {leave}", external.len()),
        ),
        Goal::Join if keeps_learner(view) && !has_learner => {
            (MigrationStage::Joining, format!("a new member is catching up; {leave}"))
        }
        Goal::Join if adopts => (MigrationStage::Joined, format!("{}; {leave}", joined_message(view))),
        Goal::Join => (
            MigrationStage::Joined,
            format!("{} external members are voters; {leave}", external.len()),
        ),
    };

    Some(MigrationStatus {
        kind: if adopts {
            MigrationKind::Adoption
        } else {
            MigrationKind::Handover
        },
        stage,
        message,
        checks: if stage == MigrationStage::Checking {
            checks::all(view)
        } else {
            Vec::new()
        },
        steps: Vec::new(),
        expected_duration: None,
        notes: Vec::new(),
    })
}

/// Removing a voter must leave more than a bare quorum of the side that stays, if it can.
pub(crate) fn reason_unsafe_to_leave(view: &ClusterView<'_>, gone: &ListedMember) -> Option<Reason> {
    goal(view)?;
    let member = view.member_for(gone).filter(|m| m.healthy())?;
    safety::reason_unsafe_to_disrupt(view, member, Duration::ZERO)
        .filter(|reason| !matches!(reason, Reason::QuorumAtRisk { .. }))
}
