//! `quorate plan`: what applying a manifest would do, locally or on Kubernetes, without changing anything.

use super::table;
use super::{Format, Selection};
use crate::cli::backend::{ManifestPlan, read_stdin, read_texts};
use crate::operator::reconciler::preview::{ClusterPlan, Ending, PlannedStep};
use crate::planner::estimate;
use clap::Args;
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

pub async fn run(selection: &Selection, options: &PlanOptions, output: Format) -> anyhow::Result<ExitCode> {
    let (file, texts) = if options.file.as_os_str() == "-" {
        (Path::new("stdin"), read_stdin()?)
    } else {
        (options.file.as_path(), read_texts(&options.file)?)
    };
    let report = selection.backend().await?.plan_manifest(file, texts).await?;
    table::print(&report, output, |_| text(&report, selection.directory()))?;
    let is_changed = |cluster: &ClusterPlan| !cluster.steps.is_empty() || !cluster.moved_secrets.is_empty();
    let changes = !report.backups.is_empty() || report.clusters.iter().any(is_changed);
    Ok(if changes && options.exit_code {
        ExitCode::from(2)
    } else {
        ExitCode::SUCCESS
    })
}

fn text(plan: &ManifestPlan, directory: Option<&Path>) -> String {
    let mut text: String = plan.clusters.iter().map(text_of).collect();
    for backup in &plan.backups {
        let _ = writeln!(text, "{backup}");
    }
    for name in &plan.not_in_manifest {
        let _ = writeln!(
            text,
            "EtcdCluster {name}: not in the manifest, keeps running; to delete it: \
             quorate local delete {name} --dir {}",
            directory.unwrap_or(Path::new("")).display()
        );
    }
    if text.is_empty() {
        text.push_str("nothing changes\n");
    }
    text
}

/// The expected duration of steps.
fn total(steps: &[PlannedStep]) -> String {
    let seconds = steps.iter().map(|step| step.expected_seconds).sum();
    estimate::about(Duration::from_secs(seconds))
}

/// Formats a plan as a numbered list.
pub fn text_of(plan: &ClusterPlan) -> String {
    let mut text = String::new();
    let mut line = |arguments: std::fmt::Arguments<'_>| {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{arguments}");
    };

    let summary = match (plan.steps.len(), plan.end) {
        (0, Ending::Settled) if !plan.moved_secrets.is_empty() => "only Secrets change".to_owned(),
        (0, Ending::Settled) => "up to date".to_owned(),
        (0, _) => "no steps at present".to_owned(),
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
        // `once_replacing` starts here: the steps of an adoption that wait until the user changes its goal.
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

    for moved in &plan.moved_secrets {
        line(format_args!("  {moved}"));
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
