//! Lease lookups (etcd server/etcdserver/v3_server.go).
//!
//! Invariant: a lookup reveals the lease's keys, so it requires permissions for all of them, except for root.

use proto::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, ResponseHeader};
use proto::leasepb::LeaseInternalRequest;
use replica::state_machine::Error as Refusal;

use super::Member;
use crate::auth::Caller;
use crate::error::Error;
use crate::peer::PeerClient;

impl Member {
    /// Looks up a lease, here or on the leader. An unknown lease is an error.
    pub async fn lease_time_to_live(
        &self,
        caller: &Caller,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        let response = self.find_lease(request).await?;

        // The leader's list is checked, because it may have keys that this member has not applied.
        let (table, user) = (&self.auth.table, caller.user()?);
        if table.check_admin(&user).is_err() {
            for key in &response.keys {
                table.check_read(&user, key, b"")?;
            }
        }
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
        // The future is boxed, so that it does not enlarge each of those that contain it.
        let response = Box::pin(self.forward_to_leader(forward, is_lease_not_found)).await?;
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

    /// Requires read permission for all keys of all listed leases.
    pub fn check_lease_list(&self, caller: &Caller, ids: &[i64]) -> Result<(), Error> {
        if !self.auth.table.is_enabled() {
            return Ok(());
        }
        let user = caller.user()?;
        let revision = self.auth.table.revision();
        for id in ids {
            self.auth.table.check_lease_read(&user, *id)?;
        }
        self.check_auth_revision(revision)
    }
}

pub(super) fn is_lease_not_found(error: &Error) -> bool {
    matches!(error, Error::Refused(Refusal::LeaseNotFound))
}
