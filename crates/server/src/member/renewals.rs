//! Renewals that the leader must make for this member. Those that arrive while a request is on its way share the next one.
//!
//! Invariant: only the plain case is handled here. Unknown leases, errors, and leaders that do not know such requests are left to a
//! request for each lease, as etcd makes it.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Member;
use crate::handle::Error;
use crate::peer::PeerClient;

/// A request is smaller than the 64 KiB that a peer accepts.
const RENEWALS_MAX: usize = 4096;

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
    /// Dropped if the lease was not renewed.
    ttl: oneshot::Sender<i64>,
}

impl Member {
    /// Returns the TTL in seconds. `None` does not mean that the lease is unknown.
    pub(super) async fn renew_with_others(self: &Arc<Self>, id: i64) -> Option<i64> {
        let (sender, ttl) = oneshot::channel();
        {
            let mut state = self.renewals.state.lock();
            if state.unsupported_term == Some(self.handle.term()) {
                return None;
            }
            state.waiting.push(Waiting { id, ttl: sender });
            // Not on the caller's task: it may be cancelled while others wait.
            if !std::mem::replace(&mut state.is_sending, true) {
                tokio::spawn(send(self.clone()));
            }
        }
        ttl.await.ok()
    }

    async fn renew_on_leader(&self, ids: Vec<i64>) -> Result<Option<Vec<i64>>, Error> {
        let forward =
            |client: PeerClient, urls: Vec<String>| async move { client.forward_lease_renewals(&urls, ids).await };
        self.call_leader(self.handle.limits().election_timeout, forward).await
    }
}

/// Runs until no renewals wait.
async fn send(member: Arc<Member>) {
    loop {
        let waiting = member.renewals.take();
        if waiting.is_empty() {
            return;
        }
        let term = member.handle.term();
        let ids = waiting.iter().map(|renewal| renewal.id).collect();
        match member.renew_on_leader(ids).await {
            Ok(Some(ttls)) => {
                for (renewal, ttl) in waiting.into_iter().zip(ttls) {
                    if ttl > 0 {
                        renewal.ttl.send(ttl).ok();
                    }
                }
            }
            Ok(None) => member.renewals.state.lock().unsupported_term = Some(term),
            Err(error) => tracing::debug!(%error, "failed to forward lease renewals to the leader"),
        }
    }
}

impl ForwardedRenewals {
    fn take(&self) -> Vec<Waiting> {
        let mut state = self.state.lock();
        let len = state.waiting.len().min(RENEWALS_MAX);
        let later = state.waiting.split_off(len);
        let waiting = std::mem::replace(&mut state.waiting, later);
        state.is_sending = !waiting.is_empty();
        waiting
    }
}
