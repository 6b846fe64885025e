//! Compares the data of members: regularly, before a learner is promoted, and before a live voter is removed. The
//! runtime reports which members have equal data, and the view determines which of them are damaged.

use core::time::Duration;

use crate::backups::backup::Run;
use crate::facts::comparison::{difference, has_corrupt_alarm, is_healthy};
use crate::prelude::*;
use crate::vocabulary::state::{Data, ListedMember};
use crate::vocabulary::values::ConditionReason;
use crate::{BackgroundTask, ClusterView, Next, Reason};

/// The pause after a failed comparison that a step is waiting for.
const RETRY: Duration = Duration::from_secs(5);
/// The longest pause after a comparison that has failed or found a difference.
const RECHECK: Duration = Duration::from_secs(300);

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
    let bytes = view.reports().map(|report| report.db_in_use_bytes).max().unwrap_or(0);
    u32::try_from(bytes.div_ceil(1 << 30)).unwrap_or(u32::MAX).max(1)
}

/// Reports members with different data.
pub(crate) fn wait_for_agreement(view: &ClusterView<'_>) -> Option<Next> {
    let reason = difference(view).filter(|_| view.quorate)?;
    Some(Next::blocked(reason))
}

/// With a quorum, a member that has stopped because of damage is replaced, and the cluster's data is not in doubt.
fn damage_without_quorum(view: &ClusterView<'_>) -> Option<Reason> {
    let damaged = view.members().find(|m| matches!(m.data, Data::Corrupt { .. }))?;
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
