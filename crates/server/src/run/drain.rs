//! The state of a member that sends its clients elsewhere because it is about to be removed.
//!
//! Invariant: draining ends by itself, so the member serves clients again if the removal fails.

use std::time::Instant;

use tokio::sync::oneshot;

use crate::handle::Error;

#[derive(Default)]
pub(super) struct Drain {
    until: Option<Instant>,
    replies: Vec<oneshot::Sender<Result<(), Error>>>,
    /// The number of requests at the last tick, if all of them were finished.
    finished: Option<u64>,
}

impl Drain {
    pub fn start(&mut self, until: Instant, reply: oneshot::Sender<Result<(), Error>>) {
        self.until = Some(until);
        self.finished = None;
        self.replies.push(reply);
    }

    pub fn is_active(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }

    /// Replies after a whole tick without requests, which leaves time for those that clients sent before they got the GOAWAY.
    pub fn tick(&mut self, finished: Option<u64>) {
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
    use std::time::Duration;

    use super::*;

    #[test]
    fn replies_after_an_idle_tick_and_expires() {
        let (mut drain, now) = (Drain::default(), Instant::now());
        let until = now + Duration::from_secs(7);
        let (reply, mut drained) = oneshot::channel();
        drain.tick(Some(1));
        drain.start(until, reply);
        for finished in [Some(1), None, None, Some(2), Some(3)] {
            drain.tick(finished);
            assert!(drained.try_recv().is_err());
        }
        drain.tick(Some(3));
        assert_eq!(drained.try_recv(), Ok(Ok(())));
        assert!(drain.is_active(now) && !drain.is_active(until));
    }
}
