//! The commands that inspect clusters, and request maintenance from the operator.
//!
//! ```text
//! selection                              the options that choose a backend
//! table, cause, exposition, follow       input and output
//! status, explain, doctor, top, report   read only
//! backup, restore, request, handover     write objects for the operator
//! recover                                follows a lost quorum, and approves its recovery
//! keys                                   history, get, diff and undelete
//! ```
//! Invariants:
//! 1. Commands never change members directly. They write a request into an object, and the planner executes it when it
//!    is safe. Only `undelete` writes keys, as a client.
//! 2. Only results go to stdout; progress and hints go to stderr.
//! 3. Colors are used on terminals only, and not with NO_COLOR.

mod backup;
mod cause;
mod doctor;
mod dry_run;
mod explain;
mod exposition;
mod follow;
mod handover;
mod keys;
mod plan;
mod recover;
mod report;
mod request;
mod restore;
mod revoke;
mod selection;
pub mod status;
pub mod table;
mod top;

pub use selection::Selection;

use clap::{Args, Subcommand, ValueEnum};
use std::process::ExitCode;

/// The options of all these commands.
#[derive(Debug, Default, Args)]
pub struct SharedOptions {
    #[command(flatten)]
    pub selection: Selection,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub output: Format,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Format {
    #[default]
    Table,
    /// A table with complete messages and all backups
    Wide,
    Json,
    Yaml,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show members with role, lag, database size, alarms and certificate expiry
    Status(status::Options),
    /// Show the next planned action and anything blocking it
    Explain {
        /// Name of the cluster; optional if there is only one
        cluster: Option<String>,
    },
    /// Show what applying a manifest would do: all remaining steps, restarts and possible data loss
    Plan(plan::PlanOptions),
    /// Check performance, monitoring and security of a cluster, or of any etcd with --endpoints
    ///
    /// The exit code is 1 if a check fails
    Doctor(doctor::Options),
    /// Take a backup now, with the settings of the cluster's backup policy
    Backup(backup::Options),
    /// Roll a cluster back to a backup, or print the manifest that restores one into a new cluster
    Restore(restore::Options),
    /// Show the versions of a key or of a Kubernetes object
    History(keys::HistoryOptions),
    /// Show a key or a Kubernetes object as it was at an earlier time
    Get(keys::GetOptions),
    /// Show how the keys of a prefix or of a Kubernetes namespace have changed
    Diff(keys::DiffOptions),
    /// Write back the deleted keys of a prefix or of a Kubernetes namespace. All other keys stay as they are
    Undelete(keys::undelete::Options),
    /// Defragment all members, one at a time, the leader last
    Defrag(request::Defrag),
    /// Transfer the leadership to another member
    MoveLeader(request::MoveLeader),
    /// Replace a member, and retain its data
    Replace(request::Replace),
    /// Follow a cluster that has lost its quorum until it serves again, and approve its recovery if one is needed
    Recover(recover::Options),
    /// Replace all credentials of a cluster after a leak, and end all connections
    Revoke(revoke::Options),
    /// Hand a cluster over to external members, with a check of every step
    Handover(handover::Options),
    /// Show the key prefixes that use the most space, or the clients and prefixes that cause the most load
    Top(top::Options),
    /// Write an archive for support: status, events, plans, logs and metrics, without Secrets or etcd values
    Report(report::Options),
}

impl Command {
    pub(super) fn unpacks_backups(&self) -> bool {
        matches!(
            self,
            Command::Restore(_) | Command::History(_) | Command::Get(_) | Command::Diff(_) | Command::Undelete(_)
        )
    }
}

/// Runs a command and returns the exit code.
pub async fn run(command: Command, shared: SharedOptions) -> anyhow::Result<ExitCode> {
    let SharedOptions { selection, output } = shared;
    selection.warn_of_unused_credentials();
    match command {
        Command::Status(options) => status::run(&selection, &options, output).await?,
        Command::Explain { cluster } => explain::run(&selection, cluster.as_deref(), output).await?,
        Command::Backup(options) => backup::run(&selection, &options, output).await?,
        Command::Restore(options) => restore::run(&selection, &options, output).await?,
        Command::History(options) => keys::history(&selection, &options, output).await?,
        Command::Get(options) => keys::get(&selection, &options, output).await?,
        Command::Diff(options) => keys::diff(&selection, &options, output).await?,
        Command::Undelete(options) => keys::undelete::run(&selection, &options, output).await?,
        Command::Defrag(options) => request::defrag(&selection, &options, output).await?,
        Command::MoveLeader(options) => request::move_leader(&selection, &options, output).await?,
        Command::Replace(options) => request::replace(&selection, &options, output).await?,
        Command::Recover(options) => recover::run(&selection, &options, output).await?,
        Command::Revoke(options) => revoke::run(&selection, &options, output).await?,
        Command::Handover(options) => handover::run(&selection, &options, output).await?,
        Command::Top(options) => top::run(&selection, &options, output).await?,
        Command::Report(options) => report::run(&selection, &options, output).await?,
        Command::Plan(options) => return plan::run(&selection, &options, output).await,
        Command::Doctor(options) => {
            return Ok(if doctor::run(&selection, &options, output).await? {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            });
        }
    }
    Ok(ExitCode::SUCCESS)
}
