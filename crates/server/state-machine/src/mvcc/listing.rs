//! Responses of the KV service whose keys are not in memory.
//!
//! Invariant: the parts of a listing, in order, are exactly the encoding of its complete message.

use std::collections::BTreeMap;

use disk::Disk;
use prost::Message as _;
use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader, TxnResponse};
use proto::fields::{field_len, put_field_prefix};

use super::read::ReadView;
use super::records::Records;
use crate::error::Error;

/// The field of `TxnResponse` for the responses to its operations.
const RESPONSES_FIELD: u32 = 3;
/// The fields of the other responses for their keys.
const RANGE_KEYS_FIELD: u32 = 2;
const PUT_KEY_FIELD: u32 = 2;
const DELETE_KEYS_FIELD: u32 = 3;

/// The position of an operation in each transaction that contains it, outermost first.
pub(crate) type Path = Vec<usize>;

/// The response to a range, a put, a deletion or a transaction.
#[derive(Debug)]
pub struct Listing {
    /// It lacks the keys in `lists`.
    pub response: Response,
    lists: BTreeMap<Path, Records>,
}

/// A part of an encoded response.
#[derive(Debug)]
pub enum Part {
    Encoded(Vec<u8>),
    Records { field: u32, records: Records },
}

impl From<Response> for Listing {
    fn from(response: Response) -> Listing {
        Listing {
            response,
            lists: BTreeMap::new(),
        }
    }
}

impl From<(RangeResponse, Records)> for Listing {
    fn from((response, records): (RangeResponse, Records)) -> Listing {
        Listing {
            response: Response::ResponseRange(response),
            lists: BTreeMap::from([(Path::new(), records)]),
        }
    }
}

impl<D: Disk> ReadView<D> {
    /// Like [`ReadView::range`], but returns the keys separately, without reading their values.
    ///
    /// # Errors
    /// See [`super::KvReader::range`].
    pub fn list(&self, request: &RangeRequest) -> Result<(RangeResponse, Records), Error> {
        let (response, rows) = self.select(request, true)?;
        Ok((response, Records::new(self.records.clone(), rows)?))
    }
}

impl Listing {
    /// Adds the result of a range, or the previous values of a write.
    pub(crate) fn insert(&mut self, path: Path, (range, records): (RangeResponse, Records)) {
        if let Response::ResponseRange(target) = operation(&mut self.response, &path) {
            *target = range;
        }
        self.lists.insert(path, records);
    }

    pub fn header_mut(&mut self) -> &mut Option<ResponseHeader> {
        match &mut self.response {
            Response::ResponseRange(range) => &mut range.header,
            Response::ResponsePut(put) => &mut put.header,
            Response::ResponseDeleteRange(delete) => &mut delete.header,
            Response::ResponseTxn(txn) => &mut txn.header,
        }
    }

    /// The keys that are not in memory.
    pub fn lists(&self) -> impl Iterator<Item = &Records> {
        self.lists.values()
    }

    /// The size of the complete message.
    pub fn encoded_len(&self) -> usize {
        self.len_of(&self.response, &mut Path::new())
    }

    /// Reads the keys if they take at most `bytes_max`. Otherwise the listing stays as it is.
    ///
    /// # Errors
    /// See [`Listing::load`].
    pub fn load_within(self, bytes_max: u64) -> Result<Listing, Error> {
        if self.lists().map(Records::encoded_len).sum::<usize>() as u64 > bytes_max {
            return Ok(self);
        }
        self.load().map(Listing::from)
    }

    /// Reads all keys into the message.
    ///
    /// # Errors
    /// [`Error::Storage`], [`Error::StorageCorrupt`].
    pub fn load(mut self) -> Result<Response, Error> {
        for (path, records) in self.lists {
            match operation(&mut self.response, &path) {
                Response::ResponseRange(range) => range.kvs = records.load()?,
                Response::ResponseDeleteRange(delete) => delete.prev_kvs = records.load()?,
                Response::ResponsePut(put) => put.prev_kv = records.load()?.pop(),
                Response::ResponseTxn(_) => unreachable!("a transaction has no keys of its own"),
            }
        }
        Ok(self.response)
    }

    /// Encodes everything but the keys. The first part starts with `prefix`.
    pub fn into_parts(mut self, mut prefix: Vec<u8>) -> Vec<Part> {
        let response = std::mem::replace(&mut self.response, Response::ResponseTxn(TxnResponse::default()));
        let mut parts = Vec::new();
        self.encode(response, &mut Path::new(), &mut prefix, &mut parts);
        parts.push(Part::Encoded(prefix));
        parts
    }

    fn len_of(&self, response: &Response, path: &mut Path) -> usize {
        let keys = self.lists.get(path).map_or(0, Records::encoded_len);
        let txn = match response {
            Response::ResponseRange(range) => return range.encoded_len() + keys,
            Response::ResponsePut(put) => return put.encoded_len() + keys,
            Response::ResponseDeleteRange(delete) => return delete.encoded_len() + keys,
            Response::ResponseTxn(txn) => txn,
        };

        let mut len = without_operations(txn).encoded_len();
        for (position, op) in txn.responses.iter().enumerate() {
            path.push(position);
            len += field_len(
                op.response
                    .as_ref()
                    .map_or(0, |inner| field_len(self.len_of(inner, path))),
            );
            path.pop();
        }
        len
    }

    /// `output` has the bytes that follow `parts`. The fields keep the order of their numbers, as JSON needs it.
    fn encode(&mut self, response: Response, path: &mut Path, output: &mut Vec<u8>, parts: &mut Vec<Part>) {
        let records = self.lists.remove(path);
        let put_keys = |field, output: &mut Vec<u8>, parts: &mut Vec<Part>| {
            if let Some(records) = records {
                parts.extend([Part::Encoded(std::mem::take(output)), Part::Records { field, records }]);
            }
        };

        match response {
            Response::ResponseRange(mut range) => {
                let head = RangeResponse {
                    header: range.header.take(),
                    ..RangeResponse::default()
                };
                head.encode_raw(output);
                put_keys(RANGE_KEYS_FIELD, output, parts);
                range.encode_raw(output);
            }
            Response::ResponsePut(put) => {
                put.encode_raw(output);
                put_keys(PUT_KEY_FIELD, output, parts);
            }
            Response::ResponseDeleteRange(delete) => {
                delete.encode_raw(output);
                put_keys(DELETE_KEYS_FIELD, output, parts);
            }
            Response::ResponseTxn(txn) => self.encode_txn(txn, path, output, parts),
        }
    }

    fn encode_txn(&mut self, txn: TxnResponse, path: &mut Path, output: &mut Vec<u8>, parts: &mut Vec<Part>) {
        without_operations(&txn).encode_raw(output);
        for (position, op) in txn.responses.into_iter().enumerate() {
            let Some(inner) = op.response else {
                put_field_prefix(RESPONSES_FIELD, 0, output);
                continue;
            };

            path.push(position);
            let len = self.len_of(&inner, path);
            put_field_prefix(RESPONSES_FIELD, field_len(len), output);
            put_field_prefix(operation_field(&inner), len, output);
            self.encode(inner, path, output, parts);
            path.pop();
        }
    }
}

fn without_operations(txn: &TxnResponse) -> TxnResponse {
    TxnResponse {
        responses: Vec::new(),
        ..*txn
    }
}

/// The field of `ResponseOp` for a response.
fn operation_field(response: &Response) -> u32 {
    match response {
        Response::ResponseRange(_) => 1,
        Response::ResponsePut(_) => 2,
        Response::ResponseDeleteRange(_) => 3,
        Response::ResponseTxn(_) => 4,
    }
}

fn operation<'a>(response: &'a mut Response, path: &[usize]) -> &'a mut Response {
    let found = path.iter().try_fold(response, |response, position| match response {
        Response::ResponseTxn(txn) => txn.responses[*position].response.as_mut(),
        _ => None,
    });
    found.unwrap_or_else(|| unreachable!("the path leads to an operation that reads"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use disk::MemoryDisk;
    use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
    use proto::etcdserverpb::{DeleteRangeResponse, PutResponse, ResponseOp};

    use super::*;
    use crate::backend::{Backend, Options};
    use crate::mvcc::store::RECORDS_READ;
    use crate::mvcc::{CompactionStatus, KeyRange, Store};

    fn filled(value_bytes: usize) -> (Backend<MemoryDisk>, Store<MemoryDisk>) {
        let mut backend = Backend::open(MemoryDisk::new(0), Path::new("/db"), Options::default()).unwrap();
        let (mut store, _) = Store::open(&backend).unwrap();
        for n in 0..150 {
            let mut txn = store.write(&mut backend);
            let key = format!("k{:02}", n % 100);
            match n % 7 {
                0 => drop(txn.delete_range(KeyRange::Key(key.as_bytes()))),
                _ => drop(txn.put(key.into(), vec![n as u8; value_bytes + 4 * n].into(), n as i64 % 2)),
            }
            txn.end();
        }
        backend.commit().unwrap();
        (backend, store)
    }

    fn compact(backend: &mut Backend<MemoryDisk>, store: &mut Store<MemoryDisk>) {
        store.compact(backend, store.current_revision()).unwrap();
        while store.compact_step(backend, 10).unwrap() != CompactionStatus::Idle {
            backend.commit().unwrap();
        }
    }

    fn all_keys(revision: i64, limit: i64) -> RangeRequest {
        RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            revision,
            limit,
            ..RangeRequest::default()
        }
    }

    fn encoded(listing: Listing) -> Vec<u8> {
        let (mut encoded, len) = (Vec::new(), listing.encoded_len());
        for part in listing.into_parts(Vec::new()) {
            match part {
                Part::Encoded(bytes) => encoded.extend(bytes),
                Part::Records { field, mut records } => {
                    while records.keys() > 0 {
                        encoded.extend(records.encode_next(field, 3 * records.largest()).unwrap());
                    }
                }
            }
        }
        assert_eq!(encoded.len(), len);
        encoded
    }

    #[test]
    fn equals_the_range_at_every_revision_despite_a_compaction_and_a_restart() {
        for value_bytes in [0, 9000] {
            let (mut backend, mut store) = filled(value_bytes);
            let live = store.reader().view().all(KeyRange::From(b"k5")).unwrap();
            let mut listings = Vec::new();
            for reader in [store.reader(), Store::open(&backend).unwrap().0.reader()] {
                let bytes = live.iter().map(|kv| kv.encoded_len() as u64).sum::<u64>();
                assert_eq!(reader.totals(KeyRange::From(b"k5")).live_bytes, bytes);

                for plain in [all_keys(0, 0), all_keys(0, 60), all_keys(110, 0), all_keys(110, 1000)] {
                    let keys_only = RangeRequest {
                        keys_only: true,
                        ..plain.clone()
                    };
                    let sorted = RangeRequest {
                        sort_order: SortOrder::Descend.into(),
                        sort_target: SortTarget::Value.into(),
                        ..plain.clone()
                    };
                    for request in [plain, keys_only, sorted] {
                        listings.push((reader.view().list(&request).unwrap(), reader.range(&request).unwrap()));
                    }
                }
            }

            compact(&mut backend, &mut store);
            for (listing, expected) in listings {
                assert!(encoded(listing.into()) == expected.encode_to_vec());
            }
        }
    }

    #[test]
    fn order_by_value_spans_batches_and_keeps_equal_values_in_key_order() {
        const KEYS: usize = 20_000;
        let mut backend = Backend::open(MemoryDisk::new(0), Path::new("/db"), Options::default()).unwrap();
        let (mut store, _) = Store::open(&backend).unwrap();
        let mut txn = store.write(&mut backend);
        for n in (0..KEYS).map(|n| n * 7919 % KEYS) {
            txn.put(format!("k{n:05}").into(), format!("{:04}", n % 6000).into(), 0);
        }
        txn.end();

        let request = RangeRequest {
            sort_target: SortTarget::Value.into(),
            ..all_keys(0, 5)
        };
        let first = store.reader().range(&request).unwrap().kvs;
        let keys = Vec::from_iter(first.into_iter().map(|kv| kv.key));
        assert_eq!(keys, ["k00000", "k06000", "k12000", "k18000", "k00001"]);
    }

    #[test]
    fn old_keys_only_range_reads_only_the_records_with_forgotten_leases() {
        let reader = filled(100).1.reader();
        let mut expected = reader.range(&all_keys(101, 0)).unwrap().kvs;
        expected.iter_mut().for_each(|kv| kv.value.clear());
        let view = reader.view();
        let forgotten = expected.iter().filter(|kv| {
            let now = view.get(&kv.key).unwrap();
            kv.lease != 0 && now.is_none_or(|now| now.mod_revision != kv.mod_revision)
        });
        let forgotten = forgotten.count();
        assert!(forgotten > 10);

        RECORDS_READ.set(0);
        let request = RangeRequest {
            keys_only: true,
            ..all_keys(101, 0)
        };
        assert_eq!(reader.range(&request).unwrap().kvs, expected);
        assert_eq!(RECORDS_READ.get(), forgotten);
    }

    #[test]
    fn encodes_the_keys_of_nested_operations() {
        let view = filled(100).1.reader().view();
        let txn = |responses: Vec<Option<Response>>| {
            Response::ResponseTxn(TxnResponse {
                header: Some(ResponseHeader::default()),
                succeeded: true,
                responses: responses.into_iter().map(|response| ResponseOp { response }).collect(),
            })
        };
        let listing = || {
            let delete = Response::ResponseDeleteRange(DeleteRangeResponse {
                deleted: 3,
                ..Default::default()
            });
            let nested = txn(vec![
                None,
                Some(delete),
                Some(Response::ResponsePut(PutResponse::default())),
            ]);
            let range = Response::ResponseRange(RangeResponse::default());
            let mut listing = Listing::from(txn(vec![Some(nested), Some(range)]));
            for (path, limit) in [(vec![0, 1], 3), (vec![0, 2], 1), (vec![1], 70)] {
                listing.insert(path, view.list(&all_keys(0, limit)).unwrap());
            }
            listing
        };

        let Response::ResponseTxn(expected) = listing().load().unwrap() else {
            panic!("not a transaction")
        };
        assert!(expected.encoded_len() > 7400);
        assert!(encoded(listing()) == expected.encode_to_vec());
    }

    #[test]
    fn unpinned_records_fail_only_if_they_were_compacted() {
        let (mut backend, mut store) = filled(100);
        let reader = store.reader();
        let [mut current, mut past] = [0, 110].map(|revision| reader.view().list(&all_keys(revision, 0)).unwrap());
        current.1.unpin(&reader);
        past.1.unpin(&reader);

        compact(&mut backend, &mut store);
        assert!(encoded(current.into()) == reader.range(&all_keys(0, 0)).unwrap().encode_to_vec());
        assert_eq!(past.1.encode_next(RANGE_KEYS_FIELD, usize::MAX), Err(Error::Compacted));
    }
}
