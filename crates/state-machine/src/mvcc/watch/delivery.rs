//! Messages for watch clients.
//!
//! Invariant: all watchers share one copy of an event; the delivery contains the options of its watcher.

use std::sync::Arc;

use prost::Message;
use proto::etcdserverpb::{ResponseHeader, WatchResponse};
use proto::mvccpb::event::EventType;
use proto::mvccpb::{self, KeyValue};

/// The approximate size in memory of a delivery without its events.
pub(super) const DELIVERY_BYTES: usize = 128;

/// A change of a key.
#[derive(Debug, Clone, PartialEq)]
pub struct Event {
    /// For a deletion, only key and mod revision are set.
    pub kv: KeyValue,
    pub deleted: bool,
    /// The previous version, if it existed and a watcher requested it.
    pub previous: Option<KeyValue>,
}

impl Event {
    /// Whether the event created the key.
    pub(super) fn creates(&self) -> bool {
        !self.deleted && self.kv.create_revision == self.kv.mod_revision
    }

    /// The approximate size in memory in bytes.
    pub(super) fn cost(&self) -> usize {
        let kv = |kv: &KeyValue| kv.key.len() + kv.value.len();
        128 + kv(&self.kv) + self.previous.as_ref().map_or(0, kv)
    }

    fn to_proto(&self, prev_kv: bool) -> mvccpb::Event {
        mvccpb::Event {
            r#type: if self.deleted {
                EventType::Delete
            } else {
                EventType::Put
            } as i32,
            kv: Some(self.kv.clone()),
            prev_kv: self.previous.clone().filter(|_| prev_kv),
        }
    }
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
}

impl Delivery {
    /// The approximate size in memory in bytes.
    pub(super) fn cost(&self) -> usize {
        match self {
            Delivery::Events { events, .. } => DELIVERY_BYTES + events.iter().map(|event| event.cost()).sum::<usize>(),
            _ => DELIVERY_BYTES,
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

    /// Converts the delivery into messages. There are several if it is larger than `fragment_bytes` and the watcher
    /// allows fragments. `header` is the member's response header; its revision is replaced.
    pub fn into_responses(self, header: ResponseHeader, fragment_bytes: usize) -> Vec<WatchResponse> {
        let header = |revision: i64| Some(ResponseHeader { revision, ..header });
        let response = match self {
            Delivery::Created { watch_id, revision } => WatchResponse {
                header: header(revision),
                watch_id,
                created: true,
                ..WatchResponse::default()
            },
            Delivery::Refused { reason, revision } => WatchResponse {
                header: header(revision),
                watch_id: -1,
                created: true,
                canceled: true,
                cancel_reason: reason,
                ..WatchResponse::default()
            },
            Delivery::Canceled {
                watch_id,
                reason,
                revision,
            } => WatchResponse {
                cancel_reason: reason,
                header: header(revision),
                watch_id,
                canceled: true,
                ..WatchResponse::default()
            },
            Delivery::Compacted {
                watch_id,
                compact_revision,
            } => WatchResponse {
                header: header(0),
                watch_id,
                canceled: true,
                compact_revision,
                ..WatchResponse::default()
            },
            Delivery::Progress { watch_id, revision } => WatchResponse {
                header: header(revision),
                watch_id,
                ..WatchResponse::default()
            },
            Delivery::Events {
                watch_id,
                revision,
                events,
                prev_kv,
                fragment,
            } => {
                let events = events.iter().map(|event| event.to_proto(prev_kv)).collect();
                let whole = WatchResponse {
                    header: header(revision),
                    watch_id,
                    events,
                    ..WatchResponse::default()
                };
                if fragment && whole.events.len() > 1 && whole.encoded_len() >= fragment_bytes {
                    return fragments(whole, fragment_bytes);
                }
                whole
            }
        };
        vec![response]
    }
}

/// Splits a response into fragments smaller than `bytes`, with at least one event each. All but the last are marked as
/// fragments.
fn fragments(whole: WatchResponse, bytes: usize) -> Vec<WatchResponse> {
    let empty = WatchResponse {
        header: whole.header,
        watch_id: whole.watch_id,
        fragment: true,
        ..WatchResponse::default()
    };
    let frame = empty.encoded_len();
    let mut pieces = Vec::new();
    let mut piece = empty.clone();
    let mut size = frame;
    for event in whole.events {
        let len = event.encoded_len();
        // Protobuf encoding: tag, length and event.
        let cost = 1 + prost::length_delimiter_len(len) + len;
        if !piece.events.is_empty() && size + cost >= bytes {
            pieces.push(std::mem::replace(&mut piece, empty.clone()));
            size = frame;
        }
        piece.events.push(event);
        size += cost;
    }
    piece.fragment = false;
    pieces.push(piece);
    pieces
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events(count: usize, bytes: usize) -> Vec<Arc<Event>> {
        let kv = |i: usize| KeyValue {
            key: format!("k{i}").into(),
            value: vec![b'v'; bytes].into(),
            mod_revision: 5,
            create_revision: 4,
            ..KeyValue::default()
        };
        (0..count)
            .map(|i| {
                Arc::new(Event {
                    kv: kv(i),
                    deleted: false,
                    previous: Some(kv(i)),
                })
            })
            .collect()
    }

    #[test]
    fn fragments_only_on_request() {
        for (fragment, count, pieces) in [(false, 10, 1), (true, 10, 10), (true, 1, 1)] {
            let delivery = Delivery::Events {
                watch_id: 7,
                revision: 9,
                events: events(count, 600),
                prev_kv: false,
                fragment,
            };
            let responses = delivery.into_responses(ResponseHeader::default(), 1000);
            assert_eq!(responses.len(), pieces);
            for (i, response) in responses.iter().enumerate() {
                assert_eq!(response.fragment, i + 1 < pieces);
                assert_eq!((response.watch_id, response.header.unwrap().revision), (7, 9));
                assert!(
                    response.events.iter().all(|event| event.prev_kv.is_none()),
                    "previous values were not requested"
                );
            }
            assert_eq!(
                responses.iter().map(|response| response.events.len()).sum::<usize>(),
                count
            );
        }
    }

    #[test]
    fn fragments_use_the_allowed_size() {
        let delivery = Delivery::Events {
            watch_id: 1,
            revision: 9,
            events: events(100, 90),
            prev_kv: true,
            fragment: true,
        };
        let responses = delivery.into_responses(ResponseHeader::default(), 1000);
        assert!(responses.len() > 10 && responses.iter().all(|response| response.encoded_len() < 1000));
        let one_more = responses[0].encoded_len() + responses[1].events[0].encoded_len();
        assert!(one_more + 3 >= 1000, "the first piece had room for another event");
    }
}
