//! Spreads out scheduled backups that are due at the same time, and limits how many are taken at once.
//!
//! Invariants:
//! 1. Backups leave the queue in the order in which they entered it, at least [`START_INTERVAL`] apart.
//! 2. Every backup that is being taken counts against the limit, also if it did not wait or if the previous operator
//!    started it.

use crate::system::clock::{self, Instant};
use std::time::Duration;
use tokio::sync::{Mutex, watch};

const START_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub struct Queue {
    /// 0: no limit.
    pub limit: usize,
    running: watch::Sender<usize>,
    /// The earliest time of the next start. The first backup in the queue holds the lock.
    next_start: Mutex<Instant>,
}

/// Counts against the limit until it is dropped.
#[derive(Debug)]
pub struct Slot(watch::Sender<usize>);

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.send_modify(|running| *running -= 1);
    }
}

impl Queue {
    pub fn new(limit: usize) -> Queue {
        Queue {
            limit,
            running: watch::Sender::new(0),
            next_start: Mutex::new(clock::now()),
        }
    }

    /// Waits until a backup may start.
    pub async fn enter(&self) -> Slot {
        let mut next_start = self.next_start.lock().await;
        clock::sleep(next_start.saturating_duration_since(clock::now())).await;
        let has_room = |running: &usize| self.limit == 0 || *running < self.limit;
        // The channel stays open, because `self` has a sender.
        let _ = self.running.subscribe().wait_for(has_room).await;
        *next_start = clock::now() + START_INTERVAL;
        self.occupy()
    }

    /// Counts a backup that does not wait.
    pub fn occupy(&self) -> Slot {
        self.running.send_modify(|running| *running += 1);
        Slot(self.running.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn backups_start_one_by_one_up_to_the_limit() {
        let (clock, _installed) = clock::Manual::install();
        let queue = Queue::new(2);
        let _first = queue.enter().now_or_never().expect("a single backup starts on time");
        let mut second = Box::pin(queue.enter());
        assert!((&mut second).now_or_never().is_none(), "too soon");
        let manual = queue.occupy();
        clock.advance();
        assert!((&mut second).now_or_never().is_none(), "too many");
        drop(manual);
        assert!(second.now_or_never().is_some());
    }
}
