//! Ends the pod that reads a store once the plugin has stopped sending queries, for example because it was killed.
//!
//! Queries are separate processes. Each one appends a byte to a file, and locks that file while it runs.

use quorate_adapters::system::clock;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

const IDLE_TIME: Duration = Duration::from_secs(60);

fn open(directory: &Path) -> io::Result<File> {
    File::options()
        .create(true)
        .read(true)
        .append(true)
        .open(directory.join("queries"))
}

/// The pod is busy until the result is dropped.
pub fn mark_busy(directory: &Path) -> io::Result<File> {
    let mut file = open(directory)?;
    file.lock_shared()?;
    file.write_all(b".")?;
    Ok(file)
}

/// Returns when no query has run for [`IDLE_TIME`].
pub async fn wait(directory: &Path) -> io::Result<()> {
    let (mut known_queries, mut last_busy) = (0, clock::now());
    while clock::since(last_busy) < IDLE_TIME {
        clock::sleep(Duration::from_secs(1)).await;
        let file = open(directory)?;
        let queries = file.metadata()?.len();
        if queries != known_queries || file.try_lock().is_err() {
            (known_queries, last_busy) = (queries, clock::now());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn waits_for_long_and_short_queries_and_then_returns() {
        let (clock, _installed) = clock::Manual::install();
        let directory = tempfile::tempdir().unwrap();
        let mut waiting = Box::pin(wait(directory.path()));
        let mut returns_within = |seconds| {
            (0..seconds).any(|_| {
                let result = (&mut waiting).now_or_never();
                clock.advance();
                result.transpose().unwrap().is_some()
            })
        };
        let long = mark_busy(directory.path()).unwrap();
        assert!(!returns_within(200));
        drop(long);
        assert!(!returns_within(50));
        drop(mark_busy(directory.path()).unwrap());
        assert!(!returns_within(50));
        // A process that another test is starting can briefly inherit the lock.
        assert!(returns_within(1_000_000));
    }
}
