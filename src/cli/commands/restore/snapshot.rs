//! Lets the operator check the snapshot that a restore would start from.

use super::Options;
use crate::api::EtcdBackup;
use crate::api::etcd_backup::{BackupPhase, CHECK, RESTORABLE};
use crate::api::status::ConditionStatus;
use crate::cli::backend::{Backend, KnownCluster};
use crate::cli::describe;
use crate::operator::reconciler::backups::lifecycle::is_checked;
use anyhow::{Context, bail};
use kube::ResourceExt;
use std::time::Duration;

/// Time for the operator to check a backup.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) enum Candidates<'a> {
    /// It is restored as it is.
    Only(&'a EtcdBackup),
    /// A replay starts from the first of these that can be read.
    Bases(Vec<&'a EtcdBackup>),
}

#[derive(Default)]
pub(super) struct Checked {
    /// The object after its check; `None` if no usable base of a replay is known.
    pub snapshot: Option<EtcdBackup>,
    /// Why it is unknown whether the snapshot can be restored.
    pub unchecked: Option<String>,
    /// Names of the bases that turned out to be unusable.
    pub skipped: Vec<String>,
    pub warnings: Vec<String>,
}

pub(super) async fn choose(
    backend: &dyn Backend,
    cluster: &KnownCluster,
    options: &Options,
    candidates: Candidates<'_>,
) -> Checked {
    // An in-place restore is refused without the check, whose pod may have to wait for a node or an image.
    let limit = Duration::from_secs(if options.in_place { options.change.timeout } else { 0 }).max(CHECK_TIMEOUT);
    let (candidates, may_skip) = match candidates {
        Candidates::Only(backup) => (vec![backup], false),
        Candidates::Bases(bases) => (bases, true),
    };
    let mut result = Checked::default();
    for candidate in candidates {
        let (checked, problem) = match options.change.dry_run {
            // A check annotates the EtcdBackup, and starts a job.
            true => (candidate.clone(), Some("a dry run does not check the store".to_owned())),
            false => check(backend, cluster, candidate, limit).await,
        };
        if !may_skip || checked.phase() == BackupPhase::Completed {
            (result.snapshot, result.unchecked) = (Some(checked), problem);
            return result;
        }
        result.skipped.push(checked.name_any());
        result.warnings.push(unusable(&checked));
    }
    if !result.skipped.is_empty() {
        let warning = "the restore will fail unless the store has another snapshot before the target";
        result.warnings.push(warning.to_owned());
    }
    result
}

/// Lets the operator check that the backup can still be restored. Returns the object afterwards, and a warning if that is unknown.
async fn check(
    backend: &dyn Backend,
    cluster: &KnownCluster,
    backup: &EtcdBackup,
    limit: Duration,
) -> (EtcdBackup, Option<String>) {
    let (name, request) = (backup.name_any(), jiff::Timestamp::now().as_millisecond().to_string());
    let checked = async {
        backend.require_operator()?;
        backup.artifact().context("the backup has not completed")?;
        backend.annotate_backup(cluster, &name, CHECK, &request).await?;
        eprintln!("{name}: checking the stored backup");
        let start = tokio::time::Instant::now();
        loop {
            tokio::time::sleep(Duration::from_millis(300)).await;
            let mut all = backend.backups(cluster).await?.into_iter();
            let object = all.find(|object| object.name_any() == name);
            let object = object.context("its EtcdBackup was deleted")?;
            if is_checked(&object, &request) {
                return anyhow::Ok(object);
            }
            if let Some(problem) = object.pod_problem().filter(|_| start.elapsed() >= CHECK_TIMEOUT) {
                bail!("{problem}");
            }
        }
    };
    match tokio::time::timeout(limit, checked)
        .await
        .unwrap_or_else(|_| bail!("the operator did not respond"))
    {
        Ok(object) => {
            let conditions = object.status.iter().flat_map(|status| &status.conditions);
            let unknown = conditions
                .into_iter()
                .find(|known| known.kind == RESTORABLE && known.status() == ConditionStatus::Unknown);
            let warning = unknown.map(|condition| format!("{name} {}", condition.message));
            (object, warning)
        }
        Err(error) => (
            backup.clone(),
            Some(format!(
                "it is unknown whether {name} is still in its store: {}",
                describe::error(error)
            )),
        ),
    }
}

pub(super) fn unusable(backup: &EtcdBackup) -> String {
    let message = backup.status.as_ref().and_then(|status| status.message.clone());
    let why = message.unwrap_or_else(|| format!("it is {}", backup.phase()));
    format!("{} is not usable: {why}", backup.name_any())
}
