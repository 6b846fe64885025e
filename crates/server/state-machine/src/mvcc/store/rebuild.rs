//! Rebuilds the index from the records, in one pass over the file.
//!
//! Invariant: no value is kept, so memory use does not depend on the size of the values.

use bytes::Bytes;
use disk::Disk;
use prost::encoding::{decode_varint, encode_varint};

use super::{LeasedKeys, decode_record};
use crate::backend::Snapshot;
use crate::error::Error;
use crate::mvcc::index::{Index, Modification, StoredSize};
use crate::mvcc::revision::Revision;

/// What the records of a database imply.
pub(super) struct Rebuilt {
    pub index: Index,
    pub leased: LeasedKeys,
    /// The main revision of the last record; 1 if there is none.
    pub newest: i64,
}

impl Rebuilt {
    pub fn read<D: Disk>(records: &Snapshot<D>) -> Result<Rebuilt, Error> {
        let mut rebuilt = Rebuilt {
            index: Index::default(),
            leased: LeasedKeys::new(),
            newest: 1,
        };
        let first = Revision::start_of(1).encode();
        records.sweep(
            None,
            |changes: &mut Changes, at, record| if at < first { Ok(()) } else { changes.push(&at, record) },
            |changes| changes.for_each(|key, modification| rebuilt.add(key, modification)),
        )?;
        Ok(rebuilt)
    }

    fn add(&mut self, key: &[u8], modification: Modification) {
        self.newest = modification.revision.main;
        // etcd ignores a second deletion in a row, too.
        self.index.add(key, modification);
        if modification.tombstone || modification.lease == 0 {
            self.leased.remove(key);
        } else {
            self.leased.insert(Bytes::copy_from_slice(key), modification.lease);
        }
    }
}

/// Consecutive records without their values. They are packed, because most may have to wait for the end of the sweep.
#[derive(Default)]
struct Changes(Vec<u8>);

impl Changes {
    /// The usual size of the varints that precede a key.
    const NUMBERS_BYTES: usize = 20;

    fn push(&mut self, at: &[u8], record: Bytes) -> Result<(), Error> {
        let (revision, tombstone) = Revision::decode(at)?;
        let len = record.len() as i64;
        let kv = decode_record(revision, record)?;

        let Revision { main, sub } = revision;
        let (created, key_len) = (kv.create_revision, kv.key.len() as i64);
        self.0.reserve(Self::NUMBERS_BYTES + kv.key.len());
        for number in [main, sub, tombstone.into(), created, kv.version, kv.lease, len, key_len] {
            encode_varint(number as u64, &mut self.0);
        }
        self.0.extend_from_slice(&kv.key);
        Ok(())
    }

    fn for_each(&self, mut visit: impl FnMut(&[u8], Modification)) {
        let mut rest = &self.0[..];
        while !rest.is_empty() {
            let [main, sub, tombstone, created, version, lease, len, key_len] =
                std::array::from_fn(|_| decode_varint(&mut rest).expect("`push` has encoded it") as i64);
            let (key, later) = rest.split_at(key_len as usize);
            rest = later;

            let tombstone = tombstone != 0;
            let modification = Modification {
                revision: Revision { main, sub },
                created,
                version,
                tombstone,
                bytes: if tombstone { 0 } else { u32::try_from(len).unwrap_or(0) },
                lease,
                has_lease: lease != 0,
                size: StoredSize::of_record(len as usize),
            };
            visit(key, modification);
        }
    }
}

impl bolt::Summary for Changes {
    fn heap_bytes(&self) -> usize {
        self.0.capacity()
    }
}
