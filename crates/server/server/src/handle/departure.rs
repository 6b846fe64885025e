//! What a member does before it stops or is removed, so that clients do not notice.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::timeout;

use super::{Command, Handle};
use crate::error::Error;

impl Handle {
    /// A member that takes longer to drain its clients is removed anyway. This is less than the grace period of its
    /// connections, one of which may carry the request for the removal.
    pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

    /// From now on, no leader hands over to this member by itself.
    pub fn announce_stop(&self) {
        self.shared.status.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Transfers leadership to the voter that has been connected for longest (etcd server/etcdserver/server.go,
    /// TryTransferLeadershipOnShutdown).
    pub async fn hand_over_leadership(&self, wait_max: Duration) {
        if self.leader() != self.member_id() {
            return;
        }
        let members = self.members().into_iter();
        let voters = members.filter(|other| other.id != self.member_id() && !other.is_learner);
        let connected = voters.filter_map(|voter| Some((self.active_since(voter.id)?, voter.id)));
        let Some((_, to)) = connected.min() else {
            return;
        };
        match timeout(wait_max, self.transfer_leader(to)).await {
            Ok(Ok(())) => tracing::info!(to = format!("{to:x}"), "leadership transfer succeeded"),
            Ok(Err(error)) => tracing::warn!(%error, to = format!("{to:x}"), "leadership transfer failed"),
            Err(_) => tracing::warn!(to = format!("{to:x}"), "leadership transfer timed out"),
        }
    }

    /// Hands over the leadership, sends clients to other members, and waits until their requests are finished. Clients
    /// are accepted again an election timeout later.
    pub async fn drain(&self) -> Result<(), Error> {
        tracing::info!("draining clients before this member is removed");
        // A slow transfer must leave time to send the clients elsewhere.
        self.hand_over_leadership(Handle::DRAIN_TIMEOUT / 2).await;
        self.request(Command::Drain).await
    }
}
