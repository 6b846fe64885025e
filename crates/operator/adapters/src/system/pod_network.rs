//! Waits for the network of a new pod.
//!
//! A network plugin admits a pod some time after its start, on each node separately. Until then, it refuses or drops
//! connections and DNS queries. A replacement pod would fail in the same way, so the retries happen within the pod.
//!
//! Invariants:
//! - All connections of a process share one waiting period, so their delays do not add up.
//! - Nothing is retried unless [`expect_delay`] was called: a user's command reports an unreachable server at once.

use super::backoff::Backoff;
use super::clock::{self, Instant};
use std::fmt::Display;
use std::sync::OnceLock;
use std::time::Duration;

/// Shorter than the time that the deadline of a backup pod adds to its timeout.
const DELAY_MAX: Duration = Duration::from_secs(30);
const RETRY: Backoff = Backoff {
    min: Duration::from_millis(100),
    max: Duration::from_secs(1),
};

static STARTED: OnceLock<Instant> = OnceLock::new();

/// Starts the waiting period of this process.
pub fn expect_delay() {
    STARTED.get_or_init(clock::now);
}

/// The rest of the waiting period. A short timeout around [`retry`] must be extended by it.
pub fn remaining() -> Duration {
    let rest = |started: &Instant| DELAY_MAX.saturating_sub(clock::since(*started));
    STARTED.get().map(rest).unwrap_or_default()
}

/// Retries `attempt` during the waiting period, while its peer is unreachable. Each attempt needs its own timeout.
pub async fn retry<T, E: Display, F: Future<Output = Result<T, E>>>(
    mut attempt: impl FnMut() -> F,
    is_unreachable: fn(&E) -> bool,
) -> Result<T, E> {
    let mut retries = 0;
    loop {
        match attempt().await {
            Err(error) if is_unreachable(&error) && !remaining().is_zero() => {
                if retries == 0 {
                    tracing::info!(%error, "waiting up to {:.0?} for the pod's network", remaining());
                }
            }
            result => return result,
        }
        clock::sleep(RETRY.pause(retries)).await;
        retries += 1;
    }
}
