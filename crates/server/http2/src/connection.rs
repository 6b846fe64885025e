//! The connection: frames from the client, and what may be sent to it.

mod receive;
mod send;
mod windows;

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use bytes::Buf as _;

use crate::error::{ConnectionError, ErrorCode};
use crate::frame;
use crate::headers::RequestHead;
use crate::hpack::{Decoder, Encoder};
use crate::output::Output;
use crate::pings::PingLimit;
use crate::stream::Stream;

/// The window of a connection before it is changed.
const WINDOW_DEFAULT: u32 = 65_535;
/// Data is returned to the connection's window when it arrives, as in grpc-go: the windows of the streams limit what is
/// in memory.
const CONNECTION_WINDOW: u32 = 16 << 20;
const SETTING_STREAMS_MAX: u16 = 3;
const SETTING_WINDOW: u16 = 4;
const SETTING_HEADER_LIST_MAX: u16 = 6;
/// Identifies the ping that ends the first part of a shutdown.
const SHUTDOWN_PING: [u8; 8] = *b"shutdown";
/// grpc-go pings to estimate the bandwidth whenever it receives data and no such ping is outstanding. Answering at once
/// doubles the system calls of a small request on both sides. Like TCP, we wait this long instead, unless much data is
/// sent.
const ACK_DELAY: Duration = Duration::from_millis(40);
/// The payload of those pings in grpc-go (internal/transport/bdp_estimator.go). Its keepalive sends another one, so no
/// timeout depends on their acknowledgement, which may wait longer.
const GO_BANDWIDTH_PING: [u8; 8] = [2, 4, 16, 16, 9, 14, 7, 7];
const GO_BANDWIDTH_ACK_DELAY: Duration = Duration::from_millis(250);
/// Output that [`Connection::fill_output`] does not limit: small responses and control frames.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// Responses that may wait for room in the output before [`Connection::is_congested`] reports it.
const SCHEDULED_MAX: usize = 1024;
/// "All streams", in the first GOAWAY of a shutdown.
const STREAM_MAX: u32 = u32::MAX >> 1;

#[derive(Debug, Clone)]
pub struct Config {
    /// Concurrent streams; `u32::MAX` is no limit.
    pub streams_max: u32,
    /// The size of a request's header fields. Larger requests are rejected.
    pub header_list_bytes_max: u32,
    /// What a client may send on a stream before [`Connection::release`] is called.
    pub stream_window: u32,
    /// Unanswered requests that the client may cancel in one second before [`Connection::paused_until`] slows it down.
    pub resets_max: u32,
    /// How often the client may ping; `None` disables the limit.
    pub ping_interval_min: Option<Duration>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Event<'a> {
    /// A new request, whose head is [`Connection::request`] until the next event.
    Request {
        stream: u32,
        /// It has no body.
        is_last: bool,
    },
    /// A part of a request's body. Call [`Connection::release`] once it is processed, unless it is the last.
    Data { stream: u32, data: &'a [u8], is_last: bool },
    /// The client has cancelled a request, or has made a mistake in it.
    Reset { stream: u32 },
}

#[derive(Debug)]
pub struct Connection {
    config: Config,
    decoder: Decoder,
    encoder: Encoder,
    request: RequestHead,
    /// Bytes of the preface that have arrived.
    preface: usize,
    has_settings: bool,
    /// A header block that continues in the next frame.
    unfinished: Option<UnfinishedHeaders>,
    streams: HashMap<u32, Stream>,
    /// The newest stream that the client has opened.
    newest: u32,
    /// The newest stream that we have reset. Frames for closed streams up to it may have been sent before the client
    /// knew.
    newest_reset: u32,
    /// Received bytes that were not returned to the connection's window yet.
    released: u32,
    /// The bytes that we may send on all streams together.
    send_window: i64,
    /// The client's setting for new streams.
    stream_send_window: i64,
    /// Streams with data that can be sent, in the order of their turns.
    scheduled: VecDeque<u32>,
    /// The most that was ever added to the streams' windows. Data that uses it may still be on its way.
    extra_window_max: u32,
    /// A response may be waiting for a window.
    has_shut_windows: bool,
    /// Queued data was sent since [`Connection::check_windows`].
    has_sent: bool,
    /// Queued bytes that were moved to the output.
    sent: Vec<(u32, usize)>,
    output: Output,
    pings: PingLimit,
    /// A ping whose acknowledgement is delayed, and until when.
    delayed_ack: Option<([u8; 8], Duration)>,
    /// The current second, and the unanswered requests that the client has cancelled in it.
    resets: (u64, u32),
    shutdown: Shutdown,
}

#[derive(Debug)]
struct UnfinishedHeaders {
    stream: u32,
    is_last: bool,
    block: Vec<u8>,
    /// Includes the heads of the CONTINUATION frames, so that endless empty ones reach the limit too.
    wire_bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    No,
    /// The first GOAWAY frame is sent. Streams that the client opens before it arrives are still served.
    Announced,
    /// New streams are ignored.
    Final,
}

impl Connection {
    /// The output starts with our settings.
    pub fn new(config: Config) -> Connection {
        let mut output = Output::default();
        let mut settings = Vec::new();
        for (name, value) in [
            (SETTING_STREAMS_MAX, config.streams_max),
            (SETTING_WINDOW, config.stream_window),
            (SETTING_HEADER_LIST_MAX, config.header_list_bytes_max),
        ] {
            // `u32::MAX` means no limit, which HTTP/2 expresses by omitting the setting.
            if value != u32::MAX {
                settings.extend_from_slice(&name.to_be_bytes());
                settings.extend_from_slice(&value.to_be_bytes());
            }
        }
        output.write_frame(frame::SETTINGS, 0, 0, &settings);

        // Settings do not affect the connection's window. Only a WINDOW_UPDATE can raise it from the default.
        let window = (CONNECTION_WINDOW - WINDOW_DEFAULT).to_be_bytes();
        output.write_frame(frame::WINDOW_UPDATE, 0, 0, &window);

        Connection {
            pings: PingLimit::new(config.ping_interval_min),
            delayed_ack: None,
            config,
            decoder: Decoder::default(),
            encoder: Encoder::default(),
            request: RequestHead::default(),
            preface: 0,
            has_settings: false,
            unfinished: None,
            streams: HashMap::new(),
            newest: 0,
            newest_reset: 0,
            released: 0,
            send_window: i64::from(WINDOW_DEFAULT),
            stream_send_window: i64::from(WINDOW_DEFAULT),
            scheduled: VecDeque::new(),
            extra_window_max: 0,
            has_shut_windows: false,
            has_sent: false,
            sent: Vec::new(),
            output,
            resets: (0, 0),
            shutdown: Shutdown::No,
        }
    }

    /// The head of the request in the last event.
    pub fn request(&self) -> &RequestHead {
        &self.request
    }

    /// The bytes for the client. Remove what was written.
    pub fn output(&mut self) -> &mut Output {
        &mut self.output
    }

    pub fn open_streams(&self) -> usize {
        self.streams.len()
    }

    /// Whether too much waits to be written. Do not read more input until the client accepts output again.
    pub fn is_congested(&self) -> bool {
        self.output.remaining() > OUTPUT_BYTES_MAX || self.scheduled.len() > SCHEDULED_MAX
    }

    /// Do not read more input before this time. Requests that are cancelled at once cost the server more than the
    /// client (CVE-2023-44487).
    pub fn paused_until(&self) -> Option<Duration> {
        let (second, resets) = self.resets;
        (resets > self.config.resets_max).then(|| Duration::from_secs(second + 1))
    }

    /// Ends a pause whose time is over.
    pub fn resume(&mut self, now: Duration) {
        if self.resets.0 != now.as_secs() {
            self.resets = (now.as_secs(), 0);
        }
    }

    /// Asks the client to use another connection. Requests that are on their way are still accepted.
    pub fn shut_down(&mut self) {
        if self.shutdown == Shutdown::No {
            self.shutdown = Shutdown::Announced;
            self.write_goaway(STREAM_MAX, ErrorCode::NoError, "");
            self.output.write_frame(frame::PING, 0, 0, &SHUTDOWN_PING);
        }
    }

    /// Whether all requests that arrived before a shutdown were answered.
    pub fn is_finished(&self) -> bool {
        self.shutdown == Shutdown::Final && self.streams.is_empty()
    }

    /// Checks that the client is alive: any response counts.
    pub fn ping(&mut self) {
        self.output.write_frame(frame::PING, 0, 0, &[0; 8]);
    }

    /// When [`Connection::send_delayed_ack`] has to be called.
    pub fn ack_deadline(&self) -> Option<Duration> {
        self.delayed_ack.map(|(_, deadline)| deadline)
    }

    pub fn send_delayed_ack(&mut self) {
        if let Some((payload, _)) = self.delayed_ack.take() {
            self.output.write_frame(frame::PING, frame::ACK, 0, &payload);
        }
    }

    fn write_goaway(&mut self, last_stream: u32, code: ErrorCode, reason: &str) {
        let payload = [
            &last_stream.to_be_bytes(),
            &(code as u32).to_be_bytes(),
            reason.as_bytes(),
        ]
        .concat();
        self.output.write_frame(frame::GOAWAY, 0, 0, &payload);
    }

    /// Ends a stream that the client may still use.
    pub fn reset(&mut self, stream: u32, code: ErrorCode) {
        self.streams.remove(&stream);
        self.newest_reset = self.newest_reset.max(stream);
        self.output
            .write_frame(frame::RST_STREAM, 0, stream, &(code as u32).to_be_bytes());
    }

    fn fail<T>(&mut self, error: ConnectionError) -> Result<T, ConnectionError> {
        self.write_goaway(self.newest, error.code, error.reason);
        Err(error)
    }
}
