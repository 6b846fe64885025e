//! Lets the operator check the snapshot that a restore would start from.

use super::Options;
use crate::api::EtcdBackup;
use crate::api::etcd_backup::CHECK;
use crate::api::status::ConditionStatus;
use crate::api::status::ConditionType;
use crate::cli::backend::{Backend, KnownCluster};
use crate::cli::describe;
use anyhow::{Context, bail};
use kube::ResourceExt;
use std::time::Duration;

/// Time for the operator to check a backup.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Lets the operator check that the backup can still be restored. Returns the EtcdBackup, whose status has the result,
/// and a warning if the check had no result.
pub(super) async fn check(
    backend: &dyn Backend,
    cluster: &KnownCluster,
    backup: &EtcdBackup,
    options: &Options,
) -> (EtcdBackup, Option<String>) {
    // A check annotates the EtcdBackup and starts a job, which a dry run must not do.
    if options.change.dry_run {
        return (backup.clone(), Some("a dry run does not check the store".to_owned()));
    }

    // An in-place restore is refused without a result, so it gives the check's pod the whole `--timeout` to get a node
    // and an image.
    let limit = Duration::from_secs(if options.in_place { options.change.timeout } else { 0 }).max(CHECK_TIMEOUT);
    let (name, request) = (backup.name_any(), jiff::Timestamp::now().as_millisecond().to_string());
    let checked = async {
        backend.require_operator()?;
        backup.artifact().context("the backup has not completed")?;
        backend.annotate_backup(cluster, &name, CHECK, &request).await?;
        eprintln!("{name}: checking the stored backup");

        let start = tokio::time::Instant::now();
        loop {
            tokio::time::sleep(Duration::from_millis(300)).await;
            let object = backend.backup(cluster, &name).await?;
            let object = object.context("its EtcdBackup was deleted")?;
            if object.checked_for().1 == Some(&request) {
                return anyhow::Ok(object);
            }
            // A pod that is reported as blocked gets only `CHECK_TIMEOUT` to start, even if `limit` is longer.
            if let Some(problem) = object.pod_problem()
                && start.elapsed() >= CHECK_TIMEOUT
            {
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
                .find(|known| known.kind == ConditionType::Restorable && known.status() == ConditionStatus::Unknown);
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
