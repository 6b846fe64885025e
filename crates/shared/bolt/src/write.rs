//! Write transactions, which collect changes in memory and commit them together.
//!
//! Invariants:
//! - There is only one at a time, which holds the writer lock.
//! - The contents do not change before [`WriteTx::commit`], and dropping the transaction has no effect on them.
//! - The base snapshot has checksums. If another program wrote it, a separate commit adds them first.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use disk::Disk;
use parking_lot::MutexGuard;

use crate::bucket::{BUCKET_HEADER, Bucket, BucketHeader, Overlay, Root, Tree, find_bucket, with_root};
use crate::commit::CommitBuilder;
use crate::db::{Shared, Writer};
use crate::error::{Error, lossy};
use crate::meta::Meta;
use crate::page::BUCKET_FLAG;
use crate::read;
use crate::update::{Change, NewRoot};

/// Maximum length of keys and bucket names (bbolt `MaxKeySize`).
pub const MAX_KEY_SIZE: usize = 32768;
/// Maximum length of values (bbolt `MaxValueSize`).
const MAX_VALUE_SIZE: usize = (1 << 31) - 2;

/// A write transaction. Reads through it include its own changes.
#[derive(Debug)]
pub struct WriteTx<'db, D: Disk> {
    shared: &'db Arc<Shared<D>>,
    writer: MutexGuard<'db, Writer>,
    base: Meta,
    edits: BTreeMap<Bytes, BucketEdit>,
}

/// Uncommitted changes of a bucket.
#[derive(Debug)]
struct BucketEdit {
    /// The stored bucket, unless the bucket is new.
    base: Option<BucketHeader>,
    /// The stored bucket if it was deleted.
    deleted: Option<BucketHeader>,
    exists: bool,
    overlay: Overlay,
    fill: f64,
}

impl<'db, D: Disk> WriteTx<'db, D> {
    pub(crate) fn begin(shared: &'db Arc<Shared<D>>) -> Result<WriteTx<'db, D>, Error> {
        if shared.options.read_only {
            return Err(Error::ReadOnly);
        }
        let mut writer = shared.writer();
        shared.ensure_intact()?;
        let state = shared.state();
        if let Some(cause) = &state.poisoned {
            return Err(Error::Poisoned { cause: cause.clone() });
        }
        writer.freelist.release(&state.readers);
        let base = state.meta;
        drop(state);
        if base.root.digest.is_none() {
            CommitBuilder::new(shared, &mut writer, base).add_checksums()?;
            drop(writer);
            return WriteTx::begin(shared);
        }
        Ok(WriteTx {
            shared,
            writer,
            base,
            edits: BTreeMap::new(),
        })
    }

    /// Returns the writer lock and the base snapshot, for commits that are built differently.
    pub(crate) fn into_parts(self) -> (MutexGuard<'db, Writer>, Meta) {
        (self.writer, self.base)
    }

    fn root(&self) -> Tree<'_, D> {
        Tree {
            shared: self.shared,
            high_water: self.base.high_water,
            root: Root::Page(self.base.root),
        }
    }

    /// The top-level bucket `name`, including uncommitted changes.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Bucket<'_, D>>, Error> {
        match self.edits.get(name) {
            None => read::root(self.shared, &self.base).bucket(name),
            Some(edit) if !edit.exists => Ok(None),
            Some(edit) => {
                let tree = edit.base.as_ref().map(|base| Tree {
                    root: base.tree(),
                    ..self.root()
                });
                Ok(Some(Bucket::overlaid(tree, &edit.overlay)))
            }
        }
    }

    /// The names of the top-level buckets, sorted.
    pub fn buckets(&self) -> Result<Vec<Bytes>, Error> {
        let mut names = read::root(self.shared, &self.base).buckets()?;
        names.retain(|name| !self.edits.contains_key(name));
        names.extend(
            self.edits
                .iter()
                .filter(|(_, edit)| edit.exists)
                .map(|(name, _)| name.clone()),
        );
        names.sort_unstable();
        Ok(names)
    }

    /// Returns the changes of a bucket, adding an empty entry if there is none.
    fn edit(&mut self, name: &[u8]) -> Result<&mut BucketEdit, Error> {
        if !self.edits.contains_key(name) {
            let base = find_bucket(&self.root(), name)?;
            let exists = base.is_some();
            let fill = self.shared.options.fill_percent;
            let edit = BucketEdit {
                base,
                deleted: None,
                exists,
                overlay: Overlay::new(),
                fill,
            };
            self.edits.insert(Bytes::copy_from_slice(name), edit);
        }
        Ok(self.edits.get_mut(name).expect("inserted above"))
    }

    fn existing(&mut self, name: &[u8]) -> Result<&mut BucketEdit, Error> {
        match self.edit(name)? {
            edit if edit.exists => Ok(edit),
            _ => Err(Error::NoBucket { name: lossy(name) }),
        }
    }

    /// Creates a top-level bucket if it does not exist.
    pub fn create_bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        check_key(name)?;
        self.edit(name)?.exists = true;
        Ok(())
    }

    /// Deletes a top-level bucket and its contents. Errors: [`Error::NoBucket`].
    pub fn delete_bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        let edit = self.existing(name)?;
        edit.exists = false;
        edit.overlay.clear();
        if let Some(base) = edit.base.take() {
            edit.deleted = Some(base);
        }
        Ok(())
    }

    /// Sets the fill percentage (0.1 to 1.0) of pages that this transaction splits. Use a high value for keys that are
    /// inserted in order.
    pub fn set_fill_percent(&mut self, bucket: &[u8], fill: f64) -> Result<(), Error> {
        self.existing(bucket)?.fill = fill;
        Ok(())
    }

    /// Sets a key. Errors: [`Error::NoBucket`], [`Error::KeyLength`], [`Error::ValueLength`]. If the key is a nested
    /// bucket, the commit fails with [`Error::IsBucket`].
    pub fn put(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.put_bytes(bucket, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))
    }

    /// Like [`WriteTx::put`], but without copying.
    pub fn put_bytes(&mut self, bucket: &[u8], key: Bytes, value: Bytes) -> Result<(), Error> {
        check_pair(&key, &value)?;
        self.existing(bucket)?.overlay.insert(key, Some(value));
        Ok(())
    }

    /// Sets many keys, and deletes those without a value. Sorted keys need no search. Errors: as [`WriteTx::put`].
    pub fn write_all(
        &mut self,
        bucket: &[u8],
        changes: impl Iterator<Item = (Bytes, Option<Bytes>)>,
    ) -> Result<(), Error> {
        let mut changes: Overlay = changes.collect();
        for (key, value) in &changes {
            if let Some(value) = value {
                check_pair(key, value)?;
            }
        }
        self.existing(bucket)?.overlay.append(&mut changes);
        Ok(())
    }

    /// Deletes a key if it exists. If it is a nested bucket, the commit fails with [`Error::IsBucket`].
    pub fn delete(&mut self, bucket: &[u8], key: &[u8]) -> Result<(), Error> {
        self.existing(bucket)?.overlay.insert(Bytes::copy_from_slice(key), None);
        Ok(())
    }

    /// Writes the changes, syncs, writes the meta page and syncs again. Only then can new readers see them.
    ///
    /// Errors: after [`Error::NoSpace`] or any other error before the first sync, the database is unchanged and later
    /// transactions may succeed. A failed sync or meta page write is permanent ([`Error::Poisoned`]).
    pub fn commit(mut self) -> Result<(), Error> {
        let edits = std::mem::take(&mut self.edits);
        let base = self.base;
        let mut commit = CommitBuilder::new(self.shared, &mut self.writer, base);

        let mut headers = Vec::new();
        for (name, edit) in edits {
            // `deleted` is the stored bucket. Its pages are freed even if the transaction has created the bucket again.
            if let Some(deleted) = &edit.deleted {
                commit.free_bucket(deleted)?;
            }
            let header_change = |value| Change {
                key: name,
                flags: BUCKET_FLAG,
                value,
            };
            if !edit.exists {
                // A bucket that was both created and deleted in this transaction has no stored header to remove.
                headers.extend(edit.deleted.is_some().then(|| header_change(None)));
                continue;
            }

            let overlay = edit.overlay.into_iter();
            let changes: Vec<Change> = overlay.map(|(key, value)| Change { key, flags: 0, value }).collect();
            let tree = edit.base.as_ref().map(BucketHeader::tree);
            let sequence = edit.base.as_ref().map_or(0, |base| base.sequence);
            let may_inline = true;
            let new = commit.update(tree.as_ref(), &changes, edit.fill, may_inline)?;
            headers.extend(header(&new, sequence).map(|value| header_change(Some(value))));
        }

        // The root tree comes last, because it contains the new bucket headers.
        let fill = commit.shared.options.fill_percent;
        // The meta page refers to the root by its page id, so the result must never be `Inline`.
        let may_inline = false;
        let root = match commit.update(Some(&Root::Page(base.root)), &headers, fill, may_inline)? {
            NewRoot::Page(link) => link,
            NewRoot::Unchanged | NewRoot::Inline(_) => base.root,
        };
        commit.finish(root)
    }
}

/// The new stored header of a bucket, or `None` if it is unchanged.
pub(crate) fn header(root: &NewRoot, sequence: u64) -> Option<Bytes> {
    let mut value = vec![0; BUCKET_HEADER];
    value[8..16].copy_from_slice(&sequence.to_le_bytes());
    match root {
        NewRoot::Unchanged => return None,
        NewRoot::Page(link) => return Some(with_root(&value, *link)),
        NewRoot::Inline(node) => node.encode(0, 0, 0, &mut value),
    }
    Some(Bytes::from(value))
}

fn check_pair(key: &[u8], value: &[u8]) -> Result<(), Error> {
    check_key(key)?;
    if value.len() > MAX_VALUE_SIZE {
        return Err(Error::ValueLength { len: value.len() });
    }
    Ok(())
}

fn check_key(key: &[u8]) -> Result<(), Error> {
    match key.len() {
        1..=MAX_KEY_SIZE => Ok(()),
        len => Err(Error::KeyLength { len }),
    }
}
