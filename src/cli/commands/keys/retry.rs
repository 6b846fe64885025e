//! Retries calls that a member rejects for now: at a rate limit, or while the cluster has no leader.

use crate::etcd_client::{Error, ServerError};
use backon::{ExponentialBuilder, Retryable};
use std::time::{Duration, Instant};

/// A client that has exceeded a limit is rejected for up to a minute.
const PATIENCE: Duration = Duration::from_secs(90);
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Whether the error concerns the member and not the request, so that other requests would fail too.
pub(super) fn is_temporary(error: &Error) -> bool {
    const TEMPORARY: [ServerError; 5] = [
        ServerError::TooManyRequests,
        ServerError::NoLeader,
        ServerError::LeaderChanged,
        ServerError::TimedOut,
        ServerError::Stopped,
    ];
    if error.is_from_etcd() {
        return TEMPORARY.into_iter().any(|kind| error.is(kind));
    }
    !error.is(ServerError::MessageTooLarge) && !error.is_access_denied()
}

/// The call must be safe to send twice.
pub(super) async fn retry<T, F: Future<Output = Result<T, Error>>>(call: impl Fn() -> F) -> Result<T, Error> {
    retry_if(is_temporary, call).await
}

/// Retries only at a rate limit, so that a command can turn to the backups at once if the members are down.
pub(super) async fn throttled<T, F: Future<Output = Result<T, Error>>>(call: impl Fn() -> F) -> Result<T, Error> {
    retry_if(|error| error.is(ServerError::TooManyRequests), call).await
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
