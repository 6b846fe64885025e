//! `kubectl quorate restore`: shows what a restore would use, and its data loss.
//!
//! ```text
//! choice     asks the resolver
//! snapshot   lets the operator check the chosen snapshot
//! manifest   `--manifest`: a new EtcdCluster, which the user applies
//! from_store `--manifest --source`: the same, when only the backups are left
//! in_place   `--in-place`: rolls the cluster back
//! ```
//!
//! A `Run` is one backup, and a policy is an EtcdBackup with a schedule. `Lineage` has the cluster's current ID, and
//! distinguishes its backups from those of an earlier cluster with the same name. `current` is the revision that the
//! members report now, if they respond.
//!
//! Invariant: what is not known, such as whether the backup still exists, is reported as unknown.

mod choice;
mod from_store;
mod in_place;
mod manifest;
mod snapshot;
mod yaml;

use super::follow::ChangeOptions;
use super::status::now;
use super::table::{self, bytes};
use super::{Format, Selection};
use crate::api::etcd_backup::BackupPhase;
use crate::api::{EtcdBackup, convert};
use crate::backup::recovery::target::parse_when;
use crate::cli::backend::{Backend, KnownCluster};
use crate::cli::describe;
use crate::planner::ClusterId;
use crate::planner::backup::{Lineage, Phase, Run};
use crate::planner::continuous::Target as When;
use crate::system::environment::{Environment, SystemEnvironment};
use anyhow::{anyhow, bail};
use choice::{Chooser, Chosen};
use clap::{ArgGroup, Args};
use kube::ResourceExt;
use serde::Serialize;
use serde_json::Value;
use snapshot::unusable;
use std::cmp::Reverse;
use std::fmt::Write as _;
use std::time::Duration;

/// Time for the members to report their revision.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);
/// Backups that are listed.
const LISTED_MAX: usize = 10;

#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("mode").required(true)))]
pub struct Options {
    /// Name of the cluster; optional if there is only one.
    pub cluster: Option<String>,
    /// Print the data loss, and the manifest of a new cluster. Nothing is restored
    #[arg(long, group = "mode")]
    pub manifest: bool,
    /// Roll the cluster back, with or without quorum. Its name, Service and certificates stay
    #[arg(long, group = "mode", conflicts_with = "into")]
    pub in_place: bool,
    /// Do not ask for confirmation
    #[arg(long, requires = "in_place")]
    pub yes: bool,
    /// Do not take a backup of the current state first
    #[arg(long, requires = "in_place")]
    pub no_backup: bool,
    #[command(flatten)]
    pub change: ChangeOptions,
    /// Name of the backup [default with --manifest: the latest state in all stores]
    #[arg(long, group = "data")]
    pub backup: Option<String>,
    /// Restore this revision, time (RFC 3339) or time ago (10m) from the continuous backup
    #[arg(long, group = "data", value_name = "WHEN", value_parser = parse_when)]
    pub at: Option<When>,
    /// Name of the new cluster [default: the old name with `-restored`]
    #[arg(long)]
    pub into: Option<String>,
    #[command(flatten)]
    pub store: from_store::StoreOptions,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Plan {
    /// The snapshot that the other fields describe, or else the policy.
    backup: String,
    /// The policy whose archive is replayed. The restore names it instead of the snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<String>,
    /// Set together with `policy`.
    #[serde(skip)]
    cluster_id: Option<ClusterId>,
    /// How far the archive is replayed on top of the backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    target: Option<When>,
    artifact: String,
    size_bytes: i64,
    revision: i64,
    keys: i64,
    etcd_version: String,
    /// When it was verified.
    verified: Option<String>,
    /// Seconds since the backup completed.
    age_seconds: Option<i64>,
    /// The highest known revision of the cluster.
    revision_known: Option<i64>,
    /// Revisions that the backup lacks, up to that one.
    revisions_lost: Option<i64>,
    /// The members reported that revision just now. Otherwise they may have written more.
    revision_is_current: bool,
    warnings: Vec<String>,
    /// The other backups, newest first.
    alternatives: Vec<String>,
    manifest: Value,
    /// The backup policies of the new cluster.
    policies: Vec<Value>,
}

impl Plan {
    /// The EtcdBackup that the restore names.
    fn source(&self) -> &str {
        self.policy.as_ref().unwrap_or(&self.backup)
    }
}

/// Chooses the data to restore, and either rolls the cluster back or prints the manifest of a new cluster.
pub(super) async fn run(selection: &Selection, options: &Options, output: Format) -> anyhow::Result<()> {
    if let Some(source) = &options.store.source {
        return from_store::run(selection, options, source, output).await;
    }
    options.store.keys.warn_if_given();

    let backend = selection.backend().await?;
    let known = backend.one(options.cluster.as_deref()).await?;
    let into = options
        .into
        .clone()
        .unwrap_or_else(|| format!("{}-restored", known.name));
    if into == known.name {
        bail!(
            "--into {into}: this cluster exists, and bootstrap applies only to a new one. To roll it back, use \
             --in-place instead of --manifest"
        );
    }
    if options.manifest {
        manifest::check_name(&into)?;
    }

    let since = backend.creation(&known)?.map(|creation| creation.time);
    let lineage = Lineage {
        cluster_id: known.status.cluster_id.as_deref().and_then(ClusterId::parse),
        since,
    };
    let objects = backend.backups(&known).await?;
    let mut runs: Vec<Run> = objects
        .iter()
        .filter_map(convert::run)
        .filter(|run| run.completed.is_some() && run.phase != Phase::Failed)
        .collect();
    runs.sort_by_key(|run| Reverse((run.completed, run.stored.revision)));
    let alternatives = |excluded: &[String]| -> Vec<String> {
        let others = runs.iter().filter(|run| !excluded.contains(&run.name));
        others.take(LISTED_MAX).map(|run| describe(run, lineage)).collect()
    };
    if options.in_place && options.backup.is_none() && options.at.is_none() {
        bail!(
            "--in-place needs the state to go back to{}",
            choices(&objects, alternatives(&[]), runs.len())
        );
    }
    // The default is the newest backup, which may have been taken after the loss that the user wants to undo.
    if options.backup.is_none() && options.at.is_none() {
        must_not_follow_a_loss(&runs, lineage)?;
    }

    let chooser = Chooser {
        backend: &*backend,
        cluster: &known,
        options,
        objects: objects.clone(),
    };
    let chosen = chooser.choose().await.map_err(|error| {
        let list: String = alternatives(&[]).iter().map(|line| format!("\n  {line}")).collect();
        match (&options.backup, options.at) {
            (_, Some(_)) if objects.iter().all(|object| object.spec.continuous.is_none()) => {
                anyhow!(
                    "--at needs a continuous backup: set `continuous: {{}}` in an EtcdBackup with a schedule. \
                     {error:#}"
                )
            }
            (_, Some(_)) => anyhow!("--at: {error:#}"),
            (Some(name), None) => anyhow!("--backup {name}: {error:#}{list}"),
            (None, None) => {
                anyhow!(
                    "{} has no usable verified backup; bootstrap.restore.source can name one in a store: \
                     {error:#}{list}",
                    known.name
                )
            }
        }
    })?;
    // A rollback replaces the cluster's data, so the snapshot must be known to be restorable. A manifest or a dry run
    // changes nothing, and only gets a warning.
    if let Some(why) = chosen.unchecked.as_ref()
        && options.in_place
        && !options.change.dry_run
    {
        bail!("nothing was changed: {why}. Correct the cause, and run the command again");
    }

    let current = current_revision(&*backend, &known).await;
    if let (Some(When::Revision(target)), Some(current)) = (options.at, current)
        && target > current
    {
        bail!("--at {target}: the cluster has only reached revision {current}");
    }

    let excluded = [chosen.skipped.clone(), vec![chosen.plan.route.snapshot.backup.clone()]].concat();
    let mut plan = plan(&known, chosen, options.at, current, lineage, alternatives(&excluded))?;
    if options.in_place {
        return in_place::run(&*backend, &known, options, &plan, output).await;
    }

    if backend.one(Some(&into)).await.is_ok() {
        let warning = format!("{into} exists, and bootstrap applies only to a new cluster: choose another --into");
        plan.warnings.push(warning);
    }
    let spec = backend.spec(&known)?;
    manifest::add(&mut plan, &known, spec, &objects, &into)?;
    table::print(&plan, output, |_| text(&plan))
}

/// Continues a sentence with the values for `--backup` and `--at`. `backups` describes the newest of `total` backups.
fn choices(objects: &[EtcdBackup], backups: Vec<String>, total: usize) -> String {
    let unlisted = total - backups.len();
    let mut lines = Vec::from_iter(backups.iter().map(|backup| format!("--backup {backup}")));
    if unlisted > 0 {
        let range = describe::backups::range(objects);
        lines.push(format!(
            "--backup NAME, with one of {unlisted} older backups, which `status -o wide` lists ({range})"
        ));
    }
    for policy in objects.iter().filter(|object| object.spec.continuous.is_some()) {
        let mut windows = Vec::from_iter(describe::windows::problem(policy, SystemEnvironment.timestamp()));
        windows.extend(describe::windows::lines(policy));
        lines.push(format!("--at WHEN, from {}: {}", policy.name_any(), windows.join("; ")));
    }

    if lines.is_empty() {
        return ", but the cluster has no completed backup".to_owned();
    }
    format!(". Choose one:\n  {}", lines.join("\n  "))
}

fn describe(run: &Run, lineage: Lineage) -> String {
    let note = match (&run.problem, lineage.owns(run)) {
        (Some(problem), _) => format!(", {problem}"),
        (None, false) => ", of an earlier cluster with this name".to_owned(),
        (None, true) => String::new(),
    };
    format!(
        "{}: taken at {}, revision {}, {} keys{note}",
        run.name,
        run.completed.unwrap_or_default(),
        run.stored.revision,
        run.keys
    )
}

/// The user must choose if the newest backup may be the result of the accident. `runs` has the newest first.
fn must_not_follow_a_loss(runs: &[Run], lineage: Lineage) -> anyhow::Result<()> {
    let list = || {
        runs.iter()
            .take(LISTED_MAX)
            .map(|run| format!("\n  {}", describe(run, lineage)))
            .collect::<String>()
    };
    let usable: Vec<&Run> = runs
        .iter()
        .filter(|run| run.verified && run.phase == Phase::Completed)
        .collect();
    let Some(newest) = usable.first() else {
        return Ok(());
    };
    if let Some(larger) = usable.iter().find(|run| run.keys > newest.keys.saturating_mul(2)) {
        bail!(
            "the newest backup has {} keys, and {} has {}: it may have been taken after a loss. \
             Choose one with --backup:{}",
            newest.keys,
            larger.name,
            larger.keys,
            list()
        );
    }
    Ok(())
}

/// The revision that the members report now. The status may be minutes behind.
async fn current_revision(backend: &dyn Backend, known: &KnownCluster) -> Option<i64> {
    let revision = async {
        let members = backend.connect(known).await.ok()?;
        let calls = members
            .endpoints
            .iter()
            .map(|endpoint| async { members.member(endpoint).await.ok()?.status().await.ok() });
        let statuses = futures_util::future::join_all(calls).await;
        statuses
            .into_iter()
            .flatten()
            .filter(|status| status.leader != 0)
            .map(|status| status.revision)
            .max()
    };
    tokio::time::timeout(MEMBERS_TIMEOUT, revision).await.ok()?
}

/// Describes the chosen data and the loss for the user. `at` is the value of `--at`. `chosen.snapshot` is the
/// EtcdBackup of the route's snapshot, and is `None` if the snapshot exists only in a store.
fn plan(
    known: &KnownCluster,
    chosen: Chosen,
    at: Option<When>,
    current: Option<i64>,
    lineage: Lineage,
    alternatives: Vec<String>,
) -> anyhow::Result<Plan> {
    let route = &chosen.plan.route;
    let mut plan = match &chosen.snapshot {
        Some(snapshot) => snapshot_plan(known, snapshot, current, lineage, alternatives)?,
        None => Plan {
            backup: route.snapshot.backup.clone(),
            artifact: route.timeline.as_ref().map_or(route.snapshot.key.clone(), |timeline| {
                format!("timeline {timeline} of the archive")
            }),
            revision: route.snapshot.revision,
            keys: i64::try_from(route.snapshot.keys).unwrap_or(i64::MAX),
            revision_known: current.max(known.status.revision_high_water),
            revision_is_current: current.is_some(),
            alternatives,
            ..Plan::default()
        },
    };
    plan.warnings
        .extend(chosen.warnings.into_iter().chain(chosen.unchecked));

    // A store may hold the backups of several clusters. The cluster ID selects one, unless the restore uses only a
    // snapshot that its EtcdBackup identifies.
    if chosen.snapshot.is_none() || at.is_some() || route.revision > route.snapshot.revision {
        plan.cluster_id = chosen.plan.cluster_id;
    }
    let is_snapshot_only = at.is_none() && route.revision == route.snapshot.revision;
    if is_snapshot_only {
        return Ok(plan);
    }

    plan.policy = chosen.policy;
    // "Latest" is pinned to a revision. The archive keeps growing, so more would otherwise be restored than is shown.
    plan.target = at
        .filter(|at| *at != When::Latest)
        .or(Some(When::Revision(route.revision)));
    plan.revisions_lost = match plan.target {
        // A restore changes the cluster ID and skips revisions, so only revisions of one ID can be subtracted.
        Some(When::Revision(revision)) if plan.cluster_id == lineage.cluster_id => {
            plan.revision_known.map(|highest| (highest - revision).max(0))
        }
        _ => None,
    };
    Ok(plan)
}

/// Describes a restore of this backup alone, without the archive. Fails unless the backup is in phase `Completed`.
fn snapshot_plan(
    known: &KnownCluster,
    backup: &EtcdBackup,
    current: Option<i64>,
    lineage: Lineage,
    alternatives: Vec<String>,
) -> anyhow::Result<Plan> {
    let (name, status) = (backup.name_any(), backup.status.clone().unwrap_or_default());
    let (BackupPhase::Completed, Some(artifact), Some(run)) = (backup.phase(), status.artifact, convert::run(backup))
    else {
        let others: String = alternatives.iter().map(|line| format!("\n  {line}")).collect();
        bail!(
            "{}{}{others}",
            unusable(backup),
            if others.is_empty() { "" } else { "\nOther backups:" }
        );
    };

    let highest = current.max(known.status.revision_high_water).max(known.status.revision);
    let mut warnings = Vec::new();
    if !run.verified {
        warnings.push(format!("{name} is not verified: choose a verified backup"));
    }
    if !lineage.owns(&run) {
        warnings.push(format!(
            "{name} was taken from an earlier cluster with this name: it has none of the current data"
        ));
    }

    Ok(Plan {
        target: None,
        policy: None,
        cluster_id: None,
        artifact: artifact.uri,
        size_bytes: artifact.size_bytes,
        revision: artifact.revision,
        keys: i64::try_from(run.keys).unwrap_or(i64::MAX),
        etcd_version: artifact.etcd_version,
        verified: status.verified.map(|verified| verified.time),
        age_seconds: run
            .completed
            .and_then(|at| i64::try_from(at.0 / 1000).ok())
            .map(|at| now() - at),
        revision_known: highest,
        // A restore changes the cluster ID and skips revisions, so only revisions of one ID can be subtracted.
        revisions_lost: if lineage.owns(&run) && run.stored.cluster_id == lineage.cluster_id {
            highest.map(|highest| (highest - artifact.revision).max(0))
        } else {
            None
        },
        revision_is_current: current.is_some(),
        warnings,
        alternatives,
        manifest: Value::Null,
        policies: Vec::new(),
        backup: name,
    })
}

/// Describes the content and the data loss, one statement per line.
fn summary(plan: &Plan) -> Vec<String> {
    let size = bytes(plan.size_bytes.unsigned_abs());
    let mut lines = vec![
        format!(
            "{}: revision {}, {} keys, {size}, by etcd {}",
            plan.backup, plan.revision, plan.keys, plan.etcd_version
        ),
        format!("stored in {}", plan.artifact),
        plan.verified.as_ref().map_or_else(
            || "not verified".to_owned(),
            |at| format!("verified at {}", describe::to_the_second(at)),
        ),
        match (plan.target, plan.age_seconds, plan.revisions_lost) {
            (Some(target), ..) => format!("the archive is replayed up to {target}; all later writes are missing"),
            (None, Some(age), Some(lost)) => {
                let bound = if plan.revision_is_current { "" } else { "at least " };
                let age = match age {
                    ..120 => format!("{age} s"),
                    _ => format!("{} min", age / 60),
                };
                format!("missing: {bound}{lost} revisions, written since the backup was taken {age} ago")
            }
            _ => "the number of later writes is unknown".to_owned(),
        },
        "revisions are bumped and history is marked as compacted, so watchers list again".to_owned(),
    ];

    // The first three lines describe one snapshot, but this restore replays the policy's archive.
    if let Some(policy) = &plan.policy {
        let start = format!("{policy}: starting from {}", plan.artifact);
        let segments = "the segments of the archive are checked only when the restore reads them".to_owned();
        lines.splice(..3, [start, segments]);
    }
    lines.extend(plan.warnings.iter().map(|warning| format!("warning: {warning}")));
    lines
}

/// The manifest describes one restore. Without any bootstrap, a rebuild would start empty.
fn rebuild_advice(policies: &[Value]) -> String {
    let policy = policies
        .iter()
        .find(|policy| policy["spec"]["continuous"].is_object())
        .or(policies.first());
    let (preparation, name) = match policy.and_then(|policy| policy["metadata"]["name"].as_str()) {
        Some(name) => ("", name),
        None => ("give it a backup policy and ", "POLICY"),
    };
    format!(
        "once the new cluster runs, {preparation}replace its bootstrap, so that a rebuild gets its latest state:\n  \
         bootstrap: {{restore: {{backupRef: {{name: {name}}}, optional: true}}}}"
    )
}

fn text(plan: &Plan) -> String {
    let mut lines = summary(plan);
    lines.extend(plan.alternatives.iter().map(|other| format!("or --backup {other}")));
    lines.push(rebuild_advice(&plan.policies));
    lines.push("nothing was restored; apply this manifest to restore:".to_owned());
    let mut text = String::new();
    // A message with a line break must not end the comment.
    for line in lines.iter().flat_map(|line| line.lines()) {
        let _ = writeln!(text, "# {line}");
    }
    text + &yaml::stream(std::iter::once(&plan.manifest).chain(&plan.policies))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_keeps_a_bootstrap_from_the_new_policy() {
        let advice = rebuild_advice(&[serde_json::json!({"metadata": {"name": "new-daily"}})]);
        let spec: Value = serde_yaml::from_str(advice.lines().last().unwrap()).unwrap();
        let expected = serde_json::json!({"backupRef": {"name": "new-daily"}, "optional": true});
        assert_eq!(spec["bootstrap"]["restore"], expected);
        assert!(rebuild_advice(&[]).contains("give it a backup policy"));
    }

    #[test]
    fn a_backup_from_after_a_mass_deletion_is_not_the_default() {
        let run = |name: &str, keys| Run {
            name: name.into(),
            keys,
            phase: Phase::Completed,
            verified: true,
            ..Run::default()
        };
        let lineage = Lineage {
            cluster_id: None,
            since: None,
        };
        assert!(must_not_follow_a_loss(&[run("new", 690), run("old", 700)], lineage).is_ok());
        let error = must_not_follow_a_loss(&[run("new", 3), run("old", 700)], lineage)
            .unwrap_err()
            .to_string();
        assert!(error.contains("--backup") && error.contains("700 keys"), "{error}");
    }
}
