//! The command line of `quorate`.
//!
//! Invariant: errors go to stderr, name a remedy, and set the exit code to 1. Wrong usage sets it to 2.

pub mod backend;
mod backups;
pub mod commands;
#[cfg(feature = "local")]
pub mod demo;
pub mod describe;
mod plan;
mod readiness;
#[cfg(feature = "local")]
pub mod s3_server;
pub mod status_page;
mod uninstall;

use crate::api;
use crate::api::status::EtcdClusterStatus;
use crate::backup::{Etcdutl, pod, trial};
use crate::operator::controller;
use crate::operator::runtime::kubernetes::{data_command, render};
use crate::operator::runtime::local::records::Layout;
use crate::operator::runtime::local::{lock, stop_directory, up};
use crate::system::process::Programs;
use crate::system::stdout::{self, print_line};
use anyhow::{Context, bail};
use backend::KnownCluster;
use clap::{Args, CommandFactory, Parser, Subcommand, ValueEnum};
use commands::{Format, Selection};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use tokio::sync::watch;

/// Default data directory of local clusters.
const DATA_DIRECTORY: &str = "quorate-data";

#[cfg(feature = "local")]
const OTHER_PROGRAMS: &str = "This binary also contains the server and etcd's tools, with their own options:
  quorate server    Run one member
  quorate etcdctl   Read and write keys, manage members, users and leases
  quorate etcdutl   Work on data directories and snapshot files";
#[cfg(not(feature = "local"))]
const OTHER_PROGRAMS: &str = "";

/// Run etcd clusters on Kubernetes, or as processes on this machine
#[derive(Debug, Parser)]
#[command(name = "quorate", version, about, after_help = OTHER_PROGRAMS)]
pub struct Cli {
    /// Format of the log on stderr
    #[arg(long, global = true, env = "QUORATE_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text)]
    pub log_format: LogFormat,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    Text,
    /// One JSON object per line
    Json,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the Kubernetes operator
    Operator {
        #[command(flatten)]
        options: controller::Options,
        /// Port of a read-only status page for all clusters, on loopback only: `kubectl port-forward` reaches it. 0: disabled
        #[arg(long, env = "QUORATE_STATUS_PAGE_PORT", default_value_t = 0)]
        status_page_port: u16,
    },
    /// Take one backup (runs in a pod that the operator creates)
    #[command(hide = true)]
    Backup(pod::BackupArgs),
    /// Read the history of keys from a store (runs in a pod that the plugin creates)
    #[command(hide = true)]
    ReadHistory(pod::ReadArgs),
    /// Write a snapshot file from a backup, or from any time of a continuous backup
    Restore(pod::RestoreArgs),
    /// List the lineages, restorable times and sizes in a backup location. No cluster is needed
    Backups(backups::Options),
    /// Run an end-to-end demo locally: a cluster with TLS, failures and their repair, backup and restore
    #[cfg(feature = "local")]
    Demo(demo::Options),
    /// Run clusters as processes on this machine
    Local {
        #[command(subcommand)]
        command: Local,
    },
    /// Show clusters: members, backups and the next action. Without options, those in ./quorate-data, or else on Kubernetes
    Status {
        /// Name of the cluster [default: all]
        cluster: Option<String>,
        #[command(flatten)]
        selection: Selection,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Format::Table)]
        output: Format,
    },
    /// Show what applying a manifest would do, without changing anything. Without options, for clusters in ./quorate-data
    Plan(plan::PlanArgs),
    /// Inspect and maintain clusters; the same as `kubectl quorate`
    Kubectl(commands::Options),
    /// Delete a cluster and wait until it is gone (runs in a job of the chart etcd)
    #[command(hide = true)]
    Uninstall(uninstall::Options),
    /// Serve a probe that succeeds once a cluster is ready (runs in a pod of the chart etcd)
    #[command(hide = true)]
    Readiness(readiness::Options),
    /// Print the CustomResourceDefinitions as YAML
    Crds,
    /// Print a script that completes commands in a shell, for example: source <(quorate completion bash)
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
        work: data_command::DataCommand,
    },
}

#[derive(Debug, Subcommand)]
pub enum Local {
    /// Run the clusters of a manifest file until interrupted, and apply edits of the file
    Up {
        /// Manifest file with EtcdCluster, EtcdBackup and Secret objects
        #[arg(short, long)]
        file: PathBuf,
        /// Data directory; a later `up` resumes its clusters
        #[arg(long, default_value = DATA_DIRECTORY)]
        dir: PathBuf,
        /// Port of the status page, on loopback only. 0: no page [default: a free one, which usually stays the same]
        #[arg(long)]
        status_page_port: Option<u16>,
    },
    /// Serve an S3 store on this machine for backups, and print the manifest settings for it. The settings are stable for each --dir
    #[cfg(feature = "local")]
    ObjectStore {
        /// Directory with one subdirectory per bucket
        #[arg(long, default_value = "quorate-objects")]
        dir: PathBuf,
        /// Bucket name; created if it does not exist
        #[arg(long, default_value = "backups")]
        bucket: String,
    },
    /// Show the status of all clusters; the same as `quorate status --dir DIR`. JSON and YAML have a key per cluster here
    Status(Show),
    /// Delete a cluster according to its deletionPolicy. (Removing it from the manifest file does not delete it.)
    Delete {
        /// Name of the cluster
        cluster: String,
        /// Data directory of `local up`
        #[arg(long, default_value = DATA_DIRECTORY)]
        dir: PathBuf,
    },
    /// Stop the operator and all members, and keep their data
    Down {
        /// Data directory of `local up`
        #[arg(long, default_value = DATA_DIRECTORY)]
        dir: PathBuf,
    },
}

#[derive(Debug, Args)]
pub struct Show {
    /// Data directory of `local up`
    #[arg(long, default_value = DATA_DIRECTORY)]
    pub dir: PathBuf,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub output: Format,
}

/// Runs a command and returns the exit code. `exe` is this program, which also runs the members by default.
pub async fn run(cli: Cli, exe: &Path) -> anyhow::Result<ExitCode> {
    let done: anyhow::Result<()> = match cli.command {
        Command::Kubectl(options) => return commands::run(options).await,
        Command::Plan(arguments) => return plan::run(arguments).await,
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
        Command::Backup(options) => {
            let server = Programs::from_env(exe).server;
            let server = trial::Server {
                program: server.path.into_os_string(),
                leading: server.first,
            };
            pod::take(&options, etcdutl(exe), server).await
        }
        Command::Restore(options) => pod::restore(&options, &etcdutl(exe)).await,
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
            // The generator finds subcommands by this name; the plugin has one of its own.
            let mut command = Cli::command().mut_subcommand("kubectl", |plugin| plugin.bin_name("quorate kubectl"));
            clap_complete::generate(shell, &mut command, "quorate", &mut script);
            stdout::print(String::from_utf8_lossy(&script));
            Ok(())
        }
        Command::Version => {
            stdout::print(Cli::command().render_version());
            Ok(())
        }
        Command::Volume { root, work } => work_on_volume(&work, &root, exe).await,
        Command::Local {
            command:
                Local::Up {
                    file,
                    dir,
                    status_page_port,
                },
        } => {
            let options = up::Options {
                file,
                directory: dir,
                programs: Programs::from_env(exe),
                verbose: true,
            };
            let stop = interrupted(
                "stopping all members (press Ctrl-C again to exit at once)",
                "exiting: members may still be running; stop them with `quorate local down`",
            );
            let _page = match status_page_port {
                Some(0) => None,
                port => status_page::start_for_directory(&options, port).await?,
            };
            up::up(&options, stop).await?;
            Ok(())
        }
        #[cfg(feature = "local")]
        Command::Local {
            command: Local::ObjectStore { dir, bucket },
        } => serve_objects(&dir, &bucket).await,
        Command::Status {
            cluster,
            mut selection,
            output,
        } => {
            if selection.is_default() && Path::new(DATA_DIRECTORY).is_dir() {
                selection.dir = Some(DATA_DIRECTORY.into());
            }
            commands::status::run(&selection, cluster.as_deref(), output).await
        }
        Command::Local {
            command: Local::Status(show),
        } => show_status(show).await,
        Command::Local {
            command: Local::Delete { cluster, dir },
        } => delete(&cluster, &dir).await,
        Command::Local {
            command: Local::Down { dir },
        } => down(&dir, exe).await,
    };
    done.map(|()| ExitCode::SUCCESS)
}

/// Prints the result, and writes it to the termination message for the operator.
async fn work_on_volume(work: &data_command::DataCommand, root: &Path, exe: &Path) -> anyhow::Result<()> {
    let result = data_command::run(work, root, exe).await?;
    print_line(&result);
    let message = Path::new("/dev/termination-log");
    if message.exists() {
        std::fs::write(message, &result).with_context(|| format!("cannot write {}", message.display()))?;
    }
    Ok(())
}

/// The settings go to stdout, so that they can be appended to a manifest.
#[cfg(feature = "local")]
async fn serve_objects(directory: &Path, bucket: &str) -> anyhow::Result<()> {
    let place = directory.join(bucket);
    std::fs::create_dir_all(&place).with_context(|| format!("cannot create {}", place.display()))?;
    let store = crate::cli::s3_server::ObjectStore::open(directory)
        .await
        .with_context(|| format!("cannot serve {}", directory.display()))?;
    print_line(store.documents(bucket));
    eprintln!("serving {} until interrupted", store.endpoint());
    let mut stop = interrupted("stopping", "exiting");
    // Fails only if the signal handler has ended.
    let _ = stop.wait_for(|stop| *stop).await;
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

/// The table of `quorate status`, and the JSON and YAML of earlier releases: an object with the status of each cluster.
async fn show_status(show: Show) -> anyhow::Result<()> {
    let statuses = backend::read_statuses(&show.dir)?.into_iter();
    let all: BTreeMap<String, EtcdClusterStatus> = statuses
        .map(|KnownCluster { name, status, .. }| (name, status))
        .collect();
    match show.output {
        Format::Json => print_line(serde_json::to_string_pretty(&all)?),
        Format::Yaml => stdout::print(serde_yaml::to_string(&all)?),
        Format::Table | Format::Wide if all.is_empty() => {
            bail!(
                "no cluster in {}: start one with `quorate local up -f FILE --dir ...`",
                show.dir.display()
            );
        }
        Format::Table | Format::Wide => {
            let selection = Selection {
                dir: Some(show.dir),
                ..Selection::default()
            };
            commands::status::run(&selection, None, show.output).await?;
        }
    }
    Ok(())
}

async fn delete(cluster: &str, directory: &Path) -> anyhow::Result<()> {
    let layout = Layout::new(directory, cluster);
    if !layout.root().is_dir() {
        bail!("there is no cluster {cluster} in {}", directory.display());
    }
    if lock::holder(directory).is_none() {
        bail!(
            "no operator manages {}: start `quorate local up` first",
            directory.display()
        );
    }
    up::delete(&layout)?;
    print_line(format_args!("deleting {cluster}"));
    while up::is_being_deleted(&layout)? {
        if lock::holder(directory).is_none() {
            bail!("the operator stopped before {cluster} was deleted");
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    match layout.root().is_dir() {
        true => print_line(format_args!("its data is kept in {}", layout.root().display())),
        false => print_line("its data is deleted"),
    }
    Ok(())
}

async fn down(directory: &Path, exe: &Path) -> anyhow::Result<()> {
    let directory =
        std::fs::canonicalize(directory).with_context(|| format!("no such directory: {}", directory.display()))?;
    if let Some(pid) = lock::holder(&directory) {
        print_line(format_args!("stopping the operator (pid {pid})"));
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGTERM)
            .with_context(|| format!("cannot signal pid {pid}"))?;
        let end = tokio::time::Instant::now() + Duration::from_secs(60);
        while lock::holder(&directory).is_some() {
            if tokio::time::Instant::now() > end {
                bail!("the operator (pid {pid}) does not stop: kill it and run this command again");
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    let stopped = stop_directory(&directory, &Programs::from_env(exe)).await?;
    match stopped.is_empty() {
        true => print_line("no members are running"),
        false => print_line(format_args!("stopped {}", stopped.join(", "))),
    }
    Ok(())
}
