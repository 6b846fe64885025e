//! `kubectl quorate restore --plan`: the content and data loss of a restore, and its manifest.
//!
//! Invariant: it changes nothing. A restore is a new EtcdCluster, which the user applies.

use super::status::now;
use super::table::{self, bytes};
use super::target::{KnownCluster, Target};
use super::{Format, Selection};
use crate::api::schedule::parse_rfc3339;
use crate::api::{EtcdBackup, EtcdCluster};
use anyhow::{Context, bail};
use clap::Args;
use kube::ResourceExt;
use serde::Serialize;
use serde_json::{Value, json};
use std::fmt::Write;

#[derive(Debug, Clone, Args)]
pub struct Options {
    /// The cluster whose backups are looked through; may be left out when there is one only.
    pub cluster: Option<String>,
    /// Print the plan; required, because this command never restores by itself
    #[arg(long, required = true)]
    pub plan: bool,
    /// Name of the backup [default: the newest verified one]
    #[arg(long)]
    pub backup: Option<String>,
    /// Name of the new cluster [default: the old name with `-restored`]
    #[arg(long)]
    pub into: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Plan {
    backup: String,
    artifact: String,
    size_bytes: i64,
    revision: i64,
    keys: i64,
    etcd_version: String,
    /// When it was verified.
    verified: Option<String>,
    /// Seconds since the backup completed.
    age_seconds: Option<i64>,
    /// The highest known revision of the cluster.
    revision_known: Option<i64>,
    /// Maximum number of revisions that the backup lacks.
    revisions_lost: Option<i64>,
    warnings: Vec<String>,
    manifest: Value,
}

pub(super) async fn run(selection: &Selection, options: &Options, output: Format) -> anyhow::Result<()> {
    let target = Target::open(selection).await?;
    let known = target.one(options.cluster.as_deref()).await?;
    let backups = target.backups(&known.name).await?;
    let backup = chosen(&backups, &known.name, options.backup.as_deref())?;
    let into = options
        .into
        .clone()
        .unwrap_or_else(|| format!("{}-restored", known.name));
    let plan = plan(&known, backup, &into, now())?;
    table::print(&plan, output, |_| text(&plan))
}

fn chosen<'a>(backups: &'a [EtcdBackup], cluster: &str, name: Option<&str>) -> anyhow::Result<&'a EtcdBackup> {
    if let Some(name) = name {
        return backups
            .iter()
            .find(|backup| backup.name_any() == name)
            .with_context(|| format!("--backup {name}: {cluster} has no such EtcdBackup"));
    }
    backups
        .iter()
        .filter(|backup| backup.status.as_ref().is_some_and(|status| status.verified.is_some()))
        .max_by_key(|backup| {
            backup
                .status
                .as_ref()
                .and_then(|status| status.artifact.as_ref().map(|a| a.revision))
        })
        .with_context(|| format!("{cluster} has no verified backup; bootstrap.restore.source can name one in a store"))
}

fn plan(known: &KnownCluster, backup: &EtcdBackup, into: &str, now: i64) -> anyhow::Result<Plan> {
    let name = backup.name_any();
    let status = backup.status.clone().unwrap_or_default();
    let Some(artifact) = status.artifact else {
        bail!(
            "{name} has no artifact: {}",
            status.message.unwrap_or_else(|| backup.phase().to_string())
        );
    };
    let completed = status.completed_at.as_deref().and_then(parse_rfc3339);
    let age = completed
        .and_then(|at| i64::try_from(at.0 / 1000).ok())
        .map(|at| now - at);
    let highest = known.status.revision_high_water.max(known.status.revision);
    let lost = highest.map(|highest| (highest - artifact.revision).max(0));
    let mut warnings = Vec::new();
    if status.verified.is_none() {
        warnings.push(format!("{name} is not verified: choose a verified backup"));
    }
    if known.status.phase.as_deref() == Some("Running") {
        warnings.push(format!(
            "{} is running: {into} will be a second cluster, and clients keep using the first until you change them",
            known.name
        ));
    }
    let mut spec = match &known.object {
        Some(EtcdCluster { spec, .. }) => serde_json::to_value(spec)?,
        None => json!({ "replicas": known.status.replicas.max(1) }),
    };
    if let Some(spec) = spec.as_object_mut() {
        spec.remove("recovery");
    }
    spec["bootstrap"] = json!({ "restore": { "backupRef": { "name": name } } });
    let mut metadata = json!({ "name": into });
    if let Some(namespace) = known.object.as_ref().and_then(ResourceExt::namespace) {
        metadata["namespace"] = namespace.into();
    }
    Ok(Plan {
        manifest: json!({
            "apiVersion": "quorate.dev/v1alpha1", "kind": "EtcdCluster", "metadata": metadata, "spec": spec,
        }),
        artifact: artifact.uri,
        size_bytes: artifact.size_bytes,
        revision: artifact.revision,
        keys: artifact.keys,
        etcd_version: artifact.etcd_version,
        verified: status.verified.map(|verified| verified.time),
        age_seconds: age,
        revision_known: highest,
        revisions_lost: lost,
        warnings,
        backup: name,
    })
}

fn text(plan: &Plan) -> String {
    let mut text = String::new();
    let comment = |text: &mut String, line: String| {
        let _ = writeln!(text, "# {line}");
    };
    let size = bytes(u64::try_from(plan.size_bytes).unwrap_or(0));
    comment(
        &mut text,
        format!(
            "{}: revision {}, {} keys, {size}, by etcd {}",
            plan.backup, plan.revision, plan.keys, plan.etcd_version
        ),
    );
    comment(&mut text, format!("stored in {}", plan.artifact));
    comment(
        &mut text,
        match &plan.verified {
            Some(at) => format!("verified at {at}"),
            None => "not verified".to_owned(),
        },
    );
    match (plan.age_seconds, plan.revisions_lost) {
        (Some(age), Some(lost)) => comment(
            &mut text,
            format!("missing: writes of the last {} min, at most {lost} revisions", age / 60),
        ),
        _ => comment(&mut text, "unknown how much was written since".to_owned()),
    }
    comment(
        &mut text,
        "revisions are bumped and history is marked as compacted, so watchers list again".to_owned(),
    );
    for warning in &plan.warnings {
        comment(&mut text, format!("warning: {warning}"));
    }
    comment(
        &mut text,
        "nothing was changed; apply this manifest to restore:".to_owned(),
    );
    text.push_str(&serde_yaml::to_string(&plan.manifest).unwrap_or_default());
    text
}
