//! A watch response that may have been encoded on another thread.

use bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType, skip_field};
use prost::{DecodeError, Message};
use proto::etcdserverpb::WatchResponse;

#[derive(Debug)]
pub(in crate::grpc) enum WatchMessage {
    Plain(WatchResponse),
    Encoded(Vec<u8>),
}

impl Message for WatchMessage {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        match self {
            WatchMessage::Plain(response) => response.encode_raw(buffer),
            WatchMessage::Encoded(bytes) => buffer.put_slice(bytes),
        }
    }

    fn encoded_len(&self) -> usize {
        match self {
            WatchMessage::Plain(response) => response.encoded_len(),
            WatchMessage::Encoded(bytes) => bytes.len(),
        }
    }

    /// The server never decodes its responses.
    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        skip_field(wire_type, tag, buffer, context)
    }

    fn clear(&mut self) {
        *self = WatchMessage::Encoded(Vec::new());
    }
}
