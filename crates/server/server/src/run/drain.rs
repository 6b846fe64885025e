//! The state of a member that sends its clients elsewhere because it is about to be removed.
//!
//! Invariant: draining ends soon after anybody has last waited for it, because the removal may have failed or been
//! cancelled.

use std::time::{Duration, Instant};

use crate::handle::Done;

#[derive(Default)]
pub(super) struct Drain {
    /// The last tick at which somebody waited.
    awaited_at: Option<Instant>,
    replies: Vec<Done>,
    /// The number of requests at the last tick, if all of them were finished.
    finished: Option<u64>,
}

impl Drain {
    pub fn start(&mut self, reply: Done) {
        self.finished = None;
        self.replies.push(reply);
    }

    /// `removal_time` is how long a removal may take once the member has drained.
    pub fn is_active(&self, now: Instant, removal_time: Duration) -> bool {
        self.awaited_at.is_some_and(|at| now < at + removal_time)
    }

    /// Replies after a whole tick without requests, which leaves time for those that clients sent before they got the
    /// GOAWAY.
    pub fn tick(&mut self, finished: Option<u64>, now: Instant) {
        if !self.replies.is_empty() {
            self.awaited_at = Some(now);
        }
        if finished.is_some() && finished == self.finished {
            for reply in self.replies.drain(..) {
                reply.send(Ok(())).ok();
            }
        }
        self.replies.retain(|reply| !reply.is_closed());
        self.finished = finished;
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn replies_after_an_idle_tick_and_expires() {
        let (mut drain, now) = (Drain::default(), Instant::now());
        let (reply, mut drained) = oneshot::channel();
        drain.tick(Some(1), now);
        drain.start(reply);
        for finished in [Some(1), None, None, Some(2), Some(3)] {
            drain.tick(finished, now);
            assert!(drained.try_recv().is_err());
        }
        drain.tick(Some(3), now);
        assert_eq!(drained.try_recv(), Ok(Ok(())));
        assert!(drain.is_active(now, SECOND) && !drain.is_active(now + SECOND, SECOND));
    }

    #[test]
    fn expires_once_the_removal_is_cancelled() {
        let (mut drain, now) = (Drain::default(), Instant::now());
        let (reply, drained) = oneshot::channel();
        drain.start(reply);
        drain.tick(None, now + 5 * SECOND);
        drop(drained);
        (6..8).for_each(|seconds| drain.tick(None, now + seconds * SECOND));
        assert!(drain.is_active(now + 6 * SECOND, SECOND) && !drain.is_active(now + 7 * SECOND, SECOND));
    }
}
