//! Requests that arrive encoded go into the log as they are.

use std::ops::Range;

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::encoding::{WireType, encode_key, encode_varint};
use proto::etcdserverpb::RequestHeader;

/// The field of `InternalRaftRequest` for the header.
const HEADER_FIELD: u32 = 100;
/// What `InternalRaftRequest` adds to a request, besides the name of its user.
const ENVELOPE_BYTES: usize = 48;

/// An encoded `InternalRaftRequest`.
#[derive(Debug)]
pub struct EncodedRequest {
    pub id: u64,
    pub(super) data: Bytes,
    message: Range<usize>,
}

impl EncodedRequest {
    /// `message` is the value of this field of `InternalRaftRequest`.
    pub(super) fn new(header: &RequestHeader, field: u32, message: &[u8]) -> EncodedRequest {
        let mut data = BytesMut::with_capacity(message.len() + header.username.len() + ENVELOPE_BYTES);
        encode_key(field, WireType::LengthDelimited, &mut data);
        encode_varint(message.len() as u64, &mut data);
        let start = data.len();
        data.put_slice(message);
        prost::encoding::message::encode(HEADER_FIELD, header, &mut data);
        EncodedRequest {
            id: header.id,
            data: data.freeze(),
            message: start..start + message.len(),
        }
    }

    /// Decoding it copies nothing.
    pub fn message(&self) -> Bytes {
        self.data.slice(self.message.clone())
    }
}
