//! `quorate local delete`: requests the deletion of a cluster, and reports its progress.

use crate::api::etcd_cluster::DeletionPolicy;
use crate::api::events::EventReason;
use crate::api::status::{Activity, ConditionType, EtcdClusterStatus};
use crate::cli::backend;
use crate::cli::commands::Selection;
use crate::operator::runtime::local::records::Layout;
use crate::operator::runtime::local::{lock, up};
use crate::system::stdout::print_line;
use anyhow::{Context, bail};
use std::fs::File;
use std::io::{BufRead, BufReader, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(super) async fn describe(cluster: &str, directory: PathBuf) -> anyhow::Result<()> {
    let selection = Selection {
        dir: Some(directory),
        ..Selection::default()
    };
    let backend = selection.backend().await?;
    let spec = backend.spec(&backend.one(Some(cluster)).await?)?;
    let data = match spec
        .context("its deletionPolicy is unknown: start `quorate local up` first")?
        .deletion_policy
    {
        DeletionPolicy::Retain => "keep its data",
        DeletionPolicy::Delete => "delete its data",
        DeletionPolicy::SnapshotThenDelete => "delete its data after a final backup",
    };
    print_line(format_args!("{cluster}: would stop all members, and {data} (dry run)"));
    Ok(())
}

pub(super) async fn run(cluster: &str, directory: &Path) -> anyhow::Result<()> {
    let layout = Layout::new(directory, cluster);
    if !layout.root().is_dir() {
        bail!("there is no cluster {cluster} in {}", directory.display());
    }
    if lock::holder(directory).is_none() {
        bail!(
            "no operator manages {}: start `quorate local up` first",
            directory.display()
        );
    }

    // The log is deleted with the data, but stays readable while it is open.
    let events = open_at_end(&layout.file("events.log"));
    up::delete(&layout)?;
    print_line(format_args!("deleting {cluster}"));
    follow(cluster, directory, &layout).await?;

    match events.map(unsaved_writes) {
        Ok(None) => {}
        Ok(Some(warning)) => eprintln!("warning: {warning}"),
        Err(error) => eprintln!("warning: cannot tell whether the last writes were saved: events.log: {error}"),
    }
    if layout.root().is_dir() {
        print_line(format_args!(
            "its data is kept in {}. A cluster with this name resumes from it: to create a new one, move that directory away",
            layout.root().display()
        ))
    } else {
        print_line("its data is deleted")
    }
    Ok(())
}

/// Prints what the deletion waits for, until it has ended.
async fn follow(cluster: &str, directory: &Path, layout: &Layout) -> anyhow::Result<()> {
    let mut printed = None;
    while up::is_being_deleted(layout)? {
        if lock::holder(directory).is_none() {
            bail!("the operator stopped before {cluster} was deleted");
        }
        let mut statuses = backend::read_statuses(directory).into_iter().flatten();
        let known = statuses.find(|known| known.name == cluster);
        if let Some(line) = known.and_then(|known| progress(&known.status))
            && printed.as_ref() != Some(&line)
        {
            eprintln!("{cluster}: {line}");
            printed = Some(line);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

fn progress(status: &EtcdClusterStatus) -> Option<String> {
    let plan = status
        .plan
        .as_ref()
        .filter(|plan| plan.activity() != Activity::Settled)?;
    let stalled = status.condition(ConditionType::Stalled).filter(|one| one.is_true());
    Some(match (&plan.blocked_by, stalled) {
        (Some(why), _) => format!("blocked: {why}"),
        (None, Some(stalled)) => format!("stalled: {}", stalled.message),
        (None, None) => plan.next_action.clone(),
    })
}

fn open_at_end(path: &Path) -> std::io::Result<File> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::End(0))?;
    Ok(file)
}

fn unsaved_writes(events: File) -> Option<String> {
    let marker = format!(" {} ", EventReason::LastWritesUnsaved.name());
    let mut lines = BufReader::new(events).lines().map_while(Result::ok);
    lines.find_map(|line| Some(line.split_once(&marker)?.1.trim().to_owned()))
}
