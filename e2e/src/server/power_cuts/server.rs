//! Power cuts of the shipped server under load, as one member and as three members on the same volume.

use super::volume::{Kind, Volume, kinds};
use crate::harness::history::Outcome;
use crate::harness::load::{Load, Summary, Target};
use crate::harness::servers::Servers;
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use std::path::Path;
use std::time::Duration;

const CUTS_PER_VOLUME: u64 = 3;

/// Runs clusters on different file systems until the number of cuts is reached.
pub async fn campaign(server: &Path, root: &Path, cuts: u64) -> anyhow::Result<String> {
    let kinds = kinds("");
    let (mut done, mut acknowledged) = (0, 0);
    for n in 0usize.. {
        if done >= cuts {
            break;
        }
        let members = if n.is_multiple_of(2) { 1 } else { 3 };
        let kind = kinds[n % kinds.len()];
        let batch = CUTS_PER_VOLUME.min(cuts - done);
        acknowledged += run_cluster(server, &root.join(n.to_string()), kind, members, batch)
            .await
            .with_context(|| format!("{members} members on {}", kind.name))?;
        done += batch;
    }
    Ok(format!("{done} cuts, {acknowledged} writes acknowledged"))
}

/// Cuts the volume of one cluster several times. Returns the number of acknowledged writes.
async fn run_cluster(server: &Path, root: &Path, kind: Kind, members: usize, cuts: u64) -> anyhow::Result<usize> {
    let mut volume = Volume::create(&root.join("volume"), kind)?;
    let programs = vec![server.to_owned(); members];
    // Small limits, so that log files and snapshots are created and deleted often.
    let flags = ["--snapshot-count=200", "--backend-batch-interval=20ms"];
    let mut servers = Servers::new(root, &programs, &flags)?;
    for member in &servers.members {
        // The data is on the volume, but the log is not.
        let place = volume.dir.join(&member.name);
        std::os::unix::fs::symlink(&place, &member.data)?;
        std::fs::create_dir(&place)?;
        std::fs::set_permissions(&place, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
    }
    std::fs::File::open(&volume.dir)?.sync_all()?;
    let mut summaries: Vec<Summary> = Vec::new();
    for cut in 0..cuts {
        servers.start_all().await?;
        check_writes(&summaries, &servers).await?;
        let target = Target::Fixed(servers.access());
        let load = Load::with_timeout(
            target,
            &format!("cut{cut}/"),
            Duration::from_millis(2),
            Duration::from_secs(1),
        )?;
        let power_cut = volume.prepare_cut()?;
        load.wait_for_write(Duration::from_secs(60)).await?;
        tokio::time::sleep(Duration::from_millis(rand::random_range(0..600))).await;
        // Later acknowledgements do not count: without power they would not have been sent.
        let before = load.finished_attempts();
        power_cut.execute()?;
        for n in 0..members {
            // A member must exit after a failed sync.
            if let Err(error) = servers.wait_for_exit(n, Duration::from_secs(20)).await {
                servers.stop(n, Signal::SIGKILL).await?;
                return Err(error.context(format!("cut {cut}")));
            }
        }
        let mut summary = load.stop().await;
        for attempt in summary.attempts.iter_mut().skip(before) {
            attempt.outcome = Outcome::Unknown;
        }
        ensure!(
            summary
                .attempts
                .iter()
                .any(|attempt| attempt.outcome != Outcome::Unknown),
            "no write was acknowledged before cut {cut}"
        );
        summaries.push(summary);
        volume.unmount()?;
        volume
            .mount()
            .with_context(|| format!("{} cannot be mounted after the cut", kind.name))?;
    }
    servers.start_all().await?;
    let acknowledged = check_writes(&summaries, &servers).await?;
    servers.stop_all().await?;
    Ok(acknowledged)
}

/// Checks that all writes acknowledged before any cut exist. Returns their number.
async fn check_writes(summaries: &[Summary], servers: &Servers) -> anyhow::Result<usize> {
    let access = servers.access();
    let mut acknowledged = 0;
    for (cut, summary) in summaries.iter().enumerate() {
        let report = summary.history_report(&access).await?;
        ensure!(report.passed(), "cut {cut}: {}", report.summary());
        acknowledged += report.acked;
    }
    Ok(acknowledged)
}
