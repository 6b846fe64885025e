//! Leases.
//!
//! Invariants:
//! - Grants, revocations and attached keys depend only on log entries, so all members agree on them. Only the primary
//!   (the leader) tracks when leases expire; on the other members they never do.
//! - A new leader becomes the primary once it has applied the entries of its predecessors. It renews leases before
//!   that, because they do not expire meanwhile, and all start again then.
//! - Only evidence that no leader has renewed a lease shortens it again: the predecessor's [`Deadlines`], or a checkpoint.
//! - The current time is always an argument.
//! - As in etcd (etcd server/lease/lessor.go), TTLs below the minimum of this member are raised to it, both when a
//!   lease is granted and when it is loaded. Ids may be negative, but not 0.
//! - An expired lease exists until its revocation is applied, but it cannot be renewed.
//! - The user who granted a lease is its owner. etcd's format does not store that, so loaded leases have none.

mod deadlines;
mod lessor;
mod overdue;
mod renewal;
mod shared;

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use proto::leasepb;

pub use deadlines::Deadlines;
pub use lessor::{Lessor, Totals};
pub use renewal::{Leadership, LeaseEffect, LeaseEntry, Renewal};
pub use shared::Leases;

/// Time since the process started.
pub type Uptime = Duration;

/// Maximum TTL in seconds.
pub const TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// Maximum number of leases in a checkpoint entry.
const CHECKPOINT_BATCH: usize = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseConfig {
    /// Minimum TTL in seconds; etcd uses `ceil(1.5 × election timeout)`. Shorter TTLs are raised to it.
    pub ttl_seconds_min: i64,
    /// Whether the primary proposes checkpoints (etcd's feature gate LeaseCheckpoint, off by default). Checkpoints of
    /// other members are stored in any case, but only with the gate does a new primary start from them.
    pub checkpoint: bool,
    /// Interval between the checkpoints of a lease. Leases with a shorter TTL are not checkpointed.
    pub checkpoint_interval: Duration,
    /// Time after which an expired lease is returned again if it has not been revoked.
    pub retry_interval: Duration,
}

impl Default for LeaseConfig {
    fn default() -> LeaseConfig {
        LeaseConfig {
            ttl_seconds_min: 2,
            checkpoint: false,
            checkpoint_interval: Duration::from_secs(300),
            retry_interval: Duration::from_secs(7),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseInfo {
    pub id: i64,
    /// In seconds.
    pub granted_ttl: i64,
    /// `None` if this member is not the primary.
    pub expiry: Option<Uptime>,
}

impl LeaseInfo {
    /// The remaining TTL in seconds, rounded towards zero as in etcd; `None` if this member is not the primary.
    pub fn ttl_seconds(&self, now: Uptime) -> Option<i64> {
        let expiry = self.expiry?;
        Some(match expiry.checked_sub(now) {
            Some(left) => i64::try_from(left.as_secs()).unwrap_or(i64::MAX),
            None => -i64::try_from((now - expiry).as_secs()).unwrap_or(i64::MAX),
        })
    }
}

/// The key of a lease in the bucket `lease`: its id in big endian (etcd server/storage/schema/lease.go).
pub fn lease_key(id: i64) -> Bytes {
    Bytes::copy_from_slice(&id.to_be_bytes())
}

pub fn encode_lease(record: &leasepb::Lease) -> Bytes {
    record.encode_to_vec().into()
}

#[cfg(test)]
mod tests;
