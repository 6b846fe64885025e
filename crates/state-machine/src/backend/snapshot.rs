//! A consistent view of one bucket.
//!
//! Invariants: a value or deletion in an upper layer hides the layers below, and the view never changes. A snapshot
//! pins pages of the file, so keep it for one request, not for a session.

use std::ops::ControlFlow;

use bytes::Bytes;
use disk::Disk;

use super::table::Table;
use super::{Pair, storage_error};
use crate::error::Error;
use crate::schema::Bucket;

#[derive(Debug, Clone)]
pub struct Snapshot<D: Disk> {
    bucket: Bucket,
    active: Table,
    frozen: Option<Table>,
    file: bolt::ReadTx<D>,
}

/// Number of pairs that a cursor steps over before it seeks from the root instead.
const STEPS_MAX: usize = 8;
/// The same for the size of their values. Stepping reads every leaf on the way, and a leaf holds only a few large
/// values.
const SKIPPED_BYTES_MAX: usize = 4096;
/// The number of pairs in a summary that does not come from a sweep of the file.
const SUMMARY_PAIRS: usize = 64;

impl<D: Disk> Snapshot<D> {
    pub(super) fn new(bucket: Bucket, active: Table, frozen: Option<Table>, file: bolt::ReadTx<D>) -> Self {
        Snapshot {
            bucket,
            active,
            frozen,
            file,
        }
    }

    /// # Errors
    /// [`Error::Storage`] if the file cannot be read.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.lookup().get(key)
    }

    /// For many keys in any order; faster than [`Snapshot::get`] for each.
    pub fn lookup(&self) -> Lookup<'_, D> {
        Lookup {
            snapshot: self,
            stored: None,
        }
    }

    /// The value or deletion of a key that is not in the file yet.
    fn pending(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        self.active.get(key).or_else(|| self.frozen.as_ref()?.get(key))
    }

    /// Visits the positions and values of many keys, which must be sorted, in one pass over the file.
    ///
    /// # Errors
    /// [`Error::Storage`] if the file cannot be read.
    pub fn get_sorted<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K, IntoIter: Clone>,
        mut visit: impl FnMut(usize, Option<Bytes>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let bucket = self.file.bucket(self.bucket.name()).map_err(storage_error)?;
        let mut cursor = bucket.as_ref().map(|bucket| bucket.cursor());
        let mut head: Option<Pair> = None;

        let mut keys = keys.into_iter().enumerate();
        while let Some((position, key)) = keys.next() {
            let key = key.as_ref();
            if let Some(found) = self.pending(key) {
                visit(position, found.clone())?;
                continue;
            }
            let Some(cursor) = &mut cursor else {
                visit(position, None)?;
                continue;
            };

            // The next key is usually close, so step forward before seeking from the root.
            let (mut steps, mut skipped_bytes) = (0, 0);
            while head.as_ref().is_some_and(|(at, _)| at.as_ref() < key)
                && steps < STEPS_MAX
                && skipped_bytes < SKIPPED_BYTES_MAX
            {
                head = cursor.next().map_err(storage_error)?;
                steps += 1;
                skipped_bytes += head.as_ref().map_or(0, |(_, value)| value.len());
            }
            if head.as_ref().is_none_or(|(at, _)| at.as_ref() < key) {
                let following = keys.clone().map(|(_, key)| key);
                head = cursor.seek_before(key, following).map_err(storage_error)?;
            }
            let found = head.as_ref().filter(|(at, _)| at.as_ref() == key);
            visit(position, found.map(|(_, value)| value.clone()))?;
        }
        Ok(())
    }

    /// Returns up to `limit` pairs in `[from, to)`, in order. Without `to`, the range has no end; `limit` 0 means no
    /// limit.
    ///
    /// # Errors
    /// [`Error::Storage`] if the file cannot be read.
    pub fn scan(&self, from: &[u8], to: Option<&[u8]>, limit: usize) -> Result<Vec<Pair>, Error> {
        let mut pairs = Vec::new();
        self.for_each(from, to, |key, value| {
            pairs.push((key, value));
            Ok(if pairs.len() == limit {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        })?;
        Ok(pairs)
    }

    /// Reads all pairs below `to` in one pass over the file, see [`bolt::Sweep`]. `add` reduces runs of consecutive
    /// pairs to summaries, which `consume` gets in key order.
    ///
    /// # Errors
    /// [`Error::Storage`] if the file cannot be read, and any error returned by `add`.
    pub fn sweep<S: bolt::Summary>(
        &self,
        to: Option<&[u8]>,
        mut add: impl FnMut(&mut S, Bytes, Bytes) -> Result<(), Error>,
        mut consume: impl FnMut(S),
    ) -> Result<(), Error> {
        // The sweep reads only the file and would miss uncommitted values, so it ends at the first one. New records are
        // appended, so this still covers nearly all of them.
        let tables = || self.frozen.iter().chain([&self.active]);
        let first_puts = tables().filter_map(|table| table.iter_from(b"").find(|(_, value)| value.is_some()));
        let end = first_puts.map(|(key, _)| &key[..]).chain(to).min();
        let first_change = tables().filter_map(|table| Some(table.iter_from(b"").next()?.0)).min();
        // Below `end`, every uncommitted change is a deletion. Keys before the first change need no lookup.
        let is_deleted = |key: &Bytes| first_change.is_some_and(|first| key >= first) && self.pending(key).is_some();

        let mut rest: Option<&[u8]> = Some(b"");
        if let Some(bucket) = self.file.bucket(self.bucket.name()).map_err(storage_error)?
            && let Some(sweep) = bucket.sweep(end).map_err(storage_error)?
        {
            let add_visible = |summary: &mut S, key: Bytes, value| {
                let is_visible = end.is_none_or(|end| key < end) && !is_deleted(&key);
                if is_visible { add(summary, key, value) } else { Ok(()) }
            };
            sweep.run(add_visible, &mut consume).map_err(storage_error)??;
            rest = end;
        }

        // A cursor reads what the sweep has left: the pairs from `end` on, or all if the bucket cannot be swept.
        let Some(from) = rest else { return Ok(()) };
        let (mut summary, mut pairs) = (S::default(), 0);
        self.for_each(from, to, |key, value| {
            add(&mut summary, key, value)?;
            pairs += 1;
            if pairs % SUMMARY_PAIRS == 0 {
                consume(std::mem::take(&mut summary));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        consume(summary);
        Ok(())
    }

    /// Calls `visit` for each pair in `[from, to)`, in order, until it breaks. Holds one pair at a time.
    ///
    /// # Errors
    /// [`Error::Storage`] if the file cannot be read, and any error returned by `visit`.
    pub fn for_each(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        mut visit: impl FnMut(Bytes, Bytes) -> Result<ControlFlow<()>, Error>,
    ) -> Result<(), Error> {
        let mut active = self.active.iter_from(from).peekable();
        let mut frozen = self
            .frozen
            .as_ref()
            .map(|table| table.iter_from(from))
            .into_iter()
            .flatten()
            .peekable();
        let bucket = self.file.bucket(self.bucket.name()).map_err(storage_error)?;
        let mut cursor = bucket.as_ref().map(|bucket| bucket.cursor());
        let mut file = match &mut cursor {
            Some(cursor) => cursor.seek(from).map_err(storage_error)?,
            None => None,
        };

        loop {
            // Take the smallest next key of all layers, with the value from the topmost layer that contains it.
            let heads = [
                active.peek().map(|head| head.0),
                frozen.peek().map(|head| head.0),
                file.as_ref().map(|f| &f.0),
            ];
            let Some(key) = heads.into_iter().flatten().min().cloned() else {
                return Ok(());
            };
            if to.is_some_and(|to| key.as_ref() >= to) {
                return Ok(());
            }

            let mut value = None;
            if file.as_ref().is_some_and(|head| head.0 == key) {
                value = file.take().map(|head| head.1);
                if let Some(cursor) = &mut cursor {
                    file = cursor.next().map_err(storage_error)?;
                }
            }
            if let Some((_, hiding)) = frozen.next_if(|head| *head.0 == key) {
                value = hiding.clone();
            }
            if let Some((_, hiding)) = active.next_if(|head| *head.0 == key) {
                value = hiding.clone();
            }

            if let Some(value) = value
                && visit(key, value)?.is_break()
            {
                return Ok(());
            }
        }
    }
}

/// Looks up keys in a [`Snapshot`].
#[derive(Debug)]
pub struct Lookup<'a, D: Disk> {
    snapshot: &'a Snapshot<D>,
    /// The bucket in the file, once it was needed.
    stored: Option<bolt::Bucket<'a, D>>,
}

impl<D: Disk> Lookup<'_, D> {
    /// # Errors
    /// [`Error::Storage`] if the file cannot be read.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.get_before(key, std::iter::empty::<&[u8]>())
    }

    /// Like [`Lookup::get`], for a caller that looks up the `following` keys next. If the value is not cached, the
    /// first of them are read ahead.
    ///
    /// # Errors
    /// [`Error::Storage`] if the file cannot be read.
    pub fn get_before(
        &mut self,
        key: &[u8],
        following: impl Iterator<Item: AsRef<[u8]>>,
    ) -> Result<Option<Bytes>, Error> {
        let snapshot = self.snapshot;
        if let Some(found) = snapshot.pending(key) {
            return Ok(found.clone());
        }
        if self.stored.is_none() {
            self.stored = snapshot.file.bucket(snapshot.bucket.name()).map_err(storage_error)?;
        }
        self.stored
            .as_ref()
            .map_or(Ok(None), |bucket| bucket.get_before(key, following))
            .map_err(storage_error)
    }
}
