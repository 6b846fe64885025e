//! Compares the data of members: regularly, before a learner is promoted, and before a live voter is removed. The
//! runtime reports which members have equal data, and [`verdict`] determines which of them are damaged.
//!
//! Invariants:
//! - A learner is promoted only after it was compared with two voters, so with one that it was not copied from. A
//!   cluster with one intact voter has only that one.
//! - While it is unknown whose data is correct, no member is added, promoted or removed.
//! - While members differ, no live intact voter is removed, and no retired volume is deleted.

mod verdict;

use alloc::collections::BTreeMap;
use core::fmt;
use core::time::Duration;

use crate::backups::backup::Run;
use crate::facts::view::ClusterView;
use crate::prelude::*;
use crate::vocabulary::state::{AlarmKind, Data, ListedMember, Member};
use crate::vocabulary::values::ConditionReason;
use crate::{BackgroundTask, MemberId, Next, Reason, Step, Timestamp};
pub(crate) use verdict::updated;

/// A membership change relies on a comparison for this long.
const VALIDITY: Duration = Duration::from_secs(60);
/// The pause after a failed comparison that a step is waiting for.
const RETRY: Duration = Duration::from_secs(5);
/// The longest pause after a comparison that has failed or found a difference.
const RECHECK: Duration = Duration::from_secs(300);

/// The result of [`BackgroundTask::Compare`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Comparison {
    /// The generation of the spec when the comparison started.
    pub generation: i64,
    /// The members in each group have equal data.
    pub groups: Vec<Vec<MemberId>>,
    /// The members that could not be compared.
    pub failed: Vec<MemberId>,
    /// Why the first of them could not be compared.
    pub problem: Option<String>,
    /// `None` if the keys were not read from every group.
    pub keys: Option<DifferentKeys>,
}

/// The current keys in which copies of the data differ.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DifferentKeys {
    pub count: u64,
    /// The first ones, escaped and shortened.
    pub first: Vec<String>,
}

impl DifferentKeys {
    const SHOWN_MAX: usize = 10;
    const KEY_BYTES_MAX: usize = 200;

    pub fn add(&mut self, key: &[u8]) {
        self.count += 1;
        if self.first.len() < Self::SHOWN_MAX {
            let text = match core::str::from_utf8(key) {
                Ok(text) => format!("{text:?}"),
                Err(_) => format!("\"{}\"", key.escape_ascii()),
            };
            self.first.push(crate::cause::abridge(&text, Self::KEY_BYTES_MAX));
        }
    }
}

impl fmt::Display for DifferentKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = self.first.join(", ");
        match (self.count, self.count.saturating_sub(self.first.len() as u64)) {
            (0, _) => f.write_str("old revisions, but not in any current key"),
            (1, _) => write!(f, "the key {shown}"),
            (_, 0) => write!(f, "the keys {shown}"),
            (_, more) => write!(f, "the keys {shown} and {more} more"),
        }
    }
}

/// What the comparisons have shown so far. It is part of the journal.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Verification {
    pub last: Option<LastComparison>,
    /// When each member last agreed with another one. For a single voter, when it last verified its checksums.
    pub verified: BTreeMap<MemberId, Timestamp>,
    pub difference: Option<Difference>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct LastComparison {
    pub at: Timestamp,
    pub generation: i64,
    pub compared: Vec<MemberId>,
    pub failed: Vec<MemberId>,
    pub problem: Option<String>,
}

/// Listed members that have different data.
#[derive(Clone, Debug, PartialEq)]
pub struct Difference {
    /// When it was first found. The annotation `quorate.dev/trust` names this time, so that it cannot decide a later
    /// difference.
    pub since: Timestamp,
    /// At least two groups of members with equal data.
    pub groups: Vec<Vec<MemberId>>,
    /// The first group has the correct data. Otherwise it is unknown which one has.
    pub is_decided: bool,
    pub keys: Option<DifferentKeys>,
}

impl Difference {
    fn token(&self) -> String {
        (self.since.0 / 1000).to_string()
    }
}

impl Verification {
    pub fn verified_at(&self, id: MemberId) -> Option<Timestamp> {
        self.verified.get(&id).copied()
    }

    /// Whether independent members or the user have decided against the data of this member.
    pub fn is_damaged(&self, id: MemberId) -> bool {
        let decided = self.difference.iter().filter(|difference| difference.is_decided);
        let mut damaged = decided.flat_map(|difference| difference.groups.iter().skip(1));
        damaged.any(|group| group.contains(&id))
    }

    /// The members that have different data, while it is unknown whose is correct.
    pub fn undecided_members(&self) -> Vec<MemberId> {
        let undecided = self.difference.iter().filter(|found| !found.is_decided);
        undecided.flat_map(|found| found.groups.concat()).collect()
    }

    pub fn is_undecided(&self) -> bool {
        self.difference.as_ref().is_some_and(|found| !found.is_decided)
    }
}

fn is_healthy(view: &ClusterView<'_>, listed: &ListedMember) -> bool {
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

fn has_corrupt_alarm(view: &ClusterView<'_>) -> bool {
    view.alarms().any(|alarm| alarm.kind == AlarmKind::Corrupt)
}

/// A backup that has found different hashes since the last comparison.
fn unexamined_backup<'a>(view: &'a ClusterView<'_>) -> Option<&'a Run> {
    let compared = view.verification.last.as_ref().map(|last| last.at);
    let mut backups = view.state.backups.iter();
    backups.find(|run| run.members_differed && run.completed > compared && view.lineage().owns(run))
}

/// Returns the comparison that is due.
pub(crate) fn task(view: &ClusterView<'_>, next: &Next) -> Option<BackgroundTask> {
    let spec = view.spec;
    let interval = spec.maintenance.compare_interval?;
    if !view.quorate || view.state.is_comparing || spec.paused || spec.deleting.is_some() {
        return None;
    }
    let is_awaited = match next {
        Next::Take { .. } => return None,
        Next::Wait { reason, .. } => matches!(reason, Reason::Comparing { .. }),
        Next::Settled | Next::Blocked { .. } => false,
    };

    let known = &view.verification;
    // Routine comparisons cover only voters. Learners are included if a promotion may be waiting for the result, or if
    // they may have copied damaged data.
    let with_learners = is_awaited || known.difference.is_some();
    let listed = view.list.iter().filter(|l| with_learners || !l.learner);
    let listed: Vec<_> = listed.filter(|l| is_healthy(view, l)).collect();

    // There is no pause for a member that the last comparison left out, or for a step that waits, unless that
    // comparison failed. Signs of damage shorten the pause. It grows with the database, which is read in full.
    let is_due = known.last.as_ref().is_none_or(|last| {
        let was_asked = |l: &&ListedMember| last.compared.contains(&l.id) || last.failed.contains(&l.id);
        let pause = if !listed.iter().all(was_asked) || (is_awaited && last.failed.is_empty()) {
            Duration::ZERO
        } else if is_awaited || unexamined_backup(view).is_some() {
            RETRY
        } else if has_corrupt_alarm(view) || known.difference.is_some() || !last.failed.is_empty() {
            RECHECK.min(interval)
        } else {
            interval
        };
        view.now.since(last.at) >= pause.saturating_mul(started_gibibytes(view))
    });

    let members = listed
        .iter()
        .filter_map(|l| Some((view.member_for(l)?.name.clone(), l.id)));
    (is_due && listed.len() > 1).then(|| BackgroundTask::Compare {
        members: members.collect(),
    })
}

/// A comparison reads all data, and upstream etcd delays its commits meanwhile. Pauses grow with the size to limit that
/// share of time.
fn started_gibibytes(view: &ClusterView<'_>) -> u32 {
    let reports = view.state.members.iter().filter_map(|m| m.report.as_ref());
    let bytes = reports.map(|report| report.db_in_use_bytes).max().unwrap_or(0);
    u32::try_from(bytes.div_ceil(1 << 30)).unwrap_or(u32::MAX).max(1)
}

/// Reports members with different data.
pub(crate) fn wait_for_agreement(view: &ClusterView<'_>) -> Option<Next> {
    let reason = difference(view).filter(|_| view.quorate)?;
    Some(Next::Blocked { reason })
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
        .keys
        .as_ref()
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

/// The members' own vote counts copies too, so their alarm may name the only intact member. It would be replaced
/// otherwise.
pub(crate) fn disarm_wrong_alarm(view: &ClusterView<'_>) -> Option<Next> {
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
    Some(Next::Take {
        step: Step::DisarmAlarm {
            member: alarm.member,
            kind: alarm.kind,
        },
        reason: difference(view)?,
    })
}

/// With a quorum, a member that has stopped because of damage is replaced, and the cluster's data is not in doubt.
fn damage_without_quorum(view: &ClusterView<'_>) -> Option<Reason> {
    let damaged = view
        .state
        .members
        .iter()
        .find(|m| matches!(m.data, Data::Corrupt { .. }))?;
    (!view.quorate).then(|| Reason::DataDamaged {
        difference: format!("{} has stopped because its data is damaged", damaged.name),
        remedy: "the cluster has no quorum, so see the condition RecoveryRequired".to_owned(),
    })
}

/// The state of the condition `DataVerified`.
pub(crate) enum Summary {
    Verified(ConditionReason),
    Different(Reason),
    Unknown { reason: ConditionReason, message: String },
}

/// Reports for the status whether the members' data is verified, differs, or is in an unknown state.
pub(crate) fn summary(view: &ClusterView<'_>) -> Summary {
    if let Some(reason) = difference(view).or_else(|| damage_without_quorum(view)) {
        return Summary::Different(reason);
    }
    let unknown = |reason, message: &str| Summary::Unknown {
        reason,
        message: message.to_owned(),
    };
    let known = &view.verification;
    let is_verified = |l: &ListedMember| is_healthy(view, l) && known.verified_at(l.id).is_some();
    let is_complete = view.quorate && view.voters().all(is_verified);

    if view.voters().count() == 1 {
        // A single voter can be verified only by a scrub, in which it checks the checksums of its whole database.
        let has_scrubbed = |l: &ListedMember| view.member_for(l)?.report.as_ref()?.scrubbed;
        return match view.voters().find_map(has_scrubbed) {
            Some(_) if is_complete => Summary::Verified(ConditionReason::ChecksumsMatch),
            _ => unknown(
                ConditionReason::SingleMember,
                "there is no other member to compare with, and no scrub has been reported",
            ),
        };
    }

    if view.spec.maintenance.compare_interval.is_none() {
        return unknown(
            ConditionReason::ComparisonDisabled,
            "spec.maintenance.compareInterval is 0s",
        );
    }
    if let Some(run) = unexamined_backup(view) {
        let message = format!("the members had different hashes during the backup {}", run.name);
        return unknown(ConditionReason::NotCompared, &message);
    }

    match known.last.as_ref().and_then(|last| last.problem.as_ref()) {
        Some(problem) => unknown(
            ConditionReason::ComparisonFailed,
            &format!("the members could not be compared: {problem}"),
        ),
        None if is_complete => Summary::Verified(ConditionReason::MembersAgree),
        None => unknown(
            ConditionReason::NotCompared,
            "a voter is unhealthy, or has not been compared yet",
        ),
    }
}
