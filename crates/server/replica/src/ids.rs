//! Request ids that are unique in a cluster and across restarts.
//!
//! Invariants:
//! - As in etcd, the top two bytes are the low bits of the member id, and the rest is a counter.
//! - The counter starts at a random number. Two members can share those two bytes, and a member would take the result of
//!   the other's request for that of its own if their counters met. etcd starts at the time, where they soon do.

use std::sync::atomic::{AtomicU64, Ordering};

use mutant::Bug;

/// Generates ids for requests, leases and read index requests.
#[derive(Debug, Default)]
pub struct RequestIds {
    prefix: u64,
    suffix: AtomicU64,
}

impl RequestIds {
    pub fn new(member_id: u64, random: u64) -> RequestIds {
        RequestIds {
            prefix: member_id << 48,
            suffix: AtomicU64::new(if mutant::planted(Bug::ReuseRequestIds) {
                0
            } else {
                // The upper half is left for counting, so that the ids of one run increase.
                random & ((1 << 47) - 1)
            }),
        }
    }

    /// Whether this member generated the id.
    pub fn is_own(&self, id: u64) -> bool {
        id & !((1 << 48) - 1) == self.prefix
    }

    pub fn next(&self) -> u64 {
        let suffix = self.suffix.fetch_add(1, Ordering::Relaxed) + 1;
        self.prefix | (suffix & ((1 << 48) - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_increase_below_the_member_id() {
        let ids = RequestIds::new(0xabcd_0012, u64::MAX);
        assert_eq!([ids.next(), ids.next()], [0x0012_8000_0000_0000, 0x0012_8000_0000_0001]);
        assert!(ids.is_own(0x0012_0000_0000_0001) && !ids.is_own(0x0013_8000_0000_0000));
    }
}
