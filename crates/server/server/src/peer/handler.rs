//! Requests of peers that the member answers itself.

use async_trait::async_trait;
use bytes::Bytes;
use proto::etcdserverpb::{HashKvResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, Member};
use proto::leasepb::{LeaseInternalRequest, LeaseInternalResponse};

use super::{BatchedRenewal, RenewalBatch};
use crate::error::Error;

/// Answers what peers request besides raft. `promote` and the lease methods fail on a member that is not the leader.
#[async_trait]
pub trait RequestHandler: Send + Sync + 'static {
    /// Promotes a learner with the permissions of the token's user, and returns all members.
    async fn promote(&self, id: u64, token: Option<&str>) -> Result<Vec<Member>, Error>;
    async fn lease_renew(&self, request: LeaseKeepAliveRequest) -> Result<LeaseKeepAliveResponse, Error>;
    /// Renews the leases that need not wait for entries.
    async fn renew_leases(&self, batch: &RenewalBatch) -> Result<Vec<BatchedRenewal>, Error>;
    async fn lease_time_to_live(&self, request: LeaseInternalRequest) -> Result<LeaseInternalResponse, Error>;
    /// Hashes the key space at a revision; 0 is the current one.
    async fn hash_kv(&self, revision: i64) -> Result<HashKvResponse, Error>;
    /// Counts what limited clients have used at another member.
    fn count_consumption(&self, consumption: &proto::quoratepb::Consumption);

    /// The body of `/version`.
    fn version(&self) -> Bytes;
    /// Whether a downgrade job is active, as of a linearizable read.
    async fn downgrade_enabled(&self) -> Result<bool, Error>;
}
