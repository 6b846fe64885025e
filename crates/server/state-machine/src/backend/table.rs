//! The changes that are not in the file yet: one ordered table per bucket.
//!
//! Invariants: `None` marks a deletion and hides the layers below; a table only grows until it is committed as a whole.

use bytes::Bytes;

use crate::schema::Bucket;
use crate::tree::{Summary, Tree};

/// These tables need no summary.
#[derive(Debug, Clone, Default)]
pub(crate) struct NoSummary;

impl Summary for NoSummary {
    type Value = Option<Bytes>;
    fn of(_: &Self::Value) -> Self {
        NoSummary
    }
    fn add(&mut self, _: &Self) {}
    fn replace(&mut self, _: &Self, _: &Self) -> bool {
        true
    }
}

/// The changes to one bucket.
pub(crate) type Table = Tree<NoSummary>;

/// The changes to all buckets. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tables {
    tables: [Table; Bucket::COUNT],
}

impl Tables {
    pub(crate) fn of(&self, bucket: Bucket) -> &Table {
        &self.tables[bucket as usize]
    }

    /// Sets a key, or deletes it if `value` is `None`.
    pub(crate) fn set(&mut self, bucket: Bucket, key: Bytes, value: Option<Bytes>) {
        let table = &mut self.tables[bucket as usize];
        table.upsert(key, |key, found| match found {
            Some(found) => {
                *found = value;
                None
            }
            None => Some((key, value)),
        });
    }
}
