//! The published status of a cluster.
//!
//! Invariant: it is derived from one observation, so no field is older than another.

pub mod problem;

pub use crate::cause::AWAITS_QUORUM;
pub use crate::vocabulary::values;

use core::fmt;

use super::conditions::conditions;
use crate::changes::update;
use crate::facts::capacity::quota;
use crate::members::migration::{self, MigrationStatus};
use crate::prelude::*;
use crate::vocabulary::limits::percent;
use crate::vocabulary::reason::{Occasion, Reason, ReplacementCause};
use crate::vocabulary::spec::Engine;
use crate::vocabulary::state::{AlarmKind, Data, HealthStatus, ListedMember, Member, Process};
use crate::vocabulary::values::{ClusterPhase, ConditionReason, ConditionStatus, ConditionType, MemberRole};
use crate::{ClusterId, ClusterView, Journal, MemberId, Next, Timestamp, cause};

/// The published next action if there is none.
pub const SETTLED: &str = "Settled";
/// Starts the published next action if that is a wait.
pub const WAIT_PREFIX: &str = "wait: ";

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Status {
    /// Generation of the spec that was planned for.
    pub observed_generation: i64,
    pub phase: ClusterPhase,
    /// The most urgent problem, in one line.
    pub problem: Option<String>,
    /// Voters in the member list.
    pub replicas: u32,
    /// Healthy voters.
    pub ready_replicas: u32,
    pub cluster_id: Option<ClusterId>,
    /// Name of the leader.
    pub leader: Option<String>,
    pub term: u64,
    /// Highest revision of any member now.
    pub revision: i64,
    /// Highest revision ever observed.
    pub revision_high_water: i64,
    pub restored: Option<crate::backups::backup::Provenance>,
    /// The last `quorate.dev/restore` request that was fulfilled.
    pub restore_request: Option<String>,
    /// Lowest version that a member runs.
    pub version: Option<String>,
    /// Size of the largest database file.
    pub db_bytes: u64,
    /// Bytes in use in the fullest database.
    pub db_in_use_bytes: u64,
    /// Size of the largest volume.
    pub volume_bytes: u64,
    /// Share of the quota that the largest database uses.
    pub quota_percent: u32,
    pub members: Vec<MemberStatus>,
    pub limits: Vec<crate::vocabulary::limits::LimitUsage>,
    /// A step, `Settled` or a wait.
    pub next_action: String,
    pub blocked_by: Option<String>,
    /// Nothing is left to do but an update that cannot start or continue.
    pub is_update_held: bool,
    /// Start of the current step or wait.
    pub next_since: Option<Timestamp>,
    pub recovery: Option<RecoveryStatus>,
    pub migration: Option<MigrationStatus>,
    /// Name of the newest verified backup.
    pub last_backup: Option<String>,
    /// The members whose data differs, while it is undecided which of them is right.
    pub disputed_members: Vec<MemberId>,
    pub last_defrag: Option<Timestamp>,
    pub conditions: Vec<Condition>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct MemberStatus {
    pub name: String,
    pub id: Option<MemberId>,
    pub role: MemberRole,
    pub leader: bool,
    pub health: HealthStatus,
    /// Why the member is not healthy.
    pub message: String,
    pub health_since: Timestamp,
    pub observed_at: Timestamp,
    /// See [`Verification::verified`](crate::vocabulary::verification::Verification::verified).
    pub verified_at: Option<Timestamp>,
    pub version: Option<String>,
    /// Unknown for external members and those without a process.
    pub engine: Option<Engine>,
    /// Name of its node.
    pub node: String,
    /// UID of its volume.
    pub volume: String,
    pub db_bytes: u64,
    /// Entries behind the leader.
    pub lag: Option<u64>,
    pub alarms: Vec<AlarmKind>,
    /// Expiry of the certificate that expires first.
    pub certificate_not_after: Option<Timestamp>,
    /// Client URL of an external member.
    pub external_url: Option<String>,
}

impl fmt::Display for MemberStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.name, self.role.to_string().to_lowercase())?;
        if self.leader {
            f.write_str(", leader")?;
        }
        write!(f, " {:?}", self.health)?;
        if self.message.is_empty() {
            return Ok(());
        }
        write!(f, " ({})", self.message)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct RecoveryStatus {
    /// The value to acknowledge.
    pub hash: String,
    /// The recovery with its evidence.
    pub plan: String,
    pub loss_bound: String,
    /// The recovery is in progress; otherwise it awaits approval.
    pub acting: bool,
    pub backup: Option<String>,
    /// The `quorate.dev/restore` request that the plan fulfils.
    pub request: Option<String>,
}

/// A Kubernetes condition.
#[derive(Clone, Debug, PartialEq)]
pub struct Condition {
    pub kind: ConditionType,
    pub status: ConditionStatus,
    pub reason: ConditionReason,
    pub message: String,
    pub since: Timestamp,
}

pub(crate) fn status(view: &ClusterView<'_>, journal: &Journal, next: &Next) -> Status {
    let spec = view.spec;
    let state = view.state;
    let intact = view.voters().filter(|listed| !view.verification.is_damaged(listed.id));
    let healthy_voters = intact
        .filter_map(|l| view.member_for(l))
        .filter(|m| m.healthy())
        .count();
    let reports = || state.reports();
    let fullest = reports().max_by_key(|a| a.db_bytes);
    let percent = fullest.map_or(0, |a| percent(a.db_bytes, quota(spec, a)));

    let mut status = Status {
        observed_generation: spec.generation,
        replicas: u32::try_from(view.voters().count()).unwrap_or(u32::MAX),
        ready_replicas: u32::try_from(healthy_voters).unwrap_or(u32::MAX),
        cluster_id: journal.cluster_id,
        leader: view.leader.map(|id| view.name_of(id)),
        term: reports().map(|a| a.term).max().unwrap_or(0),
        revision: reports().map(|a| a.revision).max().unwrap_or(0),
        revision_high_water: journal.revision_high_water,
        restored: journal.provenance.clone(),
        restore_request: journal.restored.clone(),
        version: lowest_version(reports().map(|report| report.version.as_str())),
        db_bytes: fullest.map_or(0, |a| a.db_bytes),
        db_in_use_bytes: reports().map(|a| a.db_in_use_bytes).max().unwrap_or(0),
        volume_bytes: state.members.iter().map(|m| m.volume.size_bytes).max().unwrap_or(0),
        quota_percent: percent,
        members: members(view),
        limits: state.limits.clone(),
        next_since: journal.next_since.as_ref().map(|next| next.at),
        last_backup: view.newest_backup().map(|run| run.name.clone()),
        disputed_members: view.verification.undecided_members(),
        last_defrag: journal.defragmented.iter().map(|d| d.at).max(),
        is_update_held: Some(next) == update::wait(view).as_ref(),
        recovery: recovery(view, journal, next),
        migration: migration::status(view, journal),
        ..Status::default()
    };

    match next {
        Next::Settled => status.next_action = SETTLED.into(),
        Next::Take { step, .. } => status.next_action = step.to_string(),
        Next::Wait { reason, .. } => status.next_action = format!("{WAIT_PREFIX}{reason}"),
        Next::Blocked { reason } => {
            status.next_action = "nothing".into();
            status.blocked_by = Some(reason.to_string());
        }
    }

    status.phase = phase(view, next);
    status.conditions = conditions(view, journal, next, percent);
    status.problem = problem::summarize(&status.conditions);
    status
}

fn phase(view: &ClusterView<'_>, next: &Next) -> ClusterPhase {
    if view.spec.deleting.is_some() {
        ClusterPhase::Deleting
    } else if view.spec.paused {
        ClusterPhase::Paused
    } else if view.spec.replicas == 0 {
        ClusterPhase::Hibernating
    } else if view.quorate {
        match next {
            _ if view.spec.rejected.is_some() => ClusterPhase::Refused,
            Next::Settled => ClusterPhase::Running,
            Next::Take { .. } | Next::Wait { .. } => ClusterPhase::Progressing,
            Next::Blocked { .. } => ClusterPhase::Degraded,
        }
    } else if view.denying_members().next().is_some() {
        ClusterPhase::AccessDenied
    } else if view.state.journal.cluster_id.is_none() {
        match view.spec.external_source() {
            Some(_) => ClusterPhase::Connecting,
            None => ClusterPhase::Bootstrapping,
        }
    } else {
        ClusterPhase::QuorumLost
    }
}

/// Returns the recovery that awaits approval, or else the one in progress (`acting`). `request` is set only if the user
/// has asked for an in-place restore.
fn recovery(view: &ClusterView<'_>, journal: &Journal, next: &Next) -> Option<RecoveryStatus> {
    if let Next::Blocked {
        reason:
            Reason::RecoveryRequired {
                hash,
                plan,
                loss_bound,
                backup,
                occasion,
                ..
            },
    } = next
    {
        let (hash, plan, loss_bound) = (hash.clone(), plan.clone(), loss_bound.clone());
        return Some(RecoveryStatus {
            hash,
            plan,
            loss_bound,
            acting: false,
            backup: backup.clone(),
            request: match &view.spec.restore {
                Some(request) if *occasion == Occasion::Rollback => Some(request.0.clone()),
                _ => None,
            },
        });
    }

    journal.recovery.as_ref().map(|decision| RecoveryStatus {
        hash: decision.hash.clone(),
        plan: decision.plan.clone(),
        loss_bound: decision.loss_bound.clone(),
        acting: true,
        backup: decision.from.backup(),
        request: decision.request.clone(),
    })
}

fn members(view: &ClusterView<'_>) -> Vec<MemberStatus> {
    let observed = view.members().map(|member| observed_member(view, member));
    let without_volume = view.list.iter().filter(|listed| view.member_for(listed).is_none());
    observed
        .chain(without_volume.map(|listed| member_without_volume(view, listed)))
        .collect()
}

fn observed_member(view: &ClusterView<'_>, m: &Member) -> MemberStatus {
    let listed = view.listed_for(m);
    let id = listed.map(|l| l.id).or(m.id());
    // A member can pass its health check although a comparison with the other members has found its data to be wrong.
    let (health, message) = if m.healthy() && id.is_some_and(|id| view.verification.is_damaged(id)) {
        (HealthStatus::Unhealthy, ReplacementCause::Outvoted.to_string())
    } else {
        (m.health.status, message(view, m))
    };

    MemberStatus {
        name: m.name.clone(),
        id,
        role: match listed {
            Some(listed) if listed.learner => MemberRole::Learner,
            Some(_) => MemberRole::Voter,
            None => MemberRole::None,
        },
        leader: id.is_some() && id == view.leader,
        health,
        message,
        verified_at: id.and_then(|id| view.verification.verified_at(id)),
        health_since: m.health.since,
        observed_at: m.health.at,
        version: m.report.as_ref().map(|a| a.version.clone()),
        engine: engine(view, m),
        node: m.node.name.clone(),
        volume: m.volume.uid.clone(),
        db_bytes: m.report.as_ref().map_or(0, |a| a.db_bytes),
        lag: view.lag(m),
        alarms: view.alarms().filter(|a| Some(a.member) == id).map(|a| a.kind).collect(),
        certificate_not_after: m.certificate.as_ref().map(|c| c.not_after),
        external_url: m.external_url.clone(),
    }
}

fn member_without_volume(view: &ClusterView<'_>, listed: &ListedMember) -> MemberStatus {
    MemberStatus {
        name: view.name_of(listed.id),
        id: Some(listed.id),
        role: if listed.learner {
            MemberRole::Learner
        } else {
            MemberRole::Voter
        },
        leader: Some(listed.id) == view.leader,
        health: HealthStatus::Unknown,
        message: if view.spec.is_external() {
            "no response".into()
        } else {
            "no volume".into()
        },
        health_since: view.now,
        observed_at: view.now,
        verified_at: None,
        version: None,
        engine: None,
        node: String::new(),
        volume: String::new(),
        db_bytes: 0,
        lag: None,
        alarms: Vec::new(),
        certificate_not_after: None,
        external_url: None,
    }
}

fn engine(view: &ClusterView<'_>, member: &Member) -> Option<Engine> {
    let is_current = *member.template.as_ref()? == crate::vocabulary::resources::template(view.spec);
    let journal = &view.state.journal;
    if is_current {
        return Some(view.spec.engine);
    }
    let earlier = journal.previous_program.as_ref().or(journal.program.as_ref());
    Some(earlier.map_or(view.spec.engine, |program| program.engine))
}

/// Why a member is unhealthy.
fn message(view: &ClusterView<'_>, m: &Member) -> String {
    if m.healthy() {
        return String::new();
    }
    if let Some(meaning) = crate::data::recovery::explain_silence(view, m) {
        return meaning.to_owned();
    }
    let data = match &m.data {
        Data::Lost => Some("data lost".to_string()),
        Data::Foreign { found } => Some(format!("foreign data: {found}")),
        Data::Corrupt { reason } => Some(format!("{}{reason}", cause::CORRUPT)),
        Data::Unknown if !m.may_run() => Some("data unavailable".to_string()),
        Data::Unknown | Data::Fresh | Data::Present => None,
    };
    let process = match &m.process {
        Process::Absent => Some(match view.state.journal.start_failure(&m.name) {
            Some(failure) => format!("not running, because it could not be started: {}", failure.error),
            None => "not running".to_string(),
        }),
        Process::Pending { reason, .. } => Some(format!("pending: {reason}")),
        Process::Exited { message, .. } => Some(format!("exited: {message}")),
        Process::Running { .. } | Process::Unknown { .. } => None,
    };
    let own = (!m.health.message.is_empty()).then(|| m.health.message.clone());
    let parts: Vec<String> = [data, process, own].into_iter().flatten().collect();
    parts.join("; ")
}

fn lowest_version<'a>(versions: impl Iterator<Item = &'a str>) -> Option<String> {
    let numbers = |version: &&str| -> Vec<Option<u32>> { version.split('.').map(|part| part.parse().ok()).collect() };
    versions.min_by_key(numbers).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_their_numbers() {
        for [higher, lower] in [["3.6.10", "3.6.9"], ["3.7.0", "3.7.0-rc.1"], ["3.7.0", "3.6.12"]] {
            assert_eq!(lowest_version([higher, lower].into_iter()).as_deref(), Some(lower));
        }
    }
}
