//! Write transactions (`etcd server/storage/mvcc/kvstore_txn.go`).
//!
//! Invariants:
//! - All changes have the same main revision; the sub revision numbers them in order of execution.
//! - Requests are checked before they are executed, so a transaction cannot fail halfway. Only the storage can fail,
//!   which stops the member.
//! - Readers see the new revision only after [`WriteTxn::end`]; the transaction itself sees its own writes.

use bytes::Bytes;
use disk::Disk;
use mutant::Bug;
use prost::Message;
use proto::mvccpb::KeyValue;

use super::index::{IndexEntry, KeyRange, Modification, StoredSize};
use super::read::ReadView;
use super::revision::Revision;
use super::store::Shared;
use super::watch;
use crate::backend::Backend;
use crate::schema::Bucket;

/// The most changes that a transaction keeps between two steps. They would otherwise double the memory of a deletion.
const KEPT_CHANGES_MAX: usize = 32_768;

/// A change of a key.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// The new key-value pair; for a deletion, only key and mod revision are set.
    pub kv: KeyValue,
    pub deleted: bool,
    /// The lease that the key had before; 0 for none.
    pub previous_lease: i64,
}

/// The changes made by a transaction.
#[derive(Debug, Clone, PartialEq)]
pub struct Changes {
    /// The revision of the store after the transaction.
    pub revision: i64,
    /// In order of execution.
    pub changes: Vec<Change>,
    /// Otherwise the transaction was too large to keep its changes, and they must be read from the store.
    pub is_complete: bool,
}

/// A transaction between two steps. Nothing else may write keys or commit until it has ended.
#[derive(Debug, Default)]
pub(crate) struct Suspended {
    changes: Vec<Change>,
    forgotten: usize,
    operations: usize,
}

#[derive(Debug)]
pub struct WriteTxn<'a, D: Disk> {
    shared: &'a Shared<D>,
    backend: &'a mut Backend<D>,
    begin: i64,
    changes: Vec<Change>,
    /// The number of changes before those.
    forgotten: usize,
    /// The number of ranges, puts and deletions.
    operations: usize,
}

impl<'a, D: Disk> WriteTxn<'a, D> {
    pub(super) fn new(shared: &'a Shared<D>, backend: &'a mut Backend<D>) -> Self {
        let begin = shared.with(|state| state.current);
        WriteTxn {
            shared,
            backend,
            begin,
            changes: Vec::new(),
            forgotten: 0,
            operations: 0,
        }
    }

    pub(crate) fn suspend(mut self) -> Suspended {
        if self.changes.len() > KEPT_CHANGES_MAX {
            self.forgotten += self.changes.len();
            self.changes.clear();
        }
        Suspended {
            changes: self.changes,
            forgotten: self.forgotten,
            operations: self.operations,
        }
    }

    pub(crate) fn resume(self, suspended: Suspended) -> Self {
        WriteTxn {
            changes: suspended.changes,
            forgotten: suspended.forgotten,
            operations: suspended.operations,
            ..self
        }
    }

    /// The revision for response headers: the next revision once something has changed.
    pub fn revision(&self) -> i64 {
        self.begin + i64::from(self.next().sub > 0)
    }

    /// A view that includes the changes of this transaction. Drop it before the next change, which would otherwise copy
    /// index nodes.
    pub fn view(&self) -> ReadView<D> {
        ReadView::at(self.shared, self.revision())
    }

    /// Like [`WriteTxn::view`], but counts as a range operation.
    pub fn read(&mut self) -> ReadView<D> {
        self.operations += 1;
        self.shared.counts.read(1);
        self.view()
    }

    /// Writes a key and returns the revision of the transaction.
    pub fn put(&mut self, key: Bytes, value: Bytes, lease: i64) -> i64 {
        self.operations += 1;
        self.shared.counts.put(key.len() + value.len());

        let revision = self.next();
        let mut kv = KeyValue {
            key: key.clone(),
            create_revision: revision.main,
            mod_revision: revision.main,
            version: 1,
            value,
            lease,
        };

        let mut previous_lease = 0;
        let create = |newest: Option<&Modification>| {
            if let Some(newest) = newest.filter(|newest| !newest.tombstone) {
                (kv.create_revision, kv.version) = (newest.created, newest.version + 1);
                previous_lease = newest.lease;
            }
            if mutant::planted(Bug::CountThirdPutInTxnTwice) && self.changes.len() > 1 {
                kv.version += 1;
            }
            if mutant::planted(Bug::ChangeCreateRevisionOnPut) {
                kv.create_revision = revision.main;
            }
            let bytes = kv.encoded_len();
            Modification {
                revision,
                created: kv.create_revision,
                version: kv.version,
                tombstone: false,
                // The index treats 0 as an unknown size.
                bytes: u32::try_from(bytes).unwrap_or(0),
                lease,
                has_lease: lease != 0,
                size: StoredSize::of_record(bytes),
            }
        };

        self.shared.with_mut(|state| state.index.put(&key, create));
        self.backend.put_message(Bucket::Key, &revision.to_bytes(), &kv);
        self.changes.push(Change {
            kv,
            deleted: false,
            previous_lease,
        });
        revision.main
    }

    /// Deletes all keys in a range and returns their number.
    pub fn delete_range(&mut self, range: KeyRange<'_>) -> usize {
        let before = self.changes.len();
        self.delete_first(range, usize::MAX - 1);
        self.changes.len() - before
    }

    /// Deletes up to `limit` keys of a range. Returns the key to continue at, if any are left.
    pub(crate) fn delete_first(&mut self, range: KeyRange<'_>, limit: usize) -> Option<Bytes> {
        let mut found = Vec::new();
        // The first clone of a key would add an allocation to the index, which stays until the next compaction.
        let copy = |key: &Bytes, modification| {
            let key = Bytes::copy_from_slice(key);
            found.push(IndexEntry { key, modification });
        };
        self.shared
            .with(|state| state.index.for_each(range, self.revision(), limit + 1, false, copy));
        let next = found.get(limit).map(|entry| entry.key.clone());
        found.truncate(limit);
        // A deletion that takes several calls counts once, in the last one.
        if next.is_none() {
            self.operations += 1;
            self.shared.counts.delete();
        }
        if mutant::planted(Bug::LeaveLastKeyOfRangeDelete) && found.len() > 1 {
            found.pop();
        }

        for victim in found {
            let revision = self.next();
            let mut kv = KeyValue {
                key: victim.key,
                ..KeyValue::default()
            };
            self.backend.put_message(Bucket::Key, &revision.encode_tombstone(), &kv);

            let size = StoredSize::of_record(kv.encoded_len());
            // As in etcd, the stored tombstone contains only the key. The watch event also needs the revision.
            kv.mod_revision = revision.main;
            let deletion = Modification {
                revision,
                created: 0,
                version: 0,
                tombstone: true,
                bytes: 0,
                lease: 0,
                has_lease: false,
                size,
            };
            let added = self.shared.with_mut(|state| state.index.add(&kv.key, deletion));
            debug_assert!(added, "revisions must increase, and only existing keys can be deleted");
            self.changes.push(Change {
                kv,
                deleted: true,
                previous_lease: victim.modification.lease,
            });
        }
        next
    }

    /// The latest changes, which include all of the current step.
    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    /// Ends the transaction: makes it visible to readers and notifies watchers. Returns the revision of the store.
    pub fn end(self) -> i64 {
        self.shared.counts.txn(self.operations);
        let revision = self.revision();
        if revision > self.begin {
            self.shared.with_mut(|state| state.current = revision);
            watch::notify(
                self.shared,
                Changes {
                    revision,
                    changes: self.changes,
                    is_complete: self.forgotten == 0,
                },
            );
        }
        revision
    }

    fn next(&self) -> Revision {
        Revision {
            main: self.begin + 1,
            sub: (self.forgotten + self.changes.len()) as i64,
        }
    }
}
