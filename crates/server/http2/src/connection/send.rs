//! Responses to the client.

use bytes::{Buf as _, Bytes, BytesMut};

use super::Connection;
use crate::error::ErrorCode;
use crate::frame::{self, Head};
use crate::hpack::Field;
use crate::output::Output;
use crate::stream::Outgoing;

/// The head of a response, or its trailers.
type Fields<'a> = &'a [(&'a [u8], &'a [u8])];

/// Beyond this much output, small responses take turns with the queued ones, which would otherwise never find room.
const DIRECT_OUTPUT_BYTES_MAX: usize = 128 * 1024;
/// Only the first queued parts count for the size of the output, so that many streams do not make each write slower.
const RESERVED_PARTS_MAX: usize = 64;

impl Connection {
    /// Sends a whole response with one message. `write` appends exactly `len` bytes.
    pub fn respond(
        &mut self,
        stream: u32,
        head: Fields<'_>,
        len: usize,
        write: impl FnOnce(&mut BytesMut),
        trailers: Fields<'_>,
    ) {
        // The stream may have been reset while the request was processed.
        let Some(state) = self.streams.get_mut(&stream) else {
            return;
        };

        let fits = len <= frame::PAYLOAD_MAX && len as i64 <= state.send_window.min(self.send_window);
        // Small responses bypass the queue only up to a limit, or the queued ones would never find room.
        let is_its_turn = self.scheduled.is_empty() || self.output.remaining() < DIRECT_OUTPUT_BYTES_MAX;
        // A direct write ends the stream, so it would drop anything in the stream's queue. For the same reason, only
        // the connection's window needs to be reduced.
        if fits && is_its_turn && state.queue.is_empty() {
            self.send_window -= len as i64;
            self.write_headers(stream, head.iter().copied(), false);
            let data = Head {
                payload_len: len,
                kind: frame::DATA,
                flags: 0,
                stream,
            };
            data.write(&mut self.output.buffer);
            write(&mut self.output.buffer);
            self.write_headers(stream, trailers.iter().copied(), true);
            self.finish(stream);
        } else {
            let mut data = BytesMut::with_capacity(len);
            write(&mut data);
            self.queue_response(stream, head, [data.freeze()], trailers);
        }
    }

    /// Sends a whole response as the client's windows allow.
    pub fn queue_response(
        &mut self,
        stream: u32,
        head: Fields<'_>,
        body: impl IntoIterator<Item = Bytes>,
        trailers: Fields<'_>,
    ) {
        self.send_head(stream, head.iter().copied(), false);
        for data in body {
            self.send_data(stream, data, false);
        }
        let owned = |(name, value): &(&[u8], &[u8])| Field {
            name: Bytes::copy_from_slice(name),
            value: Bytes::copy_from_slice(value),
        };
        self.send_trailers(stream, trailers.iter().map(owned).collect());
    }

    /// Starts a response.
    pub fn send_head<'a>(
        &mut self,
        stream: u32,
        fields: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
        is_last: bool,
    ) {
        if let Some(state) = self.streams.get_mut(&stream) {
            state.is_answered = true;
            self.write_headers(stream, fields, is_last);
            if is_last {
                self.finish(stream);
            }
        }
    }

    /// Queues a part of the response's body. [`Connection::fill_output`] moves it to the output as the client's windows
    /// allow.
    pub fn send_data(&mut self, stream: u32, data: Bytes, is_last: bool) {
        self.queue(stream, Outgoing::Data { data, is_last });
    }

    /// As [`Connection::release`], once the data that is queued has been sent. A client that does not read its
    /// responses cannot send more than a window of requests.
    pub fn release_when_sent(&mut self, stream: u32, len: usize) {
        self.queue(stream, Outgoing::Release(len));
    }

    /// Ends a response after the data that is queued.
    pub fn send_trailers(&mut self, stream: u32, fields: Vec<Field>) {
        self.queue(stream, Outgoing::Trailers(fields));
    }

    fn queue(&mut self, stream: u32, part: Outgoing) {
        let Some(state) = self.streams.get_mut(&stream) else {
            return;
        };
        state.queue.push_back(part);
        self.has_shut_windows |= !state.can_send();
        if !state.is_scheduled && state.can_send() {
            state.is_scheduled = true;
            self.scheduled.push_back(stream);
        }
    }

    /// Moves queued data to the output until that has `limit` bytes. Streams take turns, a frame each.
    pub fn fill_output(&mut self, limit: usize) {
        if !self.scheduled.is_empty() {
            // A ping's acknowledgement is delayed only to save a write, so it can go out with the queued data.
            self.send_delayed_ack();
            self.reserve_output(limit);
        }

        // Streams that wait for the connection's window stay scheduled. They are counted so that the loop ends when no
        // other stream is left.
        let mut blocked = 0;
        while self.output.remaining() < limit
            && blocked < self.scheduled.len()
            && let Some(id) = self.scheduled.pop_front()
        {
            // The stream may have been reset since it was scheduled.
            let Some(stream) = self.streams.get_mut(&id) else {
                continue;
            };

            let window = self.send_window.min(stream.send_window).max(0) as usize;
            match stream.queue.front_mut() {
                // An empty DATA frame, which may end the stream, needs no window.
                Some(Outgoing::Data { data, .. }) if window == 0 && !data.is_empty() => {
                    self.has_shut_windows = true;
                    if stream.send_window > 0 {
                        self.scheduled.push_back(id);
                        blocked += 1;
                    } else {
                        // A WINDOW_UPDATE for this stream schedules it again.
                        stream.is_scheduled = false;
                    }
                    continue;
                }
                Some(Outgoing::Data { data, is_last }) => {
                    let len = data.len().min(window).min(frame::PAYLOAD_MAX);
                    let ends = *is_last && len == data.len();
                    let flags = if ends { frame::END_STREAM } else { 0 };
                    self.output.write_data(flags, id, data, len);
                    let is_sent = data.is_empty();

                    self.send_window -= len as i64;
                    stream.send_window -= len as i64;
                    (stream.shut_checks, self.has_sent) = (0, true);
                    self.sent.push((id, len));
                    self.pings.on_response();

                    if is_sent {
                        stream.queue.pop_front();
                    }
                    if ends {
                        self.finish(id);
                        continue;
                    }
                }
                // The responses before this marker are sent, so the client may send `len` more bytes of requests.
                Some(&mut Outgoing::Release(len)) => {
                    stream.queue.pop_front();
                    stream.release(id, len, self.config.stream_window, &mut self.output);
                }
                Some(Outgoing::Trailers(fields)) => {
                    let fields = std::mem::take(fields);
                    self.write_headers(id, fields.iter().map(|field| (&field.name[..], &field.value[..])), true);
                    self.finish(id);
                    continue;
                }
                None => {}
            }

            stream.is_scheduled = stream.can_send();
            if stream.is_scheduled {
                self.scheduled.push_back(id);
            } else {
                self.has_shut_windows |= !stream.queue.is_empty();
            }
        }
    }

    /// Makes room for the queued data. An output that grows frame by frame would copy it again.
    fn reserve_output(&mut self, limit: usize) {
        let room = limit
            .saturating_sub(self.output.remaining())
            .min(self.send_window.max(0) as usize);
        let streams = self.scheduled.iter().filter_map(|id| self.streams.get(id));
        let mut bytes = 0;
        for part in streams.flat_map(|stream| &stream.queue).take(RESERVED_PARTS_MAX) {
            if let Outgoing::Data { data, .. } = part {
                bytes += Output::buffered_bytes(data.len());
            }
        }
        if room > 0 {
            // The last frame may exceed the limit.
            self.output
                .buffer
                .reserve(bytes.min(room + frame::HEAD_BYTES + frame::PAYLOAD_MAX));
        }
    }

    /// The streams whose data [`Connection::fill_output`] has moved since the last call, with the number of bytes.
    pub fn take_sent(&mut self) -> std::vec::Drain<'_, (u32, usize)> {
        self.sent.drain(..)
    }

    fn write_headers<'a>(
        &mut self,
        stream: u32,
        fields: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
        is_last: bool,
    ) {
        self.pings.on_response();
        let start = self.output.buffer.len();
        let mut head = Head {
            payload_len: 0,
            kind: frame::HEADERS,
            flags: frame::END_HEADERS | if is_last { frame::END_STREAM } else { 0 },
            stream,
        };
        head.write(&mut self.output.buffer);
        self.encoder.encode(fields, &mut self.output.buffer);

        // The length is known only after encoding, so it is patched into the frame header.
        let len = self.output.buffer.len() - start - frame::HEAD_BYTES;
        if len <= frame::PAYLOAD_MAX {
            let [_, a, b, c] = (len as u32).to_be_bytes();
            self.output.buffer[start..start + 3].copy_from_slice(&[a, b, c]);
            return;
        }

        // A larger block is written again, split into a HEADERS frame and CONTINUATION frames.
        let block = self.output.buffer.split_off(start + frame::HEAD_BYTES);
        self.output.buffer.truncate(start);
        head.flags &= !frame::END_HEADERS;
        let mut parts = block.chunks(frame::PAYLOAD_MAX).peekable();
        while let Some(part) = parts.next() {
            if parts.peek().is_none() {
                head.flags |= frame::END_HEADERS;
            }
            self.output.write_frame(head.kind, head.flags, stream, part);
            (head.kind, head.flags) = (frame::CONTINUATION, 0);
        }
    }

    /// Closes a stream after its response. RST_STREAM stops a request that is still being sent.
    fn finish(&mut self, stream: u32) {
        if self.streams.remove(&stream).is_some_and(|state| state.is_receiving) {
            self.reset(stream, ErrorCode::NoError);
        }
    }
}
