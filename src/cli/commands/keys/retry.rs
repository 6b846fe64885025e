//! Retries calls that a member rejects for now: at a rate limit, or while the cluster has no leader.

use crate::etcd_client::Error;
use backon::{ExponentialBuilder, Retryable};
use std::time::{Duration, Instant};

/// A client that has exceeded a limit is rejected for up to a minute.
const PATIENCE: Duration = Duration::from_secs(90);
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Whether the error concerns the member and not the request, so that other requests would fail too.
pub(super) fn is_temporary(error: &Error) -> bool {
    const TEXTS: [&str; 5] = [
        "too many requests",
        "no leader",
        "leader changed",
        "timed out",
        "server stopped",
    ];
    match error.server_message() {
        Some(message) if message.starts_with("etcdserver:") => TEXTS.iter().any(|text| message.contains(text)),
        // gRPC rejects an oversized request before the member sees it.
        Some(message) if message.contains("message larger than max") => false,
        _ => !error.is_access_denied(),
    }
}

/// The call must be safe to send twice.
pub(super) async fn retry<T, F: Future<Output = Result<T, Error>>>(call: impl Fn() -> F) -> Result<T, Error> {
    retry_if(is_temporary, call).await
}

/// Retries only at a rate limit, so that a command can turn to the backups at once if the members are down.
pub(super) async fn throttled<T, F: Future<Output = Result<T, Error>>>(call: impl Fn() -> F) -> Result<T, Error> {
    let is_limit = |error: &Error| {
        error
            .server_message()
            .is_some_and(|text| text.contains("too many requests"))
    };
    retry_if(is_limit, call).await
}

async fn retry_if<T, F: Future<Output = Result<T, Error>>>(
    is_retryable: fn(&Error) -> bool,
    call: impl Fn() -> F,
) -> Result<T, Error> {
    let start = Instant::now();
    let mut is_reported = false;
    let backoff = ExponentialBuilder::new()
        .with_min_delay(PAUSE_MIN)
        .with_max_delay(PAUSE_MAX);
    call.retry(backoff.without_max_times())
        .when(|error| is_retryable(error) && start.elapsed() < PATIENCE)
        .notify(|error, _| {
            if !is_reported && start.elapsed() > 5 * PAUSE_MAX {
                is_reported = true;
                eprintln!("retrying: {error}");
            }
        })
        .await
}
