//! Flow control as a means to limit memory: requests that have to wait, and responses that a client does not take.

use super::{Connection, SETTING_WINDOW};
use crate::frame;
use crate::stream::Outgoing;

impl Connection {
    /// The bytes of a request's body that have arrived; `None` if the stream is closed.
    pub fn received(&self, stream: u32) -> Option<u64> {
        self.streams.get(&stream).map(|state| state.received)
    }

    /// Lets the client send only the rest of the stream's window, until [`Connection::widen`].
    pub fn hold(&mut self, stream: u32) {
        if let Some(state) = self.streams.get_mut(&stream) {
            state.is_held = true;
        }
    }

    /// Lets the client send this many more bytes at once.
    pub fn widen(&mut self, stream: u32, bytes: u32) {
        let Some(state) = self.streams.get_mut(&stream).filter(|state| state.is_receiving) else {
            return;
        };
        state.is_held = false;
        state.receive_window += i64::from(bytes);
        self.output
            .write_frame(frame::WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes());
    }

    /// Makes the window of every stream this much larger than configured, until the next call.
    pub fn set_extra_window(&mut self, bytes: u32) {
        self.extra_window_max = self.extra_window_max.max(bytes);
        let window = self.config.stream_window + bytes;
        let setting = [&SETTING_WINDOW.to_be_bytes()[..], &window.to_be_bytes()].concat();
        self.output.write_frame(frame::SETTINGS, 0, 0, &setting);
    }

    /// Whether a response may be waiting for a window. Only [`Connection::check_windows`] finds that none is.
    pub fn has_shut_windows(&self) -> bool {
        self.has_shut_windows
    }

    /// Whether another response would probably have to wait in memory.
    pub fn is_backed_up(&self) -> bool {
        self.has_shut_windows || !self.scheduled.is_empty()
    }

    /// Call this at regular intervals. Returns the streams that could send nothing during the last `checks` of them.
    pub fn check_windows(&mut self, checks: u32) -> Vec<u32> {
        // While the connection's window opens now and then, its streams only wait for their turns.
        let is_connection_shut = !std::mem::take(&mut self.has_sent) && self.send_window <= 0;
        self.has_shut_windows = false;

        let mut stalled = Vec::new();
        for (id, stream) in &mut self.streams {
            let has_data = matches!(stream.queue.front(), Some(Outgoing::Data { .. }));
            self.has_shut_windows |= has_data;
            if has_data && (stream.send_window <= 0 || is_connection_shut) {
                stream.shut_checks += 1;
            } else {
                stream.shut_checks = 0;
            }
            if stream.shut_checks > checks {
                stalled.push(*id);
            }
        }
        stalled
    }
}
