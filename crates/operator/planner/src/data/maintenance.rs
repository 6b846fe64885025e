//! Maintenance. A NOSPACE alarm is cleared by compacting, defragmenting and disarming, and avoided by compacting in
//! time. Databases that nobody else compacts are compacted regularly. Fragmented ones are defragmented by threshold,
//! schedule or request, and a request may ask for a compaction first. Leadership is transferred on request.
//!
//! Invariants:
//! - One member at a time, followers first, the leader last; only if all voters are healthy. NOSPACE is the exception
//!   for our server, which keeps serving meanwhile.
//! - The operator neither compacts nor defragments to make room for a member that frees space itself.
//! - An alarm is disarmed only when its cause is gone: every member is below the threshold, or the corrupt member was
//!   removed.

use core::time::Duration;

use super::verification;
use crate::changes::quota;
use crate::facts::capacity::{SHORT_PERCENT, charged_bytes, charged_percent, quota};
use crate::facts::comparison;
use crate::members::membership;
use crate::prelude::*;
use crate::vocabulary::journal::{Compaction, DatabaseContent, Defragmentation, Journal, RequestedCompaction};
use crate::vocabulary::limits::percent;
use crate::vocabulary::requests::Requests;
use crate::vocabulary::spec::{AutoCompaction, Engine};
use crate::vocabulary::state::{AlarmKind, Member, MemberReport};
use crate::{ClusterView, Next, Reason, Step, safety};

/// Interval between compactions while NOSPACE persists.
const NOSPACE_THROTTLE: Duration = Duration::from_secs(600);
/// Interval if keys were deleted since the last compaction: no other write is accepted, so there is space to gain.
const NOSPACE_DELETED_THROTTLE: Duration = Duration::from_secs(20);
/// Delay before a member that should have more free space is defragmented again.
const NOSPACE_PAUSE: Duration = Duration::from_secs(5);
/// Above this share of the quota, the database is compacted before writes are refused.
const NEARLY_FULL_PERCENT: u32 = 95;
/// Interval between these compactions.
const NEARLY_FULL_THROTTLE: Duration = Duration::from_secs(3600);
/// For this long after an early compaction, the writes that caused it would probably fill a defragmented file again.
const QUIET_AFTER_CUT: Duration = Duration::from_secs(60);

/// A compaction returns when the leader has finished it. The followers get this long before they are defragmented.
const FOLLOWER_PAUSE: Duration = Duration::from_secs(5);

/// A compaction waits this long for the recorder of a continuous backup, ...
const RECORDER_WAIT: Duration = Duration::from_secs(300);
/// ... and this long if writes are refused, or are about to be.
const RECORDER_WAIT_FULL: Duration = Duration::from_secs(30);

pub(crate) fn decide(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    if !view.quorate {
        return None;
    }
    corrupt(view)
        .or_else(|| nospace(view, journal))
        .or_else(|| nearly_full(view, journal))
        .or_else(|| compact_regularly(view, journal))
        .or_else(|| compact_on_request(view, journal))
        .or_else(|| defragment(view, journal))
}

/// While members have different data, only NOSPACE is handled.
pub(crate) fn while_members_differ(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    verification::wait_for_agreement(view)?;
    nospace(view, journal).filter(|next| matches!(next, Next::Take { .. }))
}

/// Disarms the alarm of a removed member; corrupt members are replaced by the membership decider.
fn corrupt(view: &ClusterView<'_>) -> Option<Next> {
    let alarms: Vec<_> = view.alarms().filter(|a| a.kind == AlarmKind::Corrupt).collect();
    let listed = |id| view.list.iter().any(|l| l.id == id);
    if let Some(stale) = alarms.iter().find(|a| !listed(a.member)) {
        // etcd names member 0 if no hash has a majority, so the cause of such an alarm may still exist.
        if let Some(reason) = comparison::reason_to_compare(view, None) {
            return Some(safety::wait_for(reason));
        }
        let reason = Reason::NotAMember {
            member: stale.member.to_string(),
        };
        return Some(Next::take(Step::disarm(*stale), reason));
    }

    let first = alarms.first()?;
    let reason = if view.spec.is_external() {
        Reason::RepairElsewhere {
            member: view.name_of(first.member),
            detail: "alarm CORRUPT: its data differs from the other members' data".into(),
        }
    } else if view.spec.maintenance.corrupt_replace {
        // The membership decider runs first, and replaces corrupt voters only while they are a minority.
        Reason::CorruptMajority {
            members: alarms.iter().map(|a| a.member).collect(),
        }
    } else {
        Reason::AlarmReported {
            member: view.name_of(first.member),
            kind: first.kind,
        }
    };
    Some(Next::blocked(reason))
}

/// Compacts all history and defragments one member after the other, if a full member does not do that itself. Disarms
/// the alarm once no member is full.
fn nospace(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    let alarm = view.alarms().find(|a| a.kind == AlarmKind::NoSpace)?;
    if !view.spec.maintenance.operator_frees_space() {
        let reason = Reason::AlarmReported {
            member: view.name_of(alarm.member),
            kind: alarm.kind,
        };
        return Some(Next::blocked(reason));
    }

    let reason = Reason::NoSpace;
    let disarm = Next::take(Step::disarm(alarm), Reason::NoSpace);
    let revision = view.revision();
    let is_recent = |last: &Compaction| {
        // During NOSPACE, a higher revision means that keys were deleted, so another compaction can gain space.
        let throttle = if revision > last.revision {
            NOSPACE_DELETED_THROTTLE
        } else {
            NOSPACE_THROTTLE
        };
        view.now.since(last.at) < throttle
    };
    let compacted_at = journal.compacted.filter(is_recent).map(|last| last.at);
    let (fullest, used) = view
        .members_with_reports()
        .map(|(m, a)| (m, charged_percent(view.spec, a)))
        .max_by_key(|(m, used)| (*used, m.name.clone()))?;
    if used < SHORT_PERCENT || revision < 1 {
        return Some(disarm);
    }

    let report = fullest.report.as_ref()?;
    let limit = quota(view.spec, report) / 100 * u64::from(SHORT_PERCENT);
    let still_full = Reason::NoSpaceStillFull {
        member: fullest.name.clone(),
        percent: used,
        excess_bytes: charged_bytes(report).saturating_sub(limit).max(1),
        is_shrinking: report.db_in_use_bytes < limit,
        external: view.spec.is_external(),
        obstacle: quota::obstacle(view).map(Box::new),
    };

    // A member that frees space itself keeps the newest history for watchers, which this compaction would not.
    let needs_help = |a: &MemberReport| !a.frees_space && charged_percent(view.spec, a) >= SHORT_PERCENT;
    if !view.members_with_reports().any(|(_, a)| needs_help(a)) {
        return Some(Next::wait(still_full, NOSPACE_PAUSE));
    }
    let Some(compacted_at) = compacted_at else {
        return Some(compact(view, revision, reason));
    };

    // Defragment each member once per compaction, and again while it has enough free space to fall below the threshold:
    // compaction runs in the background, and the first defragmentation may have come too early.
    let needs_defrag = |m: &Member, a: &MemberReport| {
        let reclaimable = percent(a.db_in_use_bytes, quota(view.spec, a)) < SHORT_PERCENT;
        needs_help(a)
            && journal.last_defrag(&m.name).is_none_or(|d| {
                if reclaimable {
                    d.at < compacted_at || view.now.since(d.at) >= NOSPACE_PAUSE
                } else {
                    d.at < compacted_at && has_changed(d, a)
                }
            })
    };
    if let Some(member) = next_member(view, needs_defrag) {
        return Some(defragment_member(view, member, reason, Duration::ZERO));
    }

    Some(Next::wait(
        still_full,
        NOSPACE_THROTTLE
            .saturating_sub(view.now.since(compacted_at))
            .min(NOSPACE_PAUSE),
    ))
}

/// Whether another defragmentation could have another result: keys were written, the file has grown, or a compaction
/// has freed space.
fn has_changed(last: &Defragmentation, report: &MemberReport) -> bool {
    last.content.is_none_or(|before| {
        before.revision != report.revision
            || report.db_bytes > before.file_bytes + before.file_bytes / 100
            || report.db_in_use_bytes < before.in_use_bytes - before.in_use_bytes / 100
    })
}

/// Whether the operator has compacted since, or the data has halved, as it does if a compaction was still running then.
fn was_space_freed_since(last: &Defragmentation, report: &MemberReport, journal: &Journal) -> bool {
    journal.compacted.is_some_and(|compacted| compacted.at > last.at)
        || (last.content).is_some_and(|before| report.db_in_use_bytes < before.in_use_bytes / 2)
}

/// Compacts before the quota is reached, if automatic compaction is enabled; [`defragment`] then frees the space.
fn nearly_full(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    let compacts = view.spec.options.auto_compaction != AutoCompaction::Off;
    // A member that did not shrink as expected must rest. Near the quota, space that was freed since does not wait:
    // NOSPACE is disarmed as soon as writes fit, which can be before all members have shrunk.
    let rested = journal
        .compacted
        .is_none_or(|last| view.now.since(last.at) >= NEARLY_FULL_THROTTLE);
    if !view.spec.maintenance.operator_frees_space() || !compacts || !rested {
        return None;
    }
    // Free space needs no compaction. A member that frees space itself keeps the newest history, which this would not.
    let (member, percent) = view
        .members_with_reports()
        .filter(|(_, report)| !report.frees_space)
        .map(|(m, a)| (m, percent(a.db_in_use_bytes, quota(view.spec, a))))
        .max_by_key(|(m, used)| (*used, m.name.clone()))
        .filter(|(_, used)| *used >= NEARLY_FULL_PERCENT)?;
    let revision = view.revision();
    let member = member.name.clone();
    Some(compact(view, revision, Reason::NearlyFull { member, percent }))
}

/// Compacts, unless that deletes history which a recorder still needs. The wait is bounded: a gap in the archive is
/// better than a cluster that refuses writes.
fn compact(view: &ClusterView<'_>, revision: i64, reason: Reason) -> Next {
    let policies = view.spec.backups.iter().filter(|policy| !policy.suspended);
    let recorders = policies.filter_map(|policy| Some((policy.continuous.as_ref()?.recorded?, &policy.name)));
    let take = |revision, reason| Next::Take {
        step: Step::Compact { revision },
        reason,
    };
    let Some(((recorded, at), policy)) = recorders.filter(|((recorded, _), _)| *recorded < revision).min() else {
        return take(revision, reason);
    };

    let limit = match reason {
        // Under load the recorder never has the latest revision. If its archive is recent, compact what it has
        // recorded.
        Reason::NearlyFull { .. } if view.now.since(at) < RECORDER_WAIT_FULL => return take(recorded, reason),
        Reason::HistoryDue | Reason::CompactionRequested => RECORDER_WAIT,
        _ => RECORDER_WAIT_FULL,
    };
    let wait = Reason::RecorderBehind {
        policy: policy.clone(),
        revision,
    };
    // The journal has the start of the current step or wait, which counts only if it is this wait.
    let since = view
        .state
        .journal
        .next_since
        .as_ref()
        .filter(|next| next.what == wait.name());
    if since.is_some_and(|next| view.now.since(next.at) >= limit) {
        take(revision, reason)
    } else {
        Next::wait(wait, Duration::from_secs(5))
    }
}

/// Compacts a cluster whose members and clients do not. Between one and two retention periods of history are kept.
fn compact_regularly(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    let AutoCompaction::Periodic(retention) = view.spec.options.auto_compaction else {
        return None;
    };
    // Members that the operator runs compact by themselves.
    if !view.spec.is_external() {
        return None;
    }
    let latest = view.reports().map(|a| a.revision).max().filter(|r| *r > 0)?;
    let next = Compaction {
        revision: latest,
        at: view.now,
    };
    let Some(Compaction { revision, at: since }) = journal.compact_next else {
        journal.compact_next = Some(next);
        return None;
    };
    if journal.compacted.is_some_and(|last| last.revision >= revision) {
        // Nothing is recorded while nothing is written.
        if latest > revision {
            journal.compact_next = Some(next);
        }
        return None;
    }
    (view.now.since(since) >= retention).then(|| compact(view, revision, Reason::HistoryDue))
}

/// Compacts before a requested defragmentation, if the request asks for that.
fn compact_on_request(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    // The annotation stays, and every new member is defragmented for it. That must not discard later history.
    let token = &view.spec.defrag_token;
    let pending = journal.requested_compaction.take();
    if !view.spec.requests_compaction() || Requests::of(journal).has_defragmented_for(token) {
        return None;
    }

    // The revision is fixed, because under load a recorder never has the latest one.
    let fixed = pending.filter(|pending| pending.token == *token);
    let revision = fixed.map_or(view.revision(), |fixed| fixed.revision.min(view.revision()));
    journal.requested_compaction = Some(RequestedCompaction {
        token: token.clone(),
        revision,
    });
    let Some(Compaction { at, .. }) = journal.compacted.filter(|last| last.revision >= revision) else {
        return Some(compact(view, revision, Reason::CompactionRequested));
    };
    let pause = FOLLOWER_PAUSE.saturating_sub(view.now.since(at));
    (!pause.is_zero() && view.voters().count() > 1).then(|| Next::wait(Reason::Settle, pause))
}

/// Defragments members by threshold, schedule or request.
fn defragment(view: &ClusterView<'_>, journal: &Journal) -> Option<Next> {
    let rule = &view.spec.maintenance.defrag;
    let last = |m: &Member| journal.last_defrag(&m.name);
    let requested =
        |m: &Member| !view.spec.defrag_token.is_empty() && last(m).is_none_or(|d| d.token != view.spec.defrag_token);
    let has_unhandled_tick = |m: &Member| {
        view.state
            .defrag_tick
            .is_some_and(|t| t >= m.volume.created && last(m).is_none_or(|d| d.at < t))
    };

    let used = |report: &MemberReport| percent(report.db_bytes, quota(view.spec, report));
    let is_nearly_full = |report: &MemberReport| {
        view.spec.maintenance.operator_frees_space() && !report.frees_space && used(report) >= NEARLY_FULL_PERCENT
    };
    let mut cuts = view.reports().filter_map(|report| report.space.cut.as_ref());
    let is_cutting = cuts.any(|cut| cut.age < QUIET_AFTER_CUT);
    let exceeds_thresholds = |report: &MemberReport| {
        if is_cutting && report.frees_space {
            return false;
        }
        let free = report.db_bytes.saturating_sub(report.db_in_use_bytes);
        free >= rule.free_above_bytes
            || ((used(report) >= rule.quota_above_percent || is_nearly_full(report)) && free >= rule.min_reclaim_bytes)
    };

    // A member is not defragmented again soon, unless it is near its quota and more space has been freed.
    let may_repeat = |d: &Defragmentation, report: &MemberReport| {
        view.now.since(d.at) >= NOSPACE_THROTTLE
            || (used(report) >= rule.quota_above_percent && was_space_freed_since(d, report, journal))
    };
    // With a schedule, the thresholds are checked only at its ticks, unless writes are about to be refused.
    let due = |m: &Member, report: &MemberReport| {
        requested(m)
            || if rule.scheduled && !is_nearly_full(report) {
                has_unhandled_tick(m) && (rule.all || exceeds_thresholds(report))
            } else {
                // An unchanged database would give the same result as the last time.
                exceeds_thresholds(report) && last(m).is_none_or(|d| may_repeat(d, report) && has_changed(d, report))
            }
    };

    let member = next_member(view, due)?;
    let reclaim = member
        .report
        .as_ref()
        .map_or(0, |report| report.db_bytes.saturating_sub(report.db_in_use_bytes));
    let name = member.name.clone();
    let reason = if requested(member) || (rule.scheduled && rule.all) {
        Reason::DefragDue { member: name }
    } else {
        Reason::Fragmented { member: name, reclaim }
    };

    let newest = journal.defragmented.iter().map(|d| d.at).max();
    // A pause between members limits the impact on clients. It is skipped if a user waits for the result and the member
    // keeps serving while it is defragmented.
    let settle = if requested(member) && !blocks_while_defragmented(view, member) {
        Duration::ZERO
    } else {
        rule.settle
    };
    if let Some(pause) = newest
        .map(|at| settle.saturating_sub(view.now.since(at)))
        .filter(|p| !p.is_zero())
    {
        return Some(Next::wait(Reason::Settle, pause));
    }

    Some(defragment_member(view, member, reason, view.spec.update.min_ready))
}

/// Transfers leadership to the requested member, once per request.
pub(crate) fn requested_leader(view: &ClusterView<'_>, journal: &mut Journal) -> Option<Next> {
    let request = view.spec.move_leader.as_ref().filter(|_| view.quorate)?;
    if journal.leader_moved.as_ref() == Some(request) {
        return None;
    }

    // The name may be followed by a token that makes the request unique.
    let name = request.split_whitespace().next().unwrap_or_default();
    // Names are never reused, so a request for a member that has left can never be fulfilled.
    if view.state.retired.iter().any(|retired| retired.name == name) {
        journal.leader_moved = Some(request.clone());
        return None;
    }

    let found = view.member(name);
    let Some((member, listed)) = found.and_then(|m| view.listed_for(m).filter(|l| !l.learner).map(|l| (m, l))) else {
        let reason = Reason::NoSuchVoter { member: name.into() };
        return Some(Next::blocked(reason));
    };
    if view.leader == Some(listed.id) {
        journal.leader_moved = Some(request.clone());
        return None;
    }

    // Without a leader, an election is in progress.
    let from = view.leader?;
    if let Some(reason) = safety::reason_unsafe_to_lead(view, member) {
        return Some(Next::wait(reason, Duration::from_secs(5)));
    }
    let step = Step::MoveLeader {
        from,
        to: view.member_ref(member),
    };
    let reason = Reason::Requested { member: name.into() };
    Some(Next::take(step, reason))
}

/// The next member for which `due` holds; the leader comes last.
fn next_member<'a>(view: &ClusterView<'a>, due: impl Fn(&Member, &MemberReport) -> bool) -> Option<&'a Member> {
    view.members_with_reports()
        .filter(|(m, a)| due(m, a))
        .map(|(m, _)| m)
        .min_by_key(|m| (view.leads(m), m.name.clone()))
}

/// Defragments `member` if that is safe, after transferring leadership if defragmentation would block the leader.
fn defragment_member(view: &ClusterView<'_>, member: &Member, reason: Reason, settled_for: Duration) -> Next {
    let unhealthy = (!member.healthy()).then(|| Reason::OtherUnhealthy {
        member: member.name.clone(),
        detail: member.health.message.clone(),
    });
    // Writes are refused until it is done, and a member that keeps serving does not endanger the quorum.
    let is_urgent = reason == Reason::NoSpace && !blocks_while_defragmented(view, member);
    let risk = safety::reason_unsafe_to_disrupt(view, member, settled_for).filter(|_| !is_urgent);
    if let Some(veto) = unhealthy.or(risk) {
        return Next::wait(veto, Duration::from_secs(5));
    }

    let blocking = blocks_while_defragmented(view, member) && view.spec.maintenance.defrag.move_leader;
    if blocking
        && view.voters().count() > 1
        && let Some(listed) = view.listed_for(member).filter(|l| view.leader == Some(l.id))
    {
        return membership::move_leader(view, listed, reason);
    }

    let token = view.spec.defrag_token.clone();
    let step = Step::Defragment {
        member: view.member_ref(member),
        token,
        content: member.report.as_ref().map(|report| DatabaseContent {
            file_bytes: report.db_bytes,
            revision: report.revision,
            in_use_bytes: report.db_in_use_bytes,
        }),
    };
    Next::take(step, reason)
}

/// This project's server defragments online; upstream etcd stops serving during the copy.
fn blocks_while_defragmented(view: &ClusterView<'_>, member: &Member) -> bool {
    view.spec.engine == Engine::Etcd || member.external_url.is_some()
}
