//! Clusters with members of real etcd and ours: the peer protocol in both directions, with leaders killed.

pub mod older;
mod switch;

use crate::harness::load::{Load, Target};
use crate::harness::process::Programs;
use crate::harness::report::Report;
use crate::harness::servers::Servers;
use nix::sys::signal::Signal;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub async fn suite(programs: &Programs) -> anyhow::Result<bool> {
    let (etcd, ours) = (programs.upstream("etcd")?, programs.server.clone());
    let temp = tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?;
    let mut report = Report::new("mixed");
    let mixes = [
        ("two of etcd, one of ours", [etcd.clone(), ours.clone(), etcd.clone()]),
        ("two of ours, one of etcd", [ours.clone(), etcd.clone(), ours.clone()]),
    ];
    for (n, (title, mix)) in mixes.iter().enumerate() {
        mixed(
            title,
            mix,
            Duration::from_millis(5),
            &temp.path().join(n.to_string()),
            &mut report,
        )
        .await;
    }
    Ok(report.finish())
}

/// Runs one member of each binary under load, kills leaders, and compares the writes and the hashes.
pub async fn mixed(title: &str, mix: &[PathBuf], write_interval: Duration, directory: &Path, report: &mut Report) {
    let result = async {
        // Few entries between snapshots, so that a restarted member receives a snapshot from the leader.
        let flags = ["--snapshot-count=200", "--snapshot-catchup-entries=50"];
        let mut servers = Servers::new(directory, mix, &flags)?;
        servers.start_all().await?;
        let access = servers.access();
        let load = Load::start(Target::Fixed(access.clone()), "load/", write_interval)?;
        let mut leaders = Vec::new();
        for _ in 0..3 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let n = servers.leader(Duration::from_secs(20)).await?;
            leaders.push(n);
            load.reset();
            servers.stop(n, Signal::SIGKILL).await?;
            load.wait_for_write(Duration::from_secs(20)).await?;
            tokio::time::sleep(Duration::from_secs(2)).await;
            servers.start(n)?;
        }
        servers.leader(Duration::from_secs(30)).await?;
        let summary = load.stop().await;
        let writes = summary.check(&access).await?;
        let hash = access.check_equal_hashes().await?;
        servers.stop_all().await?;
        Ok(format!("leaders killed: {leaders:?}; {writes}; hash {hash}"))
    }
    .await;
    report.check(title, result);
}
