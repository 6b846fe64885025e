//! Lease renewals and lookups (etcd server/etcdserver/v3_server.go).
//!
//! Invariants:
//! - A renewal preserves the lease's keys and a lookup reveals them, so both require permissions for all attached keys,
//!   except for root.
//! - A renewal is confirmed only after the leader has applied every entry that was committed before it, because a
//!   follower may have confirmed a revocation already. The lease is extended before that wait, so it does not expire.

use std::sync::Arc;

use proto::etcdserverpb::{
    InternalRaftRequest, LeaseCheckpoint, LeaseCheckpointRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, ResponseHeader,
};
use proto::leasepb::LeaseInternalRequest;
use replica::state_machine::Error as Refusal;
use replica::state_machine::lease::Renewal;

use super::Member;
use crate::auth::Caller;
use crate::handle::Error;
use crate::peer::PeerClient;

impl Member {
    /// Renews a lease, here or on the leader, and returns its TTL in seconds.
    pub async fn renew_lease(self: &Arc<Self>, caller: &Caller, id: i64) -> Result<i64, Error> {
        self.check_lease_renewal(caller, id)?;
        match self.renew_lease_as_leader(id).await {
            Err(Error::NotLeader) => {}
            result => return result,
        }
        let request = LeaseKeepAliveRequest { id };
        let forward = |client: PeerClient, urls: Vec<String>| async move {
            match self.renew_with_others(id).await {
                Some(ttl) => Ok(ttl),
                None => Ok(client.forward_lease_renew(&urls, &request).await?.ttl),
            }
        };
        // The leader reports an unknown lease as a TTL of 0.
        match self.forward_to_leader(forward, is_lease_not_found).await? {
            ttl if ttl > 0 => Ok(ttl),
            _ => Err(Error::Refused(Refusal::LeaseNotFound)),
        }
    }

    /// Renews a lease if the caller may, and that takes a single lookup. `None` does not mean that the lease is unknown.
    pub fn renew_lease_now(&self, caller: &Caller, id: i64) -> Option<i64> {
        self.check_lease_renewal(caller, id).ok()?;
        let status = self.handle.status();
        let is_current = self.config.features.fast_lease_keep_alive && status.applied >= status.commit;
        is_current.then(|| self.renew_known_lease(id))?
    }

    /// Extends leases, and waits until every revocation that a client may know of is applied here. With the feature gate
    /// FastLeaseKeepAlive, recent heartbeats prove that there is no other leader. Without it, a quorum confirms that.
    pub(super) async fn prepare_renewals(&self, ids: &[i64]) -> Result<(), Error> {
        if self.leader() != self.handle.member_id() {
            return Err(Error::NotLeader);
        }
        let (status, is_fast) = (self.handle.status(), self.config.features.fast_lease_keep_alive);
        if is_fast && status.applied >= status.commit {
            return Ok(());
        }
        for id in ids {
            self.leases.renew(*id, self.uptime());
        }
        let applied = async {
            match is_fast {
                true => self.handle.wait_applied(status.commit).await,
                false => self.handle.read_barrier().await,
            }
        };
        // A leader whose disk hangs transfers its leadership, and the renewal must follow it.
        let mut leadership = self.handle.leadership();
        tokio::select! {
            result = applied => result,
            _ = leadership.wait_for(|now| now.leader != status.member_id) => Err(Error::NotLeader),
        }
    }

    /// Like [`Member::renew_lease_now`], after the permission check and [`Member::prepare_renewals`].
    pub(super) fn renew_known_lease(&self, id: i64) -> Option<i64> {
        if self.leader() != self.handle.member_id() {
            return None;
        }
        match self.leases.renew(id, self.uptime()) {
            // Checked after the renewal, so that an earlier loss of leadership is noticed.
            Renewal::Renewed { ttl } if self.handle.is_active_leader() => {
                self.metrics.lease_renewed.inc();
                Some(ttl)
            }
            _ => None,
        }
    }

    /// Renews a lease if this member is the leader.
    pub(super) async fn renew_lease_as_leader(&self, id: i64) -> Result<i64, Error> {
        self.prepare_renewals(&[id]).await?;
        let result = match self.leases.renew(id, self.uptime()) {
            // Checked after the renewal, so that an earlier loss of leadership is noticed.
            Renewal::Renewed { ttl } if self.handle.is_active_leader() => Ok(ttl),
            Renewal::NotPrimary => Err(Error::NotLeader),
            // Otherwise a new leader would expire the lease by the checkpoint from before this renewal.
            Renewal::ClearCheckpointFirst => {
                let checkpoints = vec![LeaseCheckpoint { id, remaining_ttl: 0 }];
                let request = InternalRaftRequest {
                    lease_checkpoint: Some(LeaseCheckpointRequest { checkpoints }),
                    ..InternalRaftRequest::default()
                };
                self.handle.propose(request).await?;
                self.handle.renew_lease(id).await
            }
            Renewal::Renewed { .. } | Renewal::NotFound | Renewal::Expired => {
                // The entry that grants the lease may not be applied yet, or this process was paused and may have lost
                // leadership.
                self.handle.read_barrier().await?;
                self.handle.renew_lease(id).await
            }
        };
        if result.is_ok() {
            self.metrics.lease_renewed.inc();
        }
        result
    }

    /// Looks up a lease, here or on the leader. An unknown lease is an error.
    pub async fn lease_time_to_live(
        &self,
        caller: &Caller,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        let mut auth_revision = 0;
        if request.keys {
            let revision = self.auth.table.revision();
            self.check_lease_keys(caller, request.id)?;
            if self.auth.table.is_enabled() {
                auth_revision = revision;
            }
        }
        let response = self.find_lease(request).await?;
        self.check_auth_revision(auth_revision)?;
        Ok(response)
    }

    async fn find_lease(&self, request: LeaseTimeToLiveRequest) -> Result<LeaseTimeToLiveResponse, Error> {
        if self.leader() == self.handle.member_id() {
            match self.lease_time_to_live_as_leader(&request).await {
                Err(Error::NotLeader) => {}
                result => return result,
            }
        }
        let request = LeaseInternalRequest {
            lease_time_to_live_request: Some(request),
        };
        let forward = |client: PeerClient, urls: Vec<String>| async move {
            client.forward_lease_time_to_live(&urls, &request).await
        };
        let response = self.forward_to_leader(forward, is_lease_not_found).await?;
        response
            .lease_time_to_live_response
            .ok_or(Error::Refused(Refusal::LeaseNotFound))
    }

    /// Looks up a lease in this member's table, which knows TTLs only on the leader.
    pub(super) async fn lease_time_to_live_as_leader(
        &self,
        request: &LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        self.handle.wait_applied(self.handle.status().commit).await?;
        let info = self
            .leases
            .info(request.id)
            .ok_or(Error::Refused(Refusal::LeaseNotFound))?;
        let ttl = info.ttl_seconds(self.uptime()).ok_or(Error::NotLeader)?;
        Ok(LeaseTimeToLiveResponse {
            header: Some(ResponseHeader::default()),
            id: request.id,
            ttl,
            granted_ttl: info.granted_ttl,
            keys: if request.keys {
                self.leases.attached_keys(request.id).unwrap_or_default()
            } else {
                Vec::new()
            },
        })
    }

    /// Requires write permission for all keys of the lease.
    fn check_lease_renewal(&self, caller: &Caller, id: i64) -> Result<(), Error> {
        let table = &self.auth.table;
        let revision = table.revision();
        if !table.is_enabled() {
            return Ok(());
        }
        table.check_lease(&caller.user()?, id)?;
        self.check_auth_revision(revision)
    }

    /// Requires read permission for all keys of the lease.
    fn check_lease_keys(&self, caller: &Caller, id: i64) -> Result<(), Error> {
        let table = &self.auth.table;
        if !table.is_enabled() {
            return Ok(());
        }
        Ok(table.check_lease_read(&caller.user()?, id)?)
    }

    /// Requires read permission for all keys of all listed leases.
    pub fn check_lease_list(&self, caller: &Caller, ids: &[i64]) -> Result<(), Error> {
        if !self.auth.table.is_enabled() {
            return Ok(());
        }
        caller.user()?;
        let revision = self.auth.table.revision();
        for id in ids {
            self.check_lease_keys(caller, *id)?;
        }
        self.check_auth_revision(revision)
    }
}

fn is_lease_not_found(error: &Error) -> bool {
    matches!(error, Error::Refused(Refusal::LeaseNotFound))
}
