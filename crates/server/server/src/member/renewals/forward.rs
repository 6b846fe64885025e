//! Renewals that the leader must make for this member. Those that arrive while a request is on its way share the next
//! one.
//!
//! Invariant: a shared request never waits for a single lease. A lease that must wait gets a request of its own, as
//! etcd makes it, and so do all leases if the leader does not know shared requests.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use proto::etcdserverpb::LeaseKeepAliveRequest;
use replica::state_machine::Error as Refusal;
use tokio::sync::{Semaphore, oneshot};

use crate::error::Error;
use crate::member::Member;
use crate::member::leader::retry_on_leader;
use crate::member::leases::is_lease_not_found;
use crate::peer::{BatchedRenewal, PeerClient, RenewalBatch, Renewer};

/// A request is smaller than the 64 KiB that a peer accepts.
const BATCH_BYTES_MAX: usize = 60 << 10;
/// The most that a renewal adds to a request, besides its [`Renewer`].
const RENEWAL_BYTES: usize = 14;
/// Requests for single leases that one stream makes at a time. Each needs a connection to the leader.
const SINGLE_REQUESTS_MAX: usize = 64;

/// Limits the connections to the leader that one stream of renewals uses.
#[derive(Debug)]
pub struct ForwardLimit(Semaphore);

impl Default for ForwardLimit {
    fn default() -> ForwardLimit {
        ForwardLimit(Semaphore::new(SINGLE_REQUESTS_MAX))
    }
}

#[derive(Debug, Default)]
pub struct ForwardedRenewals {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    waiting: Vec<Waiting>,
    is_sending: bool,
    /// In this term, the leader does not know these requests.
    unsupported_term: Option<u64>,
}

#[derive(Debug)]
struct Waiting {
    id: i64,
    renewer: Renewer,
    /// Dropped if the request has failed.
    result: oneshot::Sender<BatchedRenewal>,
}

impl Member {
    /// Renews a lease on the leader, and returns its TTL in seconds.
    pub(super) async fn forward_renewal(
        self: &Arc<Self>,
        id: i64,
        renewer: &Renewer,
        limit: &ForwardLimit,
    ) -> Result<i64, Error> {
        let attempt = || async move {
            let ttl = match self.renew_with_others(id, renewer.clone()).await? {
                BatchedRenewal::Renewed { ttl } => ttl,
                BatchedRenewal::NotFound => 0,
                BatchedRenewal::Outdated => return Err(Error::Refused(Refusal::AuthOldRevision)),
                // Boxed, so that the rare request does not enlarge the future of every renewal.
                BatchedRenewal::Skipped => Box::pin(self.renew_alone(id, limit)).await?,
            };
            if ttl <= 0 {
                return Err(Error::Refused(Refusal::LeaseNotFound));
            }
            Ok(ttl)
        };
        let is_final = |error: &Error| is_lease_not_found(error) || *error == Error::Refused(Refusal::AuthOldRevision);
        retry_on_leader(&self.handle, attempt, is_final).await
    }

    async fn renew_alone(&self, id: i64, limit: &ForwardLimit) -> Result<i64, Error> {
        let _permit = limit.0.acquire().await.map_err(|_| Error::Stopped)?;
        let request = LeaseKeepAliveRequest { id };
        let forward =
            |client: PeerClient, urls: Vec<String>| async move { client.forward_lease_renew(&urls, &request).await };
        let response = self.call_leader(self.handle.limits().request_timeout, forward).await?;
        Ok(response.ttl)
    }

    async fn renew_with_others(self: &Arc<Self>, id: i64, renewer: Renewer) -> Result<BatchedRenewal, Error> {
        let (result, received) = oneshot::channel();
        {
            let mut state = self.renewals.state.lock();
            if state.unsupported_term == Some(self.handle.term()) {
                return Ok(BatchedRenewal::Skipped);
            }
            state.waiting.push(Waiting { id, renewer, result });
            // This does not run on the caller's task, which may be cancelled while others wait.
            if !std::mem::replace(&mut state.is_sending, true) {
                tokio::spawn(send(self.clone()));
            }
        }
        received.await.map_err(|_| Error::NotLeader)
    }

    async fn renew_on_leader(
        &self,
        batch: &RenewalBatch,
        timeout: Duration,
    ) -> Result<Option<Vec<BatchedRenewal>>, Error> {
        let forward =
            |client: PeerClient, urls: Vec<String>| async move { client.forward_lease_renewals(&urls, batch).await };
        // The limit includes the wait for a leader, after which the clients of these renewals may be gone.
        let call = tokio::time::timeout(timeout, self.call_leader(timeout, forward));
        call.await.unwrap_or(Err(Error::Timeout))
    }
}

/// Runs until no renewals wait.
async fn send(member: Arc<Member>) {
    let limits = member.handle.limits();
    // The timeout is short, because all renewals wait while a connection is dead. It doubles in case the leader is
    // merely slow.
    let mut timeout = limits.election_timeout;
    loop {
        let waiting = member.renewals.take();
        if waiting.is_empty() {
            return;
        }

        let term = member.handle.term();
        let (ids, renewers) = waiting
            .iter()
            .map(|renewal| (renewal.id, renewal.renewer.clone()))
            .unzip();
        let renewals = match member.renew_on_leader(&RenewalBatch { ids, renewers }, timeout).await {
            Ok(Some(renewals)) => renewals,
            // The leader does not know shared requests. Each skipped renewal makes a request of its own.
            Ok(None) => {
                member.renewals.state.lock().unsupported_term = Some(term);
                vec![BatchedRenewal::Skipped; waiting.len()]
            }
            Err(error) => {
                tracing::debug!(%error, "failed to forward lease renewals to the leader");
                timeout = limits.request_timeout.min(2 * timeout);
                // Dropping `waiting` fails these attempts, and `forward_renewal` retries them.
                continue;
            }
        };

        timeout = limits.election_timeout;
        for (waiting, renewal) in waiting.into_iter().zip(renewals) {
            waiting.result.send(renewal).ok();
        }
    }
}

impl ForwardedRenewals {
    fn take(&self) -> Vec<Waiting> {
        let mut state = self.state.lock();
        state.waiting.retain(|renewal| !renewal.result.is_closed());

        // A user name has at most 32 KiB, so the first renewal always fits.
        let mut bytes = 0;
        let fits = |renewal: &&Waiting| {
            bytes += RENEWAL_BYTES + renewal.renewer.encoded_len();
            bytes <= BATCH_BYTES_MAX
        };
        let len = state.waiting.iter().take_while(fits).count();

        let later = state.waiting.split_off(len);
        let waiting = std::mem::replace(&mut state.waiting, later);
        state.is_sending = !waiting.is_empty();
        waiting
    }
}
