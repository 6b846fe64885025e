//! User errors and broken environments: each is reported with the field or file and the remedy, and nothing is lost.
//!
//! Every check prints the message that it found.

mod backups;
mod manifests;
mod members;

use crate::harness::process::Programs;
use crate::harness::report::Report;
use anyhow::{Context, ensure};
use std::path::{Path, PathBuf};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);

pub async fn suite(programs: &Programs) -> anyhow::Result<bool> {
    let mut report = Report::new("bad-input");
    manifests::check(programs, &mut report).await;
    if let Err(error) = backups::check_stores(programs, &mut report).await {
        report.check::<String>("backups to wrongly configured stores", Err(error));
    }
    if let Err(error) = backups::check_artifacts(programs, &mut report).await {
        report.check::<String>("corrupt artifacts", Err(error));
    }
    let result = members::foreign_data(programs).await;
    report.check("data directory of another cluster", result);
    let result = members::busy_port(programs).await;
    report.check("port in use", result);
    if nix::unistd::geteuid().is_root() {
        let result = members::full_disks(programs, 1).await;
        report.check("full disk of one member", result);
        let result = members::full_disks(programs, 3).await;
        report.check("full disks of all members", result);
    } else {
        report.check::<String>("full disks", Err(anyhow::anyhow!("mounting a file system needs root")));
    }
    Ok(report.finish())
}

/// The text in one line of limited length.
fn single_line(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    let text = words.join(" ");
    match text.char_indices().nth(420) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

/// Fails unless the text contains all parts.
fn check_contains(text: &str, parts: &[&str]) -> anyhow::Result<String> {
    let missing: Vec<&&str> = parts.iter().filter(|part| !text.contains(**part)).collect();
    ensure!(missing.is_empty(), "{missing:?} is missing in: {}", single_line(text));
    Ok(single_line(text))
}

/// All files below a directory.
fn files(root: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let (mut files, mut pending) = (Vec::new(), vec![root.to_owned()]);
    while let Some(directory) = pending.pop() {
        for entry in std::fs::read_dir(&directory).with_context(|| directory.display().to_string())? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                pending.push(entry.path())
            } else {
                files.push(entry.path())
            }
        }
    }
    Ok(files)
}
