//! Versions of etcd that are newer than the one that our server follows: mixed clusters, and engine changes there and back.

use super::engines::change_servers;
use crate::harness::process::{Programs, run};
use crate::harness::report::Report;
use crate::server::mixed::mixed;
use anyhow::{Context, ensure};
use std::time::Duration;
use tokio::process::Command;

pub async fn suite(programs: &Programs) -> anyhow::Result<bool> {
    let mut report = Report::new("later-versions");
    for name in ["etcd-3.7", "etcd-3.8"] {
        let (etcd, ours) = (programs.upstream(name)?, &programs.server);
        let mut command = Command::new(&etcd);
        command.arg("--version");
        let output = run(command, Duration::from_secs(60)).await?.success()?;
        let version = output.split_whitespace().nth(2).context("etcd has no version")?;
        ensure!(format!("etcd-{version}").starts_with(name), "{name} is {version}");
        for (title, mix) in [
            (format!("two of etcd {version}, one of ours"), [&etcd, ours, &etcd]),
            (format!("two of ours, one of etcd {version}"), [ours, &etcd, ours]),
        ] {
            let directory = tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?;
            let interval = Duration::from_millis(5);
            mixed(&title, &mix.map(Clone::clone), interval, directory.path(), &mut report).await;
        }
        let result = change_servers(programs, &[None, Some(version), None]).await;
        report.check(&format!("the engine changes to etcd {version} and back"), result);
    }
    Ok(report.finish())
}
