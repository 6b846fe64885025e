//! `quorate plan`: what applying a manifest would do, locally or on Kubernetes, without changing anything.

mod backups;
mod kubernetes;

pub use kubernetes::open_live;

use super::plugin::table;
use super::plugin::{Format, Selection, read_statuses};
use crate::environment::{Environment, SystemEnvironment};
use crate::planner::estimate;
use crate::process::Programs;
use crate::reconciler::preview::{ClusterPlan, Ending, PlannedStep, preview};
use crate::runtime::local::LocalObserver;
use crate::runtime::local::backups::{home, objects};
use crate::runtime::local::manifests::{Manifests, read_stdin, read_texts};
use std::sync::Arc;

use backups::BackupPlan;
use clap::Args;
use kube::ResourceExt;
use serde::Serialize;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

#[derive(Debug, Clone, Args)]
pub struct PlanOptions {
    /// Manifest file, directory of manifest files, or - for stdin
    #[arg(short, long)]
    pub file: PathBuf,
    /// Exit with 2 if there are changes. (Errors exit with 1.)
    #[arg(long)]
    pub exit_code: bool,
}

/// `quorate plan`, which is for local clusters unless an option selects a Kubernetes cluster.
#[derive(Debug, Args)]
pub struct PlanArgs {
    #[command(flatten)]
    pub options: PlanOptions,
    /// Data directory of `local up`
    #[arg(long, default_value = super::DATA_DIRECTORY, conflicts_with_all = ["kubeconfig", "context", "namespace"])]
    pub dir: PathBuf,
    /// Compare with the Kubernetes cluster of this kubeconfig file
    #[arg(long)]
    pub kubeconfig: Option<PathBuf>,
    /// Compare with the Kubernetes cluster of this context
    #[arg(long)]
    pub context: Option<String>,
    /// Compare with this namespace of the current Kubernetes cluster
    #[arg(short, long)]
    pub namespace: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub output: Format,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct PlanReport {
    clusters: Vec<ClusterPlan>,
    /// New and changed ones.
    backups: Vec<BackupPlan>,
    /// Clusters of the directory that are not in the manifest. They keep running.
    not_in_manifest: Vec<String>,
}

pub async fn run(arguments: PlanArgs, exe: &Path) -> anyhow::Result<ExitCode> {
    let PlanArgs {
        options,
        dir,
        kubeconfig,
        context,
        namespace,
        output,
    } = arguments;
    let is_local = kubeconfig.is_none() && context.is_none() && namespace.is_none();
    let selection = Selection {
        kubeconfig,
        context,
        namespace,
        dir: is_local.then_some(dir),
        ..Selection::default()
    };
    run_in(&selection, &options, output, exe).await
}

/// Plans for the selected platform.
pub async fn run_in(
    selection: &Selection,
    options: &PlanOptions,
    output: Format,
    exe: &Path,
) -> anyhow::Result<ExitCode> {
    let (file, texts) = match options.file.as_os_str() == "-" {
        true => (Path::new("stdin"), read_stdin()?),
        false => (options.file.as_path(), read_texts(&options.file)?),
    };
    let report = match &selection.dir {
        Some(directory) => {
            let manifests = Manifests::from_texts(file, texts)?;
            plan_directory(directory, &manifests, exe).await?
        }
        None => {
            let (clusters, backups) = kubernetes::plan(selection, file, texts).await?;
            PlanReport {
                clusters,
                backups,
                not_in_manifest: Vec::new(),
            }
        }
    };
    table::print(&report, output, |_| report.text(selection.dir.as_deref()))?;
    let changes = !report.backups.is_empty() || report.clusters.iter().any(|cluster| !cluster.steps.is_empty());
    Ok(match changes && options.exit_code {
        true => ExitCode::from(2),
        false => ExitCode::SUCCESS,
    })
}

async fn plan_directory(directory: &Path, manifests: &Manifests, exe: &Path) -> anyhow::Result<PlanReport> {
    let directory = std::fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned());
    let mut clusters = Vec::new();
    for name in manifests.clusters.keys() {
        clusters.push(preview(&mut open_local(&directory, name, manifests, Programs::from_env(exe))?).await?);
    }
    let mut backups = Vec::new();
    for written in &manifests.backups {
        let existing = objects(&home(&directory, written))?;
        let existing = existing
            .iter()
            .find(|existing| existing.name_any() == written.name_any());
        backups.extend(BackupPlan::new(written, existing, SystemEnvironment.timestamp()));
    }
    let mut not_in_manifest = Vec::new();
    if directory.is_dir() {
        let known = read_statuses(&directory)?.into_iter().map(|known| known.name);
        not_in_manifest.extend(known.filter(|name| !manifests.clusters.contains_key(name)));
    }
    Ok(PlanReport {
        clusters,
        backups,
        not_in_manifest,
    })
}

/// Observes a cluster of the manifests.
pub fn open_local(
    directory: &Path,
    name: &str,
    manifests: &Manifests,
    programs: Programs,
) -> anyhow::Result<LocalObserver> {
    let mut observer = LocalObserver::open(directory, name, programs)?;
    observer.update(&manifests.clusters[name], Arc::new(manifests.clone()))?;
    Ok(observer)
}

impl PlanReport {
    fn text(&self, directory: Option<&Path>) -> String {
        let mut text: String = self.clusters.iter().map(text_of).collect();
        for backup in &self.backups {
            let _ = writeln!(text, "{backup}");
        }
        for name in &self.not_in_manifest {
            let _ = writeln!(
                text,
                "EtcdCluster {name}: not in the manifest, keeps running; to delete it: quorate local delete {name} --dir {}",
                directory.unwrap_or(Path::new("")).display()
            );
        }
        if text.is_empty() {
            text.push_str("nothing changes\n");
        }
        text
    }
}

/// The expected duration of steps.
fn total(steps: &[PlannedStep]) -> String {
    let seconds = steps.iter().map(|step| step.expected_seconds).sum();
    estimate::about(Duration::from_secs(seconds))
}

/// A plan as a numbered list.
pub fn text_of(plan: &ClusterPlan) -> String {
    let mut text = String::new();
    let mut line = |arguments: std::fmt::Arguments<'_>| {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{arguments}");
    };
    let summary = match (plan.steps.len(), plan.end) {
        (0, Ending::Settled) => "up to date".to_owned(),
        (0, _) => "no steps now".to_owned(),
        (1, _) => format!("1 step, {}", total(&plan.steps)),
        (count, _) => format!("{count} steps, {}", total(&plan.steps)),
    };
    let namespace = plan
        .namespace
        .as_ref()
        .map_or(String::new(), |namespace| format!("{namespace}/"));
    line(format_args!(
        "EtcdCluster {namespace}{} ({}): {summary}",
        plan.name, plan.phase
    ));
    let mut because = "";
    for (number, step) in (1..).zip(plan.steps.iter().chain(&plan.once_replacing)) {
        if number == plan.steps.len() + 1 {
            let time = total(&plan.once_replacing);
            line(format_args!("  once bootstrap.adopt.goal is Replace, {time}:"));
        }
        if step.because != because {
            because = &step.because;
            line(format_args!("  # {because}"));
        }
        line(format_args!("  {number:>2}. {}", step.text));
    }
    match (plan.end, &plan.waiting_for) {
        (Ending::Blocked, Some(reason)) => line(format_args!("  then blocked: {reason}")),
        (_, Some(reason)) => line(format_args!("  then waiting: {reason}")),
        (Ending::Open, None) => line(format_args!("  the result of the last step decides what follows")),
        _ => {}
    }
    for note in &plan.notes {
        line(format_args!("  note: {note}"));
    }
    for task in &plan.background {
        line(format_args!("  in the background: {task}"));
    }
    if !plan.restarts.is_empty() {
        let members = plan.restarts.join(", ");
        line(format_args!("  restarts, one at a time: {members}"));
    }
    for problem in &plan.problems {
        line(format_args!("  problem: {problem}"));
    }
    for loss in &plan.losses {
        line(format_args!("  may be lost: {loss}"));
    }
    text
}
