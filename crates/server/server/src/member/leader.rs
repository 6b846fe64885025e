//! Forwards requests that only the leader can serve (etcd server/etcdserver/v3_server.go).
//!
//! Invariants:
//! - A forwarded request is retried every 50 ms until the leader accepts or rejects it, or the request timeout is over.
//! - A call to the leader ends when another member leads: the previous one may be frozen, and never respond.

use std::future::Future;
use std::time::Duration;

use tokio::sync::watch;

use super::Member;
use crate::error::Error;
use crate::handle::{Handle, Leadership};
use crate::peer::PeerClient;

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

impl Member {
    /// Sends a request to the leader. Errors for which `is_final` is false are retried.
    pub(super) async fn forward_to_leader<T, F>(
        &self,
        request: impl Fn(PeerClient, Vec<String>) -> F,
        is_final: impl Fn(&Error) -> bool,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>> + Send,
    {
        let timeout = self.handle.limits().request_timeout;
        retry_on_leader(&self.handle, || self.call_leader(timeout, &request), is_final).await
    }

    /// Waits for a leader and calls it once, with its peer URLs.
    pub(super) async fn call_leader<T, F>(
        &self,
        timeout: Duration,
        request: impl FnOnce(PeerClient, Vec<String>) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let (leader, urls) = self.wait_for_leader().await?;
        let call = request(self.transport.client().with_timeout(timeout), urls);
        until_replaced(leader, self.handle.leadership(), call).await
    }

    /// Returns the leader's ID and its peer URLs.
    async fn wait_for_leader(&self) -> Result<(u64, Vec<String>), Error> {
        let mut leadership = self.handle.leadership();
        loop {
            let leader = leadership
                .wait_for(|now| now.leader != 0)
                .await
                .map_err(|_| Error::Stopped)?
                .leader;
            let membership = self.handle.membership();
            if let Some(member) = membership.members.iter().find(|member| member.id == leader) {
                return Ok((leader, member.peer_ur_ls.clone()));
            }
            // A member whose disk hangs has not applied the entry that added its leader.
            if let Some(urls) = self.transport.urls_of_unknown_sender(leader) {
                return Ok((leader, urls));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Repeats a call to the leader until it succeeds, fails with an error for which `is_final` is true, or times out.
pub(super) async fn retry_on_leader<T, F>(
    handle: &Handle,
    call: impl Fn() -> F,
    is_final: impl Fn(&Error) -> bool,
) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let attempts = async {
        loop {
            match call().await {
                Err(error) if error != Error::Stopped && !is_final(&error) => {
                    tracing::debug!(%error, "failed to forward a request to the leader; retrying");
                }
                result => return result,
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    match tokio::time::timeout(handle.limits().request_timeout, attempts).await {
        Ok(result) => result,
        Err(_) if handle.leader() == 0 => Err(Error::NoLeader),
        Err(_) => Err(Error::Timeout),
    }
}

/// Runs a call to `leader`, and fails it with [`Error::NotLeader`] once another member leads. While there is no leader,
/// the previous one is still the only member that may respond.
async fn until_replaced<T>(
    leader: u64,
    mut leadership: watch::Receiver<Leadership>,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::select! {
        biased;
        result = call => result,
        changed = leadership.wait_for(|now| now.leader != 0 && now.leader != leader) => match changed {
            Ok(_) => Err(Error::NotLeader),
            Err(_) => Err(Error::Stopped),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};
    use std::time::Instant;

    use super::*;

    #[test]
    fn a_new_leader_interrupts_calls_to_the_previous_one() {
        let led_by = |leader| Leadership {
            leader,
            term: 1,
            since: Instant::now(),
        };
        let leadership = watch::Sender::new(led_by(1));
        let frozen = std::future::pending::<Result<(), Error>>();
        let mut call = pin!(until_replaced(1, leadership.subscribe(), frozen));
        for (leader, expected) in [
            (1, Poll::Pending),
            (0, Poll::Pending),
            (1, Poll::Pending),
            (2, Poll::Ready(Err(Error::NotLeader))),
        ] {
            leadership.send_replace(led_by(leader));
            let polled = call.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            assert_eq!(polled, expected, "leader {leader}");
        }
    }
}
