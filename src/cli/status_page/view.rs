//! What the page shows of a cluster. Pure.
//!
//! Invariant: a cluster is `Healthy` only if nobody has to do anything.

use super::history::Sample;
use crate::api::EtcdBackup;
use crate::api::schedule::{Schedule, parse_rfc3339};
use crate::api::status::ConditionType;
use crate::api::status::{Activity, ClusterPhase, ConditionReason, EtcdClusterStatus, MemberRole, MemberStatus};
use crate::cli::backend::ClusterEvent;
use crate::cli::describe::conditions::{Approval, pending_approval, problem, problems, stalled_restore};
use crate::etcd_client::usage::Usage;
use crate::operator::reconciler::preview::{ClusterPlan, Ending};
use crate::planner::Timestamp;
use crate::planner::cause::{short, truncate};
use crate::planner::status::WAIT_PREFIX;
use kube::ResourceExt;
use serde::Serialize;
use std::collections::BTreeMap;

const EVENTS_MAX: usize = 40;
const BACKUPS_MAX: usize = 12;
const PREFIXES_MAX: usize = 8;

/// Since the Unix epoch.
pub type Milliseconds = u64;

fn milliseconds(time: &str) -> Option<Milliseconds> {
    parse_rfc3339(time).map(|time| time.0)
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PageData<'a> {
    /// The data directory, or `Kubernetes`.
    pub place: String,
    pub now: Milliseconds,
    /// Of all clusters, whatever the filter.
    pub counts: BTreeMap<Level, usize>,
    /// Those with problems first.
    pub clusters: Vec<ClusterData<'a>>,
    /// The number of further clusters that match the filter.
    pub omitted: usize,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterData<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub name: String,
    #[serde(flatten)]
    pub verdict: &'a Verdict,
    pub next: Next,
    pub todo: Vec<Task>,
    pub members: Vec<MemberData>,
    pub sizes: Sizes,
    pub usage: UsageData,
    pub load: super::load::LoadData,
    pub backups: &'a [BackupData],
    pub timelines: &'a [super::timeline::TimelineData],
    pub events: Vec<EventData>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Critical,
    Warning,
    /// The operator is changing it.
    Working,
    Healthy,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Verdict {
    pub level: Level,
    pub headline: String,
    pub detail: String,
    /// What is wrong besides.
    pub problems: Vec<String>,
}

#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Next {
    pub text: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub because: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Milliseconds>,
    /// The steps after this one, if they are known.
    pub steps: Vec<Step>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub then: Option<String>,
    pub losses: Vec<String>,
}

impl Next {
    pub fn unknown() -> Next {
        Next {
            text: "Unknown: the operator does not report it".to_owned(),
            ..Next::default()
        }
    }
}

#[derive(Debug, PartialEq, Serialize)]
pub struct Step {
    pub text: String,
}

/// What somebody has to do.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Task {
    pub text: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberData {
    name: String,
    role: String,
    leader: bool,
    health: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lag: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    db_bytes: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pid: Option<i32>,
    alarms: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    certificate_days: Option<u64>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Sizes {
    pub samples: Vec<Sample>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
}

#[derive(Debug, Default, Serialize)]
pub struct UsageData {
    /// Why the keys were not counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub measured: Option<Milliseconds>,
    pub keys: u64,
    pub largest: Vec<PrefixData>,
    /// A sentence on the key with the most history, or on why the history is incomplete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PrefixData {
    prefix: String,
    keys: u64,
    bytes: u64,
    history_bytes: u64,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupData {
    name: String,
    phase: String,
    /// Of a policy: the next backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    at: Option<Milliseconds>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size_bytes: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    verified: Option<Milliseconds>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<String>,
}

#[derive(Debug, Serialize)]
pub struct EventData {
    at: Milliseconds,
    warning: bool,
    message: String,
}

/// Starts with a capital letter, and has no prefix of the planner's.
fn sentence(text: &str) -> String {
    let text = text.strip_prefix(WAIT_PREFIX).unwrap_or(text);
    let mut letters = text.chars();
    // Names of members and fields keep their case.
    let is_name = text
        .split(' ')
        .next()
        .is_some_and(|word| word.contains(['-', '.', '/']));
    match letters.next() {
        Some(first) if !is_name => first.to_uppercase().chain(letters).collect(),
        _ => text.to_owned(),
    }
}

/// Rates the cluster's health, and chooses its headline. `others` are problems that the status does not report, such as
/// a failed backup.
pub fn judge(status: &EtcdClusterStatus, others: &[String]) -> Verdict {
    let is_true = |kind| status.condition(kind).is_some_and(|condition| condition.is_true());
    let has_alarm = |alarm: &str| {
        status
            .members
            .iter()
            .any(|member| member.alarms.iter().any(|raised| raised == alarm))
    };
    let is_blocked = status.plan.as_ref().is_some_and(|plan| plan.blocked_by.is_some());
    let available = status.condition(ConditionType::Available);
    // `Started` tells an outage from a cluster that is not meant to serve, or not yet.
    let is_unavailable = available.is_some_and(|found| found.is_false()) && is_true(ConditionType::Started);
    // A recovery that is in progress (`acting`) but keeps failing is shown as a plain loss of quorum.
    let is_recovering =
        status.recovery.as_ref().is_some_and(|recovery| recovery.acting) && stalled_restore(status).is_none();

    let healthy = format!(
        "{} of {} voting members are healthy",
        status.ready_replicas, status.replicas
    );
    let problems: Vec<String> = problems(status).map(problem).chain(others.iter().cloned()).collect();
    let problems: Vec<String> = problems.iter().map(|problem| sentence(problem)).collect();

    let (level, headline, detail) = match status.phase() {
        _ if status.phase.is_none() => (
            Level::Working,
            "No status yet",
            "The operator has not seen this cluster".to_owned(),
        ),
        Some(ClusterPhase::Deleting) => (Level::Working, "Being deleted", healthy),
        Some(ClusterPhase::Refused) if !is_unavailable => (
            Level::Warning,
            "Invalid spec",
            "The last accepted spec remains in effect".to_owned(),
        ),
        Some(ClusterPhase::QuorumLost) if is_recovering => (Level::Critical, "Recovering from a lost quorum", healthy),
        Some(ClusterPhase::QuorumLost) => (Level::Critical, "Quorum lost: writes fail", healthy),
        Some(ClusterPhase::AccessDenied) => (
            Level::Warning,
            "Access denied: its state is unknown",
            "The members and the operator do not accept each other's credentials".to_owned(),
        ),
        Some(ClusterPhase::Bootstrapping) if is_blocked => {
            (Level::Warning, "Cannot start", "It was never running".to_owned())
        }
        Some(ClusterPhase::Bootstrapping) => (Level::Working, "Starting", healthy),
        Some(ClusterPhase::Hibernating) if !problems.is_empty() => (
            Level::Warning,
            "Hibernating, with a problem",
            "Failures are not repaired".to_owned(),
        ),
        Some(ClusterPhase::Hibernating) => (
            Level::Healthy,
            "Hibernating",
            "All members are stopped, and their data is kept".to_owned(),
        ),
        _ if has_alarm("NOSPACE") => (Level::Critical, "Database full: writes fail", healthy),
        _ if has_alarm("CORRUPT") => (Level::Critical, "Corrupt data", healthy),
        _ if is_unavailable => (Level::Critical, "Unavailable", healthy),
        Some(ClusterPhase::Paused) => (Level::Warning, "Paused: failures are not repaired", healthy),
        Some(ClusterPhase::Degraded) => (Level::Warning, "Needs attention", healthy),
        _ if is_true(ConditionType::Upgrading) => {
            let edit = status.condition(ConditionType::SpecApplied);
            // With this reason, members still admit clients that the edited spec refuses.
            let level = if edit.is_some_and(|edit| edit.reason == ConditionReason::AdmitsOtherClients) {
                Level::Warning
            } else {
                Level::Working
            };
            (level, "Updating", edit.map_or(healthy, |edit| sentence(&edit.message)))
        }
        _ if status.ready_replicas < status.replicas => (Level::Warning, "Degraded, repair in progress", healthy),
        _ if !problems.is_empty() => (Level::Warning, "Available, with a problem", healthy),
        Some(ClusterPhase::Running) => (Level::Healthy, "Healthy", healthy),
        _ => (Level::Working, "Changing", healthy),
    };

    Verdict {
        level,
        headline: headline.to_owned(),
        detail,
        problems,
    }
}

/// Describes what the operator does next. `status.plan` has only the current action. The argument `plan` is the
/// forecast of all remaining steps, if there is one.
pub fn next(status: &EtcdClusterStatus, plan: Option<&ClusterPlan>) -> Next {
    let Some(current) = &status.plan else {
        return Next::unknown();
    };
    if current.activity() == Activity::Settled {
        return Next {
            text: "Nothing: it is up to date".to_owned(),
            ..Next::default()
        };
    }
    if current.blocked_by.is_some() {
        return Next {
            text: "Nothing, until you act".to_owned(),
            ..Next::default()
        };
    }

    let text = sentence(&current.next_action);
    let because = status
        .condition(ConditionType::Progressing)
        .map(|progressing| sentence(&progressing.message));

    // If a step is being executed, the forecast starts with it. `text` already describes that step.
    let current_steps = usize::from(matches!(current.activity(), Activity::Step(_)));
    let steps = plan.map(|plan| {
        let steps = plan.steps.iter().skip(current_steps);
        steps
            .map(|step| Step {
                text: sentence(&step.text),
            })
            .collect()
    });
    let then = plan.and_then(|plan| {
        let reason = plan.waiting_for.as_ref()?;
        // Without steps, the forecast ends in the current wait, which `text` already describes.
        let first = match (plan.steps.is_empty(), plan.end) {
            (true, _) => return None,
            (false, Ending::Blocked) => "Then it is blocked",
            (false, Ending::Settled | Ending::Waiting | Ending::Open) => "Then it waits",
        };
        Some(format!("{first}: {reason}"))
    });

    Next {
        because: because.filter(|because| !because.is_empty() && *because != text),
        since: current.since.as_deref().and_then(milliseconds),
        steps: steps.unwrap_or_default(),
        then,
        losses: plan.map(|plan| plan.losses.clone()).unwrap_or_default(),
        text,
    }
}

/// The verdict on a cluster whose status is not updated, although the operator runs.
pub fn outdated(age: String, why: &str) -> Verdict {
    Verdict {
        level: Level::Warning,
        headline: "State unknown".to_owned(),
        detail: format!("The operator has not updated the status for {age}"),
        problems: vec![sentence(&truncate(why))],
    }
}

fn writes_fail(status: &EtcdClusterStatus) -> bool {
    status.phase() == Some(ClusterPhase::QuorumLost) || status.members.iter().any(|member| !member.alarms.is_empty())
}

/// Lists what the user has to do. `approve` is the command that approves a pending recovery. `others` are the tasks
/// beside the plan.
pub fn todo(status: &EtcdClusterStatus, approve: Option<String>, others: &[String]) -> Vec<Task> {
    let mut tasks = Vec::new();
    let blocked = status.plan.as_ref().and_then(|plan| plan.blocked_by.as_deref());
    let blocked = blocked.or(stalled_restore(status).map(|stall| stall.message.as_str()));
    match (status.recovery.as_ref().zip(pending_approval(status)), blocked) {
        (Some((recovery, approval)), Some(_)) => {
            let first = match approval {
                Approval::QuorumLoss => {
                    "Bring the missing members back. If that is impossible, approve the recovery".to_owned()
                }
                Approval::Rollback => "Approve or withdraw the restore".to_owned(),
                Approval::Bootstrap { reason } => {
                    format!("bootstrap.restore needs approval, because {reason}. Its plan")
                }
            };
            // The members' messages already have the evidence.
            let plan = recovery.plan.split("; evidence: ").next().unwrap_or_default();
            tasks.push(Task {
                text: format!("{first}: {plan}"),
                command: None,
            });
            tasks.push(Task {
                text: format!("It may lose: {}", recovery.loss_bound),
                command: approve,
            });
        }
        (_, Some(why)) => tasks.push(Task {
            text: sentence(why),
            command: None,
        }),
        (_, None) if writes_fail(status) => tasks.push(Task {
            text: "Writes fail. The operator is working on it; if nothing changes within minutes, \
                   find out what it waits for"
                .to_owned(),
            command: Some("kubectl quorate explain".to_owned()),
        }),
        (_, None) => {}
    }

    tasks.extend(others.iter().map(|task| Task {
        text: sentence(task),
        command: None,
    }));
    tasks
}

pub fn member(member: &MemberStatus, pid: Option<i32>, now: Timestamp) -> MemberData {
    let expiry = member.cert_not_after.as_deref().and_then(parse_rfc3339);
    MemberData {
        name: member.name.clone(),
        role: match member.role() {
            MemberRole::None => "Not in the cluster".to_owned(),
            role => role.to_string(),
        },
        leader: member.leader,
        health: member.health.clone(),
        message: member.message.as_deref().map(|message| sentence(&short(message))),
        lag: member.raft_index_lag,
        db_bytes: member.db_size,
        version: member.version.clone(),
        node: member.node.clone(),
        pid,
        alarms: member.alarms.clone(),
        certificate_days: expiry.map(|expiry| expiry.since(now).as_secs() / 86_400),
    }
}

pub fn usage(usage: &Usage, measured: Timestamp) -> UsageData {
    let largest = usage.prefixes.iter().take(PREFIXES_MAX).map(|prefix| PrefixData {
        prefix: if prefix.prefix.is_empty() {
            "others".to_owned()
        } else {
            prefix.prefix.escape_debug().to_string()
        },
        keys: prefix.keys,
        bytes: prefix.bytes,
        history_bytes: prefix.history_bytes,
    });
    let incomplete = usage.history_problem.as_ref();
    let hottest = usage.hot_keys.first().map(|hot| {
        let key = hot.key.escape_debug();
        format!("The key {key} has the most history: {} old versions", hot.old_versions)
    });
    UsageData {
        problem: None,
        measured: Some(measured.0),
        keys: usage.keys,
        largest: largest.collect(),
        history: incomplete
            .map(|why| format!("The history is incomplete: {why}"))
            .or(hottest),
    }
}

/// Policies first, then the newest backups, and a row that stands for the others.
pub fn backups(backups: &[EtcdBackup], now: Timestamp) -> Vec<BackupData> {
    let mut rows: Vec<(bool, BackupData)> = backups.iter().map(|object| backup(object, now)).collect();
    rows.sort_by(|(a_policy, a), (b_policy, b)| b_policy.cmp(a_policy).then(b.at.cmp(&a.at)));
    let others = (rows.len() > BACKUPS_MAX).then(|| BackupData {
        name: format!("{} more", rows.len() - BACKUPS_MAX),
        message: Some(format!(
            "{}. The command status -o wide lists all.",
            crate::cli::describe::backups::range(backups)
        )),
        ..BackupData::default()
    });
    let newest = rows.into_iter().map(|(_, row)| row).take(BACKUPS_MAX);
    newest.chain(others).collect()
}

/// Whether it is a policy, and its row.
fn backup(backup: &EtcdBackup, now: Timestamp) -> (bool, BackupData) {
    let status = backup.status.clone().unwrap_or_default();
    let schedule = backup.spec.schedule.as_ref();
    let name = backup.name_any();
    let is_suspended = backup.spec.suspend == Some(true);
    let at = match schedule.map(|text| Schedule::parse(text, backup.spec.time_zone.as_deref())) {
        Some(_) if is_suspended => None,
        Some(schedule) => schedule.ok().and_then(|schedule| schedule.next(now)),
        None => status
            .completed_at
            .or(status.started_at)
            .as_deref()
            .and_then(parse_rfc3339),
    };
    let artifact = status.artifact.as_ref();
    let row = BackupData {
        name: schedule.map_or_else(|| name.clone(), |schedule| format!("{name} ({schedule})")),
        phase: backup.phase().to_string(),
        at: at.map(|at| at.0),
        size_bytes: artifact.map(|artifact| artifact.size_bytes),
        revision: artifact.map(|artifact| artifact.revision),
        verified: status.verified.and_then(|verified| milliseconds(&verified.time)),
        message: status.message.map(|message| truncate(&message)),
    };
    (schedule.is_some(), row)
}

/// The newest first.
pub fn events(events: &[ClusterEvent]) -> Vec<EventData> {
    let newest = events.iter().rev().filter_map(|event| {
        Some(EventData {
            at: event.at?.0,
            warning: event.warning,
            message: truncate(&event.message),
        })
    });
    newest.take(EVENTS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::describe::tasks;

    fn status(text: &str) -> EtcdClusterStatus {
        serde_yaml::from_str(text).unwrap()
    }

    #[test]
    fn a_settled_cluster_is_healthy() {
        let status = status("{phase: Running, replicas: 3, readyReplicas: 3, plan: {nextAction: Settled}}");
        let verdict = judge(&status, &[]);
        assert_eq!((verdict.level, verdict.headline.as_str()), (Level::Healthy, "Healthy"));
        assert_eq!(next(&status, None).text, "Nothing: it is up to date");
        assert!(todo(&status, None, &[]).is_empty());
    }

    #[test]
    fn a_lost_quorum_shows_the_loss_and_the_command() {
        let status = status(
            "{phase: QuorumLost, replicas: 3, readyReplicas: 1, \
             plan: {nextAction: nothing, blockedBy: quorum is lost}, \
             recovery: {hash: ab12, plan: recover from a, lossBound: 7 revisions}}",
        );
        assert_eq!(judge(&status, &[]).level, Level::Critical);
        let tasks = todo(&status, Some("approve ab12".into()), &[]);
        assert_eq!(tasks[1].command.as_deref(), Some("approve ab12"));
        assert!(tasks[1].text.contains("7 revisions"), "{tasks:?}");
        assert_eq!(next(&status, None).text, "Nothing, until you act");
    }

    #[test]
    fn problems_of_a_working_cluster_are_tasks() {
        let with = |reason: &str| {
            status(&format!(
                "{{phase: Running, replicas: 1, readyReplicas: 1, plan: {{nextAction: Settled}}, conditions: \
                 [{{type: BackupReady, status: 'False', reason: {reason}, message: daily is overdue, \
                 lastTransitionTime: ''}}]}}"
            ))
        };
        assert_eq!(judge(&with("Overdue"), &[]).level, Level::Warning);
        let tasks = tasks::texts(&tasks::of_status(&with("Overdue"), &[], Timestamp(0)));
        assert_eq!(todo(&with("Overdue"), None, &tasks)[0].text, "Daily is overdue");
        assert_eq!(judge(&with("NoneVerified"), &[]).level, Level::Healthy);
    }

    #[test]
    fn a_step_shows_its_reason_and_its_successors() {
        let status = status(
            "{phase: Progressing, replicas: 3, readyReplicas: 2, plan: {nextAction: restart db-a with the current \
             spec}, conditions: [{type: Progressing, status: 'True', reason: Outdated, message: db-a is out of date, \
             lastTransitionTime: ''}]}",
        );
        let step = |text: &str| crate::operator::reconciler::preview::PlannedStep {
            step: "RestartMember",
            text: text.into(),
            reason: "Outdated",
            because: String::new(),
            expected_seconds: 8,
        };
        let plan = ClusterPlan {
            namespace: None,
            name: "db".into(),
            phase: "Progressing".into(),
            once_replacing: Vec::new(),
            moved_secrets: Vec::new(),
            notes: Vec::new(),
            steps: vec![step("restart db-a"), step("restart db-b")],
            end: Ending::Waiting,
            waiting_for: Some("a backup".into()),
            restarts: Vec::new(),
            losses: Vec::new(),
            background: Vec::new(),
            problems: Vec::new(),
        };
        let next = next(&status, Some(&plan));
        assert_eq!(next.text, "Restart db-a with the current spec");
        assert_eq!(next.because.as_deref(), Some("db-a is out of date"));
        assert_eq!(
            next.steps,
            [Step {
                text: "Restart db-b".into()
            }]
        );
        assert_eq!(next.then.as_deref(), Some("Then it waits: a backup"));
    }

    #[test]
    fn invalid_spec_does_not_hide_an_outage() {
        let status = status(
            "{phase: Refused, replicas: 3, readyReplicas: 1, conditions: [\
             {type: Available, status: 'False', reason: QuorumLost, message: '', lastTransitionTime: ''}, \
             {type: Started, status: 'True', reason: HasServed, message: '', lastTransitionTime: ''}]}",
        );
        assert_eq!(judge(&status, &[]).level, Level::Critical);
    }

    #[test]
    fn there_is_something_to_do_while_writes_fail() {
        let status = EtcdClusterStatus {
            phase: Some("QuorumLost".into()),
            ..EtcdClusterStatus::default()
        };
        assert!(todo(&status, None, &[])[0].text.starts_with("Writes fail"));
    }
}
