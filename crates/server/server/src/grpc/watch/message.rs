//! The messages of a delivery. They refer to its events, which all watchers share, and do not copy them.

use std::sync::Arc;

use prost::Message as _;
use proto::etcdserverpb::{ResponseHeader, WatchResponse};
use proto::fields::field_len;
use proto::mvccpb::event::EventType;
use proto::mvccpb::{self, KeyValue};
use replica::state_machine::mvcc::{Delivery, Event, UnreadEvents};

use super::events::{EncodedEvents, Events};
use crate::error::Error;
use crate::member::ReadThreads;

/// The fields of `Event`.
const KV_FIELD: u32 = 2;
const PREVIOUS_FIELD: u32 = 3;
/// The size of the field `fragment` of a response.
const FRAGMENT_MARK_BYTES: usize = 2;
/// Deliveries with more events are measured on another thread, because heartbeats and probes share the async threads.
const INLINE_EVENTS_MAX: usize = 4096;

#[derive(Debug)]
pub(super) struct Messages {
    pub heads: Vec<Head>,
    /// For all messages.
    pub events: Events,
    pub prev_kv: bool,
}

/// What precedes the events of a message.
#[derive(Debug)]
pub(super) struct Head {
    /// The response without its events.
    pub response: WatchResponse,
    pub events: usize,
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

/// Assigns events to messages: to one, or to fragments with at least one event each.
struct Layout {
    response: WatchResponse,
    prev_kv: bool,
    /// The most bytes of events in a message.
    room: usize,
    /// The number and the size of the events in each message but the last, and in the last.
    full: Vec<(usize, usize)>,
    last: (usize, usize),
}

impl Layout {
    /// Fragments are smaller than `fragment_bytes`.
    fn new(response: WatchResponse, prev_kv: bool, fragment_bytes: Option<usize>) -> Layout {
        let head_len = || response.encoded_len() + FRAGMENT_MARK_BYTES;
        Layout {
            room: fragment_bytes.map_or(usize::MAX, |bytes| bytes.saturating_sub(head_len() + 1)),
            response,
            prev_kv,
            full: Vec::new(),
            last: (0, 0),
        }
    }

    fn with_read(mut self, events: Vec<Arc<Event>>) -> Messages {
        let prev_kv = self.prev_kv;
        for event in &events {
            self.add(field_len(EventView { event, prev_kv }.encoded_len()));
        }
        self.finish(Events::Read(events.into_iter()))
    }

    /// A message starts with its size, so all events are measured before the first is sent.
    async fn with_unread(mut self, mut events: Box<UnreadEvents>, threads: &ReadThreads) -> Result<Messages, Error> {
        loop {
            let is_complete;
            let measure = move || (events.measure(|len| self.add(len)), self, events);
            (is_complete, self, events) = threads.stream(measure).await?;
            if is_complete? {
                return Ok(self.finish(Events::Unread(Box::new(EncodedEvents::new(events)))));
            }
        }
    }

    fn add(&mut self, len: usize) {
        if self.last.0 > 0 && self.last.1 + len > self.room {
            self.full.push(std::mem::take(&mut self.last));
        }
        self.last = (self.last.0 + 1, self.last.1 + len);
    }

    /// All messages but the last are marked as fragments. Without events, there is none.
    fn finish(self, events: Events) -> Messages {
        let head = |(events, bytes): (usize, usize), fragment| {
            let response = WatchResponse {
                fragment,
                ..self.response.clone()
            };
            Head {
                len: response.encoded_len() + bytes,
                response,
                events,
            }
        };
        let last = (self.last.0 > 0).then(|| head(self.last, false));
        Messages {
            heads: self.full.iter().map(|full| head(*full, true)).chain(last).collect(),
            events,
            prev_kv: self.prev_kv,
        }
    }
}

/// There are several messages if the delivery is larger than `fragment_bytes` and the watcher allows fragments.
/// `header` is the member's response header; its revision is replaced. For unread events, this waits for the disk.
pub(super) async fn of_delivery(
    delivery: Delivery,
    header: ResponseHeader,
    fragment_bytes: usize,
    threads: &ReadThreads,
) -> Result<Messages, Error> {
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
            let layout = Layout::new(head(watch_id, revision), prev_kv, fragment.then_some(fragment_bytes));
            if events.len() > INLINE_EVENTS_MAX {
                return threads.encode(move || layout.with_read(events)).await;
            }
            return Ok(layout.with_read(events));
        }
        Delivery::Unread {
            watch_id,
            revision,
            events,
            prev_kv,
            fragment,
        } => {
            let layout = Layout::new(head(watch_id, revision), prev_kv, fragment.then_some(fragment_bytes));
            return Box::pin(layout.with_unread(events, threads)).await;
        }
    };

    let head = Head {
        len: response.encoded_len(),
        response,
        events: 0,
    };
    Ok(Messages {
        heads: vec![head],
        events: Events::Read(Vec::new().into_iter()),
        prev_kv: false,
    })
}
