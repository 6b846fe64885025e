//! The file with the prefixes that a member refuses: a header, a checksum, and [`Stored`].

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use prost::Message;

const HEADER: &[u8] = b"quorate refused prefixes 1\n";

/// Each prefix with the size from which its growth counts.
pub(crate) type Refusals = BTreeMap<Bytes, i64>;

#[derive(Message)]
struct Stored(
    #[prost(bytes = "bytes", repeated)] Vec<Bytes>,
    #[prost(int64, repeated)] Vec<i64>,
);

pub(crate) fn encode(refusals: Refusals) -> Vec<u8> {
    let (prefixes, bases) = refusals.into_iter().unzip();
    let body = Stored(prefixes, bases).encode_to_vec();
    [HEADER, &disk::crc::of(&body).to_le_bytes(), &body].concat()
}

pub(crate) fn decode(content: Vec<u8>) -> io::Result<Refusals> {
    let parts = content.strip_prefix(HEADER).and_then(<[u8]>::split_first_chunk);
    let checked = parts.filter(|(sum, body)| **sum == disk::crc::of(body).to_le_bytes());
    let Stored(prefixes, bases) = Stored::decode(checked.ok_or(io::ErrorKind::InvalidData)?.1)?;
    Ok(prefixes.into_iter().zip(bases).collect())
}
