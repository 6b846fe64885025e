//! The messages of a delivery. They refer to its events, which all watchers share, and do not copy them.

use std::sync::Arc;

use prost::Message as _;
use proto::etcdserverpb::{ResponseHeader, WatchResponse};
use proto::fields::field_len;
use proto::mvccpb::event::EventType;
use proto::mvccpb::{self, KeyValue};
use replica::state_machine::mvcc::{Delivery, Event};

/// The fields of `Event`.
const KV_FIELD: u32 = 2;
const PREVIOUS_FIELD: u32 = 3;

#[derive(Debug)]
pub(super) struct Message {
    /// The response without its events.
    pub head: WatchResponse,
    pub events: Vec<Arc<Event>>,
    pub prev_kv: bool,
    /// The size of the whole response.
    pub len: usize,
}

/// An event as one watcher sees it.
#[derive(Clone, Copy)]
pub(super) struct EventView<'a> {
    pub event: &'a Event,
    pub prev_kv: bool,
}

impl<'a> EventView<'a> {
    /// The message without its key-value pairs.
    pub fn head(self) -> mvccpb::Event {
        let kind = if self.event.deleted {
            EventType::Delete
        } else {
            EventType::Put
        };
        mvccpb::Event {
            r#type: kind.into(),
            kv: None,
            prev_kv: None,
        }
    }

    /// The key-value pairs, with the numbers of their fields.
    pub fn pairs(self) -> impl Iterator<Item = (u32, &'a KeyValue)> {
        let previous = self.event.previous.as_ref().filter(|_| self.prev_kv);
        std::iter::once((KV_FIELD, &self.event.kv)).chain(previous.map(|kv| (PREVIOUS_FIELD, kv)))
    }

    pub fn encoded_len(self) -> usize {
        self.head().encoded_len() + self.pairs().map(|(_, kv)| field_len(kv.encoded_len())).sum::<usize>()
    }
}

impl Message {
    fn new(head: WatchResponse, events: Vec<Arc<Event>>, prev_kv: bool) -> Message {
        let sizes = events
            .iter()
            .map(|event| field_len(EventView { event, prev_kv }.encoded_len()));
        Message {
            len: head.encoded_len() + sizes.sum::<usize>(),
            head,
            events,
            prev_kv,
        }
    }

    /// Splits a message into fragments smaller than `bytes`, with at least one event each. All but the last are
    /// marked as fragments.
    fn into_fragments(self, bytes: usize) -> Vec<Message> {
        let Message {
            head, events, prev_kv, ..
        } = self;
        let marked = WatchResponse {
            fragment: true,
            ..head.clone()
        };
        let empty = || Message::new(marked.clone(), Vec::new(), prev_kv);

        let (mut fragments, mut next) = (Vec::new(), empty());
        for event in events {
            let len = field_len(EventView { event: &event, prev_kv }.encoded_len());
            if !next.events.is_empty() && next.len + len >= bytes {
                fragments.push(std::mem::replace(&mut next, empty()));
            }
            next.events.push(event);
            next.len += len;
        }
        fragments.push(Message::new(head, next.events, prev_kv));
        fragments
    }
}

/// There are several messages if the delivery is larger than `fragment_bytes` and the watcher allows fragments.
/// `header` is the member's response header; its revision is replaced.
pub(super) fn of_delivery(delivery: Delivery, header: ResponseHeader, fragment_bytes: usize) -> Vec<Message> {
    let head = |watch_id, revision| WatchResponse {
        header: Some(ResponseHeader { revision, ..header }),
        watch_id,
        ..WatchResponse::default()
    };

    let response = match delivery {
        Delivery::Created { watch_id, revision } => WatchResponse {
            created: true,
            ..head(watch_id, revision)
        },
        // `created` marks the response to a create request, even a failed one. The ID -1 stands for no watcher.
        Delivery::Refused { reason, revision } => WatchResponse {
            created: true,
            canceled: true,
            cancel_reason: reason,
            ..head(-1, revision)
        },
        Delivery::Canceled {
            watch_id,
            reason,
            revision,
        } => WatchResponse {
            canceled: true,
            cancel_reason: reason,
            ..head(watch_id, revision)
        },
        Delivery::Compacted {
            watch_id,
            compact_revision,
        } => WatchResponse {
            canceled: true,
            compact_revision,
            ..head(watch_id, 0)
        },
        Delivery::Progress { watch_id, revision } => head(watch_id, revision),
        Delivery::Events {
            watch_id,
            revision,
            events,
            prev_kv,
            fragment,
        } => {
            let whole = Message::new(head(watch_id, revision), events, prev_kv);
            let is_split = fragment && whole.len >= fragment_bytes;
            return if is_split {
                whole.into_fragments(fragment_bytes)
            } else {
                vec![whole]
            };
        }
    };
    vec![Message::new(response, Vec::new(), false)]
}
