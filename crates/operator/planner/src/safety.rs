//! Safety checks: each function returns the reason why an action is unsafe now, or `None`.
//!
//! Invariant: every removal, stop, promotion, restart and defragmentation passes these checks.

use core::time::Duration;
use mutant::Bug;

use crate::facts::comparison;
use crate::vocabulary::state::{AlarmKind, ListedMember, Member, Process};
use crate::{ClusterView, Next, Reason};

/// A member with at most this lag counts as caught up. etcd requires 90% of the leader's index; an absolute limit is
/// stricter for long logs.
const LAG_MAX: u64 = 1000;
/// A member stays healthy during a resize, and a memory limit that is too low ends it only later.
const RESIZE_EFFECT: Duration = Duration::from_secs(30);

pub(super) fn quorum_of(voters: usize) -> usize {
    voters / 2 + 1
}

/// Requires that the healthy voters that remain are a quorum of the remaining voters. Learners can always be removed.
pub(super) fn reason_unsafe_to_remove_member(view: &ClusterView<'_>, gone: &ListedMember) -> Option<Reason> {
    if gone.learner {
        return None;
    }
    let voters = view.voters().count();
    let healthy = healthy_voters_without(view, gone);
    let quorum = quorum_of(voters.saturating_sub(1));
    (voters <= 1 || healthy < quorum).then(|| Reason::QuorumAtRisk {
        member: view.name_of(gone.id),
        healthy,
        quorum,
    })
}

/// Requires that the other healthy voters are a quorum. Stopping an unhealthy member costs nothing, and a single voter
/// may be stopped because there is no other way to change it.
pub(super) fn reason_unsafe_to_stop_member(view: &ClusterView<'_>, member: &Member) -> Option<Reason> {
    let listed = view.listed_for(member)?;
    if listed.learner || !member.healthy() || view.voters().count() == 1 {
        return None;
    }
    let healthy = healthy_voters_without(view, listed);
    let quorum = view.quorum();
    (healthy < quorum).then(|| Reason::QuorumAtRisk {
        member: member.name.clone(),
        healthy,
        quorum,
    })
}

pub(super) fn reason_not_caught_up(view: &ClusterView<'_>, learner: &Member) -> Option<Reason> {
    if !learner.healthy() {
        let (member, detail) = (learner.name.clone(), learner.health.message.clone());
        return Some(Reason::OtherUnhealthy { member, detail });
    }
    let lag = view.lag(learner).unwrap_or(u64::MAX);
    (lag > LAG_MAX).then(|| Reason::LearnerCatchingUp {
        member: learner.name.clone(),
        lag,
    })
}

/// Requires that the learner is healthy, caught up and compared, and that quorum holds with it as a voter.
pub(super) fn reason_unsafe_to_promote(view: &ClusterView<'_>, learner: &Member) -> Option<Reason> {
    if let Some(reason) = reason_not_caught_up(view, learner) {
        return Some(reason);
    }
    let listed = view.listed_for(learner);
    if listed.is_some_and(|listed| view.verification.is_damaged(listed.id)) {
        return comparison::difference(view);
    }
    if let Some(reason) = comparison::reason_to_compare(view, listed) {
        return Some(reason);
    }
    let healthy = view.healthy_voters() + 1;
    let quorum = quorum_of(view.voters().count() + 1);
    (healthy < quorum).then(|| Reason::QuorumAtRisk {
        member: learner.name.clone(),
        healthy,
        quorum,
    })
}

/// A planned disruption (restart, defragmentation) of `next` requires that all other voters have been healthy for a
/// while and are caught up. A learner is no part of the quorum. It counts only in an external cluster, whose owner may be
/// in the middle of a membership change.
pub(super) fn reason_unsafe_to_disrupt(view: &ClusterView<'_>, next: &Member, settled_for: Duration) -> Option<Reason> {
    if mutant::planted(Bug::RollBeforeLastRecovered) {
        return None;
    }

    for listed in view
        .list
        .iter()
        .filter(|listed| !listed.learner || view.spec.is_external())
    {
        let member = view.member_for(listed);
        if member.is_some_and(|m| m.name == next.name) {
            continue;
        }
        let name = view.name_of(listed.id);
        let Some(member) = member else {
            return Some(Reason::OtherUnhealthy {
                member: name,
                detail: "no volume".into(),
            });
        };

        if !member.healthy() {
            let detail = match (&member.process, view.state.journal.start_failure(&member.name)) {
                (Process::Pending { .. } | Process::Exited { .. }, _) => member.health_detail(),
                (Process::Absent, Some(refusal)) => format!("it could not be started: {}", refusal.error),
                (Process::Absent | Process::Running { .. } | Process::Unknown { .. }, _) => {
                    member.health.message.clone()
                }
            };
            return Some(Reason::OtherUnhealthy { member: name, detail });
        }

        // Waiting for the previous member lets a bad change stop there, before it reaches the next one.
        if !has_settled(view, member, settled_for) {
            return Some(Reason::SettlingDown { member: name });
        }
        let lag = view.lag(member).unwrap_or(u64::MAX);
        if lag > LAG_MAX {
            return Some(Reason::FarBehind { member: name, lag });
        }
    }

    // Another member with a CORRUPT alarm may look healthy, but cannot be relied on while `next` is down.
    if let Some(alarm) = view
        .alarms()
        .find(|a| a.kind == AlarmKind::Corrupt && view.listed_for(next).is_none_or(|l| l.id != a.member))
    {
        let member = view.name_of(alarm.member);
        return Some(Reason::OtherUnhealthy {
            member,
            detail: "alarm CORRUPT".into(),
        });
    }

    reason_unsafe_to_stop_member(view, next)
}

/// Whether the health and the resources of a member have not changed for a while.
pub(super) fn has_settled(view: &ClusterView<'_>, member: &Member, time: Duration) -> bool {
    let is_just_resized = member
        .resized
        .is_some_and(|at| view.now.since(at) < time.max(RESIZE_EFFECT));
    member.health_for(view.now) >= time && !is_just_resized
}

/// An unhealthy or lagging leader would delay every write.
pub(super) fn reason_unsafe_to_lead(view: &ClusterView<'_>, member: &Member) -> Option<Reason> {
    let name = member.name.clone();
    if !member.healthy() {
        let detail = member.health.message.clone();
        return Some(Reason::OtherUnhealthy { member: name, detail });
    }
    let lag = view.lag(member).unwrap_or(u64::MAX);
    (lag > LAG_MAX).then_some(Reason::FarBehind { member: name, lag })
}

fn healthy_voters_without(view: &ClusterView<'_>, gone: &ListedMember) -> usize {
    view.voters()
        .filter(|l| l.id != gone.id && view.member_for(l).is_some_and(Member::healthy))
        .count()
}

/// Waits until a veto ends. The comparison of a small database takes only a moment.
pub(crate) fn wait_for(veto: Reason) -> Next {
    let requeue_after = match veto {
        Reason::Comparing { .. } => Duration::from_millis(100),
        _ => Duration::from_secs(5),
    };
    Next::wait(veto, requeue_after)
}
