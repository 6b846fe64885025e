//! `kubectl quorate report`: an archive for support, with status, events, plans, logs and metrics.
//!
//! Invariants:
//! 1. Secrets are not collected, and everything is redacted: neither secrets nor values of keys get into the archive.
//! 2. What cannot be read is listed in the archive, and the rest is still written.

use super::table;
use super::{Format, Selection};
use crate::cli::backend::report::Archive;
use crate::cli::backend::{Backend, KnownCluster};
use crate::cli::commands::plan::text_of;
use crate::cli::describe;
use anyhow::bail;
use clap::Args;
use serde::Serialize;
use std::path::PathBuf;

const CONTENT: &str = "\
This archive was written by `quorate report`. For each cluster it has the resource with its status, backups, events, \
the plan of the
operator, and logs and metrics of the members. Files that could not be read are listed in problems.txt.

It has no Secrets, no private keys, no values of environment variables and no values of etcd keys. \
Logs and events may contain names of
etcd keys, addresses and names of nodes.
";

#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Name of the cluster [default: all clusters of the namespace]
    pub cluster: Option<String>,
    /// Archive to write [default: quorate-report-TIME.tar.gz]
    #[arg(long = "output-file", short = 'O')]
    pub file: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct Written {
    file: PathBuf,
    files: usize,
    /// What could not be read.
    problems: Vec<String>,
}

pub(super) async fn run(selection: &Selection, options: &Options, output: Format) -> anyhow::Result<()> {
    let backend = selection.backend().await?;
    let clusters = backend.clusters(options.cluster.as_deref()).await?;
    if clusters.is_empty() {
        bail!("{}", backend.hint_without_clusters());
    }

    let name = format!("quorate-report-{}", jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ"));
    let file = options
        .file
        .clone()
        .unwrap_or_else(|| PathBuf::from(format!("{name}.tar.gz")));
    let mut archive = Archive::create(&file, &name)?;
    archive.add("README.txt", CONTENT)?;
    archive.add(
        "version.txt",
        &format!("quorate {} on {}\n", env!("CARGO_PKG_VERSION"), std::env::consts::OS),
    )?;

    for known in &clusters {
        eprintln!("collecting {}", known.name);
        add_cluster(&mut archive, &*backend, known).await?;
    }
    backend.add_to_report(&mut archive, &clusters).await?;

    let (files, problems) = archive.finish()?;
    let written = Written { file, files, problems };
    table::print(&written, output, |_| {
        let mut text = format!("wrote {} ({} files)\n", written.file.display(), written.files);
        for problem in &written.problems {
            text.push_str(&format!("  not included: {problem}\n"));
        }
        text
    })
}

async fn add_cluster(archive: &mut Archive, backend: &dyn Backend, known: &KnownCluster) -> anyhow::Result<()> {
    let name = &known.name;
    let path = |file: &str| format!("{name}/{file}");
    archive.add_yaml(&path("status.yaml"), &known.status)?;
    match backend.backups(known).await {
        Ok(backups) => archive.add_yaml(&path("backups.yaml"), &backups)?,
        Err(error) => archive.add_result(&path("backups.yaml"), Err(describe::error(error)))?,
    }
    let plan = backend.plan(known).await.map(|plan| text_of(&plan));
    archive.add_result(&path("plan.txt"), plan.map_err(describe::error))?;
    let members = match backend.connect(known).await {
        Ok(members) => members,
        Err(error) => return archive.add_result(&path("metrics"), Err(describe::error(error))),
    };
    for endpoint in &members.endpoints {
        let metrics = members.get(endpoint, "/metrics", true).await;
        let metrics = match metrics {
            Ok(response) if response.status == 200 => Ok(String::from_utf8_lossy(&response.body).into_owned()),
            Ok(response) => Err(format!("HTTP status {}", response.status)),
            Err(error) => Err(describe::error(error)),
        };
        archive.add_result(&path(&format!("members/{}/metrics.txt", endpoint.name)), metrics)?;
    }
    Ok(())
}
