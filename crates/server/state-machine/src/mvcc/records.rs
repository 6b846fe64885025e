//! The keys of a response, whose records are read while the response is sent.
//!
//! Invariants:
//! - A stored record is the encoding of its `KeyValue`, and the index knows its size. The size of a response is
//!   therefore known before its values are in memory.
//! - [`Records`] keep the view of their request, so a compaction does not affect them. That pins pages of the file,
//!   until [`Records::unpin`].

use std::fmt::Debug;

use bytes::{BufMut, Bytes};
use disk::Disk;
use prost::Message as _;
use proto::fields::{field_len, put_field_prefix};
use proto::mvccpb::KeyValue;

use super::index::{IndexEntry, Modification, StoredSize};
use super::read::{KvReader, key_only, missing, numbers};
use super::revision::Revision;
use super::store::decode_record;
use crate::backend::Snapshot;
use crate::error::Error;

/// Smaller records share their pages. They are read faster in large batches, in the order of the file.
const OWN_PAGE_BYTES: usize = 1024;
/// The field number of `KeyValue::key`.
const KEY_FIELD: u32 = 1;

/// A record that has not been read yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Record {
    revision: Revision,
    /// 0 if the index has forgotten the exact size.
    bytes: u32,
    size: StoredSize,
}

impl From<Modification> for Record {
    fn from(
        Modification {
            revision, bytes, size, ..
        }: Modification,
    ) -> Record {
        Record { revision, bytes, size }
    }
}

/// The selected keys of a range, in the order of its response.
#[derive(Debug)]
pub(super) enum Rows {
    Records(Vec<Record>),
    /// The response has no values, so the index is sufficient.
    Keys(Vec<IndexEntry>),
}

impl Rows {
    pub fn len(&self) -> usize {
        match self {
            Rows::Records(records) => records.len(),
            Rows::Keys(keys) => keys.len(),
        }
    }

    /// Roughly the size in a response.
    pub fn bytes(&self) -> u64 {
        match self {
            Rows::Records(records) => records.iter().map(|record| record.size.bytes()).sum(),
            Rows::Keys(keys) => keys
                .iter()
                .map(|entry| entry.key.len() as u64 + super::cost::KEY_BYTES)
                .sum(),
        }
    }

    pub fn load(self, source: &dyn Source) -> Result<Vec<KeyValue>, Error> {
        let records = match self {
            Rows::Records(records) => records,
            Rows::Keys(keys) => return Ok(keys.into_iter().map(key_only).collect()),
        };

        let mut kvs = vec![KeyValue::default(); records.len()];
        decode_each(source, &records, |position, kv| kvs[position] = kv)?;
        Ok(kvs)
    }

    fn encoded_len(&self, position: usize) -> usize {
        field_len(match self {
            Rows::Records(records) => records[position].bytes as usize,
            Rows::Keys(keys) => {
                field_len(keys[position].key.len()) + numbers(keys[position].modification).encoded_len()
            }
        })
    }
}

/// Visits the positions and contents of records, in any order.
pub(super) fn decode_each(
    source: &dyn Source,
    records: &[Record],
    mut visit: impl FnMut(usize, KeyValue),
) -> Result<(), Error> {
    source.read(records, true, &mut |position, record| {
        decode_record(records[position].revision, record).map(|kv| visit(position, kv))
    })
}

/// Receives the position of a record in its list, and its content.
type Visit<'a> = &'a mut dyn FnMut(usize, Bytes) -> Result<(), Error>;

/// Where records are read from.
pub(super) trait Source: Debug + Send + Sync {
    /// Visits the records in their own order, or `in_file_order`, which reads each page once.
    fn read(&self, records: &[Record], in_file_order: bool, visit: Visit<'_>) -> Result<(), Error>;
}

impl<D: Disk> Source for Snapshot<D> {
    fn read(&self, records: &[Record], in_file_order: bool, visit: Visit<'_>) -> Result<(), Error> {
        read(self, records, in_file_order, visit, missing)
    }
}

/// A record never changes, so a later view has it too, unless a compaction has removed it.
impl<D: Disk> Source for KvReader<D> {
    fn read(&self, records: &[Record], in_file_order: bool, visit: Visit<'_>) -> Result<(), Error> {
        let view = self.view();
        let error = |revision: Revision| {
            if revision.main <= view.compacted {
                Error::Compacted
            } else {
                missing(revision)
            }
        };
        read(&view.records, records, in_file_order, visit, error)
    }
}

fn read<D: Disk>(
    stored: &Snapshot<D>,
    records: &[Record],
    in_file_order: bool,
    visit: Visit<'_>,
    missing: impl Fn(Revision) -> Error,
) -> Result<(), Error> {
    let mut found = |position: usize, record: Option<Bytes>| {
        visit(position, record.ok_or_else(|| missing(records[position].revision))?)
    };
    let key = |position: usize| records[position].revision.to_bytes();

    if !in_file_order || records.len() <= 1 {
        let mut lookup = stored.lookup();
        return (0..records.len()).try_for_each(|position| {
            let following = (position + 1..records.len()).map(key);
            found(position, lookup.get_before(&key(position), following)?)
        });
    }

    let mut order: Vec<usize> = (0..records.len()).collect();
    order.sort_unstable_by_key(|position| records[*position].revision);
    stored.get_sorted(order.into_iter().map(|position| (position, key(position))), found)
}

/// Keys of a response that have not been encoded yet.
#[derive(Debug)]
pub struct Records {
    source: Box<dyn Source>,
    rows: Rows,
    /// The number of rows that have been encoded.
    done: usize,
    /// The size of the other rows.
    encoded_len: usize,
    largest: usize,
}

impl Records {
    pub(super) fn new<D: Disk>(stored: Snapshot<D>, mut rows: Rows) -> Result<Records, Error> {
        if let Rows::Records(records) = &mut rows {
            let mut without_size: Vec<_> = records.iter_mut().filter(|record| record.bytes == 0).collect();
            let copies: Vec<Record> = without_size.iter().map(|record| **record).collect();
            stored.read(&copies, true, &mut |position, record| {
                without_size[position].bytes = record.len() as u32;
                Ok(())
            })?;
        }

        let sizes = (0..rows.len()).map(|position| rows.encoded_len(position));
        let (encoded_len, largest) = sizes.fold((0, 0), |(sum, largest), len| (sum + len, len.max(largest)));
        Ok(Records {
            source: Box::new(stored),
            rows,
            done: 0,
            encoded_len,
            largest,
        })
    }

    /// The number of keys that have not been encoded.
    pub fn keys(&self) -> usize {
        self.rows.len() - self.done
    }

    /// The size of those keys in their message.
    pub fn encoded_len(&self) -> usize {
        self.encoded_len
    }

    /// The size of the largest key with its value.
    pub fn largest(&self) -> usize {
        self.largest
    }

    /// The memory of this list, without any record.
    pub fn memory_bytes(&self) -> usize {
        match &self.rows {
            Rows::Records(records) => size_of_val(records.as_slice()),
            Rows::Keys(keys) => size_of_val(keys.as_slice()),
        }
    }

    /// Whether larger batches take less time for each record.
    pub fn share_pages(&self) -> bool {
        matches!(self.rows, Rows::Records(_)) && self.encoded_len < OWN_PAGE_BYTES * self.keys()
    }

    /// Releases the pages of the file. From now on, a compaction can remove records that have not been read.
    pub fn unpin<D: Disk>(&mut self, reader: &KvReader<D>) {
        self.source = Box::new(reader.clone());
    }

    /// Encodes the next keys as values of a protobuf field: as many as fit in `bytes`, and at least one.
    ///
    /// # Errors
    /// [`Error::Storage`], [`Error::StorageCorrupt`], and [`Error::Compacted`] after [`Records::unpin`].
    pub fn encode_next(&mut self, field: u32, bytes: usize) -> Result<Vec<u8>, Error> {
        let (mut offsets, mut total) = (Vec::new(), 0);
        for len in (self.done..self.rows.len()).map(|position| self.rows.encoded_len(position)) {
            if total > 0 && total + len > bytes {
                break;
            }
            offsets.push(total);
            total += len;
        }
        let batch = self.done..self.done + offsets.len();

        let mut output = Vec::with_capacity(total);
        match &self.rows {
            Rows::Keys(keys) => {
                for entry in &keys[batch] {
                    put_key(field, entry, &mut output);
                }
            }
            // Small records are read in file order, so that each page is read once. That is not the order of the
            // response, so each is written at its offset.
            Rows::Records(records) if self.share_pages() => {
                let records = &records[batch];
                output.resize(total, 0);
                self.source.read(records, true, &mut |position, content| {
                    put_record(field, records[position], content, &mut &mut output[offsets[position]..])
                })?;
            }
            Rows::Records(records) => {
                let records = &records[batch];
                self.source.read(records, false, &mut |position, content| {
                    put_record(field, records[position], content, &mut output)
                })?;
            }
        }

        self.done += offsets.len();
        self.encoded_len -= total;
        Ok(output)
    }

    /// Reads all keys.
    pub(super) fn load(self) -> Result<Vec<KeyValue>, Error> {
        self.rows.load(&*self.source)
    }

    pub(super) fn last_key(&self) -> Result<Option<Bytes>, Error> {
        let last = match &self.rows {
            Rows::Records(records) => Rows::Records(Vec::from_iter(records.last().copied())),
            Rows::Keys(keys) => Rows::Keys(Vec::from_iter(keys.last().cloned())),
        };
        Ok(last.load(&*self.source)?.pop().map(|kv| kv.key))
    }
}

fn put_key(field: u32, entry: &IndexEntry, output: &mut Vec<u8>) {
    let numbers = numbers(entry.modification);
    put_field_prefix(field, field_len(entry.key.len()) + numbers.encoded_len(), output);
    put_field_prefix(KEY_FIELD, entry.key.len(), output);
    output.extend_from_slice(&entry.key);
    numbers.encode_raw(output);
}

fn put_record(field: u32, record: Record, content: Bytes, output: &mut impl BufMut) -> Result<(), Error> {
    // The size of the response was announced already.
    if content.len() != record.bytes as usize {
        return Err(missing(record.revision));
    }
    put_field_prefix(field, content.len(), output);
    output.put_slice(&content);

    // A damaged record must not reach the client.
    decode_record(record.revision, content).map(drop)
}
