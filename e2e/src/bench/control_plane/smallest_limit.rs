//! Finds the smallest memory limit under which the members start, and serve a starting API server and its load.

use super::Side;
use super::load::RENEWAL_INTERVAL;
use crate::harness::report::Report;
use anyhow::ensure;
use nix::sys::signal::Signal;
use std::path::Path;
use std::time::Duration;

const LIMITS_MIB: [u64; 15] = [24, 32, 48, 64, 96, 128, 192, 256, 384, 512, 768, 1024, 1536, 2048, 4096];
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(120);

/// A binary search. Returns `None` if no limit is sufficient.
pub async fn find(side: &mut Side, program: &Path, report: &Report) -> Option<u64> {
    let (mut candidates, mut smallest) = (&LIMITS_MIB[..], None);
    while !candidates.is_empty() {
        let middle = candidates.len() / 2;
        let (limit, result) = (candidates[middle], attempt(side, program, candidates[middle]).await);
        let outcome = result
            .as_ref()
            .map_or_else(ToString::to_string, |()| "sufficient".into());
        report.figure(&format!("{} with {limit} MiB", side.name), outcome);

        match result {
            Ok(()) => (candidates, smallest) = (&candidates[..middle], Some(limit)),
            Err(_) => candidates = &candidates[middle + 1..],
        }
    }
    smallest
}

async fn attempt(side: &mut Side, program: &Path, limit_mib: u64) -> anyhow::Result<()> {
    let servers = &mut side.servers;
    let members = 0..servers.members.len();
    for n in members.clone() {
        servers.stop(n, Signal::SIGKILL).await?;
    }
    servers.limit_memory(limit_mib)?;
    let earlier_kills = servers.oom_kills()?;
    for n in members {
        servers.start(n)?;
    }

    let serve = async {
        side.servers.access().wait_for_leader(3, ATTEMPT_TIMEOUT).await?;
        let api_server = side.start_api_server(program).await?;
        let calls = side.load.run(&api_server.client, RENEWAL_INTERVAL, true).await;
        calls.check().map(drop)
    };
    let killed = async {
        loop {
            ensure!(side.servers.oom_kills()? == earlier_kills, "a member was killed");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::select! {
        result = tokio::time::timeout(ATTEMPT_TIMEOUT, serve) => result?,
        result = killed => result,
    }
}
