//! The bytes that wait for the socket.
//!
//! Frames are written to one buffer, so that many small responses leave in one piece. Large payloads are not copied to
//! it: they are shared with their response, and leave in a vectored write.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

use crate::frame::{self, Head};

/// A smaller payload is copied sooner than it is shared.
const SHARED_BYTES_MIN: usize = 8 * 1024;

/// Read it as a [`Buf`], and advance it by what was written.
#[derive(Debug, Default)]
pub struct Output {
    /// These come before `buffer`. None is empty.
    parts: VecDeque<Bytes>,
    part_bytes: usize,
    pub(crate) buffer: BytesMut,
}

impl Output {
    /// Appends a frame, and copies its payload.
    pub(crate) fn write_frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        frame::write(&mut self.buffer, kind, flags, stream, payload);
    }

    /// Moves the first `len` bytes of `data` to a DATA frame.
    pub(crate) fn write_data(&mut self, flags: u8, stream: u32, data: &mut Bytes, len: usize) {
        let head = Head {
            payload_len: len,
            kind: frame::DATA,
            flags,
            stream,
        };
        head.write(&mut self.buffer);
        if len < SHARED_BYTES_MIN {
            self.buffer.extend_from_slice(&data[..len]);
            data.advance(len);
            return;
        }

        self.part_bytes += self.buffer.len() + len;
        self.parts.extend([self.buffer.split().freeze(), data.split_to(len)]);
    }

    /// The room that the frames for `len` bytes of one body take in the buffer, if no window splits them.
    pub(crate) fn buffered_bytes(len: usize) -> usize {
        let rest = len % frame::PAYLOAD_MAX;
        let copied = if rest < SHARED_BYTES_MIN { rest } else { 0 };
        copied + frame::HEAD_BYTES * len.div_ceil(frame::PAYLOAD_MAX)
    }

    /// Frees the buffer of an empty output, unless it is at most `bytes_max` large.
    pub fn shrink(&mut self, bytes_max: usize) {
        // The capacity does not show what was consumed.
        if !self.has_remaining() && self.buffer.try_reclaim(bytes_max + 1) {
            self.buffer = BytesMut::new();
        }
    }
}

impl Buf for Output {
    fn remaining(&self) -> usize {
        self.part_bytes + self.buffer.len()
    }

    fn chunk(&self) -> &[u8] {
        self.parts.front().map_or(&self.buffer, |part| part)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let buffer = Some(&self.buffer[..]).filter(|buffer| !buffer.is_empty());
        let chunks = self.parts.iter().map(|part| &part[..]).chain(buffer);
        let mut filled = 0;
        for (slice, chunk) in slices.iter_mut().zip(chunks) {
            *slice = IoSlice::new(chunk);
            filled += 1;
        }
        filled
    }

    fn advance(&mut self, mut count: usize) {
        while let Some(part) = self.parts.front_mut() {
            let taken = count.min(part.len());
            part.advance(taken);
            self.part_bytes -= taken;
            count -= taken;
            if !part.is_empty() {
                return;
            }
            self.parts.pop_front();
        }
        self.buffer.advance(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_writes_return_copied_and_shared_frames_in_order() {
        let body: Bytes = (0..60_000).map(|n| (n % 251) as u8).collect();
        for (write_bytes, slices_max) in [(1, 1), (9, 2), (8200, 3), (usize::MAX, 1), (usize::MAX, 64)] {
            let (mut output, mut expected, mut rest) = (Output::default(), BytesMut::new(), body.clone());
            for len in [
                5,
                SHARED_BYTES_MIN,
                frame::PAYLOAD_MAX,
                0,
                SHARED_BYTES_MIN - 1,
                10_000,
                3,
            ] {
                frame::write(&mut expected, frame::DATA, 0, 1, &rest[..len]);
                output.write_data(0, 1, &mut rest, len);
            }

            let mut written = Vec::new();
            while output.has_remaining() {
                let mut slices = vec![IoSlice::new(&[]); slices_max];
                output.chunks_vectored(&mut slices);
                let before = written.len();
                written.extend(slices.iter().flat_map(|slice| slice.iter()).take(write_bytes));
                output.advance(written.len() - before);
                assert_eq!(output.remaining(), expected.len() - written.len());
            }
            assert_eq!(written, expected, "{write_bytes} bytes from {slices_max} slices");
        }
    }

    #[test]
    fn large_payload_is_shared_until_it_is_written() {
        let body = Bytes::from(vec![1; frame::PAYLOAD_MAX]);
        let mut output = Output::default();
        output.write_data(0, 1, &mut body.clone(), body.len());
        output.advance(frame::HEAD_BYTES);
        assert_eq!(output.chunk().as_ptr(), body.as_ptr());
        output.advance(body.len());
        assert!(body.is_unique());
    }
}
