//! Reads the entries that followers lack from the write-ahead log, unless a snapshot is cheaper.
//!
//! Invariants:
//! - A snapshot replaces available entries at most once while a follower is behind. If it fails, or its link turns out
//!   to be slow, the follower gets the entries.
//! - It never does so for a follower with watchers, which a snapshot cancels if it passes a compaction.
//! - One block is read at a time.
//! - Members that do not wait for their compactions, such as etcd, outrun them on a long backlog, and then raise NOSPACE for
//!   the whole cluster. They get more than `catch_up_entries` only if those would fit into the quota without any compaction.

use disk::Disk;
use state_machine::account::Fraction;
use state_machine::{StateMachine, Uptime};

use super::Followers;
use crate::log::Demand;
use crate::node::Node;
use crate::space::{File, share};

/// Applying a byte of entries takes as long as receiving so many in a snapshot.
const SNAPSHOT_BYTES_PER_ENTRY_BYTE: u64 = 3;
/// A snapshot of a file above this share of the quota may not fit on the follower's volume, beside its own database.
const SNAPSHOT_PERCENT_MAX: u64 = 80;
/// Entries take at most about this many times their size in a database.
const FILE_BYTES_PER_ENTRY_BYTE: u64 = 2;
/// The share of `backlog_bytes` that is read ahead for a follower. It covers the round trip of a distant one, and limits
/// what is sent again if the follower has to ignore entries while it applies earlier ones.
const AHEAD_SHARE: Fraction = Fraction(1, 4);

impl Followers {
    /// The followers for which a snapshot is cheaper than their entries.
    pub fn far_behind<D: Disk>(&mut self, node: &Node<D>, state: &StateMachine<D>, now: Uptime) -> Vec<u64> {
        let mut ids = Vec::new();
        for (id, last, _) in node.receiving_followers(now) {
            if self.is_snapshot_cheaper(id, last, node, state) {
                self.replaced_bytes.insert(id, node.storage().stored.bytes_after(last));
                ids.push(id);
            }
        }
        ids
    }

    /// Whether a follower should get a snapshot instead of the entries after `last`.
    fn is_snapshot_cheaper<D: Disk>(&self, id: u64, last: u64, node: &Node<D>, state: &StateMachine<D>) -> bool {
        let (log, last_old) = (node.storage(), self.config.last_old_entry(state.applied().index));
        if !(log.stored.base()..last_old.min(log.recent_base())).contains(&last) {
            return false;
        }
        let File { size, quota_bytes, .. } = File::of(state);
        self.announcements
            .get(&id)
            .is_some_and(|follower| !follower.has_watchers)
            && !self.transfers.was_tried(id)
            && quota_bytes.is_none_or(|quota_bytes| size <= share(quota_bytes, SNAPSHOT_PERCENT_MAX))
            && last < log.stored.base_within(size / SNAPSHOT_BYTES_PER_ENTRY_BYTE)
    }

    /// The stored entries at which followers continue. Discards those that a follower must not get.
    fn next_stored_entries<D: Disk>(&self, node: &mut Node<D>, state: &StateMachine<D>, now: Uptime) -> Vec<u64> {
        let log = node.storage();
        let may_exceed_quota = |id, last| {
            // A snapshot is no remedy for the entries that follow one.
            let is_avoidable =
                last < self.config.last_old_entry(state.applied().index) && !self.transfers.is_retained_for(id);
            is_avoidable
                && last
                    < log
                        .stored
                        .base_within(File::of(state).room() / FILE_BYTES_PER_ENTRY_BYTE)
        };

        let (mut next, mut refused) = (Vec::new(), 0);
        for (id, last, _) in node
            .receiving_followers(now)
            .filter(|(_, last, _)| *last < log.recent_base())
        {
            match self
                .announcements
                .get(&id)
                .map(|follower| follower.waits_for_compactions)
            {
                Some(false) if may_exceed_quota(id, last) => refused = refused.max(last + 1),
                Some(_) => next.push(last + 1),
                None => {}
            }
        }
        node.storage_mut().stored.discard(refused);
        next
    }

    /// Runs in every round. Returns what followers need from the disk.
    pub fn demand<D: Disk>(&mut self, node: &mut Node<D>, state: &StateMachine<D>, now: Uptime) -> Demand {
        let next = self.next_stored_entries(node, state, now);
        let (needs_disk, ahead_bytes) = (!next.is_empty(), AHEAD_SHARE.of(self.config.backlog_bytes));
        let block = node.storage_mut().keep_blocks(next, ahead_bytes);
        Demand { needs_disk, block }
    }
}
