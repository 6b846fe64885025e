//! The hash of all keys at a revision, with which members detect corruption (`etcd server/storage/mvcc/hash.go`).
//!
//! Invariants:
//! - The hash is a CRC-32C over the bucket name and the keys and values of all records, in order. It equals etcd's.
//! - Records that a compaction may already have removed are excluded, so members can compact at their own pace.
//! - A deletion exactly at the compacted revision is excluded: older etcd versions remove it, newer ones keep it.

use disk::Disk;

use super::read::{KvReader, ReadView};
use super::revision::Revision;
use crate::error::Error;
use crate::schema::{self, Bucket};

/// Number of compaction hashes to keep.
const HASHES_MAX: usize = 10;

/// A hash and the revisions that it covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashKv {
    pub hash: u32,
    /// Records up to this revision are included only if they are visible at `revision`; -1 if there was no compaction.
    pub compact_revision: i64,
    /// Records up to this revision are included.
    pub revision: i64,
}

/// The hashes of the latest compactions, sorted by revision.
#[derive(Debug, Default)]
pub(super) struct CompactionHashes {
    newest: Vec<HashKv>,
}

impl CompactionHashes {
    pub(super) fn insert(&mut self, hash: HashKv) {
        let at = self.newest.partition_point(|other| other.revision <= hash.revision);
        self.newest.insert(at, hash);
        if self.newest.len() > HASHES_MAX {
            self.newest.remove(0);
        }
    }
}

/// Computes a hash from records, which must be added in order.
#[derive(Debug)]
pub(super) struct KvHasher {
    crc: u32,
    compacted: i64,
    revision: i64,
    /// The revisions that a compaction keeps, in order.
    keep: Vec<Revision>,
    /// All records up to `compacted` are included, whatever `keep` contains.
    includes_older: bool,
    /// The position in `keep`: all revisions before it are smaller than the last one checked.
    passed: usize,
}

impl KvHasher {
    pub(super) fn new(compacted: i64, revision: i64, keep: Vec<Revision>) -> Self {
        KvHasher {
            crc: disk::crc::of(Bucket::Key.name()),
            compacted,
            revision,
            includes_older: keep.is_empty(),
            keep,
            passed: 0,
        }
    }

    /// Whether a compaction keeps this revision. Consecutive records need no search.
    pub(super) fn keeps(&mut self, revision: Revision) -> bool {
        let is_below = |position: usize| self.keep.get(position).is_some_and(|kept| *kept < revision);
        self.passed += usize::from(is_below(self.passed));
        let has_jumped = is_below(self.passed) || (self.passed > 0 && !is_below(self.passed - 1));
        if has_jumped {
            self.passed = self.keep.partition_point(|kept| *kept < revision);
        }
        self.keep.get(self.passed) == Some(&revision)
    }

    /// Whether the hash includes a record.
    fn covers(&mut self, revision: Revision, tombstone: bool) -> bool {
        let may_be_removed = (revision.main <= self.compacted && !self.includes_older && !self.keeps(revision))
            || (tombstone && revision.main == self.compacted);
        revision.main <= self.revision && !may_be_removed
    }

    /// Adds the next record.
    pub(super) fn record(&mut self, revision: Revision, tombstone: bool, key: &[u8], value: &[u8]) {
        if self.covers(revision, tombstone) {
            self.crc = disk::crc::append(disk::crc::append(self.crc, key), value);
        }
    }

    pub(super) fn hash(&self) -> HashKv {
        HashKv {
            hash: self.crc,
            compact_revision: self.compacted,
            revision: self.revision,
        }
    }
}

impl<D: Disk> KvReader<D> {
    /// Returns the hash at a revision (0 or less means the latest) and the current revision. If there was a compaction at this
    /// revision, its hash is returned, which starts at the previous compaction. A compaction at revision 0, possibly
    /// the first one, has no such hash.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`], [`Error::Storage`].
    pub fn hash_kv(&self, revision: i64) -> Result<(HashKv, i64), Error> {
        if let Some(hash) = self
            .compaction_hashes()
            .into_iter()
            .find(|hash| hash.revision == revision && revision != 0)
        {
            return Ok((hash, self.current_revision()));
        }
        let view = self.view();
        Ok((view.hash_kv(revision)?, view.current))
    }

    /// The hashes of the latest compactions, oldest first. Interrupted and merged compactions are missing.
    pub fn compaction_hashes(&self) -> Vec<HashKv> {
        self.shared.hashes.lock().newest.clone()
    }

    /// Returns the hash of the whole database (`Maintenance.Hash`) and the current revision. It depends on compactions,
    /// so only tests use it.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub fn hash_all(&self) -> Result<(u32, i64), Error> {
        let (backend, revision) = self.shared.with(|state| (state.backend.clone(), state.current));
        let mut buckets = Bucket::REQUIRED;
        // The order of buckets in bolt.
        buckets.sort_by_key(|bucket| bucket.name());
        let mut crc = 0;
        for bucket in buckets {
            crc = disk::crc::append(crc, bucket.name());
            let includes = |key: &[u8]| Ok(!schema::excluded_from_hash(bucket, key));
            crc = backend.snapshot(bucket).checksum(None, includes)?.after(crc);
        }
        Ok((crc, revision))
    }
}

impl<D: Disk> ReadView<D> {
    /// Computes the hash at a revision; 0 or less means the latest.
    ///
    /// # Errors
    /// See [`KvReader::hash_kv`].
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        if revision > 0 && revision < self.compacted {
            return Err(Error::Compacted);
        }
        if revision > self.current {
            return Err(Error::FutureRevision);
        }
        let revision = if revision <= 0 { self.current } else { revision };

        // Without a key at this revision, etcd hashes all records that the last compaction has not removed yet. Those
        // that it will keep give the same hash as after its end, however far it has come.
        let mut keep = self.index.revisions_to_hash(revision);
        if keep.is_empty() {
            keep = self.index.revisions_to_hash(self.compacted);
        }
        let mut hasher = KvHasher {
            includes_older: false,
            ..KvHasher::new(self.compacted, revision, keep)
        };

        let end = Revision::start_of(revision.saturating_add(1)).encode();
        let mut hash = hasher.hash();
        let includes = |key: &[u8]| Revision::decode(key).map(|(at, tombstone)| hasher.covers(at, tombstone));
        hash.hash = self.records.checksum(Some(&end), includes)?.after(hash.hash);
        Ok(hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_latest_ten_hashes() {
        let mut hashes = CompactionHashes::default();
        for revision in [5, 3, 9, 12, 11, 20, 21, 22, 23, 24, 25, 4] {
            hashes.insert(HashKv {
                hash: 0,
                compact_revision: -1,
                revision,
            });
        }
        let revisions: Vec<_> = hashes.newest.iter().map(|hash| hash.revision).collect();
        assert_eq!(revisions, [5, 9, 11, 12, 20, 21, 22, 23, 24, 25]);
    }

    #[test]
    fn empty_keep_list_excludes_only_the_deletion_at_the_compaction() {
        let crc = |parts: &[&[u8]]| {
            parts
                .iter()
                .fold(disk::crc::of(b"key"), |crc, part| disk::crc::append(crc, part))
        };
        let feed = |keep: Vec<Revision>| {
            let mut hasher = KvHasher::new(4, 6, keep);
            for (main, tombstone, value) in [(3, false, b"a"), (4, true, b"b"), (5, false, b"c"), (7, false, b"d")] {
                hasher.record(Revision { main, sub: 0 }, tombstone, b"k", value);
            }
            hasher.hash().hash
        };
        assert_eq!(feed(Vec::new()), crc(&[b"k", b"a", b"k", b"c"]));
        assert_eq!(feed(vec![Revision { main: 5, sub: 0 }]), crc(&[b"k", b"c"]));
        assert_eq!(feed(vec![Revision { main: 3, sub: 0 }]), crc(&[b"k", b"a", b"k", b"c"]));
    }
}
