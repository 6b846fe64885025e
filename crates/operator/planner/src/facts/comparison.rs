//! What the comparisons of the members' data allow, and how a difference is described.
//!
//! Invariants:
//! - A learner is promoted only after it was compared with two voters, so with one that it was not copied from. A
//!   cluster with one intact voter has only that one.
//! - While it is unknown whose data is correct, no member is added, promoted or removed.
//! - While members differ, no live intact voter is removed, and no retired volume is deleted.
//!
//! A live voter is removed only after a comparison too, and a copy never outvotes an independent member.
//! `model/damage.rs` and `tests/comparison.rs` check these rules.

use core::time::Duration;

use super::view::ClusterView;
use crate::prelude::*;
use crate::vocabulary::state::{AlarmKind, ListedMember, Member};
use crate::vocabulary::verification::LastComparison;
use crate::{MemberId, Reason};

/// A membership change relies on a comparison for this long.
const VALIDITY: Duration = Duration::from_secs(60);

pub(crate) fn is_healthy(view: &ClusterView<'_>, listed: &ListedMember) -> bool {
    view.member_for(listed).is_some_and(Member::healthy)
}

/// Requires a recent comparison of two intact voters, and of the learner if there is one.
pub(crate) fn reason_to_compare(view: &ClusterView<'_>, learner: Option<&ListedMember>) -> Option<Reason> {
    let known = &view.verification;
    let witnesses = || view.voters().filter(|l| is_healthy(view, l) && !known.is_damaged(l.id));
    let is_alone = learner.is_none() && witnesses().count() < 2;
    if view.spec.maintenance.compare_interval.is_none() || view.spec.deleting.is_some() || is_alone {
        return None;
    }
    let is_sufficient = |last: &LastComparison| {
        let is_compared = |listed: &ListedMember| last.compared.contains(&listed.id);
        last.generation == view.spec.generation
            && view.now.since(last.at) < VALIDITY
            && learner.is_none_or(is_compared)
            && witnesses().filter(|l| is_compared(l)).count() >= witnesses().count().min(2)
    };
    let last = known.last.as_ref();
    (!last.is_some_and(is_sufficient)).then(|| Reason::Comparing {
        problem: last.and_then(|last| last.problem.clone()),
    })
}

/// A live voter may have the last correct copy of the data.
pub(crate) fn reason_to_keep(view: &ClusterView<'_>, voter: &ListedMember) -> Option<Reason> {
    if !is_healthy(view, voter) || view.verification.is_damaged(voter.id) {
        return None;
    }
    difference(view).or_else(|| reason_to_compare(view, None))
}

/// A new member copies the leader, so the alarm CORRUPT is examined before one is created.
pub(crate) fn reason_to_delay_copy(view: &ClusterView<'_>) -> Option<Reason> {
    let is_unexamined = has_corrupt_alarm(view) && view.verification.difference.is_none();
    if is_unexamined {
        reason_to_compare(view, None)
    } else {
        None
    }
}

pub(crate) fn has_corrupt_alarm(view: &ClusterView<'_>) -> bool {
    view.alarms().any(|alarm| alarm.kind == AlarmKind::Corrupt)
}

/// Describes the difference between the members, with the remedy.
pub(crate) fn difference(view: &ClusterView<'_>) -> Option<Reason> {
    let found = view.verification.difference.as_ref()?;
    let names = |group: &[MemberId]| {
        group
            .iter()
            .map(|id| view.name_of(*id))
            .collect::<Vec<_>>()
            .join(" and ")
    };
    let keys = found
        .different_keys()
        .map(|keys| format!(" in {keys}"))
        .unwrap_or_default();

    // Each group has equal data. If the difference is decided, the first group is the correct one.
    let (first, others) = found.groups.split_first()?;
    if !found.is_decided {
        let others: Vec<String> = others.iter().map(|group| names(group)).collect();
        // A valid annotation would have decided the difference. Its token ties it to one particular difference.
        let ignored = view.spec.trust.as_ref().map_or_else(String::new, |trust| {
            let trust = crate::cause::short(trust);
            format!(
                ". quorate.dev/trust={trust:?} is ignored, because it lacks one of these members or the current token"
            )
        });
        return Some(Reason::MembersDisagree {
            difference: format!(
                "the data of {} differs from that of {}{keys}{ignored}",
                names(first),
                others.join(", and of ")
            ),
            token: found.token(),
        });
    }

    let damaged = others.concat();
    let is_external = view.list.iter().any(|l| damaged.contains(&l.id) && view.is_external(l));
    let is_live = |l: &ListedMember| first.contains(&l.id) && is_healthy(view, l);
    let without_source = format!(
        "bring a correct member back, restore a backup, or accept the data of another member with the annotation \
         quorate.dev/trust=MEMBER@{}",
        found.token()
    );
    let remedy = if !view.list.iter().any(is_live) {
        &without_source
    } else if is_external {
        "remove the damaged member, and add it again with an empty data directory"
    } else if view.spec.maintenance.corrupt_replace && view.spec.repair.automatic {
        "the operator replaces the damaged member"
    } else {
        "replace the damaged member with kubectl quorate replace"
    };
    Some(Reason::DataDamaged {
        difference: format!(
            "the data of {} differs from the correct data of {}{keys}",
            names(&damaged),
            names(first)
        ),
        remedy: remedy.to_owned(),
    })
}
