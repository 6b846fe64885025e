//! One write or deletion, and its record in etcd's `key` bucket.

use crate::Error;
use bytes::Bytes;
use prost::Message;
use proto::mvccpb::KeyValue;
use ring::digest::SHA256;

/// Length of a revision in the `key` bucket: main, `_`, sub. A deletion has one more byte.
const REVISION_BYTES: usize = 17;

/// The tags are part of the segment format.
#[derive(Clone, PartialEq, Message)]
pub struct Change {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(int64, tag = "2")]
    pub create_revision: i64,
    #[prost(int64, tag = "3")]
    pub revision: i64,
    #[prost(int64, tag = "4")]
    pub version: i64,
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
    #[prost(int64, tag = "6")]
    pub lease: i64,
    /// Position within the revision.
    #[prost(int64, tag = "7")]
    pub sub: i64,
    #[prost(bool, tag = "8")]
    pub deleted: bool,
    /// When the recorder received it; 0 if the time of the write is unknown.
    #[prost(uint64, tag = "9")]
    pub time: u64,
    /// Granted TTL of the lease in seconds; 0 if it is unknown.
    #[prost(int64, tag = "10")]
    pub ttl: i64,
}

/// Receives changes in the order of their revisions.
pub trait Sink: Send {
    fn add(&mut self, change: Change) -> Result<(), Error>;
}

impl Sink for Vec<Change> {
    fn add(&mut self, change: Change) -> Result<(), Error> {
        self.push(change);
        Ok(())
    }
}

impl Change {
    pub fn new(kv: KeyValue, deleted: bool) -> Change {
        Change {
            key: kv.key,
            create_revision: kv.create_revision,
            revision: kv.mod_revision,
            version: kv.version,
            value: kv.value,
            lease: kv.lease,
            deleted,
            ..Change::default()
        }
    }

    pub(crate) fn from_record(position: &[u8], record: Bytes) -> Result<Change, Error> {
        let (revision, sub) = decode_revision(position)?;
        let kv = KeyValue::decode(record)
            .map_err(|error| Error::Malformed(format!("the record of revision {revision} is corrupt: {error}")))?;
        Ok(Change {
            revision,
            sub,
            ..Change::new(kv, position.len() > REVISION_BYTES)
        })
    }

    /// The key and the value in the `key` bucket.
    pub(crate) fn record(&self) -> (Vec<u8>, Vec<u8>) {
        let mut position = encode_revision(self.revision, self.sub);
        position.extend(self.deleted.then_some(b't'));
        let mut kv = KeyValue {
            key: self.key.clone(),
            ..KeyValue::default()
        };
        if !self.deleted && !self.is_bump() {
            (kv.create_revision, kv.mod_revision) = (self.create_revision, self.revision);
            (kv.version, kv.value, kv.lease) = (self.version, self.value.clone(), self.lease);
        }
        (position, kv.encode_to_vec())
    }

    /// Whether this is the empty record with which `etcdutl snapshot restore` raises the revision.
    pub fn is_bump(&self) -> bool {
        self.key.is_empty()
    }

    /// Identifies the history that ends with this change. Never 0, which stands for an unknown anchor.
    pub(crate) fn anchor(&self) -> u64 {
        let (position, record) = self.record();
        (digest(&[position, record].concat()) as u64).max(1)
    }
}

/// The first half of the SHA-256.
pub(crate) fn digest(bytes: &[u8]) -> u128 {
    let mut half = [0; 16];
    half.copy_from_slice(&ring::digest::digest(&SHA256, bytes).as_ref()[..16]);
    u128::from_be_bytes(half)
}

pub(crate) fn encode_revision(main: i64, sub: i64) -> Vec<u8> {
    [&main.to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat()
}

pub(crate) fn decode_revision(bytes: &[u8]) -> Result<(i64, i64), Error> {
    let number = |at: usize| Some(i64::from_be_bytes(bytes.get(at..at + 8)?.try_into().ok()?));
    number(0)
        .zip(number(9))
        .ok_or_else(|| Error::Malformed(format!("{bytes:02x?} is not a revision")))
}
