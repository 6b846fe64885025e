//! Runs `paced` (e2e/tools/etcd/paced), which sends 500 requests a second with etcd's Go client.

use crate::harness::process::Programs;
use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::sleep;

/// The load starts this long before an event, and ends this long after it.
const BEFORE: Duration = Duration::from_secs(1);
const AFTER: Duration = Duration::from_secs(3);

#[derive(Debug, Serialize, Deserialize)]
pub struct Outcome {
    /// The number of failed requests for each error.
    pub errors: BTreeMap<String, usize>,
    pub slowest_ms: f64,
    duplicated: usize,
    lost: usize,
}

/// Runs `event` under load. The client follows the endpoints in `client_env`.
pub async fn observe(
    programs: &Programs,
    client_env: &Path,
    event: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<Outcome> {
    let mut client = Command::new(programs.upstream("paced")?)
        .arg(client_env)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(client.stdout.take().context("paced has no output")?).lines();
    lines.next_line().await?.context("paced could not connect")?;
    sleep(BEFORE).await;
    event.await?;
    sleep(AFTER).await;
    drop(client.stdin.take());
    let summary = lines.next_line().await?.context("paced exited without a summary")?;
    let outcome: Outcome = serde_json::from_str(&summary)?;
    ensure!(
        outcome.duplicated == 0,
        "{} puts were applied twice",
        outcome.duplicated
    );
    ensure!(outcome.lost == 0, "{} acknowledged puts were lost", outcome.lost);
    Ok(outcome)
}
