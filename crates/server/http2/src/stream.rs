//! The state of one stream.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::frame;
use crate::hpack::Field;
use crate::output::Output;

/// RFC 9113, section 6.9.1.
pub const WINDOW_MAX: i64 = (1 << 31) - 1;

#[derive(Debug)]
pub struct Stream {
    /// The client has not ended its request.
    pub is_receiving: bool,
    /// The bytes that the client may send now.
    pub receive_window: i64,
    /// Bytes that were processed, but not returned to the client's window yet.
    pub released: u32,
    /// Released bytes stay out of the window, so the client has to wait.
    pub is_held: bool,
    /// The bytes of the request that have arrived.
    pub received: u64,
    /// What is left of the announced content length.
    pub content_left: Option<u64>,
    /// The bytes that we may send now; negative after the client has reduced its window.
    pub send_window: i64,
    /// The response has started.
    pub is_answered: bool,
    pub queue: VecDeque<Outgoing>,
    /// It has a turn in [`Connection::fill_output`](crate::Connection::fill_output).
    pub is_scheduled: bool,
    /// The calls of [`Connection::check_windows`](crate::Connection::check_windows) since it could last send.
    pub shut_checks: u32,
}

#[derive(Debug)]
pub enum Outgoing {
    Data {
        data: Bytes,
        is_last: bool,
    },
    /// Returns this many received bytes to the stream's window.
    Release(usize),
    Trailers(Vec<Field>),
}

impl Stream {
    /// Whether the next part of the response can be sent without the client's permission.
    pub fn can_send(&self) -> bool {
        match self.queue.front() {
            None => false,
            Some(Outgoing::Data { data, .. }) => self.send_window > 0 || data.is_empty(),
            Some(Outgoing::Release(_) | Outgoing::Trailers(_)) => true,
        }
    }

    /// Returns received bytes to the client's window, once they make up half of its full size.
    pub fn release(&mut self, id: u32, len: usize, full_window: u32, output: &mut Output) {
        if !self.is_receiving {
            return;
        }
        self.released += len as u32;
        if self.released > full_window / 2 && !self.is_held {
            let released = std::mem::take(&mut self.released);
            self.receive_window += i64::from(released);
            output.write_frame(frame::WINDOW_UPDATE, 0, id, &released.to_be_bytes());
        }
    }

    /// Counts received content. Returns whether it fits the announced length.
    pub fn count_content(&mut self, len: usize, is_last: bool) -> bool {
        let Some(left) = &mut self.content_left else {
            return true;
        };
        match left.checked_sub(len as u64) {
            Some(rest) => {
                *left = rest;
                !is_last || rest == 0
            }
            None => false,
        }
    }
}
