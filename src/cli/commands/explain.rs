//! `kubectl quorate explain`: the next planned action, its reason, and anything blocking it.

mod space;

use super::cause::{brief, line};
use super::status::backups_text;
use super::table::{self, Paint};
use super::{Format, Selection};
use crate::api::EtcdBackup;
use crate::api::events::EventReason;
use crate::api::schedule::parse_rfc3339;
use crate::api::status::ConditionType;
use crate::api::status::{Activity, Condition, EtcdClusterStatus, MigrationStatus, PlanStatus, RecoveryStatus};
use crate::cli::backend::evidence::{Doubt, Evidence};
use crate::cli::backend::{Backend, ClusterEvent, KnownCluster};
use crate::cli::describe::conditions::{Approval, notices_beside_plan, pending_approval, stalled_restore};
use crate::cli::describe::tasks::{self, Problem};
use crate::cli::describe::{age, outage};
use crate::planner::Timestamp;
use crate::system::environment::{Environment, SystemEnvironment};
use serde::Serialize;
use space::Space;
use std::fmt::Write;

const EVENTS_MAX: usize = 8;
/// Without `-o wide`.
const RECENT_EVENTS_MAX: usize = 3;
const UP_TO_DATE: &str = "  next: up to date\n";

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Explanation {
    name: String,
    phase: Option<String>,
    /// Set if the stored status does not hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    doubt: Option<Doubt>,
    plan: Option<PlanStatus>,
    recovery: Option<RecoveryStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    migration: Option<MigrationStatus>,
    /// Conditions that differ from those of a healthy cluster.
    conditions: Vec<Condition>,
    /// Members that are not healthy, with the reason.
    members: Vec<String>,
    /// What the user has to do, beside what a blocked plan asks for.
    tasks: Vec<String>,
    #[serde(skip)]
    problems: Vec<Problem>,
    /// Only while the database is full.
    #[serde(skip_serializing_if = "Option::is_none")]
    space: Option<Space>,
    /// What the user can do or expect, beyond what the status says.
    #[serde(skip)]
    advice: Vec<String>,
    #[serde(skip)]
    backups: Vec<EtcdBackup>,
    /// The newest last.
    events: Vec<String>,
    observed_at: Option<String>,
}

pub(super) async fn run(selection: &Selection, cluster: Option<&str>, output: Format) -> anyhow::Result<()> {
    let backend = selection.backend().await?;
    let known = backend.one(cluster).await?;
    // Events are only a part of the explanation: without permission to read them, the rest is still useful.
    let mut events = backend.events(&known).await.unwrap_or_default();
    let mut recent = events.split_off(events.len().saturating_sub(EVENTS_MAX));
    // The steps that free a full database soon displace the only record of what has filled it.
    let has_usage = |event: &ClusterEvent| event.line.contains(EventReason::SpaceUsed.name());
    if !recent.iter().any(has_usage) {
        recent.splice(..0, events.into_iter().rfind(has_usage));
    }
    let space = Space::measure(&*backend, &known).await;
    let operator = backend.operator().await;
    // Like events, they are only a part of the explanation.
    let backups = backend.backups(&known).await.unwrap_or_default();
    let problems = tasks::of_status(&known.status, &backups, SystemEnvironment.timestamp());

    let explained = Explanation {
        doubt: Evidence::gather(&*backend, &known, &operator).await.doubt(),
        observed_at: known.observed_at().map(str::to_owned),
        phase: known.status.phase.clone(),
        plan: known.status.plan.clone(),
        recovery: known.status.recovery.clone(),
        migration: known.status.migration.clone(),
        conditions: known
            .status
            .conditions
            .iter()
            .filter(|c| is_abnormal(c))
            .cloned()
            .collect(),
        members: known
            .status
            .members
            .iter()
            .filter(|member| !member.is_healthy())
            .map(|member| {
                let why = member.message.as_deref().unwrap_or("unknown reason");
                format!(
                    "{} is {} since {}: {why}",
                    member.name, member.health, member.health_since
                )
            })
            .collect(),
        advice: advice(&*backend, &known, space.as_ref()),
        space,
        tasks: tasks::texts(&problems),
        problems,
        backups,
        events: recent.into_iter().map(|event| event.line).collect(),
        name: known.name.clone(),
    };

    let approve = backend.approval(&known);
    let observed_at = operator.observed_at(&known);
    let stale = backend.why_stale(&known);
    table::print(&explained, output, |colors| {
        let text = text(
            &explained,
            &known.status,
            observed_at,
            stale.as_deref(),
            approve.as_deref(),
            output,
            colors,
        );
        let now = SystemEnvironment.timestamp();
        if operator.is_running(now) {
            text
        } else {
            format!("{}\n{text}", operator.describe(now))
        }
    })
}

fn advice(backend: &dyn Backend, known: &KnownCluster, space: Option<&Space>) -> Vec<String> {
    let mut lines = Vec::from_iter(space.map(|space| space.line(&backend.command("top", known))));
    if outage::is_waiting(&known.status) && !known.is_external() {
        let spec = backend.spec(known).ok().flatten();
        lines.extend(outage::deadline(
            &known.status,
            spec.as_ref(),
            SystemEnvironment.timestamp(),
        ));
        lines.push(format!(
            "to be guided through this: {}",
            backend.command("recover", known)
        ));
    }
    lines
}

/// What happens next, and what somebody has to do: the lines that `status` and `explain` share. `approve` is how to
/// approve the pending recovery.
pub(super) fn next(status: &EtcdClusterStatus, approve: Option<&str>, output: Format) -> String {
    if let Some(stall) = stalled_restore(status) {
        let plan = status
            .recovery
            .iter()
            .map(|recovery| format!("  plan: {}\n", recovery.plan));
        return format!("  stalled: {}\n{}", stall.message, plan.collect::<String>());
    }

    if let Some(recovery) = &status.recovery {
        let mut text = recovery_lines(recovery, pending_approval(status).zip(approve), output);
        // Once the recovery is in progress, its current step is shown too, because that step may be failing.
        if let Some(plan) = status.plan.as_ref()
            && recovery.acting
        {
            let _ = writeln!(text, "  now: {}", plan.next_action);
        }
        return text;
    }
    let Some(plan) = &status.plan else {
        return "  next: no plan yet: is the operator running?\n".to_owned();
    };
    let since = plan.since.as_deref().and_then(parse_rfc3339);
    let time = since.map_or(String::new(), |since| format!(" (for {})", age(since)));
    match plan.activity() {
        Activity::Blocked(reason) => format!("  blocked: {reason}{time}\n"),
        Activity::Waiting(reason) => format!("  waiting: {reason}{time}\n"),
        Activity::Settled => UP_TO_DATE.to_owned(),
        Activity::Step(step) => format!("  next: {step}{time}\n"),
    }
}

/// The lines of [`next`], as far as the evidence supports them. An unconfirmed status never claims that all is well.
pub(super) fn qualified(lines: String, doubt: Option<&Doubt>) -> String {
    match doubt {
        None => lines,
        Some(doubt) if doubt.is_refuted() || lines == UP_TO_DATE => String::new(),
        Some(_) => lines.replacen('\n', " (last known)\n", 1),
    }
}

/// The problems that follow the lines of [`next`].
pub(super) fn problem_lines(status: &EtcdClusterStatus, problems: &[Problem], output: Format) -> String {
    problems
        .iter()
        .map(|problem| format!("  problem: {}\n", line(&problem.text, output)))
        .chain(notices_beside_plan(status).map(|found| format!("  note: {}\n", found.message)))
        .collect()
}

/// `approval` is the one that the plan waits for, with the command that gives it.
fn recovery_lines(recovery: &RecoveryStatus, approval: Option<(Approval<'_>, &str)>, output: Format) -> String {
    let plan = match output {
        Format::Wide => recovery.plan.as_str(),
        // The members' messages have the evidence.
        Format::Table | Format::Json | Format::Yaml => recovery.action(),
    };
    let loss = &recovery.loss_bound;
    match approval {
        // Approving is often not the right choice for a new cluster, so the other choices come first.
        Some((Approval::Bootstrap { reason }, approve)) => format!(
            "  bootstrap.restore needs approval, because {reason}\n  plan: {plan}\n  may lose: {loss}\n  \
             to approve: {approve}\n"
        ),
        Some((Approval::Rollback, approve)) => {
            format!("  an in-place restore is requested: {plan}\n  loses: {loss}\n  to approve: {approve}\n")
        }
        Some((Approval::QuorumLoss, approve)) => format!(
            "  quorum is lost, so writes fail until the missing members are back. If they are lost permanently:\n  \
             recovery: {plan}\n  may lose: {loss}\n  to approve: {approve}\n"
        ),
        None => format!("  recovering: {plan}\n  may lose: {loss}\n"),
    }
}

/// Whether the status of a condition differs from that of a healthy cluster.
fn is_abnormal(condition: &Condition) -> bool {
    match condition.kind() {
        // These are for other tools, and repeat the others.
        Some(ConditionType::Ready | ConditionType::Reconciling | ConditionType::Stalled) => false,
        Some(kind) => condition.status() != kind.normal_status(),
        None => !condition.is_true(),
    }
}

/// Formats the explanation. `stale` is why the operator does not update the status, and `approve` is how to approve a
/// pending recovery.
fn text(
    explained: &Explanation,
    status: &EtcdClusterStatus,
    observed_at: Option<Timestamp>,
    stale: Option<&str>,
    approve: Option<&str>,
    output: Format,
    colors: bool,
) -> String {
    let phase = explained.phase.as_deref().unwrap_or("Unknown");
    let phase = explained
        .doubt
        .as_ref()
        .map_or(phase.to_owned(), |doubt| doubt.beside(phase));
    let name = table::paint(&explained.name, Paint::Heading, colors);
    let mut text = format!("{name}: {phase}");
    if let Some(at) = observed_at {
        let _ = write!(text, ", as of {} ago", age(at));
    }
    text.push('\n');
    if let Some(doubt) = &explained.doubt {
        let _ = writeln!(text, "  {}", line(&doubt.reason, output));
    }
    if let Some(why) = stale {
        let _ = writeln!(text, "  not updated since then: {}", line(why, output));
    }

    // The next action of a stale status may no longer be what the operator does.
    if stale.is_none() {
        text.push_str(&qualified(next(status, approve, output), explained.doubt.as_ref()));
    }
    if let Some(migration) = &explained.migration {
        write_migration(&mut text, migration);
    }

    for member in status.members.iter().filter(|member| !member.is_healthy()) {
        let time = parse_rfc3339(&member.health_since).map_or(String::new(), |since| format!(" for {}", age(since)));
        let why = member.message.as_deref().unwrap_or("unknown reason");
        let _ = writeln!(
            text,
            "  {} is {}{time}: {}",
            member.name,
            member.health,
            brief(why, output)
        );
    }
    text.push_str(&problem_lines(status, &explained.problems, output));
    for advice in &explained.advice {
        let _ = writeln!(text, "  {advice}");
    }

    let wide = output == Format::Wide;
    if wide {
        for condition in &explained.conditions {
            // Most conditions have a message that an earlier line already shows.
            let is_new = !condition.message.is_empty() && !text.contains(&condition.message);
            let message = if is_new {
                format!(": {}", condition.message)
            } else {
                String::new()
            };
            let _ = writeln!(
                text,
                "  condition {}={} ({}){message}",
                condition.kind, condition.status, condition.reason
            );
        }
    }

    if let Some(space) = &explained.space {
        text = text.lines().map(|line| space.update_remedy(line) + "\n").collect();
    }

    text.push_str(&backups_text(&explained.backups, &explained.problems, output, colors));

    let events_max = if wide { usize::MAX } else { RECENT_EVENTS_MAX };
    let events = &explained.events[explained.events.len().saturating_sub(events_max)..];
    if !events.is_empty() {
        text.push_str("  last events:\n");
        for event in events {
            let _ = writeln!(text, "    {}", line(event, output));
        }
    }
    text
}

fn write_migration(text: &mut String, migration: &MigrationStatus) {
    let _ = writeln!(text, "  migration: {}: {}", migration.stage, migration.message);
    for check in &migration.checks {
        let _ = match &check.message {
            None => writeln!(text, "    ok    {}", check.name),
            Some(why) if check.unchecked => writeln!(text, "    ?     {}: not checked: {why}", check.name),
            Some(problem) => writeln!(text, "    FAIL  {}: {problem}", check.name),
        };
    }
    for (number, step) in (1..).zip(&migration.steps) {
        let _ = writeln!(text, "    {number:>2}. {step}");
    }
    if let Some(time) = &migration.expected_duration {
        let _ = writeln!(text, "    all steps: {time}");
    }
    for note in &migration.notes {
        let _ = writeln!(text, "    note: {note}");
    }
}
