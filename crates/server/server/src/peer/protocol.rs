//! Headers and bodies that both sides of the peer protocol use.

use std::io;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};

/// The lowest cluster version that this server supports.
pub const MIN_CLUSTER_VERSION: &str = "3.0.0";

pub const SERVER_VERSION_HEADER: &str = "x-server-version";
pub const MIN_CLUSTER_VERSION_HEADER: &str = "x-min-cluster-version";
pub const CLUSTER_ID_HEADER: &str = "x-etcd-cluster-id";
/// The sender's member ID.
pub const FROM_HEADER: &str = "x-server-from";
/// The member ID that the sender expects the receiver to have.
pub const TO_HEADER: &str = "x-raft-to";
/// The sender's advertised peer URLs, separated by commas.
pub const PEER_URLS_HEADER: &str = "x-peerurls";
/// The sender's incarnation. Go members neither send nor read the two incarnation headers.
pub const INCARNATION_HEADER: &str = "x-quorate-incarnation";
/// The incarnation that the sender expects the receiver to have.
pub const EXPECTED_INCARNATION_HEADER: &str = "x-quorate-incarnation-to";

/// Renews many leases at once. etcd does not know this path.
pub const LEASE_RENEWALS_PATH: &str = "/quorate/leases";

/// What limited clients have used at the sender. etcd does not know this path.
pub const CONSUMPTION_PATH: &str = "/quorate/consumption";
/// Like `/raft/snapshot`, with a compressed database. A GET shows whether a peer knows it.
pub const COMPRESSED_SNAPSHOT_PATH: &str = "/quorate/snapshot";

/// Makes a member drain its clients before it is removed. etcd does not know this path.
pub const DRAIN_PATH: &str = "/quorate/drain";

/// A request to [`LEASE_RENEWALS_PATH`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct RenewalBatch {
    #[prost(int64, repeated, tag = "1")]
    pub ids: Vec<i64>,
    /// One for each lease.
    #[prost(message, repeated, tag = "2")]
    pub renewers: Vec<Renewer>,
}

/// The client that a follower has allowed to renew a lease.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Renewer {
    #[prost(string, tag = "1")]
    pub username: String,
    /// The follower's auth revision when it identified the client; 0 if authentication was disabled there.
    #[prost(uint64, tag = "2")]
    pub auth_revision: u64,
}

/// The response to a [`RenewalBatch`], with a [`BatchedRenewal`] for each lease.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Numbers {
    #[prost(int64, repeated, tag = "1")]
    pub numbers: Vec<i64>,
}

pub type PeerBody = UnsyncBoxBody<Bytes, io::Error>;

pub fn full_body(bytes: impl Into<Bytes>) -> PeerBody {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

pub fn set_header(headers: &mut HeaderMap, name: &'static str, value: &str) -> io::Result<()> {
    headers.insert(name, HeaderValue::from_str(value).map_err(io::Error::other)?);
    Ok(())
}

pub fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Reads a member or cluster ID, which headers carry in hexadecimal.
pub fn id_header(headers: &HeaderMap, name: &str) -> Option<u64> {
    u64::from_str_radix(header(headers, name)?, 16).ok()
}

/// The result for one lease of a request to [`LEASE_RENEWALS_PATH`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchedRenewal {
    /// On the wire: the TTL in seconds.
    Renewed { ttl: i64 },
    /// On the wire: -1. A member that does not know it treats it as 0.
    NotFound,
    /// On the wire: -2. The follower has checked the permission against an outdated state.
    Outdated,
    /// On the wire: 0. The lease needs a request of its own.
    Skipped,
}

impl From<i64> for BatchedRenewal {
    fn from(number: i64) -> BatchedRenewal {
        match number {
            ttl @ 1.. => BatchedRenewal::Renewed { ttl },
            -1 => BatchedRenewal::NotFound,
            -2 => BatchedRenewal::Outdated,
            _ => BatchedRenewal::Skipped,
        }
    }
}

impl From<BatchedRenewal> for i64 {
    fn from(renewal: BatchedRenewal) -> i64 {
        match renewal {
            BatchedRenewal::Renewed { ttl } => ttl,
            BatchedRenewal::NotFound => -1,
            BatchedRenewal::Outdated => -2,
            BatchedRenewal::Skipped => 0,
        }
    }
}
