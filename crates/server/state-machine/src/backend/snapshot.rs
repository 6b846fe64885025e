//! A consistent view of one bucket.
//!
//! Invariants: a value or deletion in an upper layer hides the layers below, and the view never changes. A snapshot
//! pins pages of the file, so keep it for one request, not for a session.

use std::ops::ControlFlow;

use bytes::Bytes;
use disk::Disk;
use disk::crc::Piece;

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

    /// Looks up many keys, which must be sorted, in one pass over the file. Each key comes with a position. `visit` gets
    /// the positions and values in any order.
    ///
    /// # Errors
    /// [`Error::Storage`] if the file cannot be read, and any error returned by `visit`.
    pub fn get_sorted<K: AsRef<[u8]>>(
        &self,
        keys: impl Iterator<Item = (usize, K)>,
        mut visit: impl FnMut(usize, Option<Bytes>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut pending = Vec::new();
        let mut stored = keys.filter(|(position, key)| {
            let change = self.pending(key.as_ref());
            pending.extend(change.map(|value| (*position, value)));
            change.is_none()
        });
        match self.file.bucket(self.bucket.name()).map_err(storage_error)? {
            Some(bucket) => bucket.get_sorted(stored, &mut visit).map_err(storage_error)??,
            None => stored.try_for_each(|(position, _)| visit(position, None))?,
        }
        pending
            .into_iter()
            .try_for_each(|(position, value)| visit(position, value.clone()))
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
        let rest = self.sweep_file(to, |sweep, is_visible| {
            let add_visible = |summary: &mut S, key: Bytes, value| {
                if is_visible(&key) {
                    add(summary, key, value)
                } else {
                    Ok(())
                }
            };
            sweep.run(add_visible, &mut consume).map_err(storage_error)?
        })?;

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

    /// The CRC of the keys and values below `to` in key order, for the keys that `includes` accepts. `includes` gets
    /// the keys in any order.
    ///
    /// # Errors
    /// [`Error::Storage`] if the file cannot be read, and any error returned by `includes`.
    pub fn checksum(
        &self,
        to: Option<&[u8]>,
        mut includes: impl FnMut(&[u8]) -> Result<bool, Error>,
    ) -> Result<Piece, Error> {
        let mut whole = Piece::default();
        let rest = self.sweep_file(to, |sweep, is_visible| {
            whole = sweep
                .checksum(|key| Ok::<_, Error>(is_visible(key) && includes(key)?))
                .map_err(storage_error)??;
            Ok(())
        })?;

        let Some(from) = rest else { return Ok(whole) };
        self.for_each(from, to, |key, value| {
            if includes(&key)? {
                whole.append(&key);
                whole.append(&value);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(whole)
    }

    /// Passes a sweep of the file to `run`, with a filter for the keys that it must use. Returns the first key of what
    /// is left for a cursor, which is everything if the bucket cannot be swept.
    fn sweep_file<'a>(
        &'a self,
        to: Option<&'a [u8]>,
        run: impl FnOnce(bolt::Sweep<'_, D>, &dyn Fn(&[u8]) -> bool) -> Result<(), Error>,
    ) -> Result<Option<&'a [u8]>, Error> {
        // The sweep reads only the file and would miss uncommitted values, so it ends at the first one. New records are
        // appended, so this still covers nearly all of them.
        let tables = || self.frozen.iter().chain([&self.active]);
        let first_puts = tables().filter_map(|table| table.iter_from(b"").find(|(_, value)| value.is_some()));
        let end = first_puts.map(|(key, _)| &key[..]).chain(to).min();
        let first_change = tables()
            .filter_map(|table| Some(&table.iter_from(b"").next()?.0[..]))
            .min();
        // Below `end`, every uncommitted change is a deletion. Keys before the first change need no lookup.
        let is_deleted = |key: &[u8]| first_change.is_some_and(|first| key >= first) && self.pending(key).is_some();

        if let Some(bucket) = self.file.bucket(self.bucket.name()).map_err(storage_error)?
            && let Some(sweep) = bucket.sweep(end).map_err(storage_error)?
        {
            run(sweep, &|key| end.is_none_or(|end| key < end) && !is_deleted(key))?;
            return Ok(end);
        }
        Ok(Some(b""))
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
