//! Runs reads on blocking threads.
//!
//! Invariant: each kind of work has threads of its own, so a small read never waits behind lists or hashes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::admission::wait_limit;
use crate::error::Error;
use crate::memory::SMALL_READ_BYTES;

/// Enough that a few reads from a slow disk do not block the others.
const SMALL_READS_MAX: usize = 16;
/// Few enough to leave CPU time for small requests.
const STREAMS_MAX: usize = 8;
/// A selection may turn out to need more memory than it has reserved, so few run at a time.
const SELECTIONS_MAX: usize = 4;
/// Selections up to this size have threads of their own, so that the pages of a list do not wait for whole lists.
const PAGE_BYTES_MAX: u64 = 8 << 20;
/// A hash needs memory for each key.
const HASHES_MAX: usize = 2;
/// Encoding never waits for a disk.
const ENCODERS_MAX: usize = 2;
/// Reading this many cached keys takes about as long as the switch to another thread and back.
const INLINE_KEYS_MAX: usize = 128;

/// Where a read runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Route {
    /// On the caller's thread. If it turns out to need the disk, it starts again as a small read.
    Inline,
    Small,
    /// These two wait for their turn in the account first.
    Page,
    List,
}

impl Route {
    pub fn of(keys: usize, bytes: u64) -> Route {
        match (keys, bytes) {
            (..=INLINE_KEYS_MAX, ..=SMALL_READ_BYTES) => Route::Inline,
            (_, ..=SMALL_READ_BYTES) => Route::Small,
            (_, ..=PAGE_BYTES_MAX) => Route::Page,
            _ => Route::List,
        }
    }
}

#[derive(Debug)]
pub(crate) struct ReadThreads {
    small: Arc<Semaphore>,
    streams: Arc<Semaphore>,
    pages: Arc<Semaphore>,
    lists: Arc<Semaphore>,
    hashes: Arc<Semaphore>,
    encoders: Arc<Semaphore>,
    /// When a small read last found a free thread.
    busy_since: Mutex<Instant>,
}

impl Default for ReadThreads {
    fn default() -> ReadThreads {
        let threads = |count| Arc::new(Semaphore::new(count));
        ReadThreads {
            small: threads(SMALL_READS_MAX),
            streams: threads(STREAMS_MAX),
            pages: threads(SELECTIONS_MAX),
            lists: threads(SELECTIONS_MAX),
            hashes: threads(HASHES_MAX),
            encoders: threads(ENCODERS_MAX),
            busy_since: Mutex::new(Instant::now()),
        }
    }
}

impl ReadThreads {
    /// Waits for a thread, by the rules of admission control for bursts and sustained overload.
    async fn acquire(&self, now: Instant) -> Result<OwnedSemaphorePermit, Error> {
        let limit = {
            let mut busy_since = self.busy_since.lock();
            if let Ok(permit) = self.small.clone().try_acquire_owned() {
                *busy_since = now;
                return Ok(permit);
            }
            wait_limit(*busy_since, now)
        };
        tokio::time::timeout(limit.unwrap_or(Duration::MAX), self.small.clone().acquire_owned())
            .await
            .map_err(|_| Error::TooManyRequests)?
            .map_err(|_| Error::Stopped)
    }

    /// Runs a small read. Under sustained overload it is refused, if it `may_refuse`.
    pub async fn small<T: Send + 'static>(
        &self,
        may_refuse: bool,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        if may_refuse {
            spawn_with(self.acquire(Instant::now()).await?, read).await
        } else {
            run(&self.small, read).await
        }
    }

    /// Selects or measures a large response.
    pub async fn select<T: Send + 'static>(
        &self,
        route: Route,
        select: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let threads = if route == Route::List { &self.lists } else { &self.pages };
        run(threads, select).await
    }

    /// Reads the next part of a large response.
    pub async fn stream<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        run(&self.streams, read).await
    }

    pub async fn hash<T: Send + 'static>(&self, hash: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        run(&self.hashes, hash).await
    }

    pub async fn encode<T: Send + 'static>(&self, encode: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        run(&self.encoders, encode).await
    }
}

async fn run<T: Send + 'static>(
    threads: &Arc<Semaphore>,
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let permit = threads.clone().acquire_owned().await;
    spawn_with(permit.map_err(|_| Error::Stopped)?, read).await
}

/// The thread holds the permit, because the read continues if the client disconnects.
async fn spawn_with<T: Send + 'static>(
    permit: OwnedSemaphorePermit,
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let thread = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        read()
    });
    thread
        .await
        .map_err(|error| Error::Internal(format!("read aborted: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_follows_the_cost() {
        for (keys, bytes, route) in [
            (128, 128 << 10, Route::Inline),
            (129, 100, Route::Small),
            (1, 1 << 20, Route::Page),
            (500, 8 << 20, Route::Page),
            (500, 9 << 20, Route::List),
        ] {
            assert_eq!(Route::of(keys, bytes), route, "{keys} keys, {bytes} bytes");
        }
    }

    #[tokio::test]
    async fn a_burst_of_reads_outwaits_sustained_overload() {
        let (reads, start) = (ReadThreads::default(), Instant::now());
        let mut running = Vec::new();
        for _ in 0..SMALL_READS_MAX {
            running.push(reads.acquire(start).await.expect("a thread is free"));
        }
        let (burst, sustained) = tokio::join!(reads.acquire(start), async {
            let result = reads.acquire(start + Duration::from_secs(60)).await;
            tokio::task::yield_now().await;
            drop(running);
            result
        });
        assert_eq!((burst.err(), sustained.err()), (None, Some(Error::TooManyRequests)));
    }
}
