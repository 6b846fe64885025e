//! The conditions of a cluster, derived from its view and the plan's next action.
//!
//! Invariant: `Available` is `True` only if a quorum confirmed a read in this observation and clients can reach a
//! member.

use super::status::Condition;
use super::{credentials, edits, progress};
use crate::backups::backup;
use crate::backups::resolver::Caveat;
use crate::changes::{quota, rollout, volumes};
use crate::data::recovery::stall;
use crate::data::restorable::{Assessment, Latest};
use crate::data::verification::Summary;
use crate::data::{commits, restorable, verification};
use crate::facts::capacity::{self, QUOTA_NEARLY_USED_PERCENT};
use crate::facts::outdated::outdated_members;
use crate::members::bootstrap;
use crate::members::placement::Spread;
use crate::members::{causes, deletion, evictions, hibernation, migration, placement, replacement};
use crate::prelude::*;
use crate::vocabulary::reason::{Reason, ReplacementCause, UseVolumes};
use crate::vocabulary::space;
use crate::vocabulary::spec::Bootstrap;
use crate::vocabulary::values::{ConditionReason, ConditionStatus, ConditionType};
use crate::{ClusterView, Journal, Next};
use mutant::Bug;

/// Conditions that only members can answer. They are `Unknown` while the members deny access.
const FROM_REPORTS: [ConditionType; 4] = [
    ConditionType::Available,
    ConditionType::QuorumHealthy,
    ConditionType::AlarmsClear,
    ConditionType::StorageReady,
];

pub(crate) struct Draft {
    kind: ConditionType,
    /// `None` is `Unknown`.
    on: Option<bool>,
    reason: ConditionReason,
    pub(super) message: String,
}

impl Draft {
    pub fn new(kind: ConditionType, on: bool, reason: ConditionReason, message: impl Into<String>) -> Draft {
        Draft {
            kind,
            on: Some(on),
            reason,
            message: message.into(),
        }
    }

    fn unknown(kind: ConditionType, reason: ConditionReason, message: String) -> Draft {
        Draft {
            on: None,
            ..Draft::new(kind, false, reason, message)
        }
    }

    fn because(kind: ConditionType, on: bool, reason: &Reason) -> Draft {
        Draft::new(kind, on, reason.code(), reason.to_string())
    }

    /// Takes reason and message from the plan's reason, if it has one.
    fn planned(kind: ConditionType, on: bool, planned: Option<&Reason>, default: ConditionReason) -> Draft {
        match planned {
            Some(planned) => Draft::because(kind, on, planned),
            None => Draft::new(kind, on, default, ""),
        }
    }

    /// True with `reason` if `names` is empty; otherwise false with `failed` and the names.
    fn none_of(kind: ConditionType, names: &[String], reason: ConditionReason, failed: ConditionReason) -> Draft {
        let on = names.is_empty();
        Draft::new(kind, on, if on { reason } else { failed }, names.join(", "))
    }
}

/// Whether the cluster is ready, and no change of its members is under way.
fn is_up_to_date(view: &ClusterView<'_>, journal: &Journal, planned: Option<&Reason>) -> bool {
    let is_rolling = !view.update.is_suspended && outdated_members(view).next().is_some();
    // An update that is deferred, for example to a maintenance window, leaves the cluster ready until members restart.
    let is_deferred = view.update.is_deferred && !is_rolling;
    let changes_class = matches!(
        causes::voter_with_outdated_volume(view),
        Some((_, ReplacementCause::OtherStorageClass))
    );
    is_ready(view)
        // A paused or hibernating cluster does not replace volumes, so no change of class is in progress there.
        && (!changes_class || view.spec.paused || view.spec.replicas == 0)
        && (upgrading(view, planned).on == Some(false) || is_deferred)
        && journal.recovery.is_none()
}

/// Whether nothing but maintenance is left to do.
pub(crate) fn matches_spec(view: &ClusterView<'_>, journal: &Journal, next: &Next) -> bool {
    let planned = planned_reason(journal, next);
    is_up_to_date(view, journal, planned.as_ref())
        && !has_obstacle(view, planned.as_ref())
        && causes::required_replacements(view).is_empty()
}

/// Returns all conditions of the cluster.
pub(crate) fn conditions(view: &ClusterView<'_>, journal: &Journal, next: &Next, quota_percent: u32) -> Vec<Condition> {
    let planned = planned_reason(journal, next);
    let planned = planned.as_ref();
    let upgrading = upgrading(view, planned);
    let ready = is_up_to_date(view, journal, planned);
    let has_obstacle = has_obstacle(view, planned);
    let matches_spec = matches_spec(view, journal, next);
    let is_overdue = progress::is_overdue(view, journal, next);
    let advice = stall::advice(view, journal).or_else(|| deletion::stall(view, journal));
    let advice = advice.filter(|_| in_progress(next));
    // A cluster is stalled if a user must act, if it has not reached its spec by the deadline, or if there is advice on
    // work that is stuck. Overdue maintenance of a cluster that matches its spec does not count.
    let is_stalled = needs_action(next) || (is_overdue && !matches_spec) || advice.is_some();
    let ready = ready && !(has_obstacle && is_stalled);

    let available = available(view, planned);
    let started = started(view, available.on == Some(true));
    let mut drafts = vec![
        credentials::unready(view, journal)
            .filter(|_| ready)
            .unwrap_or_else(|| readiness(view, ready, planned)),
        progress(
            ConditionType::Reconciling,
            !ready && in_progress(next) && !is_stalled,
            planned,
            is_overdue,
        ),
        stalled(view, is_stalled, planned, is_overdue, advice),
        available,
        quorum_healthy(view),
        progressing(next, planned, is_overdue),
        degraded(view, next, planned, is_overdue),
        upgrading,
        alarms_clear(view),
        data_verified(view),
        volume_gone(view),
        storage_ready(view, quota_percent),
        disk_full(view),
        credentials::platform_ready(view, journal),
        credentials::certificates_valid(view),
        started,
    ];

    drafts.extend(optional_conditions(view, journal, planned));
    drafts.push(paused(view));

    // A rejected spec and a failed update stay visible while the cluster does other work. The failed update must not
    // hide the reason of a plan that is blocked until somebody acts.
    let rejection = view.spec.rejected.clone().map(|why| Reason::SpecRefused { why });
    if let Some(reason) = rejection.or(view.update.failure().filter(|_| !needs_action(next))) {
        for draft in drafts
            .iter_mut()
            .filter(|draft| [ConditionType::Ready, ConditionType::Stalled].contains(&draft.kind))
        {
            *draft = Draft::because(draft.kind, draft.kind == ConditionType::Stalled, &reason);
        }
    }
    drafts.push(recovery_required(planned));

    // Members that deny the operator access may still serve clients, so the conditions that depend on their responses
    // are `Unknown` instead of `False`.
    let denied = crate::members::denied::reason(view);
    drafts
        .into_iter()
        .map(|draft| {
            let draft = match &denied {
                Some(reason) if FROM_REPORTS.contains(&draft.kind) => {
                    Draft::unknown(draft.kind, reason.code(), reason.to_string())
                }
                _ => draft,
            };
            let status = match draft.on {
                Some(true) => ConditionStatus::True,
                Some(false) => ConditionStatus::False,
                None => ConditionStatus::Unknown,
            };
            Condition {
                kind: draft.kind,
                status,
                reason: draft.reason,
                message: draft.message,
                since: journal
                    .condition_since(draft.kind.name(), &status.to_string())
                    .unwrap_or(view.now),
            }
        })
        .collect()
}

/// Returns the conditions that a cluster has only while they apply to it.
fn optional_conditions(view: &ClusterView<'_>, journal: &Journal, planned: Option<&Reason>) -> Vec<Draft> {
    let mut drafts = Vec::new();
    drafts.extend(credentials::clients_must_reload(view, journal));
    drafts.extend(credentials::authentication_enabled(view));
    drafts.extend(credentials::credentials_revoked(view, journal));

    let assessment = restorable::assess(view, journal);
    drafts.extend(backup_ready(view, assessment.as_ref()));
    drafts.extend(assessment.as_ref().and_then(backup_warning));
    drafts.extend(restore_recorded(view, journal));
    drafts.extend(volumes_left(view));
    drafts.extend(backups_left(view));

    drafts.extend(spread(view));
    let drain = evictions::waiting_drain(view, journal);
    drafts.extend(drain.map(|(reason, message)| Draft::new(ConditionType::DrainWaiting, true, reason, message)));
    drafts.extend(migration::old_quorum_problem(view).map(|problem| {
        Draft::new(
            ConditionType::OldQuorumKept,
            false,
            ConditionReason::NeedsNewMembers,
            problem,
        )
    }));

    drafts.extend(
        view.update
            .halt()
            .map(|halt| Draft::new(ConditionType::UpdateHalted, true, halt.code(), halt.to_string())),
    );
    drafts.extend(edits::spec_applied(view, journal, planned));
    drafts.extend(edits::crashes(view));
    drafts.extend(volumes_protected(view));
    drafts.extend(within_limits(view));
    drafts.extend(members_well(view));
    drafts
}

/// Whether a part of the spec is not in effect, although no member is being restarted or added for it.
fn has_obstacle(view: &ClusterView<'_>, planned: Option<&Reason>) -> bool {
    let is_program_held = matches!(
        planned,
        Some(Reason::DowngradeBackup { .. } | Reason::VersionTooFar { .. })
    );
    let is_storage_outdated = volumes::wait(view).is_some() || causes::voter_with_outdated_volume(view).is_some();
    let is_active = !view.spec.paused && view.spec.replicas > 0;
    is_active && (is_program_held || is_storage_outdated || quota::obstacle(view).is_some())
}

/// Why the plan does what it does. While a step is retried, that is still its last failure.
fn planned_reason(journal: &Journal, next: &Next) -> Option<Reason> {
    match next {
        Next::Settled => None,
        Next::Take { step, reason } => match journal.failure(step) {
            Some(failure) => Some(failure.reason(step, reason)),
            None => Some(reason.clone()),
        },
        Next::Wait { reason, .. } | Next::Blocked { reason } => Some(reason.clone()),
    }
}

fn in_progress(next: &Next) -> bool {
    matches!(next, Next::Take { .. } | Next::Wait { .. })
}

/// Someone must act before the cluster can become what its spec says.
fn needs_action(next: &Next) -> bool {
    matches!(next, Next::Blocked { reason } if !matches!(reason, Reason::Paused | Reason::Hibernating))
}

/// All desired members serve, on volumes that will last. Maintenance of a healthy cluster does not change that.
fn is_ready(view: &ClusterView<'_>) -> bool {
    let desired = migration::desired_voters(view);
    let serving = view.quorate
        && commits::failure(view).is_none()
        && view.verification.difference.is_none()
        && view.members().any(|m| m.in_service);
    let is_losing_volume = view.members().any(|member| member.volume.is_marked_for_deletion())
        && !mutant::planted(Bug::ReportReadyWithDeletedVolumes);
    match desired {
        0 => view.members().all(|m| !m.may_run()) && hibernation::losses(view).is_empty(),
        _ => serving && !is_losing_volume && view.healthy_voters() == desired && view.voters().count() == desired,
    }
}

/// `Ready`, with `Reconciling` and `Stalled`, is what Flux, Helm and other tools wait for (kstatus).
fn readiness(view: &ClusterView<'_>, ready: bool, planned: Option<&Reason>) -> Draft {
    match (ready, view.spec.replicas) {
        (true, 0) => Draft::new(
            ConditionType::Ready,
            true,
            ConditionReason::Hibernating,
            "replicas is 0",
        ),
        (true, _) => Draft::new(
            ConditionType::Ready,
            true,
            ConditionReason::AsWanted,
            healthy_count(view),
        ),
        (false, _) => Draft::planned(ConditionType::Ready, false, planned, ConditionReason::MembersUnhealthy),
    }
}

fn healthy_count(view: &ClusterView<'_>) -> String {
    let (healthy, voters) = (view.healthy_voters(), view.voters().count());
    format!("{healthy} of {voters} voters healthy, quorum is {}", view.quorum())
}

fn available(view: &ClusterView<'_>, planned: Option<&Reason>) -> Draft {
    let kind = ConditionType::Available;
    let in_service = view.members().any(|m| m.in_service);
    let on = (view.quorate && in_service) || mutant::planted(Bug::ReportAvailableWithoutQuorum);
    if let Some(reason) = commits::failure(view) {
        Draft::because(kind, false, &reason)
    } else if view.quorate && in_service {
        Draft::new(kind, on, ConditionReason::QuorumConfirmsReads, healthy_count(view))
    } else if let Some(reason) = crate::members::processes::reason_not_in_service(view) {
        Draft::because(kind, on, &reason)
    } else if view.spec.replicas == 0 {
        Draft::new(kind, on, ConditionReason::Hibernating, "replicas is 0")
    } else if !view.quorate && matches!(planned, Some(Reason::Paused)) {
        let message = format!("{}; spec.paused prevents repairs", healthy_count(view));
        Draft::new(kind, on, ConditionReason::NoQuorum, message)
    } else {
        Draft::planned(kind, on, planned, ConditionReason::NoQuorum)
    }
}

/// Tells an outage from a cluster that is not meant to serve, or not yet.
fn started(view: &ClusterView<'_>, is_available: bool) -> Draft {
    let kind = ConditionType::Started;
    let reason = if view.spec.deleting.is_some() {
        ConditionReason::Deleting
    } else if view.spec.replicas == 0 && !view.spec.is_external() {
        ConditionReason::Hibernating
    } else if view.has_served() || is_available {
        ConditionReason::HasServed
    } else {
        ConditionReason::Starting
    };
    Draft::new(kind, reason == ConditionReason::HasServed, reason, "")
}

fn quorum_healthy(view: &ClusterView<'_>) -> Draft {
    let on = view.quorate && view.healthy_voters() >= view.quorum();
    let reason = if view.quorate {
        ConditionReason::Quorum
    } else {
        ConditionReason::NoQuorum
    };
    Draft::new(ConditionType::QuorumHealthy, on, reason, healthy_count(view))
}

/// Like [`Draft::planned`], but a stuck plan has the reason `DeadlineExceeded`, with its own reason in the message. A
/// condition that is not true does not repeat the message.
fn progress(kind: ConditionType, on: bool, planned: Option<&Reason>, stuck: bool) -> Draft {
    let mut draft = Draft::planned(kind, on, planned, ConditionReason::Settled);
    if stuck {
        let message = format!("{}: {}", draft.reason, draft.message);
        draft = Draft::new(kind, on, ConditionReason::DeadlineExceeded, message);
    }
    if !on {
        draft.message.clear();
    }
    draft
}

/// A step may wait for something that the platform refuses, such as the Secret of a member.
fn stalled(view: &ClusterView<'_>, on: bool, planned: Option<&Reason>, stuck: bool, advice: Option<String>) -> Draft {
    let mut draft = progress(ConditionType::Stalled, on, planned, stuck);
    if on && stuck {
        for problem in &view.state.problems {
            if !draft.message.contains(problem) {
                draft.message = format!("{}; {problem}", draft.message);
            }
        }
    }
    if let Some(advice) = advice {
        draft.message = format!("{}. {advice}", draft.message);
    }
    draft
}

fn progressing(next: &Next, planned: Option<&Reason>, stuck: bool) -> Draft {
    progress(ConditionType::Progressing, in_progress(next) && !stuck, planned, stuck)
}

fn degraded(view: &ClusterView<'_>, next: &Next, planned: Option<&Reason>, stuck: bool) -> Draft {
    let kind = ConditionType::Degraded;
    let on = view.spec.replicas > 0
        && (needs_action(next)
            || stuck
            || commits::failure(view).is_some()
            || view.verification.difference.is_some()
            || view.healthy_voters() < view.voters().count()
            || (view.cluster_id().is_some() && !view.quorate));
    match (on, planned) {
        (true, Some(_)) => progress(kind, on, planned, stuck),
        (true, None) => Draft::new(kind, on, ConditionReason::MembersUnhealthy, healthy_count(view)),
        (false, _) => Draft::new(kind, on, ConditionReason::AsWanted, healthy_count(view)),
    }
}

/// Also between two restarts: otherwise tools would take the cluster for ready after the first one.
fn upgrading(view: &ClusterView<'_>, planned: Option<&Reason>) -> Draft {
    let kind = ConditionType::Upgrading;
    let is_upgrade = |reason: &Reason| {
        matches!(
            reason,
            Reason::Outdated { .. } | Reason::Downgrade { .. } | Reason::ChangeUnfinished { .. }
        )
    };
    let rolling = match planned {
        Some(Reason::LeaderFirst { goal, .. }) => is_upgrade(goal),
        planned => planned.is_some_and(is_upgrade),
    };
    let unfinished =
        !view.spec.paused && (outdated_members(view).next().is_some() || rollout::unproven_member(view).is_some());
    if rolling || unfinished || view.update.hold.is_some() {
        Draft::planned(kind, true, planned, ConditionReason::Outdated)
    } else {
        Draft::new(kind, false, ConditionReason::UpToDate, "")
    }
}

fn alarms_clear(view: &ClusterView<'_>) -> Draft {
    let alarms: Vec<String> = view
        .alarms()
        .map(|a| format!("{:?} of {}", a.kind, view.name_of(a.member)))
        .collect();
    Draft::none_of(
        ConditionType::AlarmsClear,
        &alarms,
        ConditionReason::NoAlarms,
        ConditionReason::AlarmRaised,
    )
}

fn data_verified(view: &ClusterView<'_>) -> Draft {
    let kind = ConditionType::DataVerified;
    match verification::summary(view) {
        Summary::Verified(reason) => Draft::new(kind, true, reason, ""),
        Summary::Different(reason) => Draft::because(kind, false, &reason),
        Summary::Unknown { reason, message } => Draft::unknown(kind, reason, message),
    }
}

fn volume_gone(view: &ClusterView<'_>) -> Draft {
    let deleted = view.members().filter(|m| m.volume.is_marked_for_deletion());
    let names: Vec<String> = deleted.map(|m| m.name.clone()).collect();
    let reason = if names.is_empty() {
        ConditionReason::VolumesPresent
    } else {
        ConditionReason::VolumeDeleted
    };
    Draft::new(ConditionType::VolumeGone, !names.is_empty(), reason, names.join(", "))
}

fn storage_ready(view: &ClusterView<'_>, quota_percent: u32) -> Draft {
    let reports = || view.state.reports();
    let needed_percent = reports()
        .map(|report| capacity::needed_percent(view.spec, report))
        .max();
    let remedies = space::remedies(reports().map(|report| &report.space));
    let shortfall = capacity::shortfall(view);

    let reason = match remedies.first() {
        Some(remedy) => remedy.code(),
        None if needed_percent >= Some(QUOTA_NEARLY_USED_PERCENT) => ConditionReason::QuotaNearlyUsed,
        None if shortfall.is_some() => ConditionReason::VolumeTooSmall,
        None => ConditionReason::SpaceLeft,
    };
    let usage = match needed_percent {
        Some(needed) if needed < QUOTA_NEARLY_USED_PERCENT && quota_percent >= QUOTA_NEARLY_USED_PERCENT => {
            format!("{quota_percent}% of the quota used; members compact by themselves, and then need {needed}%")
        }
        _ => format!("{quota_percent}% of the quota used"),
    };
    let parts = remedies.iter().map(ToString::to_string).chain([usage]).chain(shortfall);
    Draft::new(
        ConditionType::StorageReady,
        reason == ConditionReason::SpaceLeft,
        reason,
        Vec::from_iter(parts).join("; "),
    )
}

fn disk_full(view: &ClusterView<'_>) -> Draft {
    let full: Vec<&str> = (view.members())
        .filter(|m| m.disk_full)
        .map(|m| m.name.as_str())
        .collect();
    if full.is_empty() {
        return Draft::new(ConditionType::DiskFull, false, ConditionReason::SpaceLeft, "");
    }
    let message = format!(
        "{}: writes wait for space; raise spec.storage.size, or delete other files on these disks",
        full.join(", ")
    );
    Draft::new(ConditionType::DiskFull, true, ConditionReason::NoSpaceOnDisk, message)
}

/// Returns the condition if the cluster has backup policies.
fn backup_ready(view: &ClusterView<'_>, assessment: Option<&Assessment>) -> Option<Draft> {
    let kind = ConditionType::BackupReady;
    let policies = &view.spec.backups;
    if policies.is_empty() {
        return None;
    }

    let own = view.state.backups.iter().filter(|run| view.lineage().owns(run));
    // A backup in progress counts only once it has a problem. Otherwise, its start would hide the previous failure.
    let latest = own
        .filter(|run| !run.phase.open() || run.problem.is_some())
        .max_by_key(|run| run.scheduled);
    if let Some((run, problem)) = latest.and_then(|run| Some((run, run.problem.as_ref()?))) {
        let reason = if run.phase == backup::Phase::Unusable {
            ConditionReason::Unusable
        } else {
            ConditionReason::Failing
        };
        return Some(Draft::new(
            kind,
            false,
            reason,
            format!("backup {}: {problem}", run.name),
        ));
    }

    let plan = match assessment.map(|assessment| &assessment.latest) {
        Some(Latest::Restorable(plan)) => plan,
        Some(Latest::Unreadable(why)) => return Some(Draft::new(kind, false, ConditionReason::StoreUnreadable, why)),
        Some(Latest::Doubtful(caveat)) => {
            let reason = if matches!(caveat, Caveat::Disproved { .. }) {
                ConditionReason::Disproved
            } else {
                ConditionReason::Incomplete
            };
            return Some(Draft::new(kind, false, reason, caveat.to_string()));
        }
        Some(Latest::Deleted) => {
            let message =
                "all backups were deleted, and a restore works only until their versions expire: take a backup";
            return Some(Draft::new(kind, false, ConditionReason::DestinationEmpty, message));
        }
        // `why` has the remarks of the surveys, such as the defects of the backups that they found.
        Some(Latest::Missing(why)) if !why.is_empty() => {
            return Some(Draft::new(
                kind,
                false,
                ConditionReason::Unusable,
                format!("no store of a policy has a usable backup: {why}"),
            ));
        }
        Some(Latest::Missing(_)) if view.newest_backup().is_some() => {
            let message = "no current destination of a policy holds a verified backup of this cluster: take a backup";
            return Some(Draft::new(kind, false, ConditionReason::DestinationEmpty, message));
        }
        Some(Latest::Missing(_)) | None => {
            return Some(Draft::new(
                kind,
                false,
                ConditionReason::NoneVerified,
                "no verified backup yet",
            ));
        }
    };

    // A survey reads only names and manifests, so it succeeds even if no policy can read its snapshots.
    if let Some(why) = &policies[0].read_failure
        && policies.iter().all(|policy| policy.read_failure.is_some())
    {
        return Some(Draft::new(kind, false, ConditionReason::StoreUnreadable, why));
    }

    let snapshot = &plan.route.snapshot;
    // The chosen snapshot may be an older one that the archive continues.
    let newest = view
        .newest_backup()
        .and_then(|run| run.completed)
        .unwrap_or_default()
        .max(snapshot.taken);
    if policies.iter().any(|policy| policy.overdue_after(newest)) {
        let name = view.newest_backup().map_or(&snapshot.backup, |run| &run.name);
        let message = format!("{name} is the last verified backup, and newer ones are overdue: check their status");
        return Some(Draft::new(kind, false, ConditionReason::Overdue, message));
    }
    Some(Draft::new(
        kind,
        true,
        ConditionReason::Verified,
        format!("{} is verified", snapshot.backup),
    ))
}

/// Only while the resolver has a warning about the stores.
fn backup_warning(assessment: &Assessment) -> Option<Draft> {
    let warnings = &assessment.warnings;
    (!warnings.is_empty()).then(|| {
        Draft::new(
            ConditionType::BackupWarning,
            true,
            ConditionReason::StoreNeedsAttention,
            warnings.join("; "),
        )
    })
}

/// Only if the cluster was restored or recovered, and has a store.
fn restore_recorded(view: &ClusterView<'_>, journal: &Journal) -> Option<Draft> {
    let lacking = restorable::unrecorded(view, journal)?;
    if lacking.is_empty() {
        return Some(Draft::new(
            ConditionType::RestoreRecorded,
            true,
            ConditionReason::Recorded,
            "every store knows of the last restore",
        ));
    }
    let reason = if lacking.iter().any(|store| store.cause.is_some()) {
        ConditionReason::RecordingFailed
    } else {
        ConditionReason::Recording
    };
    let stores: Vec<String> = lacking.iter().map(ToString::to_string).collect();
    let message = format!(
        "the last restore is not recorded in {}, so a rebuild from there may bring back the state before it",
        stores.join(" and ")
    );
    Some(Draft::new(ConditionType::RestoreRecorded, false, reason, message))
}

/// Returns the condition if the members run on nodes, and could survive the loss of one.
fn spread(view: &ClusterView<'_>) -> Option<Draft> {
    let has_nodes = view.members().any(|m| !m.node.name.is_empty());
    if view.spec.replicas < 3 || !has_nodes || !view.quorate {
        return None;
    }

    let kind = ConditionType::Spread;
    let (reason, problem) = match placement::judge(view) {
        Spread::Best => return Some(Draft::new(kind, true, ConditionReason::NodesIndependent, "")),
        Spread::Unknown(zone) => {
            let message = format!("zone {zone}, and the operator cannot list the nodes of other zones");
            return Some(Draft::unknown(kind, ConditionReason::ZoneHoldsQuorum, message));
        }
        Spread::NodeHoldsQuorum(node) => (
            ConditionReason::NodeHoldsQuorum,
            format!("the loss of one node would break the quorum: {node}"),
        ),
        Spread::ZoneHoldsQuorum(zone) => (
            ConditionReason::ZoneHoldsQuorum,
            format!("the loss of one zone would break the quorum: {zone}"),
        ),
        Spread::Uneven => (
            ConditionReason::Uneven,
            "members share a zone or a node, although another one has fewer".to_owned(),
        ),
    };
    Some(Draft::new(
        kind,
        false,
        reason,
        format!("{problem}; {}", replacement::outlook(view)),
    ))
}

/// Only if volumes of an earlier cluster with the same name exist.
fn volumes_left(view: &ClusterView<'_>) -> Option<Draft> {
    let volumes = &view.state.predecessor.volumes;
    let restored = view.state.journal.provenance.as_ref().and_then(|restored| {
        let id = crate::ClusterId::parse(restored.cluster_id.as_deref()?)?;
        Some((id, restored.revision))
    });
    let message = || {
        if let Some(later) = restored.and_then(|(id, revision)| volumes.later_writes(id, revision)) {
            return format!(
                "{later}. Keep them until you have those writes, or delete this EtcdCluster and create it again. {}",
                UseVolumes(volumes)
            );
        }
        if restored.is_some_and(|(id, revision)| volumes.newest_ends_by(id, revision)) {
            return format!(
                "an earlier cluster of this name left the volumes {}. This one was restored up to its last write, and \
                 does not use them: delete them when you no longer need them",
                volumes.names.join(", ")
            );
        }
        if matches!(&view.spec.bootstrap, Bootstrap::Restore(source) if !source.is_optional) {
            return format!(
                "an earlier cluster of this name left the volumes {}. This one has the data that spec.bootstrap \
                 names, and does not use them: check that it has all your writes, and then delete them",
                volumes.names.join(", ")
            );
        }
        format!(
            "an earlier cluster of this name left volumes that this one does not use: delete them, or this \
             EtcdCluster and create it again. {}",
            UseVolumes(volumes)
        )
    };
    // Until then, `Stalled` offers these volumes.
    let has_chosen = view.spec.bootstrap == Bootstrap::New || !bootstrap::is_unstarted(view);
    (has_chosen && !volumes.names.is_empty()).then(|| {
        Draft::new(
            ConditionType::VolumesLeft,
            true,
            ConditionReason::EarlierCluster,
            message(),
        )
    })
}

/// Only if the newest backup of a policy has found those of an earlier cluster with the same name.
fn backups_left(view: &ClusterView<'_>) -> Option<Draft> {
    view.spec.backups.iter().find_map(|policy| {
        let own = view.state.backups.iter().filter(|run| view.lineage().owns(run));
        let completed = own.filter(|run| run.policy.as_ref() == Some(&policy.name) && run.completed.is_some());
        let found = completed.max_by_key(|run| run.scheduled)?.predecessor.as_ref()?;
        let message = format!(
            "the store of {} holds backups of an earlier cluster of this name ({found}), and this cluster does not \
             have that data: restore it with bootstrap.restore, or delete or move those backups",
            policy.name
        );
        Some(Draft::new(
            ConditionType::BackupsLeft,
            true,
            ConditionReason::EarlierCluster,
            message,
        ))
    })
}

/// Only while a cluster hibernates on node-local volumes. A PodDisruptionBudget protects only pods.
fn volumes_protected(view: &ClusterView<'_>) -> Option<Draft> {
    let local = view.voter_members().filter(|member| member.volume.is_bound_to_node());
    let nodes: Vec<&str> = local.map(|member| member.node.name.as_str()).collect();

    (view.spec.replicas == 0 && !nodes.is_empty()).then(|| {
        let message = format!(
            "the data is on node-local volumes, and no disruption budget protects them during hibernation: keep a \
             backup, and wake the cluster before you drain or remove {}",
            nodes.join(", ")
        );
        Draft::new(
            ConditionType::VolumesProtected,
            false,
            ConditionReason::NoBudget,
            message,
        )
    })
}

/// Only while members report the use of limits.
fn within_limits(view: &ClusterView<'_>) -> Option<Draft> {
    let limits = &view.state.limits;
    let near = limits
        .iter()
        .filter(|usage| usage.percent() >= crate::vocabulary::limits::NEARLY_USED_PERCENT);
    let near: Vec<String> = near.map(ToString::to_string).collect();
    (!limits.is_empty()).then(|| {
        let kind = ConditionType::ClientsWithinLimits;
        if near.is_empty() {
            return Draft::new(kind, true, ConditionReason::BelowLimits, String::new());
        }
        let message = format!(
            "{}. Requests that would exceed a limit are delayed or rejected: reduce the use, or raise the limit",
            near.join(", ")
        );
        Draft::new(kind, false, ConditionReason::LimitNearlyUsed, message)
    })
}

/// Present only while a member reports that it is sick. It is never `True`, because etcd's members report nothing.
fn members_well(view: &ClusterView<'_>) -> Option<Draft> {
    let describe = |member: &crate::state::Member| {
        let why = member.report.as_ref()?.sickness.as_ref()?;
        Some(format!("{} is sick: {why}", member.name))
    };
    let sick: Vec<String> = view.voter_members().filter_map(describe).collect();
    let (kind, reason) = (ConditionType::MembersWell, ConditionReason::MemberSick);
    (!sick.is_empty()).then(|| Draft::new(kind, false, reason, sick.join("; ")))
}

fn paused(view: &ClusterView<'_>) -> Draft {
    let on = view.spec.paused;
    Draft::new(
        ConditionType::Paused,
        on,
        if on {
            ConditionReason::Paused
        } else {
            ConditionReason::Active
        },
        "",
    )
}

fn recovery_required(planned: Option<&Reason>) -> Draft {
    let kind = ConditionType::RecoveryRequired;
    match planned {
        Some(reason @ (Reason::RecoveryRequired { .. } | Reason::AllMembersLost { .. })) => {
            Draft::because(kind, true, reason)
        }
        _ => Draft::new(kind, false, ConditionReason::NotRequired, ""),
    }
}
