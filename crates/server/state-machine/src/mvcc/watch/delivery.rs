//! Messages for watch clients.
//!
//! Invariant: all watchers share one copy of an event; the delivery contains the options of its watcher.

use std::sync::Arc;

use proto::mvccpb::KeyValue;

use super::unread::UnreadEvents;
use crate::account::{Account, Charge};
use crate::error::Error;

/// The approximate size in memory of a delivery without its events.
pub(super) const DELIVERY_BYTES: usize = 128;
/// The allocations of a key and its value, and the references to their event.
const PAIR_OVERHEAD_BYTES: usize = 48;

/// A change of a key.
#[derive(Debug, PartialEq)]
pub struct Event {
    /// For a deletion, only key and mod revision are set.
    pub kv: KeyValue,
    pub deleted: bool,
    /// The previous version, if it existed and a watcher requested it.
    pub previous: Option<KeyValue>,
    charge: Charge,
}

impl Event {
    pub fn new(kv: KeyValue, deleted: bool, previous: Option<KeyValue>, account: &Arc<Account>) -> Arc<Event> {
        let bytes = |kv: &KeyValue| PAIR_OVERHEAD_BYTES + kv.key.len() + kv.value.len();
        let charge = account.charge((size_of::<Event>() + bytes(&kv) + previous.as_ref().map_or(0, bytes)) as u64);
        Arc::new(Event {
            kv,
            deleted,
            previous,
            charge,
        })
    }

    /// The approximate size in memory in bytes.
    pub(super) fn cost(&self) -> usize {
        self.charge.bytes() as usize
    }
}

/// Whether a change replaces or deletes an earlier version of its key.
pub(super) fn has_previous(kv: &KeyValue, deleted: bool) -> bool {
    deleted || kv.create_revision != kv.mod_revision
}

/// A message for a client.
#[derive(Debug, Clone, PartialEq)]
pub enum Delivery {
    Created {
        watch_id: i64,
        /// The current revision of the store.
        revision: i64,
    },
    /// The watcher could not be created.
    Refused {
        reason: String,
        /// The current revision of the store.
        revision: i64,
    },
    Canceled {
        watch_id: i64,
        /// Empty if the client cancelled the watcher.
        reason: String,
        /// The current revision of the store.
        revision: i64,
    },
    /// The watcher was cancelled because a compaction removed revisions that it needed.
    Compacted { watch_id: i64, compact_revision: i64 },
    /// No event at or below the revision is outstanding.
    Progress {
        /// -1 for all watchers of the stream.
        watch_id: i64,
        revision: i64,
    },
    Events {
        watch_id: i64,
        /// The current revision of the store, not below that of any event.
        revision: i64,
        /// In revision order.
        events: Vec<Arc<Event>>,
        /// Whether the watcher requested previous values.
        prev_kv: bool,
        /// Whether large deliveries may be split.
        fragment: bool,
    },
    /// Like `Events`, for one large revision, which is read while it is sent. It may turn out to have no events.
    Unread {
        watch_id: i64,
        revision: i64,
        events: Box<UnreadEvents>,
        prev_kv: bool,
        fragment: bool,
    },
}

impl Delivery {
    /// Reads all events of an unread delivery, for checks that need a whole revision. `None` if it has none.
    ///
    /// # Errors
    /// See [`UnreadEvents`].
    pub fn into_read(self) -> Result<Option<Delivery>, Error> {
        let Delivery::Unread {
            watch_id,
            revision,
            events: mut unread,
            prev_kv,
            fragment,
        } = self
        else {
            return Ok(Some(self));
        };

        let mut events = Vec::new();
        while let Some(batch) = unread.read_decoded()? {
            events.extend(batch);
        }
        Ok((!events.is_empty()).then_some(Delivery::Events {
            watch_id,
            revision,
            events,
            prev_kv,
            fragment,
        }))
    }

    /// The approximate size in memory in bytes.
    pub(super) fn cost(&self) -> usize {
        match self {
            Delivery::Events { events, .. } => DELIVERY_BYTES + events.iter().map(|event| event.cost()).sum::<usize>(),
            _ => DELIVERY_BYTES,
        }
    }

    /// The revision that an unread delivery keeps in memory or on disk.
    pub(super) fn large_revision(&self) -> Option<i64> {
        match self {
            Delivery::Unread { events, .. } => Some(events.revision()),
            _ => None,
        }
    }

    /// Appends the events of the next delivery for the same watcher. Returns any other delivery.
    pub(super) fn append(&mut self, next: Delivery) -> Option<Delivery> {
        match (self, next) {
            (
                Delivery::Events {
                    watch_id,
                    revision,
                    events,
                    ..
                },
                Delivery::Events {
                    watch_id: next_id,
                    revision: next_revision,
                    events: next_events,
                    ..
                },
            ) if *watch_id == next_id => {
                *revision = next_revision;
                events.extend(next_events);
                None
            }
            (_, next) => Some(next),
        }
    }
}
