//! Rolls out changed settings and images, one member at a time: unhealthy members first, then followers,
//! the leader last after transferring leadership.
//!
//! A `template` is the hash of member settings. The target settings are those that the rollout gives to members.
//! Settings are withdrawn if a member still has them, but they are neither the working settings nor the candidate any
//! more.
//!
//! Invariants:
//! - A healthy member is restarted only if all others are healthy and caught up, and have been for
//!   `updateStrategy.minReadySeconds`, so a bad change stops at the first member. [`super::update`] decides when that
//!   one may restart.
//! - A member that is down is restarted without these checks: that costs no availability, and the change may fix the
//!   member. One that has failed to respond once is not down, and one that has just been started with the working
//!   settings keeps them.
//! - After a failure, members return to the working settings one at a time. Those that serve return only after a
//!   crash, and only if the quorum does not need them.
//! - A voter that has never started has no settings that worked for it, so it gets the target settings at once.

use alloc::collections::BTreeSet;
use core::time::Duration;

use super::{program, update};
use crate::facts::outdated::{is_outdated, may_keep_failed_settings, outdated_members};
use crate::facts::peer_port;
use crate::members::{causes, membership};
use crate::prelude::*;
use crate::vocabulary::credentials::PeerPort;
use crate::vocabulary::reason::{Reason, ReplacementCause};
use crate::vocabulary::resources;
use crate::vocabulary::state::{Data, Member, Process, Scheduling};
use crate::vocabulary::update::Updates;
use crate::{ClusterView, Journal, Next, Step, safety};

/// A running member is down only if it has not been healthy for this long.
const SILENCE_MIN: Duration = Duration::from_secs(10);

/// Restarts a member that is down and cannot wait for its turn in the rollout: it has settings that have failed or were
/// withdrawn, it has never started, or the cluster has no quorum.
pub(crate) fn restart_stuck_member(view: &ClusterView<'_>) -> Option<Next> {
    let journal = &view.state.journal;
    let is_stuck = |member: &&Member| {
        let candidate = view.update.updates.as_ref().and_then(Updates::active_candidate);
        // The member was returned to the working settings, but those have failed too (`swaps` counts how often), so it
        // needs the candidate again.
        let went_back_in_vain = candidate.is_some_and(|spec| spec.swaps > 0 && spec.was_taken_from(member));
        // With `OnDelete`, the operator restarts a member only to replace settings that have failed.
        let is_allowed = view.spec.update.rolling || view.update.failure_of(member).is_some() || went_back_in_vain;
        let has_failed = went_back_in_vain || !has_working_settings(view, member);
        let is_urgent = !view.quorate || ((has_failed || member.is_new()) && view.is_voter(member));

        // During a recovery, only the member with the recovered or restored data may be restarted.
        let may_run = journal.recovery.as_ref().is_none_or(|recovery| {
            member.volume.recovered.as_ref() == Some(&recovery.hash)
                || recovery.from.replacement().is_some_and(|new| new.member == member.name)
        });
        is_outdated(view, member)
            && !member.volume.deleted
            && is_allowed
            && is_urgent
            && may_run
            && is_down(view, member)
    };

    view.members().filter(is_stuck).find_map(|member| {
        let step = match member.data {
            Data::Present => restart(view, member),
            // The bootstrap starts the member again, or it joins the cluster that has formed without it.
            Data::Fresh | Data::Unknown if member.may_run() => view.step_to_stop(member),
            _ => return None,
        };
        let reason = outdated(view, journal, member);
        Some(Next::take(step, reason)).filter(|next| next.is_due(view))
    })
}

fn restart(view: &ClusterView<'_>, member: &Member) -> Step {
    let falls_back = view.update.failure_of(member).is_some();
    Step::RestartMember {
        member: view.member_ref(member),
        template: resources::template(view.spec),
        in_place: member.is_resizable && !falls_back,
        falls_back,
        is_forced: false,
        displaces: membership::waiting_learner(view).map(|learner| learner.name.clone()),
    }
}

fn has_working_settings(view: &ClusterView<'_>, member: &Member) -> bool {
    view.update
        .updates
        .as_ref()
        .is_some_and(|updates| member.has(&updates.working))
}

fn outdated(view: &ClusterView<'_>, journal: &Journal, member: &Member) -> Reason {
    if let Some(failure) = view.update.failure_of(member).and(view.update.failure()) {
        return failure;
    }
    Reason::Outdated {
        member: member.name.clone(),
        change: program::change(view.spec, journal),
    }
}

/// Whether a restart with the target settings costs no availability, and may help.
fn is_down(view: &ClusterView<'_>, member: &Member) -> bool {
    let failure = view.update.failure_of(member);
    let has_failed = failure.is_some_and(|failure| failure.member == member.name);
    let is_idle = match member.process {
        // It may be part of the quorum although the operator does not reach it.
        Process::Running { .. } if member.healthy() => false,
        // One missed response does not show that a member is down, and the others must be a quorum without it.
        Process::Running { .. } if view.quorate => {
            (has_failed || member.health_for(view.now) >= SILENCE_MIN) && view.healthy_voters() >= view.quorum()
        }
        // Without a quorum, even an intact member is unhealthy. Unless it has failed, it is left alone while clients
        // are routed to it, and gets `repair.after` to start. A sole voter with withdrawn settings does not wait.
        Process::Running { since } => {
            let since = member.last_start_progress(since);
            let is_withdrawn = view.voters().count() == 1 && !has_working_settings(view, member);
            has_failed
                || (!member.in_service
                    && (is_withdrawn || view.now.since(since.max(member.health.since)) >= view.spec.repair.after))
        }
        Process::Pending { .. } | Process::Exited { .. } => member.report.is_none(),
        Process::Absent | Process::Unknown { .. } => false,
    };

    if let (Some(failed), Some(_)) = (view.update.candidate_of(member), failure) {
        // A member that is only restarting may be about to restore the quorum.
        let had_its_chance = has_failed || view.quorate || update::has_missed_its_start(view, member);
        // Members go back one at a time, so the previous one must first do better with the working settings.
        return is_idle && had_its_chance && !failed.awaits_outcome(view);
    }
    // The remaining checks protect only members whose settings are known to work.
    if !has_working_settings(view, member) || member.is_new() {
        return is_idle;
    }

    // If the spec excludes the node that has the member's volume, the member is replaced instead of restarted.
    let is_excluded = member.volume.is_bound_to_node() && member.node.scheduling == Scheduling::Excluded;
    is_idle
        && !is_excluded
        && !view.update.is_suspended
        && update::has_missed_its_start(view, member)
        // While there is a quorum to lose, a bad change must stop at the first voter that does not serve with it.
        && (!view.quorate || unproven_member(view).is_none())
}

/// A member that has the candidate, and does not serve yet.
pub(crate) fn unproven_member<'a>(view: &ClusterView<'a>) -> Option<&'a Member> {
    let is_on_trial = |m: &Member| view.update.candidate_of(m).is_some() && view.update.failure_of(m).is_none();
    view.members()
        .find(|member| is_on_trial(member) && view.is_voter(member) && !member.serves())
}

/// The next member to restart, or `None` if all are up to date.
pub(crate) fn decide(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    if !view.quorate {
        return None;
    }
    let rank = |m: &&Member| {
        (
            !is_down(view, m),
            m.serves(),
            view.leads(m),
            view.is_voter(m),
            m.name.clone(),
        )
    };
    // The target settings cannot reach the volume of such a member, so it serves until it is replaced.
    let is_excluded = |member: &&Member| {
        let cause = view.listed_for(member).and_then(|listed| causes::cause(view, listed));
        matches!(
            cause,
            Some(ReplacementCause::NodeExcluded(_) | ReplacementCause::ZoneExcluded(_))
        )
    };
    let member = outdated_members(view)
        .filter(|member| !is_excluded(member))
        .min_by_key(rank)?;
    let reason = outdated(view, journal, member);
    let step = restart(view, member);
    if is_down(view, member) {
        return Some(Next::take(step, reason));
    }
    disrupt(view, member, step, reason)
}

/// Restarts one of `members` with unchanged settings, the leader last. Outdated ones are left to the rollout.
pub(crate) fn force_restart(view: &ClusterView<'_>, members: &BTreeSet<String>, reason: Reason) -> Option<Next> {
    if outdated_members(view).next().is_some() {
        return None;
    }
    let template = resources::template(view.spec);
    let is_due = |member: &&Member| {
        let is_current = member.template.as_ref() == Some(&template) || may_keep_failed_settings(view, member);
        members.contains(&member.name) && is_current && !member.volume.is_marked_for_deletion()
    };
    let member = view
        .voter_members()
        .filter(is_due)
        .min_by_key(|member| member.id() == view.leader)?;
    let step = Step::RestartMember {
        member: view.member_ref(member),
        template,
        in_place: false,
        falls_back: false,
        is_forced: true,
        displaces: membership::waiting_learner(view).map(|learner| learner.name.clone()),
    };
    let all_serve = view.voter_members().all(Member::serves) || !view.voter_members().any(Member::serves);
    disrupt(view, member, step, reason).filter(|next| all_serve && matches!(next, Next::Take { .. }))
}

/// Takes a step that stops a healthy member, once that is safe and the member does not lead.
fn disrupt(view: &ClusterView<'_>, member: &Member, step: Step, reason: Reason) -> Option<Next> {
    if view.update.is_suspended || !member.healthy() {
        return None;
    }

    let candidate = view.update.updates.as_ref().and_then(Updates::active_candidate);
    let min_ready = candidate.map_or(view.spec.update.min_ready, |candidate| candidate.min_ready(view));
    let veto = safety::reason_unsafe_to_disrupt(view, member, min_ready);
    if let Some(reason) = veto.or_else(|| reason_unproven(view)) {
        return Some(Next::wait(reason, Duration::from_secs(1)));
    }
    match view.listed_for(member) {
        Some(listed) if view.leader == Some(listed.id) && view.voters().count() > 1 => {
            Some(membership::move_leader(view, listed, reason))
        }
        _ => Some(Next::take(step, reason)),
    }
}

fn reason_unproven(view: &ClusterView<'_>) -> Option<Reason> {
    Some(Reason::Starting {
        member: unproven_member(view)?.name.clone(),
        detail: "its pod is not ready".into(),
    })
}

/// The restriction of the peer port is about to need a restart too, so the members restart only then.
pub(crate) fn wait_for_peer_name(view: &ClusterView<'_>) -> Option<Next> {
    let is_preparing = peer_port::state(view.spec, view.state) == Some(&PeerPort::Preparing);
    is_preparing.then(|| Next::wait(Reason::PeerNamePending, Duration::from_secs(1)))
}

/// Waits for the last member of a rollout.
pub(crate) fn wait(view: &ClusterView<'_>) -> Option<Next> {
    Some(Next::wait(reason_unproven(view)?, Duration::from_secs(1)))
}
