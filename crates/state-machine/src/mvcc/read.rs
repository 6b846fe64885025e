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

use bytes::{BufMut, Bytes, BytesMut};
use disk::Disk;
use mutant::Bug;
use prost::Message;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse};
use proto::mvccpb::KeyValue;

use super::cost;
use super::counts::Counts;
use super::index::{Index, IndexEntry, KeyRange, Modification, Totals};
use super::revision::Revision;
use super::store::{Shared, decode_record};
use crate::backend::Snapshot;
use crate::error::Error;
use crate::schema::Bucket;
use crate::txn;

/// Number of keys in the first chunk of a streamed range.
const FIRST_CHUNK_KEYS: i64 = 10;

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

/// See [`ReadView::page`].
pub(crate) struct Page {
    pub kvs: Vec<KeyValue>,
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
        self.counts().read(response.responses.len());
        self.counts().txn(response.responses.len());
        Ok(response)
    }

    /// Streams a range in chunks of about `chunk_bytes`, all at the revision of the first chunk.
    ///
    /// # Errors
    /// [`Error::RangeStreamSort`] or [`Error::RangeStreamFilter`] if the request cannot be streamed, and those of
    /// [`txn::check_range`].
    pub fn range_stream(&self, request: RangeRequest, chunk_bytes: usize) -> Result<RangeStream<D>, Error> {
        txn::check_range_stream(&request)?;
        let limit = if request.limit == 0 { i64::MAX } else { request.limit };
        let chunk = FIRST_CHUNK_KEYS.min(limit);
        Ok(RangeStream {
            reader: self.clone(),
            request,
            chunk_bytes,
            limit,
            chunk,
            sent: 0,
            header: 0,
            done: false,
        })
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
        let modification = self.index.get(key, self.current)?;
        Some(key_only(IndexEntry {
            key: Bytes::new(),
            modification,
        }))
    }

    /// All keys in a range, in order.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub fn all(&self, range: KeyRange<'_>) -> Result<Vec<KeyValue>, Error> {
        let (found, _) = self.index.select(range, self.current, 0, false);
        self.load_all(&found)
    }

    /// The first keys of a range: at least one, and no more than `budget` allows.
    pub(crate) fn page(&self, range: KeyRange<'_>, with_values: bool, budget: usize) -> Result<Page, Error> {
        let (mut found, _) = self.index.select(range, self.current, budget.max(1) + 1, false);
        let (mut len, mut work) = (0, 0);
        while len < found.len() && work < budget.max(1) {
            let bytes = if with_values { found[len].modification.bytes } else { 0 };
            work += cost::work(1, bytes.into());
            len += 1;
        }
        let next = found.get(len).map(|entry| entry.key.clone());
        found.truncate(len);
        let kvs = if with_values {
            self.load_all(&found)?
        } else {
            found.into_iter().map(key_only).collect()
        };
        Ok(Page { kvs, next, work })
    }

    /// Like [`ReadView::all`], but reads only the index, so values are missing.
    pub fn all_without_values(&self, range: KeyRange<'_>) -> Vec<KeyValue> {
        let (found, _) = self.index.select(range, self.current, 0, false);
        found.into_iter().map(key_only).collect()
    }

    /// # Errors
    /// See [`KvReader::range`].
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        self.range_counting(request, true)
    }

    fn range_counting(&self, request: &RangeRequest, total: bool) -> Result<RangeResponse, Error> {
        let (response, found) = self.select(request, total)?;
        self.with_keys(request, response, found)
    }

    /// The response without its keys, and the keys that it may contain.
    pub(super) fn select(
        &self,
        request: &RangeRequest,
        total: bool,
    ) -> Result<(RangeResponse, Vec<IndexEntry>), Error> {
        let revision = self.resolve(request.revision)?;
        let range = KeyRange::new(&request.key, &request.range_end);
        let header = Some(ResponseHeader {
            revision: self.current,
            ..ResponseHeader::default()
        });
        let (found, count) = if request.count_only {
            (Vec::new(), self.index.count(range, revision))
        } else {
            self.index.select(range, revision, fetch_limit(request), total)
        };
        let response = RangeResponse {
            header,
            count: count as i64,
            ..RangeResponse::default()
        };
        Ok((response, found))
    }

    /// Completes the result of [`ReadView::select`].
    pub(super) fn with_keys(
        &self,
        request: &RangeRequest,
        response: RangeResponse,
        mut found: Vec<IndexEntry>,
    ) -> Result<RangeResponse, Error> {
        filter(&mut found, request);
        let mut limit = usize::MAX;
        let more = request.limit > 0 && found.len() as u64 > request.limit as u64;
        if more {
            limit = request.limit as usize + usize::from(mutant::planted(Bug::ExceedRangeLimit));
        }
        // The index contains everything but values, so most orders need only the records that are returned.
        let mut kvs = if request.sort_target() == SortTarget::Value {
            let mut kvs = self.load_all(&found)?;
            kvs.sort_by(|a, b| directed(a.value.cmp(&b.value), request));
            kvs.truncate(limit);
            kvs
        } else {
            sort(&mut found, request);
            found.truncate(limit);
            if request.keys_only {
                self.without_values(found)?
            } else {
                self.load_all(&found)?
            }
        };
        if request.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        Ok(RangeResponse { kvs, more, ..response })
    }

    /// Reads only the records of keys that have been written again since, because the index forgets their leases.
    fn without_values(&self, found: Vec<IndexEntry>) -> Result<Vec<KeyValue>, Error> {
        let key_value = |entry: IndexEntry| {
            let modification = entry.modification;
            let mut kv = key_only(entry);
            if !modification.knows_lease() {
                kv.lease = self.load(&modification)?.lease;
            }
            Ok(kv)
        };
        found.into_iter().map(key_value).collect()
    }

    fn load(&self, &Modification { revision, .. }: &Modification) -> Result<KeyValue, Error> {
        match self.records.get(&revision.to_bytes())? {
            Some(record) => decode_record(revision, record),
            None => Err(missing(revision)),
        }
    }

    /// Loads the records of many keys. They are read in the order of the file, so that each page is read once.
    fn load_all(&self, found: &[IndexEntry]) -> Result<Vec<KeyValue>, Error> {
        match found {
            [] => return Ok(Vec::new()),
            [only] => return Ok(vec![self.load(&only.modification)?]),
            _ => {}
        }
        let revision_of = |at: &usize| found[*at].modification.revision;
        let mut order: Vec<usize> = (0..found.len()).collect();
        order.sort_unstable_by_key(revision_of);
        let wanted: Vec<_> = order.iter().map(|at| revision_of(at).to_bytes()).collect();
        let mut kvs = vec![KeyValue::default(); found.len()];
        for (at, record) in order.into_iter().zip(self.records.get_sorted(&wanted)?) {
            let revision = revision_of(&at);
            kvs[at] = decode_record(revision, record.ok_or_else(|| missing(revision))?)?;
        }
        Ok(kvs)
    }
}

pub(super) fn missing(revision: Revision) -> Error {
    let Revision { main, sub } = revision;
    Error::StorageCorrupt(format!(
        "the record of revision {main}/{sub} is missing: restore the member from a snapshot"
    ))
}

/// The number of keys to select; 0 means all. One more than requested shows whether there are more.
pub(super) fn fetch_limit(request: &RangeRequest) -> usize {
    match request.limit {
        limit if limit <= 0 || !default_order(request) || has_revision_filter(request) => 0,
        limit => usize::try_from(limit).unwrap_or(usize::MAX).saturating_add(1),
    }
}

/// Whether the requested order is that of the index. A sort target without an order counts as such, too: etcd first
/// applies the limit in key order and then sorts the rest.
pub(crate) fn default_order(request: &RangeRequest) -> bool {
    match request.sort_order() {
        SortOrder::None => true,
        SortOrder::Ascend => request.sort_target() == SortTarget::Key,
        SortOrder::Descend => false,
    }
}

pub(crate) fn has_revision_filter(request: &RangeRequest) -> bool {
    let bounds = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    bounds.into_iter().any(|bound| bound != 0)
}

fn filter(found: &mut Vec<IndexEntry>, request: &RangeRequest) {
    if !has_revision_filter(request) {
        return;
    }
    let within = |value: i64, min: i64, max: i64| (max == 0 || value <= max) && (min == 0 || value >= min);
    found.retain(|IndexEntry { modification, .. }| {
        within(
            modification.revision.main,
            request.min_mod_revision,
            request.max_mod_revision,
        ) && within(
            modification.created,
            request.min_create_revision,
            request.max_create_revision,
        )
    });
}

/// Sorts entries that are in key order by anything but their values.
fn sort(found: &mut [IndexEntry], request: &RangeRequest) {
    let field: fn(&Modification) -> i64 = match request.sort_target() {
        SortTarget::Key if request.sort_order() == SortOrder::Descend => return found.reverse(),
        SortTarget::Key | SortTarget::Value => return,
        SortTarget::Version => |change| change.version,
        SortTarget::Create => |change| change.created,
        SortTarget::Mod => |change| change.revision.main,
    };
    found.sort_by(|a, b| directed(field(&a.modification).cmp(&field(&b.modification)), request));
}

fn directed(order: std::cmp::Ordering, request: &RangeRequest) -> std::cmp::Ordering {
    match request.sort_order() {
        SortOrder::Descend => order.reverse(),
        SortOrder::Ascend | SortOrder::None => order,
    }
}

fn key_only(found: IndexEntry) -> KeyValue {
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

/// A range response in chunks; see [`KvReader::range_stream`]. It keeps no view of the database between chunks, so slow
/// clients do not pin pages. A compaction between chunks causes [`Error::Compacted`].
#[derive(Debug)]
pub struct RangeStream<D: Disk> {
    reader: KvReader<D>,
    request: RangeRequest,
    chunk_bytes: usize,
    /// The limit for all chunks.
    limit: i64,
    /// The limit for the next chunk.
    chunk: i64,
    sent: i64,
    /// The revision of the first chunk; 0 before it has been read.
    header: i64,
    done: bool,
}

impl<D: Disk> Iterator for RangeStream<D> {
    type Item = Result<RangeResponse, Error>;

    /// Returns the next chunk. Only the last one has a header, `more` and `count`.
    fn next(&mut self) -> Option<Self::Item> {
        if self.done {
            return None;
        }
        let chunk = self.next_chunk();
        self.done |= chunk.is_err();
        Some(chunk)
    }
}

impl<D: Disk> RangeStream<D> {
    fn next_chunk(&mut self) -> Result<RangeResponse, Error> {
        self.reader.counts().read(1);
        let view = self.reader.view();
        if self.request.count_only {
            self.done = true;
            return view.range(&self.request);
        }
        self.request.limit = self.chunk;
        let mut part = view.range_counting(&self.request, false)?;
        if self.header == 0 {
            self.header = view.current;
            if self.request.revision == 0 {
                self.request.revision = view.current;
            }
        }
        self.sent += part.kvs.len() as i64;
        part.header = None;
        part.count = 0;
        let more = std::mem::take(&mut part.more);
        let next = part.kvs.last().filter(|_| more).map(|kv| after(&kv.key));
        if let Some(next) = &next
            && self.sent < self.limit
        {
            self.chunk = adjust_chunk(self.chunk, part.encoded_len(), self.chunk_bytes).min(self.limit - self.sent);
            self.request.key = next.clone();
            return Ok(part);
        }
        self.done = true;
        part.header = Some(ResponseHeader {
            revision: self.header,
            ..ResponseHeader::default()
        });
        part.more = more;
        part.count = self.sent;
        if let Some(next) = next {
            part.count += view.count(KeyRange::new(&next, &self.request.range_end), self.request.revision)? as i64;
        }
        Ok(part)
    }
}

/// The smallest key after this one.
fn after(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

fn adjust_chunk(keys: i64, bytes: usize, wanted: usize) -> i64 {
    let adjusted = match bytes {
        bytes if bytes < wanted / 2 => keys.saturating_mul(2),
        bytes if bytes > wanted.saturating_mul(2) => keys / 2,
        _ => keys,
    };
    adjusted.max(1)
}
