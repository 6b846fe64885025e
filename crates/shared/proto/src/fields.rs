//! Protobuf fields whose content is written separately, because it is too large to be in memory at once.

use bytes::BufMut;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

/// The size of a message or bytes field with a number below 16, whose content has `len` bytes.
pub fn field_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

/// Writes what precedes the content of such a field.
pub fn put_field_prefix(field: u32, len: usize, output: &mut impl BufMut) {
    encode_key(field, WireType::LengthDelimited, output);
    encode_varint(len as u64, output);
}
