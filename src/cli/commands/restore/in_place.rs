//! `kubectl quorate restore --in-place`: requests a rollback, shows the operator's plan, and approves it by its hash.
//!
//! Invariant: a request that is declined, refused or finished is withdrawn, so that none stays on the cluster.

use super::{Options, Plan, summary};
use crate::api::convert::{RECOVER_ANNOTATION, RESTORE_ANNOTATION};
use crate::api::status::ConditionReason;
use crate::api::status::ConditionType;
use crate::api::status::{ClusterPhase, MigrationKind, MigrationStatus, RecoveryStatus};
use crate::cli::backend::{Backend, KnownCluster};
use crate::cli::commands::follow::{ChangeOptions, follow, settled};
use crate::cli::commands::request::{annotate, token};
use crate::cli::commands::{Format, dry_run, table};
use crate::planner::resources::short_hash;
use crate::planner::spec::RestoreRequest;
use crate::system::environment::{Environment, SystemEnvironment};
use anyhow::{Context, bail};
use serde::Serialize;
use std::io::IsTerminal;
use std::time::Duration;

/// A rollback that cannot run for this long must not surprise its user later. A longer `--timeout` extends it.
const VALIDITY: Duration = Duration::from_secs(3600);
const RECORDING_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize)]
struct Outcome {
    cluster: String,
    backup: String,
    /// The plan that was approved.
    plan: String,
    done: bool,
    revision: Option<i64>,
    /// Set if a store does not know of the restore.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

pub(super) async fn run(
    backend: &dyn Backend,
    known: &KnownCluster,
    options: &Options,
    plan: &Plan,
    output: Format,
) -> anyhow::Result<()> {
    backend.require_operator()?;
    must_be_restorable(known)?;
    if options.change.dry_run {
        return dry_run::print(backend, known, &action(known, options, plan), summary(plan), output).await;
    }
    if !options.yes && !std::io::stdin().is_terminal() {
        bail!(
            "nothing was changed: without a terminal, confirm with --yes. The rollback would restore\n  {}",
            summary(plan).join("\n  ")
        );
    }

    let request = new_request(options, plan);
    annotate(backend, known, RESTORE_ANNOTATION, &request).await?;
    let offer = match confirm(backend, known, options, plan, &request).await {
        Ok(confirmed) => confirmed,
        Err(error) => {
            annotate(backend, known, RESTORE_ANNOTATION, "").await?;
            return Err(error);
        }
    };
    annotate(backend, known, RECOVER_ANNOTATION, &offer.hash).await?;

    let mut outcome = Outcome {
        cluster: known.name.clone(),
        backup: plan.source().to_owned(),
        plan: offer.plan.clone(),
        done: false,
        revision: None,
        warning: None,
    };
    if !options.change.no_wait {
        let now = wait_until_restored(backend, known, &options.change, &offer).await?;
        // The rollback has succeeded, so a store that has not recorded it yet causes only a warning.
        outcome.warning = wait_until_recorded(backend, now.clone()).await;
        (outcome.done, outcome.revision) = (true, now.status.revision);
    }

    table::print(&outcome, output, |_| {
        text(&outcome, plan, &backend.command("explain", known))
    })
}

fn must_be_restorable(known: &KnownCluster) -> anyhow::Result<()> {
    let name = &known.name;
    match known.status.phase() {
        _ if known.is_external() => {
            bail!("the members of {name} are external: restore it where it runs, or into a new cluster with --manifest")
        }
        _ if is_migrating(known) => {
            bail!(
                "{name} is being adopted or handed over: finish or undo that, \
                 or restore into a new cluster with --manifest"
            )
        }
        Some(
            phase @ (ClusterPhase::Paused
            | ClusterPhase::Hibernating
            | ClusterPhase::Deleting
            | ClusterPhase::Bootstrapping),
        ) => {
            bail!("{name} is {phase}: only a running cluster can be restored in place")
        }
        _ => must_not_be_recovering(known),
    }
}

/// A rollback is a way out of a stalled recovery, which stays as it is until the rollback is approved.
fn must_not_be_recovering(known: &KnownCluster) -> anyhow::Result<()> {
    let mut conditions = known.status.conditions.iter();
    let is_stalled = conditions.any(|known| known.kind == ConditionType::Stalled && known.is_true());
    match known.status.recovery.as_ref().filter(|recovery| recovery.acting) {
        Some(recovery) if recovery.request.is_some() => bail!("a restore of {} is in progress", known.name),
        Some(_) if !is_stalled => bail!(
            "{} is recovering from the loss of its quorum: run the command again once that has finished or stalled",
            known.name
        ),
        _ => Ok(()),
    }
}

/// Describes the rollback for a dry run.
fn action(known: &KnownCluster, options: &Options, plan: &Plan) -> String {
    let first = if options.no_backup || known.status.phase() == Some(ClusterPhase::QuorumLost) {
        ""
    } else {
        "back up the current state, then "
    };
    let state = plan
        .target
        .map_or_else(|| plan.source().to_owned(), |target| target.to_string());
    format!("{first}roll back to {state}")
}

/// Returns the annotation value that requests the rollback.
fn new_request(options: &Options, plan: &Plan) -> String {
    let skip = if options.no_backup {
        RestoreRequest::NO_BACKUP
    } else {
        ""
    };
    let at = plan
        .target
        .map(|target| format!("at={} ", target.encode()))
        .unwrap_or_default();
    let until = SystemEnvironment
        .timestamp()
        .plus(VALIDITY.max(Duration::from_secs(options.change.timeout)));

    let request = format!(
        "{} {} {:.4} until={} {at}{skip}",
        plan.source(),
        token(),
        short_hash(&jiff::Timestamp::now().to_string()),
        until.exact()
    );
    request.trim_end().to_owned()
}

/// Waits until the approved plan has succeeded or failed, and withdraws the request. Returns the restored cluster.
async fn wait_until_restored(
    backend: &dyn Backend,
    known: &KnownCluster,
    wait: &ChangeOptions,
    offer: &RecoveryStatus,
) -> anyhow::Result<KnownCluster> {
    let name = &known.name;
    let has_new_id = |now: &KnownCluster| now.status.cluster_id != known.status.cluster_id;
    // A recovery gives the cluster a new id too.
    let is_restored = |now: &KnownCluster| has_new_id(now) && now.status.restore_request == offer.request;
    let has_failed =
        |now: &KnownCluster| !is_restored(now) && (has_new_id(now) || refusal(now, Some(&offer.hash)).is_some());
    let has_ended = |now: &KnownCluster| has_failed(now) || (is_restored(now) && settled(now));

    let now = follow(backend, name, wait, |_| None, has_ended).await?;
    annotate(backend, known, RESTORE_ANNOTATION, "").await?;

    if has_failed(&now) && has_new_id(&now) {
        bail!("{name} was recovered in the meantime, and has not been rolled back: run the command again");
    }
    if has_failed(&now) {
        bail!(
            "{name} was not changed: {}",
            refusal(&now, Some(&offer.hash)).unwrap_or_default()
        );
    }
    Ok(now)
}

/// Waits until every store knows of the restore, or until that has failed.
/// Returns the message of the condition if one does not.
async fn wait_until_recorded(backend: &dyn Backend, mut now: KnownCluster) -> Option<String> {
    let end = tokio::time::Instant::now() + RECORDING_TIMEOUT;
    loop {
        let mut conditions = now.status.conditions.iter();
        let unrecorded = conditions
            .find(|known| known.kind == ConditionType::RestoreRecorded && known.is_false())?
            .clone();
        if unrecorded.reason != ConditionReason::Recording || tokio::time::Instant::now() > end {
            return Some(unrecorded.message);
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
        now = backend.one(Some(&now.name)).await.unwrap_or(now);
    }
}

/// Whether the cluster has external members, or may get them.
fn is_migrating(known: &KnownCluster) -> bool {
    let kind = known.status.migration.as_ref().and_then(MigrationStatus::kind);
    kind == Some(MigrationKind::Handover) || known.external_members().next().is_some()
}

/// Why the operator does not continue with the request, or with the plan that has this hash.
fn refusal<'a>(known: &'a KnownCluster, hash: Option<&str>) -> Option<&'a str> {
    if let (Some(offer), Some(hash)) = (&known.status.recovery, hash)
        && offer.hash != hash
        // A stalled recovery is reported until the operator has read the approval.
        && !(offer.acting && offer.request.is_none())
    {
        return Some(&offer.plan);
    }
    let mut stalled = known
        .status
        .conditions
        .iter()
        .filter(|known| known.kind == ConditionType::Stalled && known.is_true());
    stalled
        .find(|known| {
            matches!(
                known.reason(),
                Some(ConditionReason::RestoreRefused | ConditionReason::BackupBeforeRestore)
            )
        })
        .map(|known| known.message.as_str())
}

/// Waits for the operator's offer, which is its plan for `request`, and returns it once the user has confirmed it.
/// `known` is the cluster as it was before the request.
async fn confirm(
    backend: &dyn Backend,
    known: &KnownCluster,
    options: &Options,
    plan: &Plan,
    request: &str,
) -> anyhow::Result<RecoveryStatus> {
    let offer = |now: &KnownCluster| {
        let offer = now.status.recovery.clone();
        offer.filter(|offer| offer.request.as_deref() == Some(request))
    };
    // A refusal that was in the status before this request is not the response to it.
    let is_refused = |now: &KnownCluster| refusal(now, None).is_some() && refusal(now, None) != refusal(known, None);

    let wait = ChangeOptions {
        no_wait: false,
        dry_run: false,
        timeout: 300,
    };
    let now = follow(
        backend,
        &known.name,
        &wait,
        |_| None,
        |now| offer(now).is_some() || is_refused(now),
    )
    .await?;
    let offer = offer(&now).with_context(|| refusal(&now, None).unwrap_or_default().to_owned())?;

    eprintln!(
        "{}\nplan {}: {}\nall clients lose their connection until the restored member serves",
        summary(plan).join("\n"),
        offer.hash,
        offer.plan
    );
    if !options.yes {
        eprint!("type the name of the cluster to roll it back: ");
        let mut line = String::new();
        std::io::stdin().read_line(&mut line)?;
        anyhow::ensure!(line.trim() == known.name, "not confirmed: nothing was changed");
    }
    Ok(offer)
}

/// `explain` is the command that shows the progress.
fn text(outcome: &Outcome, plan: &Plan, explain: &str) -> String {
    let name = &outcome.cluster;
    if !outcome.done {
        return format!("{name}: the restore is approved; {explain} shows its progress\n");
    }

    let warning = outcome.warning.as_ref().map(|warning| format!("warning: {warning}\n"));
    let replayed = plan.target.map(|target| format!(", replayed up to {target}"));
    format!(
        "{}{name}: restored from {}{}\n",
        warning.unwrap_or_default(),
        outcome.backup,
        replayed.unwrap_or_default()
    )
}
