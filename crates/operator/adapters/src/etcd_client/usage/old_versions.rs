//! Estimates the space of old versions through etcd's API, which reports no such figure.
//!
//! The versions of a live key are counted exactly, from its version now and at the last compaction. Deleted keys appear
//! only in a watch, so they are extrapolated from the latest revisions.
//!
//! Invariant: the history is never read as a whole. etcd would load all revisions after the start of a watch into
//! memory.

use super::super::key_space::KeySpace;
use super::super::range::Entry;
use super::super::{Error, Member};
use super::{Prefix, Tally};
use crate::system::clock;
use bytes::Bytes;
use history::filter::Range;
use proto::mvccpb::event::EventType;
use std::collections::HashMap;
use std::time::Duration;

/// Limits of the sample, in revisions and in their expected size.
const SAMPLE_REVISIONS: u64 = 1000;
const SAMPLE_BYTES: u64 = 32 << 20;
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(10);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// etcd's default limit for the operations of a transaction.
const KEYS_PER_READ: usize = 128;

/// Versions of one key other than the latest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Old {
    pub versions: u64,
    pub bytes: u64,
}

pub(super) struct OldVersions {
    keys: KeySpace,
    range: Range,
    /// The revision of the last compaction.
    oldest: i64,
}

impl OldVersions {
    pub async fn open(member: &Member, prefix: &str, head: i64) -> Result<OldVersions, Error> {
        let (keys, range) = (KeySpace::new(member)?, Range::Prefix(prefix.to_owned()));
        let oldest = keys.oldest(&range, 1, head).await?;
        Ok(OldVersions { keys, range, oldest })
    }

    /// The old versions of each entry. Only keys that have changed since the compaction are read again.
    pub async fn of_live(&self, entries: &[Entry]) -> Result<Vec<Old>, Error> {
        let has_lost_versions = |entry: &&Entry| entry.created <= self.oldest && self.oldest < entry.modified;
        let changed = entries.iter().filter(has_lost_versions);
        let changed: Vec<Bytes> = changed.map(|entry| entry.key.clone().into()).collect();
        let mut first = HashMap::new();
        for keys in changed.chunks(KEYS_PER_READ) {
            let found = self.keys.get(keys, self.oldest).await?.into_iter().flatten();
            first.extend(found.map(|kv| (kv.key.to_vec(), (kv.version, (kv.key.len() + kv.value.len()) as u64))));
        }
        let old = |entry: &Entry| {
            let (version, size) = match first.get(&entry.key) {
                Some(first) => *first,
                None if entry.created > self.oldest => (1, entry.size()),
                None => return Old::default(),
            };
            let versions = entry.version.abs_diff(version);
            Old {
                versions,
                bytes: versions.saturating_mul(size.midpoint(entry.size())),
            }
        };
        Ok(entries.iter().map(old).collect())
    }

    /// Adds the keys that were deleted up to revision `head` to `tally`, with at most `unexplained` bytes in all.
    pub async fn of_deleted(&self, head: i64, db_bytes: u64, unexplained: u64, tally: &mut Tally) -> Result<(), Error> {
        let revisions = (head - self.oldest).max(0).unsigned_abs();
        if revisions == 0 {
            return Ok(());
        }
        let sampled = (SAMPLE_BYTES / (db_bytes / revisions).max(1)).clamp(1, SAMPLE_REVISIONS.min(revisions));
        let mut sample = Sample::new(tally.depth);
        let read = self.read(head - sampled.cast_signed() + 1, head, &mut sample, tally);
        // A part of the sample is better than none.
        clock::timeout(SAMPLE_TIMEOUT, read).await.unwrap_or(Ok(()))?;
        let found = sample.deleted.total.history_bytes.max(1) as f64;
        let factor = (revisions as f64 / sampled as f64).min(unexplained as f64 / found);
        tally.add_deleted(sample.deleted, factor);
        Ok(())
    }

    async fn read(&self, from: i64, head: i64, sample: &mut Sample, live: &Tally) -> Result<(), Error> {
        let mut watch = self.keys.watch(&self.range, from).await?;
        loop {
            let Ok(response) = clock::timeout(PROGRESS_INTERVAL, watch.next()).await else {
                watch.request_progress();
                continue;
            };
            let response = response?;
            let is_progress = response.events.is_empty() && !response.created;
            let mut is_complete = is_progress;
            for event in response.events {
                let is_deletion = event.r#type == EventType::Delete as i32;
                let kv = event.kv.unwrap_or_default();
                is_complete = kv.mod_revision >= head;
                match is_deletion {
                    _ if kv.mod_revision > head => {}
                    true => sample.delete(&kv.key, live),
                    false => sample.put(&kv.key, kv.value.len()),
                }
            }
            if is_complete && !response.fragment {
                return Ok(());
            }
        }
    }
}

/// The writes of the latest revisions.
struct Sample {
    /// Of keys that have not been deleted since. A revision has few of them, but any number of deletions.
    puts: HashMap<Vec<u8>, Old>,
    written: Tally,
    deleted: Tally,
}

impl Sample {
    fn new(depth: usize) -> Sample {
        Sample {
            puts: HashMap::new(),
            written: Tally::new(depth),
            deleted: Tally::new(depth),
        }
    }

    fn put(&mut self, key: &[u8], value_bytes: usize) {
        let size = (key.len() + value_bytes) as u64;
        let old = self.puts.entry(key.to_vec()).or_default();
        (old.versions, old.bytes) = (old.versions + 1, old.bytes + size);
        self.written.count(key, Some(size), Old::default());
    }

    /// A key that was written before the sample gets the average size of its prefix.
    fn delete(&mut self, key: &[u8], live: &Tally) {
        let old = self.puts.remove(key).unwrap_or_else(|| {
            let similar = self.written.prefix(key).or(live.prefix(key));
            Old {
                versions: 1,
                bytes: similar.map_or(0, Prefix::average_bytes).max(key.len() as u64),
            }
        });
        self.deleted.count(key, None, old);
    }
}
