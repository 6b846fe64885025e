//! `quorate local up`: reconciles the clusters of a manifest file, and applies edits of the file.
//!
//! Invariants:
//! 1. An invalid edit changes nothing: it is reported, and the last valid version remains in effect. Nor does one that
//!    is still being written.
//! 2. Only a command deletes a cluster. One that is missing from the file keeps running.
//! 3. Clusters never wait for each other: each has its own task.
//! 4. A shutdown stops the members and keeps their data. If the operator is killed, they keep running.

use super::backups::{LocalBackups, Sources};
use super::manifests::{self, Manifests};
use super::{Layout, LocalRuntime, lock, now};
use crate::api::EtcdCluster;
use crate::api::events::EventReason;
pub(super) use crate::api::keys::DELETED_AT;
use crate::api::schedule::rfc3339;
use crate::operator::reconciler::runtime::{Event, Runtime};
use crate::operator::reconciler::{Memory, reconcile};
use crate::system::files;
use crate::system::process::Programs;
use futures_util::FutureExt;
use kube::ResourceExt;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

const FILE_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Retry interval after a failed reconciliation, for example with a full disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The file with annotations that were set by commands.
pub(super) const REQUESTS: &str = "requests.json";
/// The file of a directory with the reason why the manifest is refused, while it is.
const REFUSAL: &str = "refused.json";
/// The path of the manifest. Commands that read backups need its Secrets.
const MANIFEST_PATH: &str = "manifest-path.json";

#[derive(Debug, Clone)]
pub struct Options {
    pub file: PathBuf,
    pub directory: PathBuf,
    pub programs: Programs,
    /// Print events.
    pub verbose: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Lock(#[from] lock::Error),
    #[error(transparent)]
    File(#[from] files::Error),
    #[error(transparent)]
    Manifest(#[from] manifests::Error),
}

/// Runs until `stop` is set, then stops all members.
pub async fn up(options: &Options, mut stop: watch::Receiver<bool>) -> Result<(), Error> {
    let _lock = lock::Lock::take(&options.directory).await?;
    let directory = std::fs::canonicalize(&options.directory).map_err(files::failed("find", &options.directory))?;
    let mut good = Manifests::read(&options.file)?;
    let mut last = Ok(good.clone());
    files::remove(&directory.join(REFUSAL))?;
    let manifest = std::path::absolute(&options.file).unwrap_or_else(|_| options.file.clone());
    files::write_json(&directory.join(MANIFEST_PATH), &manifest.to_string_lossy())?;

    let mut refused: Option<String> = None;
    let mut running: BTreeMap<String, Running> = BTreeMap::new();
    // These clusters were deleted, but are still in the file.
    let mut deleted: BTreeSet<String> = BTreeSet::new();
    let (accepted, manifests) = watch::channel(Arc::new(good.clone()));
    let sources = Sources::default();
    let backups = LocalBackups::new(
        &directory,
        options.programs.clone(),
        options.verbose,
        manifests.clone(),
        Arc::clone(&sources),
    );
    let mut backups = Some(backups);
    let mut backup_task = None;

    loop {
        running.retain(|name, cluster| match (&mut cluster.task).now_or_never() {
            Some(Ok(Ended::Deleted)) => {
                deleted.insert(name.clone());
                false
            }
            // A panicked task is started again.
            Some(_) => false,
            None => true,
        });
        deleted.retain(|name| good.clusters.contains_key(name));
        apply(&manifests, options, &directory, &stop, &mut running, &deleted, &sources)?;
        // The backup task starts once, after `apply` has created the cluster directories in which it stores objects.
        backup_task = backup_task.or_else(|| Some(AbortOnDropHandle::new(tokio::spawn(backups.take()?.run()))));

        tokio::select! {
            () = tokio::time::sleep(FILE_POLL_INTERVAL) => {}
            _ = stop.wait_for(|stop| *stop) => break,
        }

        let edited = Manifests::read(&options.file).and_then(|edited| {
            let problems = edited.forbidden_changes(&good, &directory);
            if problems.is_empty() {
                Ok(edited)
            } else {
                Err(manifests::Error::refused(&options.file, problems))
            }
        });
        let edited = edited.map_err(|error| error.to_string());
        // Act only on two equal reads in a row, because the file may still be being written.
        if edited != last {
            last = edited;
            continue;
        }

        match edited {
            Ok(edited) => {
                if refused.take().is_some() {
                    eprintln!("{} is accepted again", options.file.display());
                    files::remove(&directory.join(REFUSAL))?;
                }
                if good != edited {
                    good = edited;
                    accepted.send_replace(Arc::new(good.clone()));
                }
            }
            Err(text) => {
                if refused.as_ref() != Some(&text) {
                    report(options, &directory, &good, &text);
                    refused = Some(text);
                }
            }
        }
    }

    drop(backup_task);
    for (_, cluster) in running {
        // The members of a panicked task keep running, and are found by the next start.
        let _ = cluster.task.await;
    }
    Ok(())
}

struct Running {
    task: JoinHandle<Ended>,
    /// It is not in the file, which was reported.
    missing: bool,
}

/// Why a cluster is not reconciled any more.
enum Ended {
    Stopped,
    Deleted,
}

/// Starts a task for every new cluster.
fn apply(
    receiver: &watch::Receiver<Arc<Manifests>>,
    options: &Options,
    directory: &Path,
    stop: &watch::Receiver<bool>,
    running: &mut BTreeMap<String, Running>,
    deleted: &BTreeSet<String>,
    sources: &Sources,
) -> Result<(), Error> {
    let manifests = Arc::clone(&receiver.borrow());
    for (name, cluster) in manifests.clusters.iter().filter(|(name, _)| !deleted.contains(*name)) {
        if let Some(cluster) = running.get_mut(name) {
            cluster.missing = false;
            continue;
        }

        let wake = Arc::new(Notify::new());
        let mut runtime = LocalRuntime::open(
            directory,
            name,
            options.programs.clone(),
            Arc::clone(&wake),
            options.verbose,
        )?;
        runtime.sources = Arc::clone(sources);
        let task = tokio::spawn(manage(runtime, cluster.clone(), receiver.clone(), stop.clone(), wake));
        running.insert(name.clone(), Running { task, missing: false });
    }

    // Only a command deletes a cluster, so one that has left the file is just reported, once.
    for (name, cluster) in running {
        if !manifests.clusters.contains_key(name) && !std::mem::replace(&mut cluster.missing, true) {
            let message = format!(
                "{name} is no longer in {} and keeps running; to delete it: quorate local delete {name} --dir {}",
                options.file.display(),
                options.directory.display()
            );
            super::log_event(
                &Layout::new(directory, name),
                &Event::warning(EventReason::NotInFile, message),
                options.verbose,
            );
        }
    }
    Ok(())
}

/// The manifest that was last applied to a directory.
pub fn manifest_path(directory: &Path) -> Option<PathBuf> {
    files::read_json(&directory.join(MANIFEST_PATH)).ok().flatten()
}

/// Why the manifest of a directory is refused.
pub fn refusal(directory: &Path) -> Option<String> {
    files::read_json(&directory.join(REFUSAL)).ok().flatten()
}

/// Reports an invalid edit.
fn report(options: &Options, directory: &Path, good: &Manifests, text: &str) {
    if let Err(error) = files::write_json(&directory.join(REFUSAL), &text) {
        tracing::warn!("{error}");
    }
    eprintln!("{text}\nthe last valid version remains in effect");
    for name in good.clusters.keys() {
        let event = Event::warning(EventReason::ManifestRefused, text.replace('\n', " "));
        super::log_event(&Layout::new(directory, name), &event, false);
    }
    tracing::debug!(file = %options.file.display(), "manifest refused");
}

/// Reconciles one cluster until it is deleted or the operator stops.
async fn manage(
    mut runtime: LocalRuntime,
    mut cluster: EtcdCluster,
    mut desired: watch::Receiver<Arc<Manifests>>,
    mut stop: watch::Receiver<bool>,
    wake: Arc<Notify>,
) -> Ended {
    let mut memory = Memory::default();
    let mut failed: Option<String> = None;
    let mut was_settled = false;

    loop {
        let manifests = Arc::clone(&desired.borrow_and_update());
        if let Some(written) = manifests.clusters.get(&cluster.name_any()) {
            cluster.clone_from(written);
        }
        let next = tokio::select! {
            // An interrupted step is resumed by the next operator, as after a crash.
            next = once(&mut runtime, &cluster, manifests, &mut memory) => next,
            _ = stop.wait_for(|stop| *stop) => break,
        };

        let pause = match next {
            Ok(None) => return Ended::Deleted,
            Ok(Some((pause, settled))) => {
                failed = None;
                if settled && !was_settled {
                    let env = runtime.layout().file("client.env");
                    let event = Event::normal(
                        EventReason::Settled,
                        format!("the cluster is ready; to use it: . {}", env.display()),
                    );
                    runtime.emit(&event).await;
                }
                was_settled = settled;
                pause
            }
            Err(error) => {
                let message = error.to_string();
                if failed.as_ref() != Some(&message) {
                    runtime
                        .emit(&Event::warning(EventReason::Reconcile, message.clone()))
                        .await;
                    failed = Some(message);
                }
                RETRY_INTERVAL
            }
        };

        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = wake.notified() => {}
            _ = desired.changed() => {}
            _ = stop.wait_for(|stop| *stop) => break,
        }
    }

    runtime.stop_all().await;
    Ended::Stopped
}

/// Returns the requeue interval and whether the cluster is settled, or `None` once it is deleted.
async fn once(
    runtime: &mut LocalRuntime,
    cluster: &EtcdCluster,
    manifests: Arc<Manifests>,
    memory: &mut Memory,
) -> anyhow::Result<Option<(Duration, bool)>> {
    runtime.observer.update(cluster, manifests)?;
    let outcome = reconcile(runtime, memory).await?;
    if outcome.released {
        forget_deletion(runtime.layout())?;
    }
    Ok((!outcome.released).then_some((outcome.requeue, outcome.settled)))
}

/// Requests the deletion of a cluster, which its `deletionPolicy` governs.
pub fn delete(layout: &Layout) -> Result<(), files::Error> {
    request(layout, DELETED_AT, &rfc3339(now()))
}

/// Whether a requested deletion has not been carried out yet. The request may be deleted before the rest of the
/// directory.
pub fn is_being_deleted(layout: &Layout) -> Result<bool, files::Error> {
    let requests: Option<BTreeMap<String, String>> = files::read_json(&layout.file(REQUESTS))?;
    Ok(layout.root().is_dir() && requests.is_none_or(|requests| requests.contains_key(DELETED_AT)))
}

/// After its deletion, a cluster can be created again on the data that it retained.
fn forget_deletion(layout: &Layout) -> Result<(), files::Error> {
    let mut all = requests(layout)?;
    match all.remove(DELETED_AT) {
        Some(_) => files::write_json(&layout.file(REQUESTS), &all).map(drop),
        None => Ok(()),
    }
}

/// Annotations that were set by commands. They override those of the manifest.
pub(super) fn requests(layout: &Layout) -> Result<BTreeMap<String, String>, files::Error> {
    Ok(files::read_json(&layout.file(REQUESTS))?.unwrap_or_default())
}

/// Sets an annotation, which the operator reads in its next reconciliation.
pub fn request(layout: &Layout, annotation: &str, value: &str) -> Result<(), files::Error> {
    let mut all = requests(layout)?;
    all.insert(annotation.to_owned(), value.to_owned());
    files::write_json(&layout.file(REQUESTS), &all).map(drop)
}
