//! Lets routine reconciliations take turns, so that they leave CPU time and API capacity to repairs, which never wait
//! here.
//!
//! Invariants:
//! 1. Turns are given in the order in which they were requested.
//! 2. A turn ends after [`TURN_MAX`] even if its reconciliation continues. A long step or a silent member delays no
//!    other cluster.
//! 3. No turn ends early while requests are backed up: if the API server is slow, more reconciliations would only use
//!    more memory.

use super::guard::InFlight;
use crate::system::clock;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Concurrent turns.
const TURNS: usize = 8;
const TURN_MAX: Duration = Duration::from_secs(2);
/// With this many requests in flight, reconciliations are waiting for the API server.
const BACKLOG: usize = TURNS / 2;

#[derive(Debug)]
pub struct Turns {
    free: Semaphore,
    /// The requests of routine reconciliations.
    requests: InFlight,
}

#[derive(Debug)]
pub struct Turn<'a> {
    permit: Option<SemaphorePermit<'a>>,
    requests: &'a InFlight,
}

impl Turns {
    pub fn new(requests: InFlight) -> Turns {
        Turns {
            free: Semaphore::new(TURNS),
            requests,
        }
    }

    pub async fn next(&self) -> Turn<'_> {
        Turn {
            permit: self.free.acquire().await.ok(),
            requests: &self.requests,
        }
    }
}

impl Turn<'_> {
    /// Runs `work` to its end.
    pub async fn run<F: Future + Unpin>(self, mut work: F) -> F::Output {
        loop {
            if let Ok(done) = clock::timeout(TURN_MAX, &mut work).await {
                return done;
            }
            if self.requests.count() < BACKLOG {
                drop(self.permit);
                return work.await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn slow_work_gives_up_its_turn_unless_the_api_server_is_slow() {
        let (clock, _installed) = clock::Manual::install();
        let requests = InFlight::default();
        let turns = Turns::new(requests.clone());
        let hanging = || Box::pin(turns.next().now_or_never().unwrap().run(std::future::pending::<()>()));
        let mut running: Vec<_> = (0..TURNS).map(|_| hanging()).collect();
        assert!((&mut running[0]).now_or_never().is_none());
        let backlog: Vec<_> = (0..BACKLOG).map(|_| requests.start()).collect();
        clock.advance();
        assert!((&mut running[0]).now_or_never().is_none());
        assert!(turns.next().now_or_never().is_none());
        drop(backlog);
        clock.advance();
        assert!((&mut running[0]).now_or_never().is_none());
        assert!(turns.next().now_or_never().is_some());
    }
}
