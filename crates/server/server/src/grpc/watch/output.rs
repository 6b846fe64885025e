//! Encodes the messages of a watch stream as fast as its client takes them.
//!
//! Invariant: a stream has only a few frames in memory, however large its messages and values are.

use bytes::Bytes;
use prost::Message as _;
use proto::fields::put_field_prefix;
use proto::mvccpb::KeyValue;
use tonic::Status;

use super::message::{EventView, Head};
use crate::grpc::encoded::{self, Item, PREFIX_BYTES};
use crate::grpc::generator::Items;
use crate::memory::Flow;

/// Small messages share a frame up to this size.
const FRAME_BYTES: usize = 32 << 10;
const UNSENT_BYTES_MAX: usize = 96 << 10;
/// While the account is full, each sends one frame of this size at a time.
const CROWDED_FRAME_BYTES: usize = 4 << 10;
/// The field of `WatchResponse` for the events, and that of `KeyValue` for the value.
const EVENTS_FIELD: u32 = 11;
const VALUE_FIELD: u32 = 5;

pub(super) struct Output {
    items: Items<Item>,
    flow: Flow,
    buffer: Vec<u8>,
}

impl Output {
    pub fn new(items: Items<Item>, flow: Flow) -> Output {
        Output {
            items,
            flow,
            buffer: Vec::new(),
        }
    }

    pub fn is_flushed(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Starts a message, whose events must follow.
    pub fn start(&mut self, head: &Head) -> Result<(), Status> {
        encoded::check_len(head.len)?;
        self.buffer.reserve(self.frame_bytes().min(PREFIX_BYTES + head.len));
        encoded::write_prefix(head.len, &mut self.buffer);
        head.response.encode_raw(&mut self.buffer);
        Ok(())
    }

    pub async fn write(&mut self, event: EventView<'_>) {
        put_field_prefix(EVENTS_FIELD, event.encoded_len(), &mut self.buffer);
        event.head().encode_raw(&mut self.buffer);
        for (field, kv) in event.pairs() {
            self.write_pair(field, kv).await;
        }
    }

    pub async fn write_encoded(&mut self, bytes: &[u8]) {
        for part in bytes.chunks(self.frame_bytes()) {
            self.make_room(part.len()).await;
            self.buffer.extend_from_slice(part);
        }
    }

    /// The end of the message may stay in the buffer until [`Output::flush`].
    pub async fn end(&mut self) {
        self.make_room(0).await;
    }

    async fn write_pair(&mut self, field: u32, kv: &KeyValue) {
        let len = kv.encoded_len();
        put_field_prefix(field, len, &mut self.buffer);
        if kv.value.len() < self.frame_bytes() {
            self.make_room(len).await;
            return kv.encode_raw(&mut self.buffer);
        }

        KeyValue {
            value: Bytes::new(),
            lease: 0,
            ..kv.clone()
        }
        .encode_raw(&mut self.buffer);
        put_field_prefix(VALUE_FIELD, kv.value.len(), &mut self.buffer);
        self.write_encoded(&kv.value).await;
        KeyValue {
            lease: kv.lease,
            ..KeyValue::default()
        }
        .encode_raw(&mut self.buffer);
    }

    fn frame_bytes(&self) -> usize {
        if self.flow.is_crowded() {
            CROWDED_FRAME_BYTES
        } else {
            FRAME_BYTES
        }
    }

    /// Starts a new frame if the current one cannot take this many bytes.
    async fn make_room(&mut self, bytes: usize) {
        if self.buffer.len() + bytes > self.frame_bytes() {
            self.flush().await;
            self.buffer.reserve(self.frame_bytes());
        }
    }

    pub async fn flush(&mut self) {
        if !self.is_flushed() {
            self.items
                .send(Ok(self.flow.frame(std::mem::take(&mut self.buffer))))
                .await;
            // A stream waits with an empty buffer, so all its unsent data is counted.
            self.flow
                .drain_to(if self.flow.is_crowded() { 0 } else { UNSENT_BYTES_MAX })
                .await;
        }
    }

    /// Ends the stream without waiting for the client.
    pub async fn close(self, status: Status) {
        if !self.is_flushed() {
            self.items.send(Ok(self.buffer.into())).await;
        }
        self.items.send(Err(status)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Buf as _;
    use proto::etcdserverpb::{ResponseHeader, WatchResponse};
    use replica::state_machine::mvcc::{Delivery, Event};
    use tokio_stream::StreamExt as _;

    use super::super::events::Events;
    use super::super::message::of_delivery;
    use super::*;
    use crate::grpc::generator::Generator;
    use crate::member::ReadThreads;
    use crate::memory::Memory;

    /// What a client receives for a delivery, with fragments of 1,000 bytes.
    async fn received(count: usize, value_bytes: usize, prev_kv: bool, fragment: bool) -> Vec<WatchResponse> {
        let kv = |n: usize| KeyValue {
            key: format!("k{n}").into(),
            value: vec![n as u8; value_bytes].into(),
            mod_revision: 5,
            lease: 3,
            ..KeyValue::default()
        };
        let events = (0..count)
            .map(|n| Event::new(kv(n), n % 2 == 1, Some(kv(n + 1)), &Arc::default()))
            .collect();
        let delivery = Delivery::Events {
            watch_id: 7,
            revision: 9,
            events,
            prev_kv,
            fragment,
        };
        let frames = Generator::new(|items| async move {
            let mut output = Output::new(items, Memory::default().flow());
            let (header, threads) = (ResponseHeader::default(), ReadThreads::default());
            let messages = of_delivery(delivery, header, 1000, &threads).await.unwrap();
            let Events::Read(mut events) = messages.events else {
                panic!("the events are unread")
            };
            for head in messages.heads {
                output.start(&head).unwrap();
                for event in events.by_ref().take(head.events) {
                    output.write(EventView { event: &event, prev_kv }).await;
                }
                output.end().await;
            }
            output.flush().await;
        });
        let frames: Vec<Vec<u8>> = frames.map(|frame| frame.unwrap().to_vec()).collect().await;
        assert!(frames.iter().all(|frame| frame.len() < FRAME_BYTES + 100));

        let (mut body, mut responses) = (Bytes::from(frames.concat()), Vec::new());
        while !body.is_empty() {
            let (_, len) = (body.get_u8(), body.get_u32());
            responses.push(WatchResponse::decode(body.split_to(len as usize)).unwrap());
        }

        let events = responses.iter().flat_map(|response| response.events.clone());
        let expected = (0..count).map(|n| (n as i32 % 2, Some(kv(n)), prev_kv.then(|| kv(n + 1))));
        assert!(events.map(|event| (event.r#type, event.kv, event.prev_kv)).eq(expected));
        responses
    }

    #[tokio::test]
    async fn large_messages_arrive_whole_in_small_frames() {
        for (count, value_bytes) in [(5000, 10), (20, FRAME_BYTES - 1), (3, 200_000)] {
            assert_eq!(received(count, value_bytes, true, false).await.len(), 1);
        }
    }

    #[tokio::test]
    async fn fragments_only_on_request() {
        for (fragment, count, pieces) in [(false, 10, 1), (true, 10, 10), (true, 1, 1)] {
            let responses = received(count, 600, false, fragment).await;
            assert_eq!(responses.len(), pieces);
            for (i, response) in responses.iter().enumerate() {
                assert_eq!(response.fragment, i + 1 < pieces);
                assert_eq!((response.watch_id, response.header.unwrap().revision), (7, 9));
            }
        }
    }

    #[tokio::test]
    async fn fragments_use_the_allowed_size() {
        let responses = received(100, 90, true, true).await;
        assert!(responses.len() > 10 && responses.iter().all(|response| response.encoded_len() < 1000));
        let one_more = responses[0].encoded_len() + responses[1].events[0].encoded_len();
        assert!(one_more + 3 >= 1000, "the first piece had room for another event");
    }
}
