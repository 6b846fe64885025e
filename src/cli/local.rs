//! `quorate local`: runs clusters as processes on this machine.

mod deletion;

use super::{DATA_DIRECTORY, interrupted, status_page};
use crate::operator::runtime::local::{lock, stop_directory, up};
use crate::system::process::Programs;
use crate::system::stdout::print_line;
use anyhow::{Context, bail};
use clap::Subcommand;
use std::path::{Path, PathBuf};
use std::time::Duration;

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
    /// Serve an S3 store on this machine for backups, and print the manifest settings for it.
    /// The settings are stable for each --dir
    #[cfg(feature = "local")]
    ObjectStore {
        /// Directory with one subdirectory per bucket
        #[arg(long, default_value = "quorate-objects")]
        dir: PathBuf,
        /// Bucket name; created if it does not exist
        #[arg(long, default_value = "backups")]
        bucket: String,
    },
    /// Delete a cluster according to its deletionPolicy. (Removing it from the manifest file does not delete it.)
    Delete {
        /// Name of the cluster
        cluster: String,
        /// Show what would be done, and change nothing
        #[arg(long)]
        dry_run: bool,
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

pub(super) async fn run(command: Local, exe: &Path) -> anyhow::Result<()> {
    match command {
        Local::Up {
            file,
            dir,
            status_page_port,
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
        Local::ObjectStore { dir, bucket } => serve_objects(&dir, &bucket).await,
        Local::Delete { cluster, dir, dry_run } if dry_run => deletion::describe(&cluster, dir).await,
        Local::Delete { cluster, dir, .. } => deletion::run(&cluster, &dir).await,
        Local::Down { dir } => down(&dir, exe).await,
    }
}

/// The settings go to stdout, so that they can be appended to a manifest.
#[cfg(feature = "local")]
async fn serve_objects(directory: &Path, bucket: &str) -> anyhow::Result<()> {
    let place = directory.join(bucket);
    std::fs::create_dir_all(&place).with_context(|| format!("cannot create {}", place.display()))?;
    let store = quorate::s3_server::ObjectStore::open(directory)
        .await
        .with_context(|| format!("cannot serve {}", directory.display()))?;
    print_line(store.documents(bucket));
    eprintln!("serving {} until interrupted", store.endpoint());
    let mut stop = interrupted("stopping", "exiting");
    // Fails only if the signal handler has ended.
    let _ = stop.wait_for(|stop| *stop).await;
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
    if stopped.is_empty() {
        print_line("no members are running")
    } else {
        print_line(format_args!("stopped {}", stopped.join(", ")))
    }
    Ok(())
}
