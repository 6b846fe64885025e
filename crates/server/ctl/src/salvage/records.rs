//! Decides whether a record of the `key` bucket can be trusted.
//!
//! Invariants:
//! - A record in a page that does not match its checksum is never accepted. It only names an uncertain key.
//! - Without a checksum, a value that overlaps a sector of zeros is accepted only with evidence that it was written
//!   that way.

use std::cell::OnceCell;
use std::collections::HashSet;

use bolt::salvage::Record;
use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::decode_varint;
use proto::mvccpb::KeyValue;
use ring::digest::{Context, SHA256};
use state_machine::mvcc::Revision;

use super::Log;
use super::requests::{Write, request, writes};

/// Higher revisions are damage, and would overflow.
pub(super) const REVISION_MAX: i64 = 1 << 62;

/// The content of a record.
#[derive(Debug, Clone)]
pub(super) enum Change {
    Put(KeyValue),
    Delete(Bytes),
    /// The empty record that a restore writes to raise the revision.
    Bump,
    /// A change of this key whose content is damaged.
    Damaged(Bytes),
}

pub(super) struct Verifier<'a> {
    log: &'a Log,
    /// Digests of the puts in the log whose values contain zeros. Computed when the first suspect record is found.
    logged: OnceCell<HashSet<[u8; 32]>>,
}

impl<'a> Verifier<'a> {
    pub fn new(log: &'a Log) -> Verifier<'a> {
        Verifier {
            log,
            logged: OnceCell::new(),
        }
    }

    /// `None` if the record is not one of the `key` bucket, or if not even its key is readable.
    pub fn read(&self, record: &Record) -> Option<(Revision, Change)> {
        let (revision, is_tombstone) = Revision::decode(&record.key).ok()?;
        if !(1..REVISION_MAX).contains(&revision.main) || revision.sub >= REVISION_MAX {
            return None;
        }
        let kv = KeyValue::decode(record.value.clone()).ok();
        let change = match kv.filter(|kv| kv.encoded_len() == record.value.len()) {
            Some(_) if record.value.is_empty() && !is_tombstone && record.is_intact() => Change::Bump,
            Some(kv) if is_tombstone && record.is_intact() && !kv.key.is_empty() && kv.version == 0 => {
                Change::Delete(kv.key)
            }
            Some(kv) if !is_tombstone && is_put_at(&kv, revision) && self.is_intact(record, &kv) => Change::Put(kv),
            _ => Change::Damaged(intact_key(record)?),
        };
        Some((revision, change))
    }

    fn is_intact(&self, record: &Record, kv: &KeyValue) -> bool {
        if record.fails_checksum {
            return false;
        }
        // Every Kubernetes object ends with two empty fields. Its last zero can be alone in the last sector of a page.
        let is_kubernetes_ending = record.intact_len + 1 == record.key.len() + record.value.len()
            && kv.value.starts_with(b"k8s\0")
            && record.value.ends_with(b"\x1a\0\x22\0");
        record.is_intact() || is_kubernetes_ending || self.logged().contains(&digest(&kv.key, &kv.value))
    }

    fn logged(&self) -> &HashSet<[u8; 32]> {
        self.logged.get_or_init(|| {
            let mut reader = self.log.reader();
            let mut digests = HashSet::new();
            for request in self.log.indexes().filter_map(|index| request(&reader.get(index)?)) {
                for write in writes(&request) {
                    if let Write::Put(put) = write
                        && put.value.contains(&0)
                    {
                        digests.insert(digest(&put.key, &put.value));
                    }
                }
            }
            digests
        })
    }
}

fn is_put_at(kv: &KeyValue, revision: Revision) -> bool {
    !kv.key.is_empty()
        && kv.mod_revision == revision.main
        && (1..=revision.main).contains(&kv.create_revision)
        && (1..REVISION_MAX).contains(&kv.version)
}

/// The key of a damaged record, which is its first field.
fn intact_key(record: &Record) -> Option<Bytes> {
    let mut intact = record.value.slice(..record.intact_len.checked_sub(record.key.len())?);
    if intact.try_get_u8().ok()? != 0x0a {
        return None;
    }
    let len = usize::try_from(decode_varint(&mut intact).ok()?).ok()?;
    (1..=intact.len()).contains(&len).then(|| intact.slice(..len))
}

fn digest(key: &[u8], value: &[u8]) -> [u8; 32] {
    let mut hash = Context::new(&SHA256);
    hash.update(&key.len().to_le_bytes());
    hash.update(key);
    hash.update(value);

    let mut digest = [0; 32];
    digest.copy_from_slice(hash.finish().as_ref());
    digest
}
