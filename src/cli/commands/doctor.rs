//! `kubectl quorate doctor`: checks a cluster against the tuning table, the monitoring table and the security checklist
//! of the guide for running etcd under Kubernetes, and checks its health. Works with any etcd cluster.
//!
//! ```text
//! gather -> Facts -> judge -> findings -> table
//! ```
//! Invariants:
//! 1. It only reads: members, objects and files. For [`unexpired`] backups it also reads stores, which needs a pod.
//! 2. [`judge`] is pure: the same facts give the same findings.
//! 3. A check without data is reported as unseen; it never passes.

mod facts;
mod gather;
mod judge;
mod unexpired;

use super::table::{self, Paint};
use super::{Format, Selection};
use clap::Args;
use serde::Serialize;
use std::fmt::Write;
use std::path::PathBuf;

#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Name of the cluster; optional if there is only one
    pub cluster: Option<String>,
    /// CA of the Kubernetes API server, to check that etcd has its own [default: the CA in the kubeconfig]
    #[arg(long)]
    pub kubernetes_cacert: Option<PathBuf>,
    /// Show only the checks that do not pass
    #[arg(long)]
    pub failing: bool,
    /// Instead of the checks, list the objects of the old backups that no policy expires
    #[arg(long, conflicts_with_all = ["failing", "kubernetes_cacert", "endpoints"])]
    pub unexpired_backups: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    Pass,
    /// Works, but should be changed.
    Warn,
    Fail,
    /// There is no data to check.
    Unseen,
}

/// The part of the guide that the check comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Section {
    Tuning,
    Monitoring,
    Security,
    /// Not in the guide.
    Health,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub section: Section,
    /// The check as the guide words it.
    pub check: &'static str,
    pub verdict: Verdict,
    /// The observed value.
    pub seen: String,
    /// Empty if the check passes.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub remedy: String,
}

#[derive(Debug, Serialize)]
struct Report<'a> {
    cluster: &'a str,
    passed: usize,
    warned: usize,
    failed: usize,
    unseen: usize,
    findings: &'a [Finding],
    #[serde(skip)]
    problems: &'a [crate::cli::describe::tasks::Problem],
}

/// Prints the findings. Returns whether no check failed.
pub(super) async fn run(selection: &Selection, options: &Options, output: Format) -> anyhow::Result<bool> {
    if options.unexpired_backups {
        let backend = selection.backend().await?;
        let known = backend.one(options.cluster.as_deref()).await?;
        let found = unexpired::find(&*backend, &known, &backend.backups(&known).await?, None).await?;
        table::print(&found, output, |_| unexpired::text(&found))?;
        return Ok(true);
    }

    let facts = gather::gather(selection, options).await?;
    let mut findings = judge::judge(&facts);
    let count = |verdict| findings.iter().filter(|finding| finding.verdict == verdict).count();
    let [passed, warned, failed, unseen] = [Verdict::Pass, Verdict::Warn, Verdict::Fail, Verdict::Unseen].map(count);
    if options.failing {
        findings.retain(|finding| finding.verdict != Verdict::Pass);
    }
    let report = Report {
        cluster: &facts.name,
        passed,
        warned,
        failed,
        unseen,
        findings: &findings,
        problems: &facts.problems,
    };
    table::print(&report, output, |colors| text(&report, colors))?;
    Ok(failed == 0)
}

fn text(report: &Report<'_>, colors: bool) -> String {
    let mut text = String::new();
    for (section, title) in [
        (Section::Health, "Health"),
        (Section::Tuning, "Performance tuning"),
        (Section::Monitoring, "Monitoring"),
        (Section::Security, "Security checklist"),
    ] {
        let mut of = report
            .findings
            .iter()
            .filter(|finding| finding.section == section)
            .peekable();
        if of.peek().is_none() {
            continue;
        }

        let _ = writeln!(text, "{}", table::paint(title, Paint::Heading, colors));
        for finding in of {
            let (word, style) = match finding.verdict {
                Verdict::Pass => ("pass", Paint::Good),
                Verdict::Warn => ("warn", Paint::Warning),
                Verdict::Fail => ("FAIL", Paint::Bad),
                Verdict::Unseen => ("  ? ", Paint::Warning),
            };
            let word = table::paint(word, style, colors);
            let seen = judge::without_repetition(report.problems, finding);
            let _ = writeln!(text, "  {word}  {}: {seen}", finding.check);
            if !finding.remedy.is_empty() {
                let _ = writeln!(text, "        -> {}", finding.remedy);
            }
        }
    }

    let _ = writeln!(
        text,
        "{}: {} passed, {} warnings, {} failed, {} without data",
        report.cluster, report.passed, report.warned, report.failed, report.unseen
    );
    text
}
