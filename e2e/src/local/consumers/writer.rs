//! Numbered writes through a consumer, one at a time and without retries.

use crate::harness::generator::{Background, Calls, Pace};
use anyhow::ensure;
use futures_util::FutureExt as _;
use std::collections::BTreeSet;
use std::time::Duration;

const PACE: Pace = Pace::Callers(1, Duration::from_millis(200));
/// A Kubernetes controller gives up its leadership if it cannot write for this long.
const MAX_PAUSE: Duration = Duration::from_secs(10);

pub fn start<F>(write: impl Fn(usize) -> F + Send + Sync + 'static) -> Background
where
    F: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    Background::start(PACE, move |number| {
        tokio::time::timeout(MAX_PAUSE, write(number)).map(|result| result?)
    })
}

/// Checks that the writes never paused for long, and that all acknowledged ones are in `stored`.
pub fn check(writes: &Calls, stored: &BTreeSet<usize>) -> anyhow::Result<String> {
    let (pause, errors) = (writes.longest_pause, &writes.errors);
    let summary = format!("{writes}, longest pause {pause:.1?}; {errors:?}");
    ensure!(!writes.succeeded.is_empty() && pause < MAX_PAUSE, "{summary}");
    let lost = Vec::from_iter(writes.succeeded.iter().filter(|number| !stored.contains(number)));
    ensure!(lost.is_empty(), "writes {lost:?} are lost; {summary}");
    Ok(summary)
}
