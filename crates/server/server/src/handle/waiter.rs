//! Who waits for the proposals of the current task, and for how long.
//!
//! Invariant: a call does not run after its deadline, so it cannot start a write then, however long it has waited for
//! something else.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Instant;

use crate::error::Error;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Waiter {
    /// A client, until its deadline.
    Client(Option<Instant>),
    Nobody,
}

tokio::task_local! {
    static WAITER: Waiter;
}

pub(super) fn current() -> Waiter {
    WAITER.try_with(|waiter| *waiter).unwrap_or(Waiter::Client(None))
}

/// Runs a call until its client's deadline, and then drops it, which cancels its proposals.
pub async fn with_deadline<T>(
    deadline: Option<Instant>,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let mut call = pin!(call);
    let Some(deadline) = deadline else {
        return call.await;
    };
    // A timer alone would poll the call once more, and fires late after a pause of the process.
    let checked = poll_fn(|cx| {
        if Instant::now() >= deadline {
            return Poll::Ready(Err(Error::DeadlineExceeded));
        }
        WAITER.sync_scope(Waiter::Client(Some(deadline)), || call.as_mut().poll(cx))
    });
    let result = tokio::time::timeout_at(deadline.into(), checked).await;
    result.unwrap_or(Err(Error::DeadlineExceeded))
}

/// Runs work for a client that has gone. Its proposals are not retried, because the client may have continued on
/// another member.
pub fn unattended<F: Future>(work: F) -> impl Future<Output = F::Output> {
    WAITER.scope(Waiter::Nobody, work)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn call_does_not_continue_after_its_deadline() {
        let mut has_continued = false;
        let deadline = Instant::now() + Duration::from_millis(10);
        let call = async {
            std::thread::sleep(Duration::from_millis(20));
            tokio::task::yield_now().await;
            has_continued = true;
            Ok(())
        };
        assert_eq!(with_deadline(Some(deadline), call).await, Err(Error::DeadlineExceeded));
        assert!(!has_continued);
    }

    #[tokio::test]
    async fn proposals_know_who_waits() {
        let deadline = Some(Instant::now() + Duration::from_secs(3600));
        let waiter = with_deadline(deadline, async { Ok(current()) }).await;
        assert_eq!(waiter, Ok(Waiter::Client(deadline)));
        assert_eq!(unattended(async { current() }).await, Waiter::Nobody);
    }
}
