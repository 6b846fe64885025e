//! Cluster membership, one change at a time: replacement, scale-out and scale-in all compare the voters that should
//! exist with those that do, and make the next single change.
//!
//! A dead voter is replaced by adding the new member first: it joins as a learner while the dead voter is still listed
//! and may return, which cancels the replacement. Once the learner has caught up, the dead voter is removed and the
//! learner is promoted immediately after. Learners do not count towards quorum, so this is never less safe than
//! removing the dead voter first. The dead voter leaves first only if the learner has no room ([`room`]), or if it is a
//! hung member of upstream etcd. A healthy voter that has to leave its node or its volume is removed after the
//! promotion.
//!
//! Invariants:
//! - Membership changes only if a quorum confirmed the member list in this observation.
//! - There is at most one learner, and at most one volume that is not in the member list yet.
//! - A voter is removed only if `reason_unsafe_to_remove_member` allows it, and not while it leads.
//! - Promotions, and removals of live voters, wait for a comparison of the data (see [`comparison`]).
//! - An unreachable member is kept until `repair.after`; a member whose data is lost is replaced immediately.
//! - A voter is moved to another node or to another volume only if none has to be replaced for another reason.
//! - A learner without progress is removed, with a longer timeout each time.

mod shortage;

use core::time::Duration;
use mutant::Bug;

use super::causes::{cause, required_replacements, transfer_time, unreachable_for};
use super::placement::Layout;
use super::{migration, placement, processes, replacement};
use crate::facts::comparison;
use crate::prelude::*;
use crate::safety::wait_for;
use crate::vocabulary::reason::{Reason, ReplacementCause, rounded};
use crate::vocabulary::replacement::Stage;
use crate::vocabulary::resources;
use crate::vocabulary::spec::Engine;
use crate::vocabulary::state::{AlarmKind, Data, ListedMember, Member, Origin, Process, Scheduling};
use crate::vocabulary::step::{CreateMode, StartMode, Step};
use crate::{ClusterView, Journal, Next, backoff, safety};
pub(crate) use shortage::waiting_learner;

/// Maximum requeue interval while waiting for members.
const REQUEUE: Duration = Duration::from_secs(5);
/// A new member that has not responded yet is reported as starting for this long.
const START_TIME: Duration = Duration::from_secs(60);
/// A learner whose process does not run after this long may be stuck.
const LAUNCH_TIME: Duration = Duration::from_secs(30);

/// The next membership change, or `None` if there is nothing to change or members are still starting.
pub(crate) fn decide(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    if !view.quorate || (view.verification.is_undecided() && !migration::is_undone(view)) {
        return None;
    }
    let voter_set = VoterSet::new(view, journal);
    if mutant::planted(Bug::AddMemberBeforeLastJoined) {
        return unlisted(view, &voter_set).or_else(|| start_next_change(view, &voter_set));
    }
    None.or_else(|| depose_damaged_leader(view))
        .or_else(|| disarm_wrong_alarm(view))
        .or_else(|| shortage::decide(view, journal, &voter_set))
        .or_else(|| remove_hung_etcd_voter(view, &voter_set))
        .or_else(|| start_listed(view, &voter_set))
        .or_else(|| learner(view, journal, &voter_set))
        .or_else(|| migration::external_learner(view))
        .or_else(|| unlisted(view, &voter_set))
        .or_else(|| {
            if !voter_set.needs_member() {
                return None;
            }
            comparison::reason_to_delay_copy(view).map(wait_for)
        })
        .or_else(|| start_next_change(view, &voter_set))
}

/// New and lagging members copy the leader's database. While no intact voter can take over, only an intact learner may
/// be promoted.
fn depose_damaged_leader(view: &ClusterView<'_>) -> Option<Next> {
    let is_damaged = |listed: &ListedMember| view.verification.is_damaged(listed.id);
    let leader = view.voters().find(|l| view.leader == Some(l.id) && is_damaged(l))?;
    if migration::is_undone(view) {
        return None;
    }
    let reason = comparison::difference(view)?;
    match move_leader(view, leader, reason.clone()) {
        step @ Next::Take { .. } => Some(step),
        _ if view.learners().any(|learner| !is_damaged(learner)) => None,
        _ => Some(Next::blocked(reason)),
    }
}

/// The members' own vote counts copies too, so their alarm may name the only intact member. It would be replaced
/// otherwise.
fn disarm_wrong_alarm(view: &ClusterView<'_>) -> Option<Next> {
    let correct = view
        .verification
        .difference
        .as_ref()
        .filter(|found| found.is_decided)?
        .groups
        .first()?;
    let alarm = view
        .alarms()
        .find(|alarm| alarm.kind == AlarmKind::Corrupt && correct.contains(&alarm.member))?;
    Some(Next::take(Step::disarm(alarm), comparison::difference(view)?))
}

/// A new member of upstream etcd takes the member list from the first peer that answers, and exits if it is not in it.
/// A voter whose disk hangs still answers, with an old list.
fn remove_hung_etcd_voter(view: &ClusterView<'_>, voter_set: &VoterSet<'_>) -> Option<Next> {
    let (listed, cause) = voter_set.to_replace.first()?;
    let member = view.member_for(listed)?;
    let hangs = !member.healthy() && matches!(member.process, Process::Running { .. });
    if view.spec.engine != Engine::Etcd || !hangs || cause.is_move() || voter_set.is_on_hold {
        return None;
    }
    remove_voter(view, listed, replace(view, listed, cause)).filter(|next| matches!(next, Next::Take { .. }))
}

/// The voters to replace and those that remain.
struct VoterSet<'a> {
    /// With the cause, in the order in which they leave.
    to_replace: Vec<(&'a ListedMember, ReplacementCause)>,
    remaining: usize,
    desired: usize,
    /// An adoption may add no member, and remove no voter.
    is_on_hold: bool,
    /// See [`migration::keeps_learner`].
    keeps_learner: bool,
}

impl<'a> VoterSet<'a> {
    fn new(view: &'a ClusterView<'_>, journal: &Journal) -> VoterSet<'a> {
        let mut to_replace = required_replacements(view);
        if let Some(record) = &view.replacements.current
            && record.cause.is_move()
            && record.stage == Stage::Joining
            && to_replace.is_empty()
        {
            let old = view.voters().find(|listed| view.name_of(listed.id) == record.old);
            to_replace.extend(old.map(|listed| (listed, record.cause.clone())));
        }
        let remaining = view.voters().count() - to_replace.len();
        VoterSet {
            to_replace,
            remaining,
            desired: migration::desired_voters(view),
            is_on_hold: migration::hold(view, journal).is_some(),
            keeps_learner: migration::keeps_learner(view),
        }
    }

    fn needs_member(&self) -> bool {
        (self.remaining < self.desired || self.keeps_learner) && !self.is_on_hold
    }

    fn is_resting(&self, view: &ClusterView<'_>) -> bool {
        self.keeps_learner && view.learners().next().is_some()
    }

    fn addition_reason(&self, view: &ClusterView<'_>) -> Reason {
        match self.to_replace.first() {
            Some((listed, cause)) => Reason::Replace {
                member: view.name_of(listed.id),
                cause: cause.clone(),
            },
            None if view.migration().is_some() => Reason::Adopting,
            None => Reason::ScaleOut {
                from: view.voters().count(),
                to: view.spec.replicas,
            },
        }
    }
}

/// Starts a listed member that has never run: a learner that was just added, or an initial member that was not started
/// before the cluster had formed. Its volume is empty, so it has never voted.
fn start_listed(view: &ClusterView<'_>, voter_set: &VoterSet<'_>) -> Option<Next> {
    // A learner whose pod is rejected would otherwise be retried after its purpose has ended.
    let is_useful = |m: &Member| {
        voter_set.needs_member() && view.spec.storage.accepts(&m.volume.classes) && !shortage::yields_to_voter(view, m)
    };
    let listed = view.list.iter();
    let mut useful = listed.filter_map(|l| view.member_for(l).filter(|m| !l.learner || is_useful(m)));
    let member = useful.find(|m| {
        m.data == Data::Fresh && !m.volume.deleted && processes::start_backoff(m, view).is_some_and(|p| p.is_zero())
    })?;
    let placement = replacement::placement(view);
    let step = Step::StartMember {
        member: view.member_ref(member),
        start: StartMode::Join {
            initial_cluster: initial_cluster(view),
            placement,
        },
    };
    let reason = Reason::NotRunning {
        member: member.name.clone(),
    };
    Some(Next::take(step, reason))
}

/// The names and peer URLs of all members. A new member refuses to join unless they match the member list.
pub(crate) fn initial_cluster(view: &ClusterView<'_>) -> Vec<(String, String)> {
    let mut members = Vec::new();
    for listed in &view.list {
        let name = view.name_of(listed.id);
        members.extend(listed.peer_urls.iter().map(|url| (name.clone(), url.clone())));
    }
    members
}

/// Promotes the current learner, makes room for it, waits for it or removes it.
fn learner(view: &ClusterView<'_>, journal: &Journal, voter_set: &VoterSet<'_>) -> Option<Next> {
    let listed = view.learners().find(|listed| !view.is_external(listed))?;
    let name = view.name_of(listed.id);
    let remove = |detail: &str| {
        let reason = Reason::LearnerUseless {
            member: name.clone(),
            detail: detail.to_string(),
        };
        let step = Step::RemoveMember {
            id: listed.id,
            name: name.clone(),
            learner: true,
        };
        Some(Next::take(step, reason))
    };

    let Some(member) = view.member_for(listed) else {
        return remove("it has no volume");
    };
    if let Some(why) = why_learner_is_useless(view, voter_set, listed, member) {
        return remove(&why);
    }

    // An adoption that may not add a voter yet keeps its learner, to show that new members can join.
    if voter_set.keeps_learner && safety::reason_not_caught_up(view, member).is_none() {
        return None;
    }
    match safety::reason_unsafe_to_promote(view, member) {
        None => {}
        // With one more voter, too few would be healthy. Removing the replaced voter first keeps the quorum from
        // growing.
        Some(reason @ Reason::QuorumAtRisk { .. }) => {
            return match voter_set.to_replace.first() {
                Some((to_replace, cause)) => remove_voter(view, to_replace, replace(view, to_replace, cause)),
                None => Some(wait_for(reason)),
            };
        }
        Some(reason @ Reason::Comparing { .. }) => return Some(wait_for(reason)),
        Some(reason @ Reason::LearnerCatchingUp { .. }) => {
            if let Some(idle) = stalled_for(view, journal, &name) {
                return remove(&format!("no progress for {}", rounded(idle)));
            }
            return Some(Next::wait(reason, Duration::from_secs(1)));
        }
        Some(_) => {
            let mut detail = member.health_detail();
            if let Some(hint) = migration::contact_problem(view, member) {
                detail = format!("{detail}; {hint}");
            }
            let reason = Reason::Starting { member: name, detail };
            return Some(Next::wait(reason, Duration::from_secs(1)));
        }
    }

    // The learner is ready: remove the voter that it replaces, then promote it immediately. A single voter cannot be
    // removed first: the cluster has two voters for a moment, and then scales in.
    if view.voters().count() >= voter_set.desired.max(2)
        && let Some((to_replace, cause)) = voter_set.to_replace.first()
        && !stays_until_promotion(view, voter_set, to_replace, cause)
    {
        return remove_voter(view, to_replace, replace(view, to_replace, cause));
    }
    let step = Step::Promote {
        member: view.member_ref(member),
    };
    let reason = Reason::LearnerReady { member: name };
    Some(Next::take(step, reason))
}

/// Returns why a learner must be removed, however far it has caught up.
fn why_learner_is_useless(
    view: &ClusterView<'_>,
    voter_set: &VoterSet<'_>,
    listed: &ListedMember,
    member: &Member,
) -> Option<String> {
    if let Some(record) = &view.replacements.current
        && let Stage::Failed(why) = &record.stage
        && record.new == Some(view.name_of(listed.id))
    {
        return Some(why.clone());
    }

    let waits = matches!(member.process, Process::Pending { .. });
    // A new learner would have to wait for a node or an image too, unless only its volume keeps this one from a better
    // node.
    let is_worth_waiting = waits && !placement::is_held_back_by_volume(view, member);
    let is_excused = |cause: &ReplacementCause| is_worth_waiting && matches!(cause, ReplacementCause::Unreachable(_));
    if let Some(cause) = cause(view, listed).filter(|cause| !is_excused(cause)) {
        return Some(cause.to_string());
    }

    // The rollout restarts only members with data, and the current settings may let a new learner start.
    let has_failed = view.update.failure_of(member).is_some() && !member.healthy();
    let cannot_start = has_failed || matches!(member.process, Process::Pending { .. } | Process::Exited { .. });
    let template = match &view.update.updates {
        Some(updates) => updates.settings_for(view, member).template.clone(),
        None => resources::template(view.spec),
    };
    let is_outdated = member.template.as_ref().is_some_and(|own| *own != template);
    if cannot_start && is_outdated {
        return Some("it does not start, and its settings are outdated".into());
    }

    // Its pod cannot be scheduled on the cordoned node, and its volume allows no other node.
    if waits && member.volume.is_bound_to_node() && member.node.scheduling == Scheduling::Cordoned {
        return Some(ReplacementCause::NodeCordoned(member.node.name.clone()).to_string());
    }
    if !view.spec.storage.accepts(&member.volume.classes) {
        return Some(ReplacementCause::OtherStorageClass.to_string());
    }
    (!voter_set.needs_member()).then(|| "it is no longer needed".into())
}

/// A healthy voter that only has to leave its node or its volume keeps voting until its successor does.
fn stays_until_promotion(
    view: &ClusterView<'_>,
    voter_set: &VoterSet<'_>,
    voter: &ListedMember,
    cause: &ReplacementCause,
) -> bool {
    let is_intact = view.member_for(voter).is_some_and(Member::healthy) && !view.verification.is_damaged(voter.id);
    !cause.is_repair() && is_intact && view.voters().count() == voter_set.desired
}

/// Whether a learner has just been started, or may be receiving its data.
pub(crate) fn is_learner_advancing(view: &ClusterView<'_>, journal: &Journal) -> bool {
    view.learner_members().any(|learner| match learner.process {
        Process::Running { since } => {
            let progress = journal
                .learner_progress
                .iter()
                .filter(|known| known.member == learner.name);
            let last = progress
                .map(|known| known.at)
                .fold(learner.last_start_progress(since), Ord::max);
            view.now.since(last) < START_TIME + transfer_time(view)
        }
        Process::Pending { .. } | Process::Exited { .. } => view.now.since(learner.volume.created) < LAUNCH_TIME,
        Process::Absent | Process::Unknown { .. } => false,
    })
}

/// How long the learner has made no progress, if that is too long. Its successor may fare no better, so every failed
/// attempt doubles the timeout. A scale-out has no record of attempts, but each leaves a volume behind.
fn stalled_for(view: &ClusterView<'_>, journal: &Journal, learner: &str) -> Option<Duration> {
    let known = journal
        .learner_progress
        .iter()
        .find(|learner_progress| learner_progress.member == learner)?;
    let idle = view.now.since(known.at);
    let once = view.spec.progress_deadline + transfer_time(view);
    let failed = match &view.replacements.current {
        Some(record) => record.attempts.saturating_sub(1) as usize,
        None => view.state.retired.len(),
    };
    (idle >= backoff::doubled(once, failed.min(8) as u32)).then_some(idle)
}

fn replace(view: &ClusterView<'_>, to_replace: &ListedMember, cause: &ReplacementCause) -> Reason {
    Reason::Replace {
        member: view.name_of(to_replace.id),
        cause: cause.clone(),
    }
}

/// Adds a new volume to the cluster, or retires the volume of a removed member.
fn unlisted(view: &ClusterView<'_>, voter_set: &VoterSet<'_>) -> Option<Next> {
    let mut unlisted = view.own_members().filter(|m| view.listed_for(m).is_none());
    let member = unlisted.next()?;
    let never_added = member.volume.origin == Origin::Joiner
        && member.id().is_none()
        && member.data == Data::Fresh
        && !member.volume.started;
    if never_added && !voter_set.is_resting(view) && voter_set.needs_member() && !member.volume.deleted {
        let step = Step::AddLearner {
            member: view.member_ref(member),
            peer_url: member.peer_url.clone(),
        };
        return Some(Next::take(step, voter_set.addition_reason(view)));
    }
    let step = Step::RetireMember {
        member: view.member_ref(member),
    };
    let reason = Reason::NotAMember {
        member: member.name.clone(),
    };
    Some(Next::take(step, reason))
}

/// All listed members have volumes and there is no learner: start the next change.
fn start_next_change(view: &ClusterView<'_>, voter_set: &VoterSet<'_>) -> Option<Next> {
    // Both apply only to an adoption: it is on hold, or it already has the learner that it keeps instead of a voter.
    if voter_set.is_on_hold || voter_set.is_resting(view) {
        return None;
    }

    let voters = view.voters().count();
    if voters > voter_set.desired
        && let Some((leaving, reason)) = migration::next_to_leave(view)
    {
        return match migration::reason_unsafe_to_leave(view, leaving) {
            Some(veto) => Some(wait_for(veto)),
            None => remove_voter(view, leaving, reason),
        };
    }
    if voters > voter_set.desired {
        if let Some((replaced, cause)) = voter_set.to_replace.first() {
            return remove_voter(view, replaced, replace(view, replaced, cause));
        }
        let reason = Reason::ScaleIn {
            from: voters,
            to: view.spec.replicas,
        };
        return remove_voter(view, scale_in_candidate(view)?, reason);
    }

    if voter_set.needs_member() {
        let reason = voter_set.addition_reason(view);
        return Some(match view.state.fresh_names.first() {
            Some(name) => Next::Take {
                step: Step::CreateMember {
                    name: name.clone(),
                    create: CreateMode::Joiner,
                },
                reason,
            },
            None => Next::blocked(Reason::NoFreshName),
        });
    }
    None
}

/// The voter to remove at scale-in: an unhealthy or damaged one, else the newest with the most neighbours.
fn scale_in_candidate<'a>(view: &'a ClusterView<'_>) -> Option<&'a ListedMember> {
    let layout = Layout::of(view);
    let rank = |l: &&ListedMember| {
        let member = view.member_for(l);
        let healthy = member.is_some_and(Member::healthy);
        (
            !healthy,
            view.verification.is_damaged(l.id),
            member.map(|m| layout.neighbours(m, &m.node)),
            member.map(|m| m.volume.created),
            view.name_of(l.id),
        )
    };
    view.voters().max_by_key(rank)
}

/// Removes a voter if that is safe, after transferring leadership away from it.
fn remove_voter(view: &ClusterView<'_>, gone: &ListedMember, reason: Reason) -> Option<Next> {
    if let Some(veto) = safety::reason_unsafe_to_remove_member(view, gone) {
        return Some(wait_for(veto));
    }
    // It may have the last intact copy.
    if !migration::is_undone(view)
        && let Some(veto) = comparison::reason_to_keep(view, gone)
    {
        return Some(wait_for(veto));
    }
    let name = view.name_of(gone.id);
    if view.leader == Some(gone.id) {
        return Some(move_leader(view, gone, reason));
    }
    let step = Step::RemoveMember {
        id: gone.id,
        name,
        learner: false,
    };
    Some(Next::take(step, reason))
}

/// Transfers leadership from `from` to the best other voter; waits if there is none.
pub(crate) fn move_leader(view: &ClusterView<'_>, from: &ListedMember, goal: Reason) -> Next {
    let template = resources::template(view.spec);
    let best = view
        .voters()
        .filter(|l| l.id != from.id)
        .filter_map(|l| view.member_for(l).map(|m| (l, m)))
        .filter(|(l, m)| m.healthy() && !view.verification.is_damaged(l.id))
        // A voter that is about to leave is still a better leader than a damaged one.
        .filter(|(l, _)| view.verification.is_damaged(from.id) || !migration::leaves(view, l))
        // Prefer a member that stays and is up to date, so that leadership moves only once; then the one with the
        // highest applied index, then the oldest.
        .max_by_key(|(l, m)| {
            let stays = cause(view, l).is_none() && !replacement::must_leave_node(view, m);
            let current = m.template.as_deref() == Some(&template);
            let applied = m.report.as_ref().map(|a| a.applied);
            (
                stays,
                current,
                applied,
                core::cmp::Reverse(m.volume.created),
                core::cmp::Reverse(m.name.clone()),
            )
        });

    match best {
        Some((_, to)) => {
            let reason = Reason::LeaderFirst {
                member: view.name_of(from.id),
                goal: Box::new(goal),
            };
            let step = Step::MoveLeader {
                from: from.id,
                to: view.member_ref(to),
            };
            Next::take(step, reason)
        }
        None => {
            let (member, healthy) = (view.name_of(from.id), view.healthy_voters());
            let reason = Reason::QuorumAtRisk {
                member,
                healthy,
                quorum: view.quorum(),
            };
            Next::wait(reason, REQUEUE)
        }
    }
}

/// What the cluster is still waiting for when no other decider has anything to do.
pub(crate) fn wait(view: &ClusterView<'_>) -> Option<Next> {
    if !view.quorate {
        return None;
    }

    for listed in &view.list {
        let name = view.name_of(listed.id);
        if let Some(cause) = cause(view, listed)
            && !listed.learner
            && !view.spec.repair.automatic
        {
            return Some(Next::blocked(Reason::RepairIsManual { member: name, cause }));
        }

        if let Some(member) = view.member_for(listed).filter(|m| !m.healthy()) {
            return Some(wait_for_unhealthy(view, member, name));
        }
    }
    None
}

/// Reports what an unhealthy member waits for, or what the user has to do for it.
fn wait_for_unhealthy(view: &ClusterView<'_>, member: &Member, name: String) -> Next {
    if let Data::Foreign { found } = &member.data {
        return Next::blocked(Reason::ForeignData {
            member: name,
            found: found.clone(),
        });
    }
    if member.disk_full {
        return Next::blocked(Reason::DiskFull { member: name });
    }

    if let Process::Exited { restarts, message, .. } = &member.process
        && *restarts > 1
    {
        let reason = Reason::CrashLoop {
            member: name,
            restarts: *restarts,
            message: message.clone(),
        };
        let pause = processes::start_backoff(member, view).unwrap_or(REQUEUE);
        return Next::wait(reason, pause.clamp(Duration::from_millis(100), REQUEUE));
    }
    if member.external_url.is_some() {
        let detail = member.health.message.clone();
        let reason = Reason::RepairElsewhere { member: name, detail };
        return Next::wait(reason, REQUEUE);
    }

    let since = unreachable_for(view, member).unwrap_or_default();
    let after = view.spec.repair.after;
    let reason = match &member.process {
        Process::Pending { reason, .. } => Reason::Starting {
            member: name,
            detail: reason.clone(),
        },
        Process::Running { .. } if member.is_opening(view.now) => Reason::Starting {
            member: name,
            detail: "it is opening its data".into(),
        },
        // A member without an id is new and has not responded yet.
        Process::Running { since: started } if view.now.since(*started) < START_TIME && member.id().is_none() => {
            Reason::Starting {
                member: name,
                detail: String::new(),
            }
        }
        Process::Absent | Process::Running { .. } | Process::Exited { .. } | Process::Unknown { .. } => {
            Reason::MemberUnreachable {
                member: name,
                since,
                after,
            }
        }
    };
    Next::wait(
        reason,
        after.saturating_sub(since).clamp(Duration::from_millis(100), REQUEUE),
    )
}
