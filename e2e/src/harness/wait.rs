//! Waits for a condition.

use anyhow::Context;
use std::time::{Duration, Instant};

/// Calls `probe` after each `pause` until it succeeds. Returns its last error after the timeout.
pub async fn poll<T, F>(pause: Duration, timeout: Duration, mut probe: impl FnMut() -> F) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let end = Instant::now() + timeout;
    loop {
        match probe().await {
            Err(_) if Instant::now() < end => tokio::time::sleep(pause).await,
            result => return result.with_context(|| format!("timed out after {timeout:?}")),
        }
    }
}

/// Polls ten times a second.
pub async fn retry<T, F>(timeout: Duration, probe: impl FnMut() -> F) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    poll(Duration::from_millis(100), timeout, probe).await
}

/// Polls twice a second, for probes that run a binary such as kubectl.
pub async fn until<T, F>(timeout: Duration, what: &str, probe: impl FnMut() -> F) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let result = poll(Duration::from_millis(500), timeout, probe).await;
    result.with_context(|| format!("waiting until {what}"))
}
