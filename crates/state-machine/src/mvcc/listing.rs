//! Lists of large values, whose records are read while the response is sent.
//!
//! Invariants:
//! - A stored record is the encoding of its `KeyValue`, and the index knows its size. The size of a response is therefore known before any
//!   value is read.
//! - [`Records`] keep the view of their request, so a compaction does not affect them. That pins pages of the file until they are dropped.

use bytes::Bytes;
use disk::Disk;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use proto::etcdserverpb::range_request::SortTarget;
use proto::etcdserverpb::{RangeRequest, RangeResponse};
use proto::mvccpb::KeyValue;

use super::index::IndexEntry;
use super::read::{KvReader, ReadView, default_order, has_revision_filter, missing};
use super::revision::Revision;
use super::store::decode_record;
use crate::backend::{Lookup, Snapshot};
use crate::error::Error;

/// Smaller records share their pages, and are read faster all at once, in the order of the file.
const AVERAGE_BYTES_MIN: u64 = 1024;
/// Smaller responses are not worth several steps.
const TOTAL_BYTES_MIN: u64 = 256 * 1024;
/// The field of `RangeResponse` for the keys.
const KVS_FIELD: u32 = 2;

/// The response to a range request.
#[derive(Debug)]
pub struct Listing<D: Disk> {
    pub response: RangeResponse,
    /// The keys, if `response` does not contain them.
    pub records: Option<Records<D>>,
}

/// Keys of a response that have not been read yet.
#[derive(Debug)]
pub struct Records<D: Disk> {
    stored: Snapshot<D>,
    /// Revisions and sizes, in the order of the keys.
    rest: std::vec::IntoIter<(Revision, usize)>,
    encoded_len: usize,
}

impl<D: Disk> Listing<D> {
    pub fn keys(&self) -> usize {
        self.response.kvs.len() + self.records.as_ref().map_or(0, |records| records.rest.len())
    }

    /// The size of the whole response.
    pub fn encoded_len(&self) -> usize {
        prost::Message::encoded_len(&self.response) + self.records.as_ref().map_or(0, |records| records.encoded_len)
    }
}

impl<D: Disk> From<RangeResponse> for Listing<D> {
    fn from(response: RangeResponse) -> Listing<D> {
        Listing {
            response,
            records: None,
        }
    }
}

impl<D: Disk> KvReader<D> {
    /// Like [`KvReader::range`], but many large values are not read yet.
    ///
    /// # Errors
    /// See [`KvReader::range`].
    pub fn list(&self, request: &RangeRequest) -> Result<Listing<D>, Error> {
        self.counts().read(1);
        let view = self.view();
        let (mut response, mut found) = view.select(request, true)?;
        let is_unchanged = !request.keys_only
            && request.sort_target() == SortTarget::Key
            && default_order(request)
            && !has_revision_filter(request);
        if !is_unchanged || !are_large(&found) {
            return view.with_keys(request, response, found).map(Listing::from);
        }
        if request.limit > 0 && found.len() as u64 > request.limit as u64 {
            found.truncate(request.limit as usize);
            response.more = true;
        }
        let records = Some(Records::new(view, &found)?);
        Ok(Listing { response, records })
    }
}

fn are_large(found: &[IndexEntry]) -> bool {
    let bytes: u64 = found.iter().map(|entry| u64::from(entry.modification.bytes)).sum();
    bytes >= TOTAL_BYTES_MIN.max(AVERAGE_BYTES_MIN * found.len() as u64)
}

fn field_len(record_len: usize) -> usize {
    1 + encoded_len_varint(record_len as u64) + record_len
}

fn read<D: Disk>(stored: &mut Lookup<'_, D>, revision: Revision) -> Result<Bytes, Error> {
    stored.get(&revision.to_bytes())?.ok_or_else(|| missing(revision))
}

impl<D: Disk> Records<D> {
    fn new(view: ReadView<D>, found: &[IndexEntry]) -> Result<Records<D>, Error> {
        let mut rest = Vec::with_capacity(found.len());
        for IndexEntry { modification, .. } in found {
            let len = match modification.bytes {
                0 => read(&mut view.records.lookup(), modification.revision)?.len(),
                bytes => bytes as usize,
            };
            rest.push((modification.revision, len));
        }
        Ok(Records {
            stored: view.records,
            encoded_len: rest.iter().map(|(_, len)| field_len(*len)).sum(),
            rest: rest.into_iter(),
        })
    }

    /// Encodes the next keys as fields of a `RangeResponse`: at least one, and at most `bytes` of further ones. Empty at the end.
    ///
    /// # Errors
    /// [`Error::Storage`], [`Error::StorageCorrupt`].
    pub fn encode_next(&mut self, bytes: usize) -> Result<Vec<u8>, Error> {
        let (mut count, mut total) = (0, 0);
        for (_, len) in self.rest.as_slice() {
            if count > 0 && total + field_len(*len) > bytes {
                break;
            }
            (count, total) = (count + 1, total + field_len(*len));
        }
        let mut part = Vec::with_capacity(total);
        let mut stored = self.stored.lookup();
        for (revision, len) in self.rest.by_ref().take(count) {
            let record = read(&mut stored, revision)?;
            if record.len() != len {
                return Err(missing(revision));
            }
            encode_key(KVS_FIELD, WireType::LengthDelimited, &mut part);
            encode_varint(len as u64, &mut part);
            part.extend_from_slice(&record);
            decode_record(revision, record)?;
        }
        Ok(part)
    }

    /// Reads all remaining keys.
    ///
    /// # Errors
    /// See [`Records::encode_next`].
    pub fn decode(self) -> Result<Vec<KeyValue>, Error> {
        let mut stored = self.stored.lookup();
        let decode = |(revision, _)| decode_record(revision, read(&mut stored, revision)?);
        self.rest.map(decode).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use disk::MemoryDisk;
    use prost::Message as _;

    use super::*;
    use crate::backend::{Backend, Options};
    use crate::mvcc::{CompactionStatus, KeyRange, Store};

    #[test]
    fn equals_the_range_at_every_revision_despite_a_compaction_and_a_restart() {
        let mut backend = Backend::open(MemoryDisk::new(0), Path::new("/db"), Options::default()).unwrap();
        let (mut store, _) = Store::open(&backend).unwrap();
        for n in 0..150 {
            let mut txn = store.write(&mut backend);
            let key = format!("k{:02}", n % 100);
            match n % 7 {
                0 => drop(txn.delete_range(KeyRange::Key(key.as_bytes()))),
                _ => drop(txn.put(key.into(), vec![n as u8; 9000 + 40 * n].into(), n as i64 % 2)),
            }
            txn.end();
        }
        backend.commit().unwrap();
        let live = store.reader().view().all(KeyRange::From(b"k5")).unwrap();
        let mut listings = Vec::new();
        for reader in [store.reader(), Store::open(&backend).unwrap().0.reader()] {
            let bytes = live.iter().map(|kv| kv.encoded_len() as u64).sum::<u64>();
            assert_eq!(reader.totals(KeyRange::From(b"k5")).live_bytes, bytes);
            for (revision, limit) in [(0, 0), (0, 60), (110, 0), (110, 1000)] {
                let request = RangeRequest {
                    key: "k".into(),
                    range_end: "l".into(),
                    revision,
                    limit,
                    ..RangeRequest::default()
                };
                let expected = reader.range(&request).unwrap();
                let records = reader.list(&request).unwrap().records.unwrap();
                assert!(records.decode().unwrap() == expected.kvs);
                listings.push((reader.list(&request).unwrap(), expected));
            }
        }
        store.compact(&mut backend, store.current_revision()).unwrap();
        while store.compact_step(&mut backend, 10).unwrap() != CompactionStatus::Idle {
            backend.commit().unwrap();
        }
        for (listing, expected) in listings {
            assert_eq!(listing.encoded_len(), expected.encoded_len());
            let (mut encoded, mut records) = (listing.response.encode_to_vec(), listing.records.unwrap());
            let parts = std::iter::repeat_with(|| records.encode_next(30_000).unwrap());
            encoded.extend(parts.take_while(|part| !part.is_empty()).flatten());
            assert!(RangeResponse::decode(encoded.as_slice()).unwrap() == expected);
        }
    }
}
