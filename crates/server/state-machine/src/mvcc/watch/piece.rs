//! Consecutive changes of a large revision: how they are found in the store, and their encoding.
//!
//! Invariant: an [`Outline`] is made without previous values, so a piece that no watcher needs costs only its records.

use std::fmt::Debug;
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use disk::Disk;
use prost::Message as _;
use proto::fields::{field_len, put_field_prefix};
use proto::mvccpb::KeyValue;
use proto::mvccpb::event::EventType;

use super::super::index::Modification;
use super::super::read::ReadView;
use super::super::records::{Record, Rows};
use super::super::revision::Revision;
use super::super::store::{Shared, decode_record};
use super::delivery::has_previous;
use super::watchers::Watcher;
use crate::account::{Account, Charge};
use crate::error::Error;

/// The field of `WatchResponse` for the events, and those of `Event`.
const EVENTS_FIELD: u32 = 11;
const TYPE_FIELD: u32 = 1;
const KV_FIELD: u32 = 2;
const PREVIOUS_FIELD: u32 = 3;
/// The approximate memory of an encoded event besides its records.
const EVENT_BYTES: usize = 32;

/// The place of a piece in its revision, and the watchers that it may concern.
#[derive(Debug)]
pub(super) struct Outline {
    start: Revision,
    /// The start of the next piece; `None` for the last one.
    pub next: Option<Revision>,
    with_previous: bool,
    pub lowest_key: Bytes,
    highest_key: Bytes,
    has_puts: bool,
    has_deletions: bool,
}

/// Which events of a piece a watcher needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    Nothing,
    /// Each event has to be checked.
    Some,
    All,
}

impl Outline {
    pub fn need_of(&self, watcher: &Watcher) -> Need {
        let range = watcher.keys.range();
        let (start, _) = watcher.keys.bounds();
        let overlaps = range.contains(&self.lowest_key) || (&*self.lowest_key..=&*self.highest_key).contains(&start);
        let covers = range.contains(&self.lowest_key) && range.contains(&self.highest_key);

        let kinds = [(self.has_puts, false), (self.has_deletions, true)];
        let present = kinds.into_iter().filter(|(is_present, _)| *is_present);
        let mut wanted = present.map(|(_, deleted)| watcher.wants(self.start.main, deleted));
        if !overlaps || !wanted.clone().any(|is_wanted| is_wanted) {
            Need::Nothing
        } else if covers && wanted.all(|is_wanted| is_wanted) {
            Need::All
        } else {
            Need::Some
        }
    }
}

/// The events of a piece, as fields of a `WatchResponse`.
#[derive(Debug)]
pub(super) struct Encoded {
    bytes: Vec<u8>,
    events: Vec<Span>,
    _charge: Charge,
}

/// The place of an event in the encoding.
#[derive(Debug)]
struct Span {
    len: u32,
    key: Range<u32>,
    deleted: bool,
}

impl Encoded {
    pub fn sizes(&self) -> impl Iterator<Item = u32> {
        self.events.iter().map(|event| event.len)
    }

    /// The key and the place of each event that a watcher needs.
    pub fn select(&self, watcher: &Watcher, revision: i64) -> impl Iterator<Item = (&[u8], Range<usize>)> {
        let (range, mut end) = (watcher.keys.range(), 0);
        self.events.iter().filter_map(move |event| {
            let start = end;
            end += event.len as usize;
            let key = &self.bytes[event.key.start as usize..event.key.end as usize];
            (range.contains(key) && watcher.wants(revision, event.deleted)).then_some((key, start..end))
        })
    }

    /// The whole encoding. It stays charged while any part of it is in use.
    pub fn into_bytes(self: Arc<Self>) -> Bytes {
        struct Owner(Arc<Encoded>);
        impl AsRef<[u8]> for Owner {
            fn as_ref(&self) -> &[u8] {
                &self.0.bytes
            }
        }
        Bytes::from_owner(Owner(self))
    }
}

/// Where pieces are read from.
pub(super) trait Source: Debug + Send + Sync {
    /// Finds the piece that begins at `start` and takes about `bytes_max` of memory.
    fn outline(&self, start: Revision, with_previous: bool, bytes_max: usize) -> Result<Outline, Error>;

    fn encode(&self, outline: &Outline, account: &Arc<Account>) -> Result<Encoded, Error>;
}

impl<D: Disk> Source for Weak<Shared<D>> {
    fn outline(&self, start: Revision, with_previous: bool, bytes_max: usize) -> Result<Outline, Error> {
        uncompacted_view(self, start)?.outline(start, with_previous, bytes_max)
    }

    fn encode(&self, outline: &Outline, account: &Arc<Account>) -> Result<Encoded, Error> {
        uncompacted_view(self, outline.start)?.encode(outline, account)
    }
}

/// The current view, unless a compaction may have changed the events of a revision, whose size was announced already.
/// Even one at the revision itself takes the previous values, and changes that the same transaction has replaced.
fn uncompacted_view<D: Disk>(store: &Weak<Shared<D>>, revision: Revision) -> Result<ReadView<D>, Error> {
    let view = store.upgrade().map(|store| ReadView::new(&store));
    view.filter(|view| view.compact_revision() < revision.main)
        .ok_or(Error::Compacted)
}

impl<D: Disk> Source for ReadView<D> {
    fn outline(&self, start: Revision, with_previous: bool, bytes_max: usize) -> Result<Outline, Error> {
        let mut outline = Outline {
            start,
            next: None,
            with_previous,
            lowest_key: Bytes::new(),
            highest_key: Bytes::new(),
            has_puts: false,
            has_deletions: false,
        };

        let (end, mut bytes) = (Revision::start_of(start.main + 1), 0);
        let (from, to) = (start.encode(), end.encode());
        self.records.for_each(&from, Some(&to), |key, record| {
            let (revision, deleted) = Revision::decode(&key)?;
            if bytes >= bytes_max.max(1) {
                outline.next = Some(revision);
                return Ok(ControlFlow::Break(()));
            }

            let is_first = bytes == 0;
            bytes += EVENT_BYTES + record.len();
            let kv = decode_change(revision, record)?;
            if with_previous && let Some(previous) = previous_change(self, &kv, deleted) {
                bytes += previous.size.bytes() as usize;
            }

            outline.has_deletions |= deleted;
            outline.has_puts |= !deleted;
            if is_first || kv.key < outline.lowest_key {
                outline.lowest_key = kv.key.clone();
            }
            if kv.key > outline.highest_key {
                outline.highest_key = kv.key;
            }
            Ok(ControlFlow::Continue(()))
        })?;

        // The keys would keep their pages in memory.
        outline.lowest_key = Bytes::copy_from_slice(&outline.lowest_key);
        outline.highest_key = Bytes::copy_from_slice(&outline.highest_key);
        Ok(outline)
    }

    fn encode(&self, outline: &Outline, account: &Arc<Account>) -> Result<Encoded, Error> {
        let end = outline.next.unwrap_or(Revision::start_of(outline.start.main + 1));
        let (from, to) = (outline.start.encode(), end.encode());
        let (mut changes, mut previous_records) = (Vec::new(), Vec::new());
        self.records.for_each(&from, Some(&to), |key, record| {
            let (revision, deleted) = Revision::decode(&key)?;
            let kv = decode_change(revision, record)?;
            let previous = outline.with_previous.then(|| previous_change(self, &kv, deleted));
            let previous = previous.flatten();
            previous_records.extend(previous.map(Record::from));
            changes.push((kv, deleted, previous.is_some()));
            Ok(ControlFlow::Continue(()))
        })?;
        let previous_values = Rows::Records(previous_records).load(&self.records)?;

        let pairs = changes.iter().map(|(kv, ..)| kv).chain(&previous_values);
        let capacity = pairs.map(|kv| field_len(kv.encoded_len())).sum::<usize>() + changes.len() * EVENT_BYTES / 4;
        let (mut bytes, mut events) = (Vec::with_capacity(capacity), Vec::with_capacity(changes.len()));
        let mut previous_values = previous_values.iter();
        for (kv, deleted, has_previous) in &changes {
            let previous = if *has_previous { previous_values.next() } else { None };
            events.push(put_event(kv, *deleted, previous, &mut bytes));
        }

        Ok(Encoded {
            _charge: account.charge((bytes.capacity() + size_of_val(events.as_slice())) as u64),
            bytes,
            events,
        })
    }
}

fn decode_change(revision: Revision, record: Bytes) -> Result<KeyValue, Error> {
    Ok(KeyValue {
        // The record of a deletion contains only the key.
        mod_revision: revision.main,
        ..decode_record(revision, record)?
    })
}

/// The write that a change has replaced or deleted.
fn previous_change<D: Disk>(view: &ReadView<D>, kv: &KeyValue, deleted: bool) -> Option<Modification> {
    has_previous(kv, deleted).then(|| view.index.get(&kv.key, kv.mod_revision - 1))?
}

fn put_event(kv: &KeyValue, deleted: bool, previous: Option<&KeyValue>, output: &mut Vec<u8>) -> Span {
    use prost::encoding::{int32, message};

    // Protobuf omits the default, which is a put.
    let kind = deleted.then_some(EventType::Delete as i32);
    let (start, kv_len) = (output.len(), kv.encoded_len());
    let len = kind.map_or(0, |kind| int32::encoded_len(TYPE_FIELD, &kind))
        + field_len(kv_len)
        + previous.map_or(0, |previous| field_len(previous.encoded_len()));
    put_field_prefix(EVENTS_FIELD, len, output);
    if let Some(kind) = kind {
        int32::encode(TYPE_FIELD, &kind, output);
    }

    put_field_prefix(KV_FIELD, kv_len, output);
    // The key is the first field of its message.
    let key_end = output.len() + field_len(kv.key.len());
    kv.encode_raw(output);
    if let Some(previous) = previous {
        message::encode(PREVIOUS_FIELD, previous, output);
    }

    Span {
        len: (output.len() - start) as u32,
        key: (key_end - kv.key.len()) as u32..key_end as u32,
        deleted,
    }
}
