//! Range requests with all their options (`etcd server/etcdserver/txn/range.go`).
//!
//! Invariants:
//! - A [`ReadView`] contains index, revisions and records of the same moment. It neither blocks the writer nor waits
//!   for it.
//! - `count` covers the whole range, regardless of the limit and the revision filters.
//! - If the index refers to a record that is not in the database, the database is corrupt; this is never reported as
//!   "not found".

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use disk::Disk;
use proto::etcdserverpb::compare::CompareTarget;
use proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use proto::mvccpb::KeyValue;

use super::cost;
use super::counts::Counts;
use super::index::{Index, IndexEntry, KeyRange, Modification, Totals};
use super::records::{Rows, decode_each};
use super::revision::Revision;
use super::store::{Shared, decode_record};
use crate::backend::Snapshot;
use crate::error::Error;
use crate::schema::Bucket;
use crate::txn;

/// Reads the store from any thread. Cheap to clone; stays valid when the store switches to another database.
#[derive(Debug)]
pub struct KvReader<D: Disk> {
    pub(super) shared: Arc<Shared<D>>,
}

impl<D: Disk> Clone for KvReader<D> {
    fn clone(&self) -> Self {
        KvReader {
            shared: self.shared.clone(),
        }
    }
}

/// A consistent view of the store.
#[derive(Debug, Clone)]
pub struct ReadView<D: Disk> {
    pub(super) index: Index,
    pub(super) current: i64,
    pub(super) compacted: i64,
    pub(super) records: Snapshot<D>,
}

/// See [`ReadView::compare_page`].
#[derive(Default)]
pub(crate) struct Page {
    pub keys: usize,
    /// Whether the compare is false for one of these keys.
    pub has_mismatch: bool,
    /// The next key in the range, if there is one.
    pub next: Option<Bytes>,
    pub work: usize,
}

impl<D: Disk> KvReader<D> {
    pub(super) fn new(shared: Arc<Shared<D>>) -> Self {
        KvReader { shared }
    }

    /// Returns a view of the current state. Use it for one request only, because it pins pages of the file.
    pub fn view(&self) -> ReadView<D> {
        ReadView::new(&self.shared)
    }

    /// The revision of the last transaction; 1 in an empty store.
    pub fn current_revision(&self) -> i64 {
        self.shared.with(|state| state.current)
    }

    /// The revision of the last compaction; -1 if there was none.
    pub fn compact_revision(&self) -> i64 {
        self.shared.with(|state| state.compacted)
    }

    pub fn live_keys(&self) -> usize {
        self.shared.with(|state| state.index.live())
    }

    /// See [`crate::backend::Backend::size`].
    pub fn size(&self) -> u64 {
        self.shared.with(|state| state.backend.size())
    }

    /// See [`crate::backend::Backend::size_in_use`].
    pub fn size_in_use(&self) -> u64 {
        self.shared.with(|state| state.backend.size_in_use())
    }

    /// The current database file. Do not keep it: a snapshot from the leader replaces it.
    pub fn file(&self) -> Arc<bolt::Db<D>> {
        self.shared.with(|state| state.backend.db().clone())
    }

    /// The number and size of the keys in a range, in O(log n).
    pub fn totals(&self, range: KeyRange<'_>) -> Totals {
        self.shared.with(|state| state.index.totals(range))
    }

    /// The key at each multiple of `step_bytes` in the live records, in order. A large key is repeated. The work depends
    /// on the number of samples, not on that of keys.
    pub fn samples(&self, step_bytes: u64) -> Vec<Bytes> {
        self.shared.with(|state| state.index.clone()).samples(step_bytes)
    }

    /// See [`crate::backend::Reader::uncommitted_bytes`].
    pub fn uncommitted_bytes(&self) -> u64 {
        self.shared.with(|state| state.backend.uncommitted_bytes())
    }

    /// Whether an entry is being applied in several steps. Linearizable reads wait for its end.
    pub fn is_applying_long_entry(&self) -> bool {
        self.shared.is_applying.load(Ordering::Relaxed)
    }

    pub fn counts(&self) -> &Counts {
        &self.shared.counts
    }

    /// Executes a range request. The response header contains only the revision.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`], [`Error::Storage`].
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        self.counts().read(1);
        self.view().range(request)
    }

    /// Executes a read-only transaction ([`txn::is_read_only`]) on a consistent view.
    ///
    /// # Errors
    /// See [`KvReader::range`]; [`Error::Other`] if the transaction would write.
    pub fn txn_read_only(&self, request: &TxnRequest) -> Result<TxnResponse, Error> {
        let response = txn::read_only(&self.view(), request)?;
        self.counts().read_only_txn(response.responses.len());
        Ok(response)
    }
}

impl<D: Disk> ReadView<D> {
    pub(super) fn new(shared: &Shared<D>) -> Self {
        // Both need the same lock: a compaction updates the compacted revision under this lock before it deletes
        // records.
        shared.with(|state| ReadView {
            index: state.index.clone(),
            current: state.current,
            compacted: state.compacted,
            records: state.backend.snapshot(Bucket::Key),
        })
    }

    /// The view of a write transaction, whose own revision is `current`.
    pub(super) fn at(shared: &Shared<D>, current: i64) -> Self {
        ReadView {
            current,
            ..ReadView::new(shared)
        }
    }

    /// The latest revision in the view.
    pub fn current_revision(&self) -> i64 {
        self.current
    }

    /// The revision of the last compaction; -1 if there was none.
    pub fn compact_revision(&self) -> i64 {
        self.compacted
    }

    /// Returns the revision to read for a request; 0 means the latest one.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`].
    pub fn resolve(&self, revision: i64) -> Result<i64, Error> {
        if revision > self.current {
            return Err(Error::FutureRevision);
        }
        let revision = if revision <= 0 { self.current } else { revision };
        if revision < self.compacted {
            Err(Error::Compacted)
        } else {
            Ok(revision)
        }
    }

    /// The number of keys in a range at `revision`; 0 means the latest one.
    ///
    /// # Errors
    /// See [`ReadView::resolve`].
    pub fn count(&self, range: KeyRange<'_>, revision: i64) -> Result<usize, Error> {
        Ok(self.index.count(range, self.resolve(revision)?))
    }

    /// The latest version of a key.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, Error> {
        self.get_at(key, self.current)
    }

    /// A key at a revision that is not compacted.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub fn get_at(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>, Error> {
        self.index
            .get(key, revision)
            .map(|modification| self.load(&modification))
            .transpose()
    }

    /// The revisions and the version of a key. The other fields are empty.
    pub(crate) fn revisions_of(&self, key: &[u8]) -> Option<KeyValue> {
        self.index.get(key, self.current).map(numbers)
    }

    /// All keys in a range, in order.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub fn all(&self, range: KeyRange<'_>) -> Result<Vec<KeyValue>, Error> {
        let (found, _) = self.index.select(range, self.current, 0, false);
        self.load_all(&found)
    }

    /// Evaluates a compare for the first keys of a range: at least one, and no more than `budget` allows. `holds` can
    /// rely only on the field `target`.
    pub(crate) fn compare_page(
        &self,
        range: KeyRange<'_>,
        target: CompareTarget,
        budget: usize,
        holds: impl Fn(&KeyValue) -> bool,
    ) -> Result<Page, Error> {
        let (budget, mut page, mut records) = (budget.max(1), Page::default(), Vec::new());
        self.index
            .for_each(range, self.current, budget + 1, false, |key, modification| {
                if page.work >= budget {
                    page.next.get_or_insert_with(|| key.clone());
                    return;
                }
                page.keys += 1;
                if target == CompareTarget::Value || (target == CompareTarget::Lease && !modification.knows_lease()) {
                    page.work += cost::work(1, modification.bytes.into());
                    records.push(modification.into());
                } else {
                    page.work += cost::work(1, 0);
                    page.has_mismatch |= !holds(&numbers(modification));
                }
            });
        decode_each(&self.records, &records, |_, kv| page.has_mismatch |= !holds(&kv))?;
        Ok(page)
    }

    /// Reads only the index.
    pub fn first_key(&self, range: KeyRange<'_>) -> Option<Bytes> {
        let (mut found, _) = self.index.select(range, self.current, 1, false);
        found.pop().map(|entry| entry.key)
    }

    /// Like [`ReadView::all`], but reads only the index, so values are missing.
    pub fn all_without_values(&self, range: KeyRange<'_>) -> Vec<KeyValue> {
        let (found, _) = self.index.select(range, self.current, 0, false);
        found.into_iter().map(key_only).collect()
    }

    /// # Errors
    /// See [`KvReader::range`].
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        let (response, rows) = self.select(request, true)?;
        Ok(RangeResponse {
            kvs: rows.load(&self.records)?,
            ..response
        })
    }

    /// Like [`ReadView::range`], but returns `None` if the keys take more than about `bytes_max`.
    ///
    /// # Errors
    /// See [`KvReader::range`].
    pub fn range_within(&self, request: &RangeRequest, bytes_max: u64) -> Result<Option<RangeResponse>, Error> {
        let (response, rows) = self.select(request, true)?;
        if rows.bytes() > bytes_max {
            return Ok(None);
        }
        Ok(Some(RangeResponse {
            kvs: rows.load(&self.records)?,
            ..response
        }))
    }

    pub(super) fn load(&self, &Modification { revision, .. }: &Modification) -> Result<KeyValue, Error> {
        match self.records.get(&revision.to_bytes())? {
            Some(record) => decode_record(revision, record),
            None => Err(missing(revision)),
        }
    }

    fn load_all(&self, found: &[IndexEntry]) -> Result<Vec<KeyValue>, Error> {
        Rows::Records(found.iter().map(|entry| entry.modification.into()).collect()).load(&self.records)
    }
}

pub(super) fn missing(revision: Revision) -> Error {
    let Revision { main, sub } = revision;
    Error::StorageCorrupt(format!(
        "the record of revision {main}/{sub} is missing: restore the member from a snapshot"
    ))
}

/// The fields that follow a key. The key is left out, because each clone of it costs two atomic operations.
pub(super) fn numbers(modification: Modification) -> KeyValue {
    key_only(IndexEntry {
        key: Bytes::new(),
        modification,
    })
}

pub(super) fn key_only(found: IndexEntry) -> KeyValue {
    let Modification {
        revision,
        created,
        version,
        lease,
        ..
    } = found.modification;
    KeyValue {
        key: found.key,
        create_revision: created,
        mod_revision: revision.main,
        version,
        lease,
        ..KeyValue::default()
    }
}
