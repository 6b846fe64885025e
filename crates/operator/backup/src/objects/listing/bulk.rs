//! Reads thousands of manifests in a few seconds, or a sample of them.
//!
//! Invariant: a failure here proves nothing. The manifest is left to the ordinary pass, which sends fewer requests at a
//! time, so a store that throttles is read more slowly, and not less completely.

use super::CONCURRENCY;
use crate::objects::fetch;
use crate::storage::store::ErrorCause;
use crate::{Manifest, Store};
use futures_util::stream::{FuturesUnordered, Stream, StreamExt};
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::{Duration, Instant};

/// As many manifests are requested at once that this many round trips read all.
const ROUNDS: usize = 8;
/// At 50 ms for a request, this stays below the 5,500 reads a second that S3 allows for a prefix.
const CONCURRENCY_MAX: usize = 256;
/// The store counts as overloaded after this many temporary failures.
const FAILURES_MAX: usize = 8;
const SAMPLE: usize = 100;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Reports a search that takes long.
pub(super) struct Progress {
    done: usize,
    total: usize,
    reported: Instant,
}

impl Progress {
    pub fn new(total: usize) -> Progress {
        Progress {
            done: 0,
            total,
            reported: Instant::now(),
        }
    }

    pub fn advance(&mut self) {
        self.done += 1;
        if self.reported.elapsed() >= PROGRESS_INTERVAL {
            tracing::info!("read {} of {} manifests", self.done, self.total);
            self.reported = Instant::now();
        }
    }
}

/// A listing keeps thousands of manifests in memory, and needs no settings.
pub(super) fn trimmed(manifest: Manifest) -> Manifest {
    Manifest {
        settings: None,
        ..manifest
    }
}

/// Reads the manifests of `artifacts` while more of them arrive, if they are many, and as long as the store keeps up.
pub(super) async fn read_ahead(store: &Store, artifacts: impl Stream<Item = String>) -> BTreeMap<String, Manifest> {
    let (mut found, mut progress, mut failures) = (BTreeMap::new(), Progress::new(0), 0);
    if matches!(store, Store::Directory(_)) {
        return found;
    }

    let read = |artifact: String| async move { fetch::read_manifest(store, &artifact).await };
    let (mut artifacts, mut waiting, mut reads) = (pin!(artifacts.fuse()), Vec::new(), FuturesUnordered::new());
    loop {
        let concurrency = (progress.total / ROUNDS).min(CONCURRENCY_MAX);
        while concurrency > CONCURRENCY
            && reads.len() < concurrency
            && let Some(artifact) = waiting.pop()
        {
            reads.push(read(artifact));
        }

        let result = tokio::select! {
            biased;
            Some(artifact) = artifacts.next() => {
                waiting.push(artifact);
                progress.total += 1;
                continue;
            }
            Some(result) = reads.next() => result,
            else => return found,
        };
        match result {
            Ok(manifest) => {
                found.insert(manifest.artifact.clone(), trimmed(manifest));
                progress.advance();
            }
            Err(error) if error.is_lasting() => {}
            Err(error) => {
                failures += 1;
                if failures >= FAILURES_MAX || error.cause() == Some(ErrorCause::Stalled) {
                    tracing::info!(%error, "reading fewer manifests at a time");
                    return found;
                }
            }
        }
    }
}

/// Keeps the last of the sorted `artifacts`, and some from all over the rest. Returns how many were removed.
pub(super) fn thin_out(artifacts: &mut Vec<String>) -> usize {
    let count = artifacts.len();
    let earlier = count.saturating_sub(SAMPLE / 2);
    let (step, mut index) = (earlier.div_ceil(SAMPLE / 2), 0_usize);
    artifacts.retain(|_| {
        index += 1;
        index > earlier || (index - 1).is_multiple_of(step)
    });
    count - artifacts.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_is_bounded_and_has_both_ends() {
        for count in [1, 50, 100, 101, 10_000] {
            let mut keys = Vec::from_iter((0..count).map(|number| number.to_string()));
            let skipped = thin_out(&mut keys);
            assert_eq!((skipped > 0, skipped + keys.len()), (count > SAMPLE, count));
            assert!(keys.len() <= SAMPLE && keys[0] == "0" && keys.contains(&(count - 1).to_string()));
        }
    }
}
