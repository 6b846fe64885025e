//! What a leader must know, besides the lease itself, before it confirms a renewal.
//!
//! Invariants:
//! - A follower may apply an entry, and confirm it to a client, long before the leader applies it. A renewal therefore
//!   waits for the entries in the leader's log that concern its lease, and for no others.
//! - A renewal is confirmed only if no other member can have led when it arrived.

use std::collections::BTreeSet;

use mutant::Bug;

use super::Uptime;

/// The result of a renewal. A lease that has not expired is extended in every case, so it does not expire while its
/// renewal is retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    Renewed {
        /// In seconds.
        ttl: i64,
    },
    NotFound,
    NotLeader,
    /// Retry once a quorum has confirmed the leadership.
    ConfirmLeadershipFirst,
    /// Retry once the entry with this index is applied.
    ApplyFirst(u64),
    /// A checkpoint has shortened the lease: propose a checkpoint with remaining TTL 0, then retry.
    ClearCheckpointFirst,
    /// The lease has expired but is not revoked yet: retry until it is gone or another member leads.
    Expired,
}

/// The evidence that this member leads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Leadership {
    /// A quorum has confirmed that this member still led after this time.
    pub confirmed_at: Option<Uptime>,
    /// Until then, recent heartbeats are enough to renew an existing lease.
    pub trusted_until: Uptime,
}

/// What a log entry does to a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaseEffect {
    Grant,
    /// A revocation or a checkpoint.
    Change,
}

/// A log entry that concerns a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseEntry {
    pub lease: i64,
    pub effect: LeaseEffect,
    pub index: u64,
}

/// Entries that are in the log and not applied.
#[derive(Debug, Clone, Default)]
pub(super) struct UnappliedEntries(BTreeSet<LeaseEntry>);

impl UnappliedEntries {
    pub fn insert(&mut self, entry: LeaseEntry) {
        self.0.insert(entry);
    }

    pub fn remove(&mut self, entry: &LeaseEntry) {
        self.0.remove(entry);
    }

    /// The index of the first entry that may change whether a lease exists, or for how long.
    pub fn first_for(&self, lease: i64, exists: bool) -> Option<u64> {
        if mutant::planted(Bug::RenewDespiteUnappliedRevocation) && exists {
            return None;
        }
        // A grant of an existing lease fails, and so does a change of a missing one.
        let effect = if exists {
            LeaseEffect::Change
        } else {
            LeaseEffect::Grant
        };
        let at = |index| LeaseEntry { lease, effect, index };
        self.0.range(at(0)..=at(u64::MAX)).next().map(|entry| entry.index)
    }
}
