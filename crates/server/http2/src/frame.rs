//! Frames on the wire (RFC 9113, sections 4 and 6).

use bytes::{BufMut, BytesMut};

use crate::error::{ConnectionError, ErrorCode};

pub const HEAD_BYTES: usize = 9;
/// The largest payload that every peer accepts. We announce no larger one.
pub const PAYLOAD_MAX: usize = 16_384;

pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const PRIORITY: u8 = 2;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PUSH_PROMISE: u8 = 5;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;

/// Of SETTINGS and PING.
pub const ACK: u8 = 0x1;
pub const END_STREAM: u8 = 0x1;
pub const END_HEADERS: u8 = 0x4;
pub const PADDED: u8 = 0x8;
const HAS_PRIORITY: u8 = 0x20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    pub payload_len: usize,
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
}

impl Head {
    /// `None` until there are enough bytes.
    pub fn read(input: &[u8]) -> Option<Head> {
        let [a, b, c, kind, flags, s @ ..] = *input.first_chunk::<HEAD_BYTES>()?;
        Some(Head {
            payload_len: u32::from_be_bytes([0, a, b, c]) as usize,
            kind,
            flags,
            stream: u32::from_be_bytes(s) & (u32::MAX >> 1),
        })
    }

    pub fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    pub fn write(&self, output: &mut BytesMut) {
        let [_, a, b, c] = (self.payload_len as u32).to_be_bytes();
        output.put_slice(&[a, b, c, self.kind, self.flags]);
        output.put_u32(self.stream);
    }
}

/// Writes a frame with a payload that is at hand.
pub fn write(output: &mut BytesMut, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    let head = Head {
        payload_len: payload.len(),
        kind,
        flags,
        stream,
    };
    head.write(output);
    output.put_slice(payload);
}

/// Removes the padding of DATA and HEADERS.
pub fn unpad<'a>(head: &Head, payload: &'a [u8]) -> Result<&'a [u8], ConnectionError> {
    if !head.has(PADDED) {
        return Ok(payload);
    }
    let (padding, content) = payload
        .split_first()
        .ok_or_else(|| ConnectionError::new(ErrorCode::FrameSize, "a padded frame has no payload"))?;
    let len = content.len().checked_sub(usize::from(*padding));
    let len = len.ok_or_else(|| ConnectionError::protocol("the padding is longer than its frame"))?;
    Ok(&content[..len])
}

/// The header block of a HEADERS frame without its padding, and the stream that its priority depends on.
pub fn header_block<'a>(head: &Head, payload: &'a [u8]) -> Result<(&'a [u8], Option<u32>), ConnectionError> {
    let content = unpad(head, payload)?;
    if !head.has(HAS_PRIORITY) {
        return Ok((content, None));
    }
    let (priority, block) = content
        .split_first_chunk::<5>()
        .ok_or_else(|| ConnectionError::new(ErrorCode::FrameSize, "a HEADERS frame is too short for its priority"))?;
    Ok((block, Some(dependency(priority))))
}

/// The stream that a priority depends on.
pub fn dependency(priority: &[u8; 5]) -> u32 {
    let [a, b, c, d, _] = *priority;
    u32::from_be_bytes([a, b, c, d]) & (u32::MAX >> 1)
}
