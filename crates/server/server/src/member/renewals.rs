//! Lease renewals (etcd server/etcdserver/v3_server.go). The lessor decides whether one can be confirmed, and for what
//! it must wait.
//!
//! Invariants:
//! - A renewal preserves the lease's keys, so it requires permissions for all of them, except for root. The leader
//!   repeats a follower's check, because the follower may be behind.
//! - A renewal that waits is repeated on every tick, which keeps its lease from expiring.

mod forward;

use std::sync::Arc;

use proto::etcdserverpb::{InternalRaftRequest, LeaseCheckpoint, LeaseCheckpointRequest};
use replica::state_machine::lease::Renewal;
use replica::state_machine::{AuthInfo, Error as Refusal, Uptime};
use tokio::time::{sleep, timeout};

pub(crate) use self::forward::{ForwardLimit, ForwardedRenewals};
use super::Member;
use crate::auth::Caller;
use crate::error::Error;
use crate::peer::{BatchedRenewal, RenewalBatch, Renewer};

impl Member {
    /// Renews a lease, here or on the leader, and returns its TTL in seconds.
    ///
    /// # Errors
    /// `revision of auth store is old` if the leader has newer permissions or keys than this member.
    pub(crate) async fn renew_lease(
        self: &Arc<Self>,
        caller: &Caller,
        id: i64,
        limit: &ForwardLimit,
    ) -> Result<i64, Error> {
        let auth_revision = self.check_lease_renewal(caller, id)?;
        if self.leader() == self.handle.member_id() {
            // Boxed, so that the rare wait does not enlarge the future of every renewal.
            match Box::pin(self.renew_lease_as_leader(id)).await {
                Err(Error::NotLeader) => {}
                result => return result,
            }
        }

        let renewer = Renewer {
            username: caller.info().unwrap_or_default().username,
            auth_revision,
        };
        self.forward_renewal(id, &renewer, limit).await
    }

    /// Renews a lease if the caller may, and that needs no waiting. `None` does not mean that the lease is unknown.
    pub fn renew_lease_now(&self, caller: &Caller, id: i64) -> Option<i64> {
        self.check_lease_renewal(caller, id).ok()?;
        match self.try_renew(id, self.uptime()) {
            Renewal::Renewed { ttl } => Some(ttl),
            _ => None,
        }
    }

    fn try_renew(&self, id: i64, arrived: Uptime) -> Renewal {
        let renewal = self.leases.renew(id, arrived, self.uptime());
        if matches!(renewal, Renewal::Renewed { .. }) {
            self.metrics.lease_renewed.inc();
        }
        renewal
    }

    /// Renews a lease if this member is the leader.
    pub(super) async fn renew_lease_as_leader(&self, id: i64) -> Result<i64, Error> {
        let (arrived, limits) = (self.uptime(), self.handle.limits());
        let attempts = async {
            loop {
                let waited = match self.try_renew(id, arrived) {
                    Renewal::Renewed { ttl } => return Ok(ttl),
                    Renewal::NotFound => return Err(Error::Refused(Refusal::LeaseNotFound)),
                    Renewal::NotLeader => return Err(Error::NotLeader),
                    Renewal::ConfirmLeadershipFirst => {
                        timeout(limits.tick, self.handle.confirm_leadership(arrived)).await
                    }
                    Renewal::ApplyFirst(index) => timeout(limits.tick, self.handle.wait_applied(index)).await,
                    Renewal::ClearCheckpointFirst => timeout(limits.tick, self.clear_checkpoint(id)).await,
                    Renewal::Expired => {
                        sleep(limits.tick).await;
                        continue;
                    }
                };
                if let Ok(Err(error)) = waited {
                    return Err(error);
                }
            }
        };
        timeout(limits.request_timeout, attempts)
            .await
            .unwrap_or(Err(Error::Timeout))
    }

    /// Otherwise a new leader would expire the lease by the checkpoint from before this renewal.
    async fn clear_checkpoint(&self, id: i64) -> Result<(), Error> {
        let checkpoints = vec![LeaseCheckpoint { id, remaining_ttl: 0 }];
        let request = InternalRaftRequest {
            lease_checkpoint: Some(LeaseCheckpointRequest { checkpoints }),
            ..InternalRaftRequest::default()
        };
        self.handle.propose(request).await.map(drop)
    }

    /// Renews the leases of a follower's clients. It waits for a confirmation of the leadership, but not for single
    /// leases.
    pub(super) async fn renew_batch(&self, batch: &RenewalBatch) -> Result<Vec<BatchedRenewal>, Error> {
        let is_current = |n: usize| {
            let renewer = batch.renewers.get(n);
            renewer.is_none_or(|renewer| self.confirms_check(renewer, batch.ids[n]))
        };
        let current: Vec<usize> = (0..batch.ids.len()).filter(|n| is_current(*n)).collect();
        let ids: Vec<i64> = current.iter().map(|n| batch.ids[*n]).collect();

        let mut results = vec![BatchedRenewal::Outdated; batch.ids.len()];
        for (n, result) in current.into_iter().zip(self.renew_all(&ids).await?) {
            results[n] = result;
        }
        Ok(results)
    }

    /// Whether a follower's permission check also holds for this member's state.
    fn confirms_check(&self, renewer: &Renewer, id: i64) -> bool {
        let Some(revision) = self.auth.table.enforced_revision() else {
            return true;
        };
        // A newer revision may have ended the client's token, which only the follower can tell.
        if renewer.auth_revision != revision {
            return renewer.auth_revision > revision;
        }
        let username = renewer.username.clone();
        self.auth
            .table
            .check_lease(&AuthInfo { username, revision }, id)
            .is_ok()
    }

    async fn renew_all(&self, ids: &[i64]) -> Result<Vec<BatchedRenewal>, Error> {
        let arrived = self.uptime();
        let mut renewals = vec![Renewal::ConfirmLeadershipFirst; ids.len()];
        let limits = self.handle.limits();
        loop {
            for (renewal, id) in renewals.iter_mut().zip(ids) {
                if *renewal == Renewal::ConfirmLeadershipFirst {
                    *renewal = self.try_renew(*id, arrived);
                }
            }
            if !renewals.contains(&Renewal::ConfirmLeadershipFirst) {
                break;
            }
            if self.uptime() > arrived + limits.request_timeout {
                return Err(Error::Timeout);
            }
            if let Ok(Err(error)) = timeout(limits.tick, self.handle.confirm_leadership(arrived)).await {
                return Err(error);
            }
        }
        let batched = |renewal| match renewal {
            Renewal::Renewed { ttl } => Ok(BatchedRenewal::Renewed { ttl }),
            Renewal::NotFound => Ok(BatchedRenewal::NotFound),
            Renewal::NotLeader => Err(Error::NotLeader),
            _ => Ok(BatchedRenewal::Skipped),
        };
        renewals.into_iter().map(batched).collect()
    }

    /// Requires write permission for all keys of the lease. Returns the auth revision of the check; 0 while
    /// authentication is disabled.
    fn check_lease_renewal(&self, caller: &Caller, id: i64) -> Result<u64, Error> {
        let Some(revision) = self.auth.table.enforced_revision() else {
            return Ok(0);
        };
        self.auth.table.check_lease(&caller.user()?, id)?;
        self.check_auth_revision(revision)?;
        Ok(revision)
    }
}
