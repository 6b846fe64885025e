//! `quorate revoke`: replaces every credential that the operator has issued for a cluster.

use super::follow::follow;
use super::request::{Request, annotate, open};
use super::{Format, Selection, dry_run, table};
use crate::api::convert::cluster_spec;
use crate::api::keys::REVOKE_ANNOTATION;
use crate::api::status::ConditionType;
use crate::cli::backend::{Backend, KnownCluster};
use crate::planner::revocation::user_managed_fields;
use crate::system::environment::{Environment, SystemEnvironment};
use anyhow::ensure;
use serde::Serialize;

const ACTION: &str =
    "replace the CAs, the generated passwords and the token key, and restart the members one at a time";

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Confirm that all clients lose access until they have read their Secrets again
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    request: Request,
}

#[derive(Serialize)]
struct Outcome<'a> {
    cluster: &'a str,
    token: &'a str,
    done: bool,
    message: String,
    notes: Vec<String>,
}

pub(super) async fn run(selection: &Selection, options: &Options, output: Format) -> anyhow::Result<()> {
    let (backend, known) = open(selection, &options.request).await?;
    ensure!(
        known.external_members().next().is_none(),
        "{} has members that the operator does not run: replace their credentials where they run, \
         or finish the migration",
        known.name
    );

    let (notes, change) = (preview(&*backend, &known), &options.request.change);
    if change.dry_run || !options.yes {
        dry_run::print(&*backend, &known, ACTION, notes, output).await?;
        ensure!(change.dry_run, "nothing was revoked: add --yes to confirm");
        return Ok(());
    }

    let token = SystemEnvironment.timestamp().exact();
    annotate(&*backend, &known, REVOKE_ANNOTATION, &token).await?;
    // The token in the message distinguishes the result of this request from that of an earlier one.
    let result = |known: &KnownCluster| {
        let done = known
            .status
            .condition(ConditionType::CredentialsRevoked)
            .filter(|found| found.is_true())?;
        Some(done.message.strip_prefix(&format!("{token}: "))?.to_owned())
    };
    let message = if change.no_wait {
        format!("requested; {} shows the progress", backend.command("explain", &known))
    } else {
        let last = follow(&*backend, &known.name, change, |_| None, |now| result(now).is_some()).await?;
        result(&last).unwrap_or_default()
    };

    let outcome = Outcome {
        cluster: &known.name,
        token: &token,
        done: !change.no_wait,
        message,
        notes,
    };
    table::print(&outcome, output, |_| {
        format!(
            "{}: {}\n{}",
            known.name,
            outcome.message,
            super::status::indented(&outcome.notes.join("\n"))
        )
    })
}

/// Who must reload, and what is not replaced.
fn preview(backend: &dyn Backend, known: &KnownCluster) -> Vec<String> {
    let places = backend.published_credentials(known);
    let mut notes: Vec<String> = places
        .iter()
        .map(|place| format!("must reload: the users of {place}"))
        .collect();
    notes.push("restart the clients that read their files only once, such as kube-apiservers".to_owned());
    if let Some(Ok(spec)) = known
        .object
        .as_ref()
        .map(|object| cluster_spec(object, &[], Default::default()))
    {
        let kept = user_managed_fields(&spec).into_iter();
        notes.extend(
            kept.map(|field| {
                format!("not replaced: the credentials in {field}. If they have leaked, replace them first")
            }),
        );
    }
    if known.status.replicas == 1 {
        notes.push("the cluster is down while its only member restarts".to_owned());
    }
    notes
}
