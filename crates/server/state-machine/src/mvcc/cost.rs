//! What a read will cost, estimated from the index without reading a record.

use disk::Disk;
use proto::etcdserverpb::range_request::SortTarget;
use proto::etcdserverpb::{RangeRequest, WatchCreateRequest};

use super::index::{KeyRange, Totals};
use super::read::ReadView;
use super::selection::{batch_bytes, bytes_per_key, fetch_limit};

/// Visiting a key in the index counts as reading this many bytes.
pub const KEY_BYTES: u64 = 32;
/// A response with up to this size of keys and values is always made at once, in memory.
pub const TINY_READ_BYTES: u64 = 16 << 10;
/// A page at an earlier revision counts the keys of its range, but visits only those near later changes.
const PAST_KEYS_PER_BYTE: u64 = 4;
/// Work is measured in keys. Reading or copying this many bytes takes about as long as handling one key.
const BYTES_PER_WORK: u64 = 4096;
/// The most changes that are looked up in the index for a replay. For more, the history is scanned.
pub(super) const INDEXED_CHANGES_MAX: usize = 16_384;

/// The work of handling keys with values of this total size.
pub(crate) fn work(keys: usize, bytes: u64) -> usize {
    keys + (bytes / BYTES_PER_WORK) as usize
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReadCost {
    /// The expected size of the response.
    pub returned_bytes: u64,
    /// What is read to compare, sort or filter keys.
    pub scanned_bytes: u64,
    /// An upper bound of the keys that are visited.
    pub keys: usize,
    /// The memory that selecting the keys takes.
    pub memory_bytes: u64,
}

impl ReadCost {
    pub fn bytes(self) -> u64 {
        self.returned_bytes + self.scanned_bytes
    }

    pub(crate) fn work(self) -> usize {
        work(self.keys, self.bytes())
    }
}

impl std::ops::AddAssign for ReadCost {
    fn add_assign(&mut self, other: ReadCost) {
        self.returned_bytes += other.returned_bytes;
        self.scanned_bytes += other.scanned_bytes;
        self.keys += other.keys;
        self.memory_bytes += other.memory_bytes;
    }
}

impl<D: Disk> ReadView<D> {
    pub fn totals(&self, range: KeyRange<'_>) -> Totals {
        self.index.totals(range)
    }

    /// Takes O(log n). Assumes that the values in the range have similar sizes.
    pub fn range_cost(&self, request: &RangeRequest) -> ReadCost {
        let range = KeyRange::new(&request.key, &request.range_end);
        let totals = self.totals(range);
        let is_past = (1..totals.newest).contains(&request.revision);
        let (keys, bytes) = match range {
            _ if !is_past => (totals.keys, totals.live_bytes),
            KeyRange::Key(key) => self
                .index
                .get(key, request.revision)
                .map_or((0, 0), |found| (1, found.size.bytes())),
            // The index has no totals for earlier revisions, so everything stored in the range is the upper bound.
            _ => (totals.entries, totals.stored_bytes),
        };

        if request.count_only {
            // The index stores the current number of keys, so only a count at an earlier revision visits any.
            let keys = if is_past { keys } else { 0 };
            return ReadCost {
                returned_bytes: 0,
                scanned_bytes: keys as u64 * KEY_BYTES,
                keys,
                memory_bytes: 0,
            };
        }

        // A limit of 0 means all keys. A sort or a revision filter selects the whole range, even if it returns only a
        // few keys.
        let at_most = |limit: usize| if limit == 0 { keys } else { limit.min(keys) };
        let selected = at_most(fetch_limit(request));
        let returned = at_most(usize::try_from(request.limit).unwrap_or(0));
        let record_bytes = bytes / keys.max(1) as u64;
        let scanned_per_key = match request.sort_target() {
            SortTarget::Value => record_bytes,
            _ if !super::stops_at_limit(request) => KEY_BYTES,
            _ => 0,
        };

        // A sort keeps up to twice its limit.
        let kept = selected.min(2 * returned) as u64;
        let sorted_value_bytes = if request.sort_target() == SortTarget::Value {
            record_bytes
        } else {
            0
        };
        // At an earlier revision, the keys of the whole range are counted whatever the limit is.
        let counting_bytes = if is_past { keys as u64 / PAST_KEYS_PER_BYTE } else { 0 };
        ReadCost {
            memory_bytes: kept * (bytes_per_key(request) + sorted_value_bytes) + batch_bytes(request, selected),
            returned_bytes: returned as u64 * if request.keys_only { KEY_BYTES } else { record_bytes },
            scanned_bytes: selected as u64 * scanned_per_key + counting_bytes,
            keys: if is_past { keys } else { selected },
        }
    }

    /// The size of the history that a new watcher reads before it is synced.
    pub fn replay_bytes(&self, request: &WatchCreateRequest) -> u64 {
        let from = request.start_revision;
        if from < self.compacted.max(1) {
            return 0;
        }
        let (range, mut changes) = (KeyRange::new(&request.key, &request.range_end), Vec::new());
        if self.index.changes_since(range, from, INDEXED_CHANGES_MAX, &mut changes) {
            changes.iter().map(|change| change.size.bytes()).sum()
        } else {
            self.totals(range).stored_bytes
        }
    }
}
