//! The command line. `quorate X` and `kubectl quorate X` are the same commands.
//!
//! Invariant: errors go to stderr, name a remedy, and set the exit code to 1. Wrong usage sets it to 2, unless
//! `--exit-code` gives that code another meaning.

mod arguments;
pub mod backend;
mod backups;
pub mod commands;
#[cfg(feature = "local")]
pub mod demo;
pub mod describe;
mod help;
mod local;
pub mod log;
#[cfg(test)]
mod manual_tests;
mod readiness;
#[cfg(all(test, feature = "local"))]
mod reference;
mod scratch;
pub mod status_page;
mod uninstall;

pub use arguments::parse;

use crate::api;
use crate::backup::Etcdutl;
use crate::backup::jobs::{download, pod};
use crate::backup::snapshot::trial_restore;
use crate::operator::controller;
use crate::operator::runtime::kubernetes::jobs::volume_command;
use crate::operator::runtime::kubernetes::manifests::render;
use crate::system::process::Programs;
use crate::system::stdout::{self, print_line};
use anyhow::Context;
use clap::{CommandFactory, Parser, Subcommand, ValueEnum};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use tokio::sync::watch;

/// Default data directory of local clusters.
const DATA_DIRECTORY: &str = "quorate-data";

/// Run etcd clusters on Kubernetes, or as processes on this machine
#[derive(Debug, Parser)]
#[command(name = "quorate", version, about)]
pub struct Cli {
    /// Format of the log on stderr
    #[arg(long, global = true, env = "QUORATE_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text)]
    pub log_format: LogFormat,
    #[command(subcommand)]
    pub command: Command,
    /// The options of a [`Command::Cluster`], which [`parse`] adds.
    #[arg(skip)]
    pub shared: commands::SharedOptions,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    Text,
    /// One JSON object per line
    Json,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    #[command(flatten)]
    Cluster(commands::Command),
    /// Run the Kubernetes operator
    Operator {
        #[command(flatten)]
        options: controller::Options,
        /// Port of a read-only status page for all clusters, on loopback only: `kubectl port-forward` reaches it.
        /// 0: disabled
        #[arg(long, env = "QUORATE_STATUS_PAGE_PORT", default_value_t = 0)]
        status_page_port: u16,
    },
    /// Take one backup (runs in a pod that the operator creates)
    #[command(hide = true)]
    BackupJob(pod::BackupArgs),
    /// Read the history of keys from a store (runs in a pod that the plugin creates)
    #[command(hide = true)]
    ReadHistory(pod::ReadArgs),
    /// Write a snapshot file from a backup, or from any time of a continuous backup
    Download(download::DownloadArgs),
    /// List the lineages, restorable times and sizes in a backup location. No cluster is needed
    Backups(backups::Options),
    /// Run an end-to-end demo locally: a cluster with TLS, failures and their repair, backup and restore
    #[cfg(feature = "local")]
    Demo(demo::Options),
    /// Run clusters as processes on this machine
    Local {
        #[command(subcommand)]
        command: local::Local,
    },
    /// Delete a cluster and wait until it is gone (runs in a job of the chart etcd)
    #[command(hide = true)]
    Uninstall(uninstall::Options),
    /// Serve a probe that succeeds once a cluster is ready (runs in a pod of the chart etcd)
    #[command(hide = true)]
    Readiness(readiness::Options),
    /// Print the CustomResourceDefinitions as YAML
    Crds,
    /// Print a script that completes commands in a shell
    Completion { shell: clap_complete::Shell },
    /// Print the version
    Version,
    /// Work on the volume of a stopped member (runs in a pod that the operator creates)
    #[command(hide = true)]
    Volume {
        /// Mount path of the volume
        #[arg(long, global = true, default_value = render::MOUNT)]
        root: PathBuf,
        #[command(subcommand)]
        work: volume_command::DataCommand,
    },
}

/// Runs a command and returns the exit code. `exe` is this program, which also runs the members by default.
pub async fn run(cli: Cli, exe: &Path) -> anyhow::Result<ExitCode> {
    // These commands run in pods that have just been created. The network plugin may not admit such a pod at once, so
    // its first connections must be retried.
    if matches!(
        cli.command,
        Command::BackupJob(_) | Command::ReadHistory(_) | Command::Uninstall(_) | Command::Volume { .. }
    ) {
        crate::system::pod_network::expect_delay();
    }

    let unpacks_backups = match &cli.command {
        Command::Cluster(command) => command.unpacks_backups(),
        other => matches!(other, Command::Download(_)),
    };
    let _scratch = unpacks_backups.then(scratch::install);

    let done: anyhow::Result<()> = match cli.command {
        Command::Cluster(command) => return commands::run(command, cli.shared).await,
        #[cfg(feature = "local")]
        Command::Demo(options) => return demo::run(&options, exe).await,
        Command::Operator {
            options,
            status_page_port,
        } => {
            let stop = interrupted(
                "shutting down after the in-flight steps (press Ctrl-C again to exit at once)",
                "exiting",
            );
            let _page = match status_page_port {
                0 => None,
                port => Some(status_page::start_for_operator(&options, port).await?),
            };
            controller::run(options, stop).await
        }
        Command::BackupJob(options) => {
            let server = Programs::from_env(exe).server;
            let server = trial_restore::Server {
                program: server.path.into_os_string(),
                leading: server.first,
            };
            pod::take(&options, etcdutl(exe), server).await
        }
        Command::Download(options) => download::run(&options, &etcdutl(exe)).await,
        Command::Backups(options) => backups::run(&options).await,
        Command::ReadHistory(options) => pod::read_history(&options).await,
        Command::Readiness(options) => readiness::run(options).await,
        Command::Uninstall(options) => uninstall::run(&options).await,
        Command::Crds => {
            stdout::print(api::crds::yaml());
            Ok(())
        }
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut arguments::tree("quorate"), "quorate", &mut script);
            stdout::print(String::from_utf8_lossy(&script));
            Ok(())
        }
        Command::Version => {
            stdout::print(Cli::command().render_version());
            Ok(())
        }
        Command::Volume { root, work } => work_on_volume(&work, &root, exe).await,
        Command::Local { command } => local::run(command, exe).await,
    };
    done.map(|()| ExitCode::SUCCESS)
}

/// Prints the result, and writes it to the termination message for the operator.
async fn work_on_volume(work: &volume_command::DataCommand, root: &Path, exe: &Path) -> anyhow::Result<()> {
    let result = volume_command::run(work, root, exe).await?;
    print_line(&result);
    let message = Path::new("/dev/termination-log");
    if message.exists() {
        std::fs::write(message, &result).with_context(|| format!("cannot write {}", message.display()))?;
    }
    Ok(())
}

fn etcdutl(exe: &Path) -> Etcdutl {
    Programs::from_env(exe).etcdutl.into()
}

/// Becomes true at the first SIGINT or SIGTERM. The second one exits at once. Each prints its message.
fn interrupted(first: &'static str, second: &'static str) -> watch::Receiver<bool> {
    use tokio::signal::unix::{SignalKind, signal};
    let (sender, receiver) = watch::channel(false);
    tokio::spawn(async move {
        let (Ok(mut interrupt), Ok(mut terminate)) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
        else {
            return;
        };
        for stopping in [true, false] {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            if !stopping {
                eprintln!("{second}");
                std::process::exit(130);
            }
            eprintln!("{first}");
            // Fails if the command has finished already.
            let _ = sender.send(true);
        }
    });
    receiver
}
