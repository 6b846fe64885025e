//! Verifies the database on the disk in the background, to find damage in data that no client reads.
//!
//! Invariants:
//! - A scrub reads about 8 MiB a second in about 256 reads at most, and pauses at least as long as it works.
//! - The database remembers damage, and the run loop acts on it. This task only reports.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use replica::state_machine::backend::storage_error;
use replica::state_machine::{Error, Scrub};

use crate::member::Member;

const STEP_BYTES: u64 = 1 << 20;
const STEP_PAUSE: Duration = Duration::from_millis(125);
/// The start has verified all data, but possibly in the system's cache. The member catches up first.
const FIRST_DELAY: Duration = Duration::from_secs(60);

pub(super) async fn repeat(member: Arc<Member>) {
    let Some(interval) = member.config.scrub_interval.positive() else {
        return;
    };
    tokio::time::sleep(interval.min(FIRST_DELAY)).await;
    loop {
        let started = Instant::now();
        match scrub(&member).await {
            Ok(()) => {
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                member.metrics.database_verified.set(now.as_secs() as i64);
                tracing::info!(took = ?started.elapsed(), "verified the checksums of the database");
            }
            Err(error) => {
                member.metrics.scrub_failures.inc();
                tracing::error!(%error, "failed to verify the database");
            }
        }
        tokio::time::sleep(interval).await;
    }
}

async fn scrub(member: &Member) -> Result<(), Error> {
    if !member.kv.file().has_checksums() {
        return Err(Error::DiskFull(
            "there is no space to add checksums; enlarge the volume".into(),
        ));
    }
    let mut position = Scrub::default();
    loop {
        let (file, started) = (member.kv.file(), Instant::now());
        let step = tokio::task::spawn_blocking(move || file.scrub_step(&position, STEP_BYTES)).await;
        let progress = step
            .map_err(|error| Error::Other(error.to_string()))?
            .map_err(storage_error)?;
        member.metrics.scrubbed_bytes.add(progress.verified_bytes);
        let Some(next) = progress.next else { break };
        position = next;
        tokio::time::sleep(STEP_PAUSE.max(started.elapsed())).await;
    }
    match member.kv.file().damage() {
        Some(problem) => Err(Error::StorageCorrupt(problem.to_string())),
        None => Ok(()),
    }
}
