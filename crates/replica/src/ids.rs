//! Request ids that are unique in a cluster and across restarts (etcd pkg/idutil/id.go).
//!
//! Invariants: the top two bytes are the low bits of the member id, the next five the start time in milliseconds, the
//! last one a counter that overflows into the time. An id can repeat after a restart a second later only above 256,000
//! requests per second.

use std::sync::atomic::{AtomicU64, Ordering};

use mutant::Bug;

/// Generates ids for requests, leases and read index requests.
#[derive(Debug)]
pub struct RequestIds {
    prefix: u64,
    suffix: AtomicU64,
}

impl RequestIds {
    /// `unix_ms` is the wall clock at start, in milliseconds.
    pub fn new(member_id: u64, unix_ms: u64) -> RequestIds {
        RequestIds {
            prefix: member_id << 48,
            suffix: AtomicU64::new(if mutant::planted(Bug::ReuseRequestIds) {
                0
            } else {
                (unix_ms & ((1 << 40) - 1)) << 8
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
    fn id_layout_matches_etcd() {
        // From etcd pkg/idutil/id_test.go: member 0x12, 0x3456 ms.
        let ids = RequestIds::new(0x12, 0x3456);
        assert_eq!(ids.next(), 0x12000000345601);
        assert_eq!(ids.next(), 0x12000000345602);
        let ids = RequestIds::new(0xabcd_0012, u64::MAX);
        assert_eq!(ids.next() >> 48, 0x0012);
        for _ in 0..300 {
            assert_eq!(
                ids.next() >> 48,
                0x0012,
                "the counter never overflows into the member id"
            );
        }
    }
}
