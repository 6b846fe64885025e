//! `kubectl quorate backup`: creates an `EtcdBackup` and waits for it.
//!
//! Invariants:
//! - The new object has the settings of a policy but does not belong to it, so the policy's retention ignores it.
//! - A suspended policy that has never run writes nothing into the directory from which its cluster was created.

use super::follow::ChangeOptions;
use super::table::{self, bytes};
use super::{Format, Selection, dry_run};
use crate::api::etcd_backup::BackupPhase;
use crate::api::etcd_backup::EtcdBackupStatus;
use crate::api::status::Condition;
use crate::api::status::ConditionType;
use crate::api::{EtcdBackup, convert};
use crate::backup::recovery::stores::protected_origin;
use crate::cli::backend::{Backend, KnownCluster};
use crate::cli::describe::to_the_second;
use crate::planner::Timestamp;
use anyhow::{Context, bail};
use clap::Args;
use kube::ResourceExt;
use kube::api::ObjectMeta;
use serde::Serialize;
use std::time::Duration;
use tokio::time::Instant;

#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Name of the cluster; optional if there is only one
    pub cluster: Option<String>,
    /// EtcdBackup to copy the settings from [default: the only policy of the cluster]
    #[arg(long)]
    pub like: Option<String>,
    /// Name of the new EtcdBackup [default: the policy's name and the time]
    #[arg(long)]
    pub name: Option<String>,
    #[command(flatten)]
    pub change: ChangeOptions,
}

#[derive(Debug, Serialize)]
struct Outcome {
    name: String,
    status: EtcdBackupStatus,
}

pub(super) async fn run(selection: &Selection, options: &Options, output: Format) -> anyhow::Result<()> {
    let backend = selection.backend().await?;
    let known = backend.one(options.cluster.as_deref()).await?;
    let existing = backend.backups(&known).await?;
    let template = template(&existing, &known.name, options.like.as_deref())?;
    if let Some(restored) = &known.status.restored {
        let uid = backend.creation(&known)?.and_then(|creation| creation.uid);
        if let Some(origin) = protected_origin(template, &existing, restored, uid.as_deref()) {
            bail!(
                "{} was created from {origin}, and EtcdBackup {} is suspended and has never run. If this is a drill, a \
                 backup there could replace the original cluster's data after a loss. Give the policy's destination \
                 another prefix or path. Resume the policy only once the original cluster is gone",
                known.name,
                template.name_any()
            );
        }
    }

    let now = jiff::Timestamp::now();
    let name = match &options.name {
        Some(name) => name.clone(),
        None => unused_name(
            &format!("{}-{}", template.name_any(), now.strftime("%Y%m%d%H%M%S")),
            &existing,
        ),
    };
    // The local backend uses the name as a file name, and has no API server to validate it.
    let is_plain = name.starts_with(char::is_alphanumeric) && !name.contains('/');
    anyhow::ensure!(is_plain, "--name {name:?} is not an object name: use a-z, 0-9 and -");

    // Without waiting, a backup can be queued for an operator that starts later.
    if !options.change.no_wait {
        backend.require_operator()?;
    }

    let moment = Timestamp(u64::try_from(now.as_millisecond()).unwrap_or(0));
    let mut object = convert::child(template, &name, moment);
    // The backup must not belong to the policy, whose retention would delete it.
    object.metadata = ObjectMeta {
        name: Some(name.clone()),
        namespace: object.metadata.namespace,
        ..ObjectMeta::default()
    };
    backend.create_backup(&known, object, options.change.dry_run).await?;
    if options.change.dry_run {
        let action = format!("take the backup {name} with the settings of {}", template.name_any());
        return dry_run::print(&*backend, &known, &action, Vec::new(), output).await;
    }

    eprintln!("{name}: created");
    let status = if options.change.no_wait {
        EtcdBackupStatus::default()
    } else {
        wait_for(&*backend, &known, &name, &options.change).await?
    };
    let failed = matches!(status.phase, Some(BackupPhase::Failed | BackupPhase::Unusable));
    let outcome = Outcome { name, status };
    table::print(&outcome, output, |_| text(&outcome))?;

    if failed {
        bail!(
            "{}: {}",
            outcome.name,
            outcome.status.message.as_deref().unwrap_or("the backup failed")
        );
    }
    if verification(&outcome.status).is_some_and(Condition::is_false) {
        bail!(
            "{} is stored, but may contain damaged data: see docs/runbooks/corruption.md",
            outcome.name
        );
    }
    Ok(())
}

/// Adds a number to the name if another backup was requested in the same second.
fn unused_name(stem: &str, existing: &[EtcdBackup]) -> String {
    let (mut name, mut number) = (stem.to_owned(), 1);
    while existing.iter().any(|backup| backup.name_any() == name) {
        number += 1;
        name = format!("{stem}-{number}");
    }
    name
}

fn verification(status: &EtcdBackupStatus) -> Option<&Condition> {
    status
        .conditions
        .iter()
        .find(|known| known.kind == ConditionType::Verified)
}

fn template<'a>(existing: &'a [EtcdBackup], cluster: &str, like: Option<&str>) -> anyhow::Result<&'a EtcdBackup> {
    if let Some(name) = like {
        return existing
            .iter()
            .find(|backup| backup.name_any() == name)
            .with_context(|| format!("--like {name}: {cluster} has no such EtcdBackup"));
    }
    let policies: Vec<&EtcdBackup> = existing
        .iter()
        .filter(|backup| backup.spec.schedule.is_some())
        .collect();
    match policies.as_slice() {
        [policy] => Ok(policy),
        [] => bail!(
            "{cluster} has no backup policy: name an EtcdBackup with --like, or apply one of \
             config/samples/backup-*.yaml"
        ),
        several => {
            let names: Vec<String> = several.iter().map(|policy| policy.name_any()).collect();
            bail!(
                "{cluster} has several policies: select one with --like: {}",
                names.join(", ")
            )
        }
    }
}

async fn wait_for(
    backend: &dyn Backend,
    cluster: &KnownCluster,
    name: &str,
    wait: &ChangeOptions,
) -> anyhow::Result<EtcdBackupStatus> {
    let end = Instant::now() + Duration::from_secs(wait.timeout);
    let mut printed = String::new();
    loop {
        let object = backend.backup(cluster, name).await?;
        let status = object.context("the EtcdBackup was deleted")?.status.unwrap_or_default();

        let phase = status.phase.unwrap_or_default();
        let line = match &status.message {
            Some(message) => format!("{phase}: {message}"),
            None => phase.to_string(),
        };
        if line != printed {
            eprintln!("{name}: {line}");
            printed = line;
        }

        if matches!(
            phase,
            BackupPhase::Completed | BackupPhase::Unusable | BackupPhase::Failed
        ) {
            return Ok(status);
        }
        if Instant::now() > end {
            bail!(
                "{name} has not finished after {} s; the operator continues",
                wait.timeout
            );
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

fn text(outcome: &Outcome) -> String {
    let status = &outcome.status;
    let Some(artifact) = &status.artifact else {
        return format!("{}: {}\n", outcome.name, status.phase.unwrap_or_default());
    };
    let detail = verification(status).map_or(String::new(), |condition| format!(": {}", condition.message));
    let verified = match &status.verified {
        Some(verified) => {
            let keys = artifact
                .store
                .get("liveKeys")
                .cloned()
                .unwrap_or_else(|| verified.keys.to_string());
            format!("verified at {} ({keys} keys){detail}", to_the_second(&verified.time))
        }
        None => format!("not verified{detail}"),
    };
    format!(
        "{}: revision {}, {} in {}, {verified}\n",
        outcome.name,
        artifact.revision,
        bytes(u64::try_from(artifact.size_bytes).unwrap_or(0)),
        artifact.uri
    )
}
