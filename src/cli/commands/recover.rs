//! `kubectl quorate recover`: follows a cluster that has lost its quorum, and approves the operator's recovery plan.
//!
//! Invariants:
//! 1. Nothing is written before the user has approved a plan. Afterwards, the command only waits.
//! 2. An approval names the plan that the user was shown, by its hash.

mod guide;

use super::follow::{follow, settled};
use super::request::{Request, annotate, open, print_outcome};
use super::{Format, Selection, dry_run};
use crate::api::convert::RECOVER_ANNOTATION;
use crate::cli::backend::{Backend, KnownCluster};
use anyhow::bail;
use clap::Args;

#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Approve the recovery plan with this hash, without a question
    #[arg(long, value_name = "HASH")]
    pub approve: Option<String>,
    #[command(flatten)]
    pub request: Request,
}

pub(super) async fn run(selection: &Selection, options: &Options, output: Format) -> anyhow::Result<()> {
    let (backend, known) = open(selection, &options.request).await?;
    match &options.approve {
        Some(hash) => approve(&*backend, &known, hash, &options.request, output).await,
        None => guide::run(&*backend, known, &options.request.change, output).await,
    }
}

async fn approve(
    backend: &dyn Backend,
    known: &KnownCluster,
    hash: &str,
    request: &Request,
    output: Format,
) -> anyhow::Result<()> {
    let explain = backend.command("explain", known);
    if known.status.recovery.as_ref().is_none_or(|offer| offer.hash != hash) {
        bail!(
            "--approve {hash}: {} has no such recovery plan now; {explain} shows its state",
            known.name
        );
    }
    if request.change.dry_run {
        let action = format!("approve the recovery plan {hash}");
        return dry_run::print(backend, known, &action, Vec::new(), output).await;
    }

    annotate(backend, known, RECOVER_ANNOTATION, hash).await?;
    if request.change.no_wait {
        return print_outcome(backend, known, RECOVER_ANNOTATION, hash.to_owned(), false, output);
    }

    // If the data of the approved plan is unusable, the operator offers another plan. Unless it is already acting on
    // that one, it needs a new approval, so waiting must end.
    let other_plan = |now: &KnownCluster| {
        now.status
            .recovery
            .clone()
            .filter(|offer| offer.hash != hash && !offer.acting)
    };
    let has_ended = |now: &KnownCluster| settled(now) || other_plan(now).is_some();
    let now = follow(backend, &known.name, &request.change, |_| None, has_ended).await?;
    if let Some(offer) = other_plan(&now) {
        bail!(
            "plan {hash} was not carried out. The operator offers plan {} instead: {}; {explain} shows its data loss",
            offer.hash,
            offer.plan
        );
    }
    print_outcome(backend, &now, RECOVER_ANNOTATION, hash.to_owned(), true, output)
}
