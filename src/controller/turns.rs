//! Lets routine reconciliations take turns, so that they leave CPU time and API capacity to repairs, which never wait here.
//!
//! Invariants:
//! 1. Turns are given in the order in which they were requested.
//! 2. A turn ends after [`TURN_MAX`] even if its reconciliation continues. A long step or a silent member delays no other cluster.

use crate::clock;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Concurrent turns.
const TURNS: usize = 8;
const TURN_MAX: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Turns(Semaphore);

#[derive(Debug)]
pub struct Turn<'a>(Option<SemaphorePermit<'a>>);

impl Default for Turns {
    fn default() -> Turns {
        Turns(Semaphore::new(TURNS))
    }
}

impl Turns {
    pub async fn next(&self) -> Turn<'_> {
        Turn(self.0.acquire().await.ok())
    }
}

impl Turn<'_> {
    /// Runs `work` to its end.
    pub async fn run<F: Future + Unpin>(self, mut work: F) -> F::Output {
        if let Ok(done) = clock::timeout(TURN_MAX, &mut work).await {
            return done;
        }
        drop(self.0);
        work.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn work_that_hangs_gives_up_its_turn() {
        let (clock, _installed) = clock::Manual::install();
        let turns = Turns::default();
        let hanging = || Box::pin(turns.next().now_or_never().unwrap().run(std::future::pending::<()>()));
        let mut running: Vec<_> = (0..TURNS).map(|_| hanging()).collect();
        assert!((&mut running[0]).now_or_never().is_none());
        assert!(turns.next().now_or_never().is_none());
        clock.advance();
        assert!((&mut running[0]).now_or_never().is_none());
        assert!(turns.next().now_or_never().is_some());
    }
}
