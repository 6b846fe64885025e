//! `kubectl quorate undelete`: writes old values back, as a client.
//!
//! ```text
//! choice       which old values
//! comparison   which of them are missing
//! plan         what the user sees
//! execution    the writes
//! ```
//! Invariants:
//! - Each write is guarded by the revision that the plan has seen, so no concurrent write is overwritten.
//! - It keeps no state: after an interruption, it finds the same deletion, and writes what is still missing.
//! - It succeeds only if every key of the plan exists afterwards.

mod choice;
mod comparison;
mod execution;
mod plan;

use super::RangeOptions;
use crate::backup::objects::fetch::Unchecked;
use crate::backup::recovery::target::parse_when;
use crate::cli::commands::{Format, Selection, table};
use crate::planner::continuous::Target;
use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use plan::{LISTED_MAX, Plan};
use std::io::IsTerminal;
use std::time::Duration;

#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Restore all keys of this revision, time (RFC 3339) or time ago (10m), instead of the keys of one deletion
    #[arg(long, value_name = "WHEN", value_parser = parse_when)]
    at: Option<Target>,
    /// Undo the deletion at this revision, as a plan lists it [default: the newest]
    #[arg(long, value_name = "REVISION", conflicts_with = "at")]
    deletion: Option<i64>,
    /// Also replace the values of keys that exist now
    #[arg(long)]
    overwrite: bool,
    /// Time for controllers to react, after each level of owners and before the final check
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "3s")]
    settle: Duration,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Show what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    range: RangeOptions,
}

fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let duration = text.parse::<jiff::SignedDuration>().and_then(Duration::try_from);
    duration.map_err(|_| "use a duration such as 500ms or 10s")
}

pub(in crate::cli::commands) async fn run(
    selection: &Selection,
    options: &Options,
    output: Format,
) -> anyhow::Result<()> {
    let mut sources = options.range.open(selection, Unchecked::Refuse).await?;
    if let Err(why) = &sources.live {
        bail!("cannot connect to the members: {why}");
    }
    let mut plan = Plan::default();
    let choice = match options.at {
        Some(target) => choice::moment(&mut sources, target, &mut plan).await,
        None => choice::run(&mut sources, options, &mut plan).await,
    };
    let filter = sources.close().await;
    let (choice, live) = (choice?, sources.live.map_err(|why| anyhow!(why))?);
    let writes = comparison::compare(&live, &choice, &filter, options.overwrite, &mut plan).await?;
    let limit = if output == Format::Wide { usize::MAX } else { LISTED_MAX };
    // Without --deletion, the next call would select another run if keys are deleted meanwhile.
    let again = match options.at {
        Some(_) => "run the command again".to_owned(),
        None => format!("run the command again with --deletion {}", plan.revision + 1),
    };
    if options.dry_run || writes.is_empty() {
        table::print(&plan, output, |_| plan.text(limit))?;
        if options.dry_run {
            eprintln!("nothing was written (dry run)");
        }
    } else {
        eprint!("{}", plan.text(limit));
        if !options.yes {
            confirm(writes.len())?;
        }
        let result = execution::run(&live.keys, &choice.excerpt, &writes, options.settle, &mut plan).await;
        table::print(&plan, output, |_| plan.result_text(limit))?;
        result.with_context(|| format!("the undelete has stopped; to continue, {again}"))?;
    }
    ensure!(
        options.dry_run || plan.failures.is_empty(),
        "{} keys are not restored: follow their remedies, or remove the cause and {again}",
        plan.failures.len()
    );
    Ok(())
}

fn confirm(keys: usize) -> anyhow::Result<()> {
    ensure!(
        std::io::stdin().is_terminal(),
        "nothing was written: without a terminal, confirm with --yes"
    );
    eprint!("write {keys} keys? [y/N] ");
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    ensure!(
        ["y", "yes"].contains(&line.trim().to_lowercase().as_str()),
        "not confirmed: nothing was written"
    );
    Ok(())
}
