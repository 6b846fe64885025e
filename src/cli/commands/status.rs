//! `quorate status`: clusters, members and backups as the operator last observed them.

use super::cause::{brief, line};
use super::explain::{next, problem_lines, qualified};
use super::table::{self, Cell, Paint, bytes, plain};
use super::{Format, Selection};
use crate::api::EtcdBackup;
use crate::api::etcd_backup::BackupPhase;
use crate::api::schedule::parse_rfc3339;
use crate::api::status::{ClusterPhase, EtcdClusterStatus, HealthStatus, MemberStatus};
use crate::cli::backend::evidence::{Doubt, Evidence};
use crate::cli::backend::{Backend, Processes};
use crate::cli::describe::conditions::{effective_quota, problem, problems};
use crate::cli::describe::tasks::{self, Problem};
use crate::cli::describe::{self, age, to_the_second, windows};
use crate::planner::Timestamp;
use crate::system::environment::{Environment, SystemEnvironment};
use futures_util::future::join_all;
use kube::ResourceExt;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::{SystemTime, UNIX_EPOCH};

/// More clusters than this get one line each.
const DETAILED_MAX: usize = 20;

#[derive(Debug, Clone, Default, clap::Args)]
pub struct Options {
    /// Name of the cluster [default: all clusters of the namespace]
    cluster: Option<String>,
    /// Show the clusters of all Kubernetes namespaces
    #[arg(short = 'A', long, conflicts_with_all = ["cluster", "dir", "endpoints"])]
    all_namespaces: bool,
}

/// The JSON output for a cluster.
#[derive(Debug, Serialize)]
struct ClusterOutput {
    name: String,
    /// Only with `--all-namespaces`.
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
    /// The name, after the namespace if that is set.
    #[serde(skip)]
    title: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    quota: Option<String>,
    status: EtcdClusterStatus,
    /// Set if `status` does not hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    doubt: Option<Doubt>,
    /// The revision that a member has just reported.
    #[serde(skip)]
    revision: Option<i64>,
    backups: Vec<EtcdBackup>,
    /// Only of local clusters.
    #[serde(skip_serializing_if = "Option::is_none")]
    processes: Option<Processes>,
    #[serde(skip)]
    observed_at: Option<Timestamp>,
    /// Why the operator does not update the status.
    #[serde(skip)]
    stale: Option<String>,
    /// How to approve the pending recovery.
    #[serde(skip)]
    approve: Option<String>,
}

pub async fn run(selection: &Selection, options: &Options, output: Format) -> anyhow::Result<()> {
    let cluster = options.cluster.as_deref();
    let backend: Box<dyn Backend> = if options.all_namespaces {
        Box::new(selection.kubernetes().await?.in_all_namespaces())
    } else {
        selection.backend().await?
    };
    let known = backend.clusters(cluster).await?;
    if known.is_empty() {
        eprintln!("{}", backend.hint_without_clusters());
    }
    let operator = backend.operator().await;
    let standalone = match cluster {
        None => backend.standalone_backups()?,
        Some(_) => Vec::new(),
    };

    let mut outputs = Vec::new();
    let backups = backend.backups_of_each(&known).await?;
    let evidence = if known.len() > DETAILED_MAX {
        Vec::from_iter(
            known
                .iter()
                .map(|known| Evidence::of_operator(&*backend, known, &operator)),
        )
    } else {
        join_all(known.iter().map(|known| Evidence::gather(&*backend, known, &operator))).await
    };
    for ((cluster, backups), evidence) in known.into_iter().zip(backups).zip(evidence) {
        let namespace = if options.all_namespaces {
            cluster.namespace.clone()
        } else {
            None
        };
        outputs.push(ClusterOutput {
            title: namespace.as_ref().map_or(cluster.name.clone(), |namespace| {
                format!("{namespace}/{}", cluster.name)
            }),
            namespace,
            doubt: evidence.doubt(),
            revision: evidence.revision(),
            processes: backend.processes(&cluster),
            observed_at: operator.observed_at(&cluster),
            stale: backend.why_stale(&cluster),
            approve: backend.approval(&cluster),
            quota: cluster
                .object
                .as_ref()
                .and_then(|object| effective_quota(object, &cluster.status))
                .map(|quota| quota.to_string()),
            name: cluster.name,
            status: cluster.status,
            backups,
        });
    }

    table::print(&outputs, output, |colors| {
        let mut texts: Vec<String> = Vec::new();
        if !outputs.is_empty() {
            let mut text = format!("{}\n", operator.describe(SystemEnvironment.timestamp()));
            if let Some(refused) = backend.manifest_error() {
                let _ = writeln!(text, "manifest: {refused}\nthe last valid version remains in effect");
            }
            texts.push(text);
        }
        if outputs.len() > DETAILED_MAX && output == Format::Table {
            let clusters = outputs
                .iter()
                .map(|cluster| (cluster.title.as_str(), &cluster.status, cluster.doubt.as_ref()));
            texts.push(overview(clusters, colors));
        } else {
            texts.extend(outputs.iter().map(|cluster| text(cluster, now(), output, colors)));
        }
        if !standalone.is_empty() {
            let no_status = EtcdClusterStatus::default();
            let problems = tasks::of_status(&no_status, &standalone, SystemEnvironment.timestamp());
            texts.push(format!(
                "backups without a cluster here:\n{}{}",
                backups_text(&standalone, &problems, output, colors),
                problem_lines(&no_status, &problems, output)
            ));
        }
        texts.join("\n")
    })
}

/// Seconds since the epoch.
pub(super) fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

/// Whole days until an RFC 3339 time; negative if it has passed.
pub(super) fn days_until(moment: &str, now: i64) -> Option<i64> {
    let moment = i64::try_from(parse_rfc3339(moment)?.0 / 1000).ok()?;
    Some((moment - now).div_euclid(86_400))
}

fn phase(status: &EtcdClusterStatus, doubt: Option<&Doubt>) -> (String, Paint) {
    let phase = status.phase.as_deref().unwrap_or("Unknown");
    if let Some(doubt) = doubt {
        return (doubt.beside(phase), Paint::Warning);
    }
    let style = match status.phase() {
        Some(ClusterPhase::Running) => Paint::Good,
        Some(ClusterPhase::Degraded | ClusterPhase::QuorumLost | ClusterPhase::AccessDenied) => Paint::Bad,
        _ => Paint::Warning,
    };
    (phase.to_owned(), style)
}

/// One line for each cluster, and the number in each phase.
/// The worst clusters come last, where they stay on the screen.
fn overview<'a>(
    clusters: impl Iterator<Item = (&'a str, &'a EtcdClusterStatus, Option<&'a Doubt>)>,
    colors: bool,
) -> String {
    let mut clusters: Vec<_> = clusters.collect();
    clusters
        .sort_by_key(|(_, status, doubt)| (phase(status, *doubt).1 == Paint::Bad, problems(status).next().is_some()));
    let (mut rows, mut counts) = (Vec::new(), BTreeMap::new());
    for (name, status, doubt) in &clusters {
        let (phase, style) = phase(status, *doubt);
        *counts.entry(phase.clone()).or_insert(0) += 1;
        let first_problem = problems(status).next().map(problem).unwrap_or_default();
        rows.push([
            plain(*name),
            (phase, style),
            plain(format!("{}/{}", status.ready_replicas, status.replicas)),
            plain(format!("{}%", status.quota_percent.unwrap_or(0))),
            plain(line(&first_problem, Format::Table)),
        ]);
    }
    let counts: Vec<String> = counts.iter().map(|(phase, count)| format!("{count} {phase}")).collect();
    format!(
        "{}\n{} clusters: {}. For details, name a cluster or use -o wide.\n",
        table::table(["CLUSTER", "PHASE", "READY", "QUOTA", "PROBLEM"], &rows, colors),
        clusters.len(),
        counts.join(", ")
    )
}

fn text(cluster: &ClusterOutput, now: i64, output: Format, colors: bool) -> String {
    let status = &cluster.status;
    let (phase, style) = phase(status, cluster.doubt.as_ref());
    let mut text = format!(
        "{}: {}, {} of {} voters ready, leader {}, revision {}, database {}% of its quota{}{}\n",
        table::paint(&cluster.title, Paint::Heading, colors),
        table::paint(&phase, style, colors),
        status.ready_replicas,
        status.replicas,
        status.leader.as_deref().unwrap_or("none"),
        cluster.revision.or(status.revision).unwrap_or(0),
        status.quota_percent.unwrap_or(0),
        cluster
            .quota
            .as_ref()
            .map(|quota| format!(" of {quota}"))
            .unwrap_or_default(),
        cluster
            .observed_at
            .map(|at| format!(", as of {} ago", age(at)))
            .unwrap_or_default(),
    );
    if let Some(doubt) = &cluster.doubt {
        let _ = writeln!(text, "  {}", line(&doubt.reason, output));
    }
    if let Some(why) = &cluster.stale {
        let _ = writeln!(text, "  not updated since then: {}", line(why, output));
    }

    let pids = cluster.processes.as_ref().map(|processes| &processes.members);
    let place = |member: &MemberStatus| match pids {
        Some(pids) => pids.get(&member.name).map(i32::to_string),
        None => member.node.clone(),
    };
    let rows: Vec<[Cell; 11]> = status
        .members
        .iter()
        .map(|member| row(member, place(member), now))
        .collect();
    let heading = [
        "MEMBER",
        "ID",
        "ROLE",
        "HEALTH",
        "LAG",
        "VERSION",
        "DB",
        "ALARMS",
        "CERT DAYS",
        "VERIFIED",
        if pids.is_some() { "PID" } else { "NODE" },
    ];
    text.push_str(&indented(&table::table(heading, &rows, colors)));
    for member in &status.members {
        if let Some(why) = &member.message {
            let _ = writeln!(text, "  {}: {}", member.name, brief(why, output));
        }
    }

    let problems = tasks::of_status(status, &cluster.backups, SystemEnvironment.timestamp());
    text.push_str(&backups_text(&cluster.backups, &problems, output, colors));
    // The next action of a stale status may no longer be what the operator does.
    if cluster.stale.is_none() {
        let lines = next(status, cluster.approve.as_deref(), output);
        text.push_str(&qualified(lines, cluster.doubt.as_ref()));
    }
    text + &problem_lines(status, &problems, output)
}

/// The summary of the backups that `status` and `explain` share. It leaves out what `problems` say.
pub(super) fn backups_text(all: &[EtcdBackup], problems: &[Problem], output: Format, colors: bool) -> String {
    let backups = match output {
        Format::Table => describe::backups::selection(all),
        Format::Wide | Format::Json | Format::Yaml => all.iter().collect(),
    };
    let mut text = String::new();
    if !backups.is_empty() {
        let rows: Vec<[Cell; 6]> = backups.iter().copied().map(backup_row).collect();
        text.push_str(&indented(&table::table(
            ["BACKUP", "PHASE", "REVISION", "SIZE", "VERIFIED", "LOCATION"],
            &rows,
            colors,
        )));
    }
    if backups.len() < all.len() {
        let _ = writeln!(text, "  {}; -o wide lists all", describe::backups::range(all));
    }
    for policy in backups.iter().filter(|policy| policy.spec.continuous.is_some()) {
        let lines = windows::lines(policy);
        let _ = writeln!(text, "  {} (continuous): {}", policy.name_any(), lines.join("\n    "));
    }
    let mut printed = BTreeSet::new();
    for backup in backups.iter().rev() {
        // Backups of a schedule often fail for the same reason.
        if let Some(why) = backup.status.as_ref().and_then(|status| status.message.as_ref())
            && !tasks::is_listed(problems, why)
            && printed.insert(why)
        {
            let _ = writeln!(text, "  {}: {}", backup.name_any(), line(why, output));
        }
    }
    text
}

/// `place` is the node or the process of the member.
fn row(member: &MemberStatus, place: Option<String>, now: i64) -> [Cell; 11] {
    let dash = || plain("-");
    let text = |text: &Option<String>| text.clone().map_or_else(dash, plain);
    let health = match member.health() {
        HealthStatus::Healthy => Paint::Good,
        HealthStatus::Unhealthy => Paint::Bad,
        HealthStatus::Unknown => Paint::Warning,
    };
    let days = member.cert_not_after.as_deref().and_then(|end| days_until(end, now));
    let certificate = days.map_or_else(dash, |days| {
        let style = match days {
            ..7 => Paint::Bad,
            7..30 => Paint::Warning,
            _ => Paint::Plain,
        };
        (days.to_string(), style)
    });
    [
        plain(&member.name),
        text(&member.id),
        plain(if member.leader {
            format!("{} (leader)", member.role)
        } else {
            member.role.clone()
        }),
        (member.health.clone(), health),
        member.raft_index_lag.map_or_else(dash, |lag| plain(lag.to_string())),
        match (&member.version, &member.engine) {
            (Some(version), Some(engine)) => plain(format!("{version} ({engine})")),
            (version, _) => text(version),
        },
        member
            .db_size
            .map_or_else(dash, |size| plain(bytes(u64::try_from(size).unwrap_or(0)))),
        if member.alarms.is_empty() {
            dash()
        } else {
            (member.alarms.join(","), Paint::Bad)
        },
        certificate,
        member
            .verified_at
            .as_deref()
            .and_then(parse_rfc3339)
            .map_or_else(dash, |at| plain(format!("{} ago", age(at)))),
        text(&place),
    ]
}

fn backup_row(backup: &EtcdBackup) -> [Cell; 6] {
    let status = backup.status.clone().unwrap_or_default();
    let phase = match backup.phase() {
        BackupPhase::Pending if status.failures > 0 => ("Failed, retrying".to_owned(), Paint::Bad),
        phase @ (BackupPhase::Failed | BackupPhase::Unusable) => (phase.to_string(), Paint::Bad),
        phase @ BackupPhase::Completed => (phase.to_string(), Paint::Good),
        phase => plain(phase.to_string()),
    };
    let name = match &backup.spec.schedule {
        Some(schedule) => format!("{} ({schedule})", backup.name_any()),
        None => backup.name_any(),
    };
    let artifact = status.artifact.as_ref();
    let dash = || plain("-");
    [
        plain(name),
        phase,
        artifact.map_or_else(dash, |artifact| plain(artifact.revision.to_string())),
        artifact.map_or_else(dash, |artifact| {
            plain(bytes(u64::try_from(artifact.size_bytes).unwrap_or(0)))
        }),
        status
            .verified
            .map_or_else(dash, |verified| plain(to_the_second(&verified.time))),
        artifact.map_or_else(dash, |artifact| plain(&artifact.uri)),
    ]
}

pub(super) fn indented(text: &str) -> String {
    text.lines().fold(String::new(), |mut all, line| {
        let _ = writeln!(all, "  {line}");
        all
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unconfirmed_plan_is_shown_as_last_known() {
        let shown = |lines: &str, phase| {
            let reason = String::new();
            qualified(lines.to_owned(), Some(&Doubt { phase, reason }))
        };
        assert_eq!(shown("  blocked: why\n", "Unknown"), "  blocked: why (last known)\n");
        assert_eq!(shown("  blocked: why\n", "Unavailable"), "");
        assert_eq!(shown("  next: up to date\n", "Unknown"), "");
    }

    #[test]
    fn the_overview_ends_with_the_worst_cluster_and_the_totals() {
        let statuses = ["QuorumLost", "Running", "Running"].map(|phase| EtcdClusterStatus {
            phase: Some(phase.to_owned()),
            ..EtcdClusterStatus::default()
        });
        let text = overview(
            ["a", "b", "c"]
                .into_iter()
                .zip(&statuses)
                .map(|(name, status)| (name, status, None)),
            false,
        );
        let first_words: Vec<&str> = text.lines().filter_map(|line| line.split_whitespace().next()).collect();
        assert_eq!(first_words, ["CLUSTER", "b", "c", "a", "3"]);
        assert!(text.contains("3 clusters: 1 QuorumLost, 2 Running."), "{text}");
    }
}
