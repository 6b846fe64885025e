//! Rolls out changed settings, images and volume sizes, one member at a time: unhealthy members first, then followers,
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
//! - Volumes are expanded at any time. One that cannot be expanded blocks nothing but the restart of its member with a
//!   quota that would not fit.
//! - A member gets no quota that its database exceeds already.

use crate::prelude::*;
use alloc::collections::BTreeSet;
use core::time::Duration;

use super::program;
use super::update::{self, CandidateFailure, Evidence, Updates};
use crate::actions::resources;
use crate::actions::step::Step;
use crate::input::journal::Journal;
use crate::input::state::{Data, ListedMember, Member, Process, Scheduling};
use crate::input::view::ClusterView;
use crate::members::membership;
use crate::report::reason::{Reason, ReplacementCause};
use crate::{Next, failure_backoff, safety};

/// A running member is down only if it has not been healthy for this long.
const SILENCE_MIN: Duration = Duration::from_secs(10);

/// Volumes are expanded in place, without a restart or a quorum: a recovery fails on a volume that is full.
pub(crate) fn expand_volumes(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    expand(view, journal, false)
}

/// Retries a failed expansion when there is nothing else to do, so that the error is reported.
pub(crate) fn retry_expansion(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    expand(view, journal, true)
}

/// Restarts a member that is down and cannot wait for its turn in the rollout: it has settings that have failed or were
/// withdrawn, or the cluster has no quorum.
pub(crate) fn restart_stuck_member(view: &ClusterView<'_>) -> Option<Next> {
    let (journal, template) = (&view.state.journal, resources::template(view.spec));
    let is_stuck = |member: &&Member| {
        let is_outdated = member.template.as_ref().is_some_and(|own| *own != template) && !member.volume.deleted;
        let candidate = view.update.updates.as_ref().and_then(Updates::active_candidate);
        // The member was returned to the working settings, but those have failed too (`swaps` counts how often), so it
        // needs the candidate again.
        let went_back_in_vain = candidate.is_some_and(|spec| spec.swaps > 0 && spec.was_taken_from(member));
        // With `OnDelete`, the operator restarts a member only to replace settings that have failed.
        let is_allowed = view.spec.update.rolling || failure_of(view, member).is_some() || went_back_in_vain;
        let has_failed = went_back_in_vain || !has_working_settings(view, member);
        let is_urgent = !view.quorate || (has_failed && is_voter(view, member));

        // During a recovery, only the member with the recovered or restored data may be restarted.
        let may_run = journal.recovery.as_ref().is_none_or(|recovery| {
            member.volume.recovered.as_ref() == Some(&recovery.hash)
                || recovery.from.replacement().is_some_and(|new| new.member == member.name)
        });
        is_outdated && is_allowed && is_urgent && may_run && is_down(view, member)
    };

    view.state.members.iter().filter(is_stuck).find_map(|member| {
        let step = match member.data {
            Data::Present => restart(view, member),
            // The bootstrap starts the member again.
            Data::Fresh | Data::Unknown if !view.quorate && member.may_run() => Step::StopMember {
                member: view.member_ref(member),
            },
            _ => return None,
        };
        let reason = outdated(view, journal, member);
        failure_backoff(&step, journal, view.now)
            .is_none()
            .then_some(Next::Take { step, reason })
    })
}

fn restart(view: &ClusterView<'_>, member: &Member) -> Step {
    let falls_back = failure_of(view, member).is_some();
    Step::RestartMember {
        member: view.member_ref(member),
        template: resources::template(view.spec),
        in_place: member.is_resizable && !falls_back,
        falls_back,
        is_forced: false,
    }
}

fn is_voter(view: &ClusterView<'_>, member: &Member) -> bool {
    view.listed_for(member).is_some_and(|listed| !listed.learner)
}

fn has_working_settings(view: &ClusterView<'_>, member: &Member) -> bool {
    view.update
        .updates
        .as_ref()
        .is_some_and(|updates| member.has(&updates.working))
}

/// The failure of the member's settings.
fn failure_of<'a>(view: &'a ClusterView<'_>, member: &Member) -> Option<&'a CandidateFailure> {
    view.update.candidate_of(member)?.attempt.failure.as_ref()
}

fn outdated(view: &ClusterView<'_>, journal: &Journal, member: &Member) -> Reason {
    if let Some(failure) = failure_of(view, member).and(view.update.failure()) {
        return failure;
    }
    Reason::Outdated {
        member: member.name.clone(),
        change: program::change(view.spec, journal),
    }
}

fn expand(view: &ClusterView<'_>, journal: &Journal, held_back: bool) -> Option<Next> {
    if !view.spec.storage.expands_in_place {
        return None;
    }
    let bytes = view.spec.storage.size_bytes;
    let member = view.state.members.iter().find(|m| {
        let stays = !m.volume.deleted && view.spec.storage.accepts(&m.volume.classes);
        is_small(view, m) && m.volume.requested_bytes != bytes && stays && m.data == Data::Present
    })?;
    let step = Step::ExpandVolume {
        member: view.member_ref(member),
        bytes,
    };
    let reason = Reason::VolumeTooSmall {
        member: member.name.clone(),
    };
    (failure_backoff(&step, journal, view.now).is_some() == held_back).then_some(Next::Take { step, reason })
}

/// The next voter to get a larger volume or another storage class by replacement: unhealthy ones first, the leader
/// last. Unlike stopping a member until its detached volume has grown, this never leaves the cluster without a spare
/// voter for long.
pub(crate) fn voter_with_outdated_volume<'a>(
    view: &'a ClusterView<'_>,
) -> Option<(&'a ListedMember, ReplacementCause)> {
    let storage = &view.spec.storage;
    let cause = |member: &Member| {
        let is_too_small = !storage.expands_in_place && is_small(view, member);
        let other_class = (!storage.accepts(&member.volume.classes)).then_some(ReplacementCause::OtherStorageClass);
        other_class.or(is_too_small.then_some(ReplacementCause::VolumeTooSmall))
    };
    let (listed, member) = view
        .voters()
        .filter_map(|listed| Some((listed, view.member_for(listed)?)))
        .filter(|(_, member)| cause(member).is_some())
        .min_by_key(|(listed, member)| (member.healthy(), view.leader == Some(listed.id), &member.name))?;
    Some((listed, cause(member)?))
}

fn is_small(view: &ClusterView<'_>, member: &Member) -> bool {
    let size = member.volume.size_bytes;
    size > 0 && size < view.spec.storage.size_bytes
}

/// Why the quota does not suit a healthy member: its volume has not grown, and the quota that comes with the desired
/// size could fill it; or its database is larger. The default quota is smaller with upstream etcd.
fn reason_to_keep_quota(view: &ClusterView<'_>, member: &Member) -> Option<Reason> {
    let quota = view.spec.options.quota_bytes;
    // A member that goes back keeps a higher quota anyway.
    if !member.healthy() || failure_of(view, member).is_some() {
        return None;
    }
    if is_small(view, member) && quota > member.volume.size_bytes / 3 * 2 {
        return Some(Reason::VolumeNotGrown {
            member: member.name.clone(),
            size: member.volume.size_bytes,
            quota,
        });
    }
    let report = member.report.as_ref()?;
    (quota < report.quota_bytes && report.db_bytes >= quota).then(|| Reason::QuotaTooSmall {
        member: member.name.clone(),
        size: report.db_bytes,
        quota,
    })
}

/// Why a member cannot have its new settings because of their quota.
pub(crate) fn quota_obstacle(view: &ClusterView<'_>) -> Option<Reason> {
    let template = resources::template(view.spec);
    let is_outdated = |m: &&Member| view.spec.update.rolling && m.template.as_ref().is_some_and(|t| *t != template);
    view.state
        .members
        .iter()
        .filter(is_outdated)
        .find_map(|m| reason_to_keep_quota(view, m))
}

pub(crate) fn wait_for_quota(view: &ClusterView<'_>) -> Option<Next> {
    Some(Next::Wait {
        reason: quota_obstacle(view)?,
        requeue_after: Duration::from_secs(5),
    })
}

/// Whether a member may keep settings that have failed elsewhere. Those that only keep a pod from starting do not harm
/// one that serves. A member that has joined with them may have a volume that the working settings cannot reach.
fn may_keep_failed_settings(view: &ClusterView<'_>, member: &Member) -> bool {
    let (Some(candidate), Some(failure)) = (view.update.candidate_of(member), failure_of(view, member)) else {
        return false;
    };
    let is_harmless = failure.evidence == Evidence::Timeout || member.volume.created > candidate.attempt.since;
    let is_needed = view.voters().count() <= 2;
    update::serves(member) && (is_harmless || is_needed)
}

/// Members that are to be restarted with the current settings.
pub(crate) fn outdated_members<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = &'a Member> {
    let template = resources::template(view.spec);
    view.state.members.iter().filter(move |m| {
        view.spec.update.rolling
            && m.template
                .as_ref()
                .is_some_and(|t| *t != template)
            && !may_keep_failed_settings(view, m)
            && m.data == Data::Present
            // Its volume would vanish with its pod.
            && !m.volume.deleted
            && matches!(
                m.process,
                Process::Running { .. } | Process::Pending { .. } | Process::Exited { .. }
            )
            && view.listed_for(m).is_some()
            && reason_to_keep_quota(view, m).is_none()
    })
}

/// Whether a restart with the target settings costs no availability, and may help.
fn is_down(view: &ClusterView<'_>, member: &Member) -> bool {
    let has_failed = failure_of(view, member).is_some_and(|failure| failure.member == member.name);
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

    if let Some(failed) = view
        .update
        .candidate_of(member)
        .filter(|candidate| candidate.has_failed())
    {
        // A member that is only restarting may be about to restore the quorum.
        let had_its_chance = has_failed || view.quorate || update::has_missed_its_start(view, member);
        // Members go back one at a time, so the previous one must first do better with the working settings.
        return is_idle && had_its_chance && !failed.awaits_outcome(view);
    }
    // The remaining checks protect only members whose settings are known to work.
    if !has_working_settings(view, member) {
        return is_idle;
    }

    // If the spec excludes the node that has the member's volume, the member is replaced instead of restarted.
    let is_excluded = member.volume.is_bound_to_node() && member.node.scheduling == Scheduling::Excluded;
    is_idle
        && !is_excluded
        && view.update.allows_restarts()
        && update::has_missed_its_start(view, member)
        // While there is a quorum to lose, a bad change must stop at the first voter that does not serve with it.
        && (!view.quorate || unproven_member(view).is_none())
}

/// A member that has the candidate, and does not serve yet.
pub(crate) fn unproven_member<'a>(view: &ClusterView<'a>) -> Option<&'a Member> {
    let is_on_trial = |member: &Member| {
        view.update
            .candidate_of(member)
            .is_some_and(|candidate| !candidate.has_failed())
    };
    view.state
        .members
        .iter()
        .find(|member| is_on_trial(member) && is_voter(view, member) && !update::serves(member))
}

/// The next member to restart, or `None` if all are up to date.
pub(crate) fn decide(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    if !view.quorate {
        return None;
    }
    let rank = |m: &&Member| {
        let leads = view.leader.is_some() && m.id() == view.leader;
        (
            !is_down(view, m),
            update::serves(m),
            leads,
            is_voter(view, m),
            m.name.clone(),
        )
    };
    let member = outdated_members(view).min_by_key(rank)?;
    let reason = outdated(view, journal, member);
    let step = restart(view, member);
    if is_down(view, member) {
        return Some(Next::Take { step, reason });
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
    };
    let all_serve = view.voter_members().all(update::serves) || !view.voter_members().any(update::serves);
    disrupt(view, member, step, reason).filter(|next| all_serve && matches!(next, Next::Take { .. }))
}

/// Takes a step that stops a healthy member, once that is safe and the member does not lead.
fn disrupt(view: &ClusterView<'_>, member: &Member, step: Step, reason: Reason) -> Option<Next> {
    if !view.update.allows_restarts() || !member.healthy() {
        return None;
    }

    let candidate = view.update.updates.as_ref().and_then(Updates::active_candidate);
    let min_ready = candidate.map_or(view.spec.update.min_ready, |candidate| candidate.min_ready(view));
    let veto = safety::reason_unsafe_to_disrupt(view, member, min_ready);
    if let Some(reason) = veto.or_else(|| reason_unproven(view)) {
        return Some(Next::Wait {
            reason,
            requeue_after: Duration::from_secs(1),
        });
    }
    match view.listed_for(member) {
        Some(listed) if view.leader == Some(listed.id) && view.voters().count() > 1 => {
            Some(membership::move_leader(view, listed, reason))
        }
        _ => Some(Next::Take { step, reason }),
    }
}

fn reason_unproven(view: &ClusterView<'_>) -> Option<Reason> {
    Some(Reason::Starting {
        member: unproven_member(view)?.name.clone(),
        detail: "its pod is not ready".into(),
    })
}

/// Waits for the last member of a rollout.
pub(crate) fn wait(view: &ClusterView<'_>) -> Option<Next> {
    Some(Next::Wait {
        reason: reason_unproven(view)?,
        requeue_after: Duration::from_secs(1),
    })
}
