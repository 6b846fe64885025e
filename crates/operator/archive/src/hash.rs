//! Computes etcd's HashKV in one pass over the records, without the index that a member builds first.
//!
//! The hash is a CRC-32C over the records in order. A record up to the compaction revision counts only if it is the
//! last change of a key that still exists, which is unknown until the end. Its CRC is therefore kept with its key, and
//! the CRCs are joined at the end.

use crate::change::digest;
use crate::{Change, Error, Sink};
use disk::crc::Piece;
use std::collections::{HashMap, HashSet};

#[derive(Debug)]
pub struct Hasher {
    compacted: i64,
    /// The revision of the last record.
    revision: i64,
    records: u64,
    /// The keys that exist, by their digest. A last change up to the compaction has its number and its CRC here.
    keys: HashMap<u128, Option<(u64, Piece)>>,
    /// The keys that `revision` has deleted.
    deleted: HashSet<u128>,
    /// All records up to the compaction, and all after it.
    older: Piece,
    newer: Piece,
}

impl Hasher {
    /// `compacted` is the member's compaction revision, or -1.
    pub fn new(compacted: i64) -> Hasher {
        Hasher {
            compacted,
            revision: 0,
            records: 0,
            keys: HashMap::new(),
            deleted: HashSet::new(),
            older: Piece::default(),
            newer: Piece::default(),
        }
    }

    /// Adds the next record of the `key` bucket: its key, its value, and what they decode to.
    pub(crate) fn add_record(&mut self, position: &[u8], record: &[u8], change: &Change) {
        if std::mem::replace(&mut self.revision, change.revision) != change.revision && !self.deleted.is_empty() {
            self.deleted = HashSet::new();
        }
        self.records += 1;
        let mut older = None;
        if change.revision > self.compacted {
            self.newer.append(position);
            self.newer.append(record);
        } else if !change.deleted || change.revision < self.compacted {
            let mut piece = Piece::default();
            piece.append(position);
            piece.append(record);
            self.older.append_piece(piece);
            older = Some((self.records, piece));
        }
        let key = digest(&change.key);
        if change.deleted {
            self.keys.remove(&key);
            self.deleted.insert(key);
        } else {
            self.keys.insert(key, older);
        }
    }

    /// The number of keys that exist.
    pub fn keys(&self) -> u64 {
        // The record with which a restore raises the revision has an empty key.
        self.keys.len() as u64 - u64::from(self.keys.contains_key(&digest(b"")))
    }

    /// The hash at the last record, or at the compaction if that is later.
    pub fn finish(mut self) -> u32 {
        // etcd leaves out a key that the hashed revision has deleted, even if it has written the key again.
        if self.revision >= self.compacted {
            self.keys.retain(|key, _| !self.deleted.contains(key));
        }
        let start = disk::crc::of(b"key");
        // If no key is left, etcd includes the records that an unfinished compaction has not removed yet.
        if self.keys.is_empty() {
            return self.newer.after(self.older.after(start));
        }
        let mut kept: Vec<(u64, Piece)> = self.keys.into_values().flatten().collect();
        kept.sort_unstable_by_key(|(number, _)| *number);
        self.newer
            .after(kept.into_iter().fold(start, |crc, (_, piece)| piece.after(crc)))
    }
}

impl Sink for Hasher {
    fn add(&mut self, change: Change) -> Result<(), Error> {
        let (position, record) = change.record();
        self.add_record(&position, &record, &change);
        Ok(())
    }
}
