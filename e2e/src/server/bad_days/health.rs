//! Compares each member's health checks with the result of a write, once a second.

use crate::harness::access::Access;
use crate::harness::gateway::fetch;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// For a write and for a check, as for the steady client's calls.
const TIMEOUT: Duration = Duration::from_secs(2);

/// One second of a fault.
pub struct Sample {
    /// A write to some member has failed, while its `/health` or `/readyz` has passed.
    pub is_misleading: bool,
    /// The members that have completed a write.
    pub writable: usize,
}

pub async fn sample(access: &Access, duration: Duration) -> Vec<Sample> {
    // The last sample ends before the fault does.
    let samples = (0..(duration - TIMEOUT).as_secs()).map(async |second| {
        sleep(Duration::from_secs(second)).await;
        let members = join_all(access.endpoints.iter().map(async |endpoint| {
            tokio::join!(
                writes(access, endpoint),
                passes(endpoint, "/health"),
                passes(endpoint, "/readyz")
            )
        }))
        .await;
        Sample {
            is_misleading: members
                .iter()
                .any(|&(writes, healthy, ready)| !writes && (healthy || ready)),
            writable: members.iter().filter(|(writes, ..)| *writes).count(),
        }
    });
    join_all(samples).await
}

async fn writes(access: &Access, endpoint: &str) -> bool {
    let put = async { anyhow::Ok(access.client_at(endpoint).await?.put("/health", "", None).await?) };
    matches!(timeout(TIMEOUT, put).await, Ok(Ok(_)))
}

async fn passes(endpoint: &str, path: &str) -> bool {
    let get = fetch(endpoint.trim_start_matches("http://"), "GET", path, "");
    matches!(timeout(TIMEOUT, get).await, Ok(Ok(_)))
}
