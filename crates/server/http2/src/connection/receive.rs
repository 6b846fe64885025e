//! Frames from the client.

use std::time::Duration;

use super::{
    ACK_DELAY, CONNECTION_WINDOW, Connection, Event, GO_BANDWIDTH_ACK_DELAY, GO_BANDWIDTH_PING, SHUTDOWN_PING,
    Shutdown, UnfinishedHeaders,
};
use crate::PREFACE;
use crate::error::{ConnectionError, ErrorCode};
use crate::frame::{self, Head};
use crate::stream::{Stream, WINDOW_MAX};

type Result<T> = std::result::Result<T, ConnectionError>;

impl Connection {
    /// Reads input up to the next event. Returns the number of bytes that were used; without an event, more input is
    /// needed.
    ///
    /// # Errors
    /// The output contains a GOAWAY frame with the reason: write it, and close the connection.
    pub fn receive<'a>(&mut self, input: &'a [u8], now: Duration) -> Result<(usize, Option<Event<'a>>)> {
        self.next_event(input, now).or_else(|error| self.fail(error))
    }

    fn next_event<'a>(&mut self, input: &'a [u8], now: Duration) -> Result<(usize, Option<Event<'a>>)> {
        let mut used = self.read_preface(input)?;
        while let Some(head) = Head::read(&input[used..]) {
            if head.payload_len > frame::PAYLOAD_MAX {
                return Err(ConnectionError::new(
                    ErrorCode::FrameSize,
                    "a frame is larger than allowed",
                ));
            }
            let payload = used + frame::HEAD_BYTES;
            let Some(payload) = input.get(payload..payload + head.payload_len) else {
                break;
            };
            used += frame::HEAD_BYTES + head.payload_len;
            if let Some(event) = self.on_frame(&head, payload, now)? {
                return Ok((used, Some(event)));
            }
        }
        Ok((used, None))
    }

    fn read_preface(&mut self, input: &[u8]) -> Result<usize> {
        let expected = &PREFACE[self.preface..];
        let len = expected.len().min(input.len());
        if input[..len] != expected[..len] {
            return Err(ConnectionError::protocol(
                "the connection does not start with the HTTP/2 preface",
            ));
        }
        self.preface += len;
        Ok(len)
    }

    fn on_frame<'a>(&mut self, head: &Head, payload: &'a [u8], now: Duration) -> Result<Option<Event<'a>>> {
        let continues = |headers: &UnfinishedHeaders| head.kind == frame::CONTINUATION && head.stream == headers.stream;
        if self.unfinished.as_ref().is_some_and(|headers| !continues(headers)) {
            return Err(ConnectionError::protocol("another frame interrupts a header block"));
        }
        if !self.has_settings && head.kind != frame::SETTINGS {
            return Err(ConnectionError::protocol("the first frame is not SETTINGS"));
        }

        let is_for_stream = match head.kind {
            frame::DATA | frame::HEADERS | frame::PRIORITY | frame::RST_STREAM | frame::CONTINUATION => Some(true),
            frame::SETTINGS | frame::PING | frame::GOAWAY => Some(false),
            _ => None,
        };
        if is_for_stream.is_some_and(|is_for_stream| is_for_stream != (head.stream != 0)) {
            return Err(ConnectionError::protocol("a frame has the wrong stream identifier"));
        }

        match head.kind {
            frame::DATA => self.on_data(head, payload),
            frame::HEADERS => self.on_headers(head, payload),
            frame::CONTINUATION => self.on_continuation(head, payload),
            frame::PRIORITY => {
                let priority = payload.try_into().map_err(|_| frame_size())?;
                check_dependency(head.stream, Some(frame::dependency(priority)))?;
                Ok(None)
            }
            frame::RST_STREAM => self.on_reset(head.stream, payload, now),
            frame::SETTINGS => self.on_settings(head, payload).map(|()| None),
            frame::PUSH_PROMISE => Err(ConnectionError::protocol("a client cannot push")),
            frame::PING => self.on_ping(head, payload, now).map(|()| None),
            frame::WINDOW_UPDATE => self.on_window_update(head.stream, payload),
            // GOAWAY changes nothing: we open no streams. Unknown frames are ignored.
            _ => Ok(None),
        }
    }

    fn on_data<'a>(&mut self, head: &Head, payload: &'a [u8]) -> Result<Option<Event<'a>>> {
        let data = frame::unpad(head, payload)?;

        // Data for a closed stream also uses the connection's window, so it is returned before the stream is looked up.
        self.released += payload.len() as u32;
        // Returning half a window at a time saves frames, and leaves the client room to send meanwhile.
        if self.released > CONNECTION_WINDOW / 2 {
            let released = std::mem::take(&mut self.released);
            self.output
                .write_frame(frame::WINDOW_UPDATE, 0, 0, &released.to_be_bytes());
        }

        let is_last = head.has(frame::END_STREAM);
        // Data for a stream that was never opened is a connection error. For a closed one, it may have been in flight.
        let Some(stream) = self.streams.get_mut(&head.stream) else {
            self.check_not_idle(head.stream)?;
            self.on_late_frame(head.stream);
            return Ok(None);
        };
        stream.receive_window -= payload.len() as i64;

        let error = if !stream.is_receiving {
            Some(ErrorCode::StreamClosed)
        } else if stream.receive_window + i64::from(self.extra_window_max) < 0 {
            Some(ErrorCode::FlowControl)
        } else if !stream.count_content(data.len(), is_last) {
            // The body does not match its `content-length`.
            Some(ErrorCode::Protocol)
        } else {
            None
        };
        if let Some(code) = error {
            return Ok(Some(self.reject(head.stream, code)));
        }

        stream.is_receiving = !is_last;
        stream.received += data.len() as u64;
        // The caller never sees the padding, so it is released here.
        let padding = payload.len() - data.len();
        stream.release(head.stream, padding, self.config.stream_window, &mut self.output);
        Ok((is_last || !data.is_empty()).then_some(Event::Data {
            stream: head.stream,
            data,
            is_last,
        }))
    }

    /// Handles a part of a request whose stream is closed. After our RST_STREAM or GOAWAY it must be ignored (RFC 9113,
    /// sections 5.1 and 6.8): proxies take a second RST_STREAM for a failure of the call.
    fn on_late_frame(&mut self, stream: u32) {
        if stream > self.newest_reset && stream <= self.newest {
            self.reset(stream, ErrorCode::StreamClosed);
        }
    }

    /// Returns received data to the stream's window.
    pub fn release(&mut self, stream: u32, len: usize) {
        if let Some(state) = self.streams.get_mut(&stream) {
            state.release(stream, len, self.config.stream_window, &mut self.output);
        }
    }

    fn on_headers<'a>(&mut self, head: &Head, payload: &[u8]) -> Result<Option<Event<'a>>> {
        let (block, dependency) = frame::header_block(head, payload)?;
        check_dependency(head.stream, dependency)?;
        let is_last = head.has(frame::END_STREAM);
        if head.has(frame::END_HEADERS) {
            return self.on_header_block(head.stream, is_last, block);
        }
        self.unfinished = Some(UnfinishedHeaders {
            stream: head.stream,
            is_last,
            block: block.to_vec(),
            wire_bytes: block.len(),
        });
        Ok(None)
    }

    fn on_continuation<'a>(&mut self, head: &Head, payload: &[u8]) -> Result<Option<Event<'a>>> {
        let Some(mut headers) = self.unfinished.take() else {
            return Err(ConnectionError::protocol("unexpected CONTINUATION frame"));
        };
        headers.block.extend_from_slice(payload);
        headers.wire_bytes += frame::HEAD_BYTES + payload.len();
        // Compressed fields are smaller than the list that they make.
        if headers.wire_bytes > self.config.header_list_bytes_max as usize {
            return Err(ConnectionError::new(
                ErrorCode::EnhanceYourCalm,
                "a header block is too large",
            ));
        }
        if head.has(frame::END_HEADERS) {
            return self.on_header_block(headers.stream, headers.is_last, &headers.block);
        }
        self.unfinished = Some(headers);
        Ok(None)
    }

    fn on_header_block<'a>(&mut self, stream: u32, is_last: bool, block: &[u8]) -> Result<Option<Event<'a>>> {
        // Even a block that will be rejected must be decoded, because it may change the compression table.
        let size_max = self.config.header_list_bytes_max as usize;
        let decoded = self.request.decode(&mut self.decoder, block, size_max);
        if decoded.is_err() {
            return Err(ConnectionError::new(
                ErrorCode::Compression,
                "a header block cannot be decoded",
            ));
        }

        // On an open stream, a header block can only be the request's trailers. They must end the stream, and the body
        // must have reached its `content-length`.
        if let Some(state) = self.streams.get_mut(&stream) {
            let error = if !state.is_receiving {
                Some(ErrorCode::StreamClosed)
            } else if !is_last || !state.count_content(0, true) || self.request.check_trailers().is_err() {
                Some(ErrorCode::Protocol)
            } else {
                None
            };
            if let Some(code) = error {
                return Ok(Some(self.reject(stream, code)));
            }

            state.is_receiving = false;
            return Ok(Some(Event::Data {
                stream,
                data: &[],
                is_last: true,
            }));
        }

        // Identifiers only increase, so this stream is closed.
        if stream <= self.newest {
            // Only trailers can have been in flight when the stream ended, and they have no pseudo-fields.
            if self.request.starts_with_pseudo_field() {
                return Err(ConnectionError::new(
                    ErrorCode::StreamClosed,
                    "a request uses the identifier of an earlier one",
                ));
            }
            self.on_late_frame(stream);
            return Ok(None);
        }

        if stream.is_multiple_of(2) {
            return Err(ConnectionError::protocol("a client's streams have odd identifiers"));
        }
        Ok(self.open(stream, is_last))
    }

    fn open<'a>(&mut self, stream: u32, is_last: bool) -> Option<Event<'a>> {
        // The final GOAWAY has told the client that later streams are not processed, so they need no reset.
        if self.shutdown == Shutdown::Final {
            return None;
        }
        self.newest = stream;

        let error = if self.streams.len() >= self.config.streams_max as usize {
            Some(ErrorCode::RefusedStream)
        } else if self.request.is_truncated() {
            // grpc-go uses the same code for a header list that is too large.
            Some(ErrorCode::FrameSize)
        } else {
            self.request.read().err().map(|_| ErrorCode::Protocol)
        };
        let content_left = self.request.content_length;
        let lacks_announced_body = is_last && content_left.is_some_and(|left| left > 0);
        if let Some(code) = error.or(lacks_announced_body.then_some(ErrorCode::Protocol)) {
            self.reset(stream, code);
            return None;
        }

        let state = Stream {
            is_receiving: !is_last,
            receive_window: i64::from(self.config.stream_window),
            released: 0,
            is_held: false,
            received: 0,
            content_left,
            send_window: self.stream_send_window,
            is_answered: false,
            queue: std::collections::VecDeque::new(),
            is_scheduled: false,
            shut_checks: 0,
        };
        self.streams.insert(stream, state);
        Some(Event::Request { stream, is_last })
    }

    fn on_reset<'a>(&mut self, stream: u32, payload: &[u8], now: Duration) -> Result<Option<Event<'a>>> {
        if payload.len() != 4 {
            return Err(frame_size());
        }
        self.check_not_idle(stream)?;
        let Some(state) = self.streams.remove(&stream) else {
            return Ok(None);
        };
        if !state.is_answered {
            self.resume(now);
            self.resets.1 += 1;
        }
        Ok(Some(Event::Reset { stream }))
    }

    fn on_settings(&mut self, head: &Head, payload: &[u8]) -> Result<()> {
        if head.has(frame::ACK) {
            return if payload.is_empty() { Ok(()) } else { Err(frame_size()) };
        }
        self.has_settings = true;
        let (settings, []) = payload.as_chunks::<6>() else {
            return Err(frame_size());
        };
        for [a, b, value @ ..] in settings {
            self.on_setting(u16::from_be_bytes([*a, *b]), u32::from_be_bytes(*value))?;
        }
        self.output.write_frame(frame::SETTINGS, frame::ACK, 0, &[]);
        Ok(())
    }

    fn on_setting(&mut self, name: u16, value: u32) -> Result<()> {
        let valid = match name {
            1 => {
                self.encoder.set_table_size(value as usize);
                true
            }
            2 => value <= 1,
            4 => return self.on_window_setting(i64::from(value)),
            // We never send larger frames than the default.
            5 => (frame::PAYLOAD_MAX..1 << 24).contains(&(value as usize)),
            _ => true,
        };
        if valid {
            Ok(())
        } else {
            Err(ConnectionError::protocol("a setting has an invalid value"))
        }
    }

    /// The new window also applies to open streams.
    fn on_window_setting(&mut self, window: i64) -> Result<()> {
        let change = window - self.stream_send_window;
        self.stream_send_window = window;
        let mut too_large = window > WINDOW_MAX;
        for (id, stream) in &mut self.streams {
            stream.send_window += change;
            too_large |= stream.send_window > WINDOW_MAX;
            if !stream.is_scheduled && stream.can_send() {
                stream.is_scheduled = true;
                self.scheduled.push_back(*id);
            }
        }
        if too_large { Err(window_overflow()) } else { Ok(()) }
    }

    fn on_ping(&mut self, head: &Head, payload: &[u8], now: Duration) -> Result<()> {
        let payload: [u8; 8] = payload.try_into().map_err(|_| frame_size())?;
        if head.has(frame::ACK) {
            if payload == SHUTDOWN_PING && self.shutdown == Shutdown::Announced {
                self.shutdown = Shutdown::Final;
                self.write_goaway(self.newest, ErrorCode::NoError, "");
            }
            return Ok(());
        }
        self.send_delayed_ack();
        let follows_response = self.pings.follows_response();
        if self.pings.on_ping(now) {
            // Clients check this text.
            return Err(ConnectionError::new(ErrorCode::EnhanceYourCalm, "too_many_pings"));
        }
        let delay = match payload {
            GO_BANDWIDTH_PING => GO_BANDWIDTH_ACK_DELAY,
            _ => ACK_DELAY,
        };
        self.delayed_ack = Some((payload, now + delay));
        if !follows_response {
            self.send_delayed_ack();
        }
        Ok(())
    }

    fn on_window_update<'a>(&mut self, stream: u32, payload: &[u8]) -> Result<Option<Event<'a>>> {
        let increment = payload.try_into().map_err(|_| frame_size())?;
        // The highest bit is reserved.
        let increment = i64::from(u32::from_be_bytes(increment) & (u32::MAX >> 1));
        // An increment of 0 is invalid. An open stream is reset for it below; otherwise the connection fails.
        if increment == 0 && !self.streams.contains_key(&stream) {
            return Err(ConnectionError::protocol("a WINDOW_UPDATE frame has an increment of 0"));
        }

        if stream == 0 {
            self.send_window += increment;
            return if self.send_window > WINDOW_MAX {
                Err(window_overflow())
            } else {
                Ok(None)
            };
        }

        let Some(state) = self.streams.get_mut(&stream) else {
            self.check_not_idle(stream)?;
            return Ok(None);
        };
        state.send_window += increment;
        if increment == 0 {
            return Ok(Some(self.reject(stream, ErrorCode::Protocol)));
        }
        if state.send_window > WINDOW_MAX {
            return Ok(Some(self.reject(stream, ErrorCode::FlowControl)));
        }

        if !state.is_scheduled && state.can_send() {
            state.is_scheduled = true;
            self.scheduled.push_back(stream);
        }
        Ok(None)
    }

    fn reject<'a>(&mut self, stream: u32, code: ErrorCode) -> Event<'a> {
        self.reset(stream, code);
        Event::Reset { stream }
    }

    fn check_not_idle(&self, stream: u32) -> Result<()> {
        // Streams that were opened after a shutdown are unknown, too.
        if stream > self.newest && self.shutdown != Shutdown::Final {
            return Err(ConnectionError::protocol(
                "a frame is for a stream that was never opened",
            ));
        }
        Ok(())
    }
}

fn frame_size() -> ConnectionError {
    ConnectionError::new(ErrorCode::FrameSize, "a frame has the wrong size")
}

fn window_overflow() -> ConnectionError {
    ConnectionError::new(ErrorCode::FlowControl, "a window is too large")
}

fn check_dependency(stream: u32, dependency: Option<u32>) -> Result<()> {
    if dependency == Some(stream) {
        return Err(ConnectionError::protocol("a stream depends on itself"));
    }
    Ok(())
}
