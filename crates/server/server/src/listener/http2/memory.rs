//! The memory of one connection: large requests, its output, and streams that make no progress.
//!
//! Invariants:
//! - A client can send only the start of a large request until the account has room for it. That costs a round
//!   trip, so a few clients that have just sent such a request get wider windows, until anything has to wait.
//! - The requests of a connection wait one at a time, so connections take turns.
//! - A stream is reset only while memory is short, and only if the socket is not what delays it.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use http2::Connection;

use crate::memory::{Charge, Grant, Memory, SMALL_REQUEST_BYTES, STALL_CHECK_INTERVAL, STALLED_CHECKS};

/// Output that is prepared for one write.
const OUTPUT_BYTES: usize = 256 * 1024;
/// The same while the account is full, and the size up to which an empty buffer is kept.
pub(super) const BUFFER_BYTES: usize = 16 * 1024;
/// A request is in memory as it has arrived, and as an entry of the log.
const REQUEST_COPIES: u64 = 2;
/// The window for a body that is not gRPC, which its service limits. Go's HTTP server has the same.
const BODY_WINDOW_BYTES: u32 = 1 << 20;
/// Enough for a request of the default size.
const EXTRA_WINDOW_BYTES: u32 = 2 << 20;
/// How long after its last large request a client keeps that window.
const TRUSTED_TIME: Duration = Duration::from_secs(60);

pub(super) struct ConnectionMemory {
    memory: Arc<Memory>,
    remote: Option<SocketAddr>,
    message_bytes_max: u64,
    held: VecDeque<HeldRequest>,
    granted: Vec<GrantedRequest>,
    last_grant: Instant,
    /// Set while the windows are wider.
    trust: Option<Charge>,
    output: Charge,
    next_check: Option<Instant>,
}

struct HeldRequest {
    stream: u32,
    bytes: u32,
    grant: Pin<Box<dyn Future<Output = Grant> + Send>>,
    _start: [Charge; 2],
}

struct GrantedRequest {
    stream: u32,
    bytes: u32,
    _grant: Grant,
}

/// Too many large requests wait already.
pub(super) struct Refused;

impl ConnectionMemory {
    pub fn new(memory: Arc<Memory>, remote: Option<SocketAddr>, message_bytes_max: u64) -> ConnectionMemory {
        ConnectionMemory {
            output: memory.account.charge(0),
            memory,
            remote,
            message_bytes_max,
            held: VecDeque::new(),
            granted: Vec::new(),
            last_grant: Instant::now(),
            trust: None,
            next_check: None,
        }
    }

    /// Sees each part of a request but the last, and holds a large request at its first.
    pub fn receive(&mut self, stream: u32, data: &[u8], http: &mut Connection) -> Result<(), Refused> {
        let prefix = data.first_chunk::<5>();
        let Some([is_compressed, len @ ..]) = prefix.filter(|_| http.received(stream) == Some(data.len() as u64))
        else {
            return Ok(());
        };
        // A gRPC message starts with 0 or 1, which JSON does not.
        if *is_compressed > 1 {
            if !self.is_full() {
                http.widen(stream, BODY_WINDOW_BYTES);
            }
            return Ok(());
        }

        let bytes = u32::from_be_bytes(*len);
        if u64::from(bytes) <= SMALL_REQUEST_BYTES || u64::from(bytes) > self.message_bytes_max.min(1 << 30) {
            return Ok(());
        }
        let memory = self.memory.clone();
        self.held.push_back(HeldRequest {
            stream,
            bytes,
            _start: memory.hold_request().ok_or(Refused)?,
            grant: Box::pin(async move { memory.reserve_request(REQUEST_COPIES * u64::from(bytes)).await }),
        });
        http.hold(stream);
        Ok(())
    }

    /// Lets held requests continue if there is room, and releases the memory of those that have ended.
    pub fn poll_requests(&mut self, cx: &mut Context<'_>, http: &mut Connection) {
        if self.granted.is_empty() && self.held.is_empty() {
            return;
        }
        self.granted.retain(|request| http.received(request.stream).is_some());
        self.held.retain(|request| http.received(request.stream).is_some());

        while let Some(&mut HeldRequest {
            stream,
            bytes,
            ref mut grant,
            ..
        }) = self.held.front_mut()
            && let Poll::Ready(_grant) = grant.as_mut().poll(cx)
        {
            http.widen(stream, bytes);
            self.granted.push(GrantedRequest { stream, bytes, _grant });
            self.held.pop_front();
            self.last_grant = Instant::now();
            if self.trust.is_none()
                && let Some(trust) = self.memory.trust_sender()
            {
                self.trust = Some(trust);
                http.set_extra_window(EXTRA_WINDOW_BYTES);
            }
        }
        if !self.held.is_empty() {
            self.distrust(http);
        }
    }

    fn distrust(&mut self, http: &mut Connection) {
        if self.trust.take().is_some() {
            http.set_extra_window(0);
        }
    }

    pub fn is_full(&self) -> bool {
        !self.memory.account.has_room(0)
    }

    pub fn is_exhausted(&self) -> bool {
        self.memory.account.is_exhausted()
    }

    pub fn output_bytes_max(&self) -> usize {
        if self.is_full() { BUFFER_BYTES } else { OUTPUT_BYTES }
    }

    /// Charges the output that the socket has not taken.
    pub fn set_unsent(&mut self, bytes: usize) {
        self.output.resize(bytes as u64);
    }

    /// When [`ConnectionMemory::stalled_streams`] has to be called.
    pub fn deadline(&mut self, http: &Connection) -> Option<Instant> {
        if self.next_check.is_none() && (http.has_shut_windows() || !self.granted.is_empty() || self.trust.is_some()) {
            self.next_check = Some(Instant::now() + STALL_CHECK_INTERVAL);
        }
        self.next_check
    }

    /// The streams to reset: their client takes no response, or has stopped in the middle of a large request.
    pub fn stalled_streams(&mut self, now: Instant, last_input: Instant, http: &mut Connection) -> Vec<u32> {
        if self.next_check.take_if(|due| *due <= now).is_none() {
            return Vec::new();
        }
        if self.memory.account.is_short() || now >= self.last_grant + TRUSTED_TIME {
            self.distrust(http);
        }

        // On a slow link, the client cannot open a window for data that is still in our buffers.
        if self.output.bytes() > 0 {
            return Vec::new();
        }
        let mut stalled = http.check_windows(STALLED_CHECKS);
        if !self.memory.account.is_short() {
            return Vec::new();
        }

        // Until its request was granted, the client had to be silent.
        let is_silent = now >= last_input.max(self.last_grant) + STALLED_CHECKS * STALL_CHECK_INTERVAL;
        let is_incomplete = |request: &&GrantedRequest| http.received(request.stream) < Some(request.bytes.into());
        let unfinished = self.granted.iter().filter(|_| is_silent).filter(is_incomplete);
        stalled.extend(unfinished.map(|request| request.stream));
        if !stalled.is_empty() {
            self.memory.report_stalled(self.remote);
        }
        stalled
    }
}
