//! Serves the requests that other members forward to this one as the leader.

use std::sync::{Arc, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use proto::etcdserverpb::{HashKvResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, Member as PbMember};
use proto::leasepb::{LeaseInternalRequest, LeaseInternalResponse};

use super::Member;
use crate::auth::Credentials;
use crate::error::Error;
use crate::listener::Connection;
use crate::metadata::Metadata;
use crate::peer::{BatchedRenewal, RenewalBatch, RequestHandler};

/// The reference is weak because the member owns the transport that holds it.
#[async_trait]
impl RequestHandler for Weak<Member> {
    async fn promote(&self, id: u64, token: Option<&str>) -> Result<Vec<PbMember>, Error> {
        let member = upgrade(self)?;
        let metadata = Metadata {
            token: token.map(|token| token.to_owned().into()),
            ..Metadata::default()
        };
        let credentials = Credentials {
            metadata: &metadata,
            connection: &Connection::default(),
        };
        let caller = member.caller(&credentials).await;
        member.auth.table.check_admin(&caller.info()?)?;
        member.promote_member_as_leader(id).await
    }

    async fn lease_renew(&self, request: LeaseKeepAliveRequest) -> Result<LeaseKeepAliveResponse, Error> {
        let member = upgrade(self)?;
        let header = Some(member.header());
        let ttl = member.renew_lease_as_leader(request.id).await?;
        Ok(LeaseKeepAliveResponse {
            header,
            id: request.id,
            ttl,
        })
    }

    async fn renew_leases(&self, batch: &RenewalBatch) -> Result<Vec<BatchedRenewal>, Error> {
        upgrade(self)?.renew_batch(batch).await
    }

    async fn lease_time_to_live(&self, request: LeaseInternalRequest) -> Result<LeaseInternalResponse, Error> {
        let member = upgrade(self)?;
        let request = request.lease_time_to_live_request.unwrap_or_default();
        let mut response = member.lease_time_to_live_as_leader(&request).await?;
        member.fill_header(&mut response.header);
        Ok(LeaseInternalResponse {
            lease_time_to_live_response: Some(response),
        })
    }

    async fn hash_kv(&self, revision: i64) -> Result<HashKvResponse, Error> {
        upgrade(self)?.hash_kv(revision).await
    }

    fn count_consumption(&self, consumption: &proto::quoratepb::Consumption) {
        if let Some(member) = self.upgrade() {
            member.clients.limits.count_shared(consumption);
        }
    }

    fn version(&self) -> Bytes {
        upgrade(self).map_or_else(|_| Bytes::new(), |member| member.versions_json())
    }

    async fn downgrade_enabled(&self) -> Result<bool, Error> {
        let member = upgrade(self)?;
        member.handle.read_barrier().await?;
        Ok(member.downgrade_info().enabled)
    }
}

fn upgrade(member: &Weak<Member>) -> Result<Arc<Member>, Error> {
    member.upgrade().ok_or(Error::Stopped)
}
