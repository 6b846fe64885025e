//! Power cuts under load, on file systems on loop devices in a private mount namespace.
//!
//! A cut is FS_IOC_SHUTDOWN without a flush of the journal: unsynced data is lost, as with the memory of a machine. Losses
//! of a disk's own cache are not covered. After each cut the file system is mounted again, and the data is compared with all
//! acknowledged writes.
//! - *storage*: log, database and snapshots of one member without a server (`power-cut-writer`), thousands of cuts, some of them
//!   during the start;
//! - *control*: the same without syncs, which must lose data, or the cuts are not effective;
//! - *servers*: the shipped server with clients, as one member and as three on the same disk.

mod server;
mod storage;
mod volume;

use crate::harness::namespace::{Private, rerun_in_namespace};
use crate::harness::process::Programs;
use crate::harness::report::Report;
use std::path::PathBuf;
use std::time::Instant;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Number of cuts of storage under load
    #[arg(long, default_value_t = 2000)]
    pub cuts: u64,
    /// Number of cuts of servers under load
    #[arg(long, default_value_t = 36)]
    pub servers: u64,
    /// Number of concurrent volumes
    #[arg(long, default_value_t = 2)]
    pub jobs: usize,
    /// Storage only on file systems whose name contains this, such as `xfs` or `data=writeback`
    #[arg(long, default_value = "")]
    pub on: String,
    /// Copy directories that lost data to the directory for temporary files
    #[arg(long)]
    pub keep: bool,
    /// Seed of writes and cuts [default: random]
    #[arg(long)]
    pub seed: Option<u64>,
    /// Directory for images of file systems [default: /dev/shm, if it exists]
    #[arg(long)]
    pub images: Option<PathBuf>,
}

pub async fn suite(programs: &Programs, options: &Options) -> anyhow::Result<bool> {
    volume::check_requirements()?;
    if let Some(passed) = rerun_in_namespace(Private::Mounts).await? {
        return Ok(passed);
    }
    let load = programs.quorate.with_file_name("power-cut-writer");
    anyhow::ensure!(load.is_file(), "{} is missing: run make release", load.display());
    let images = options.images.clone().unwrap_or_else(|| {
        let memory = PathBuf::from("/dev/shm");
        if memory.is_dir() { memory } else { std::env::temp_dir() }
    });
    let temp = tempfile::Builder::new()
        .prefix("quorate-e2e-cuts-")
        .tempdir_in(images)?;
    let seed = options.seed.unwrap_or_else(rand::random);
    let mut report = Report::new("power-cuts");
    report.figure("seed", seed);

    let start = Instant::now();
    let kinds = volume::kinds(&options.on);
    anyhow::ensure!(
        !kinds.is_empty(),
        "--on {}: this kernel does not support such a file system",
        options.on
    );
    let cuts = options.cuts;
    let campaign = storage::Campaign {
        load,
        seed,
        jobs: options.jobs.max(1),
        kinds,
        keep: options.keep,
    };
    let root = temp.path().to_owned();
    let (synced, control) = tokio::task::spawn_blocking(move || {
        let synced = campaign.run(&root.join("storage"), cuts, true);
        (
            synced,
            campaign.run(&root.join("control"), (cuts / 50).clamp(4, 40), false),
        )
    })
    .await?;
    let (synced, control) = (synced?, control?);
    report.check_that(
        "storage: no acknowledged write is lost, no data is corrupt",
        synced.losses.is_empty() && synced.cuts >= cuts,
        if synced.losses.is_empty() {
            format!("{} cuts, {} writes acknowledged", synced.cuts, synced.acknowledged)
        } else {
            format!(
                "{} of {} cuts: {}",
                synced.losses.len(),
                synced.cuts,
                synced.losses.join("; ")
            )
        },
    );
    for (kind, n) in &synced.kinds {
        report.figure(&format!("cuts with {kind}"), n);
    }
    report.figure("cuts during the start", synced.during_start);
    report.figure("cuts after an acknowledged write", synced.with_acknowledged);
    report.figure("unacknowledged writes that survived", synced.unacknowledged_survivors);
    report.figure(
        "time",
        format!("{:.1} s for all cuts of storage", start.elapsed().as_secs_f64()),
    );
    report.check_that(
        "control: without syncs acknowledged writes are lost",
        !control.losses.is_empty(),
        format!(
            "{} of {} directories lost data{}",
            control.losses.len(),
            control.directories,
            control
                .losses
                .first()
                .map(|first| format!(": {first}"))
                .unwrap_or_default()
        ),
    );
    if options.servers > 0 {
        let result = server::campaign(&programs.server, &temp.path().join("servers"), options.servers).await;
        report.check("servers: no acknowledged write is lost, all members recover", result);
    }
    Ok(report.finish())
}
