//! Calls without a task of their own.

use std::task::Context;
use std::time::Instant;

use http2::{Connection, RequestHead};

use crate::error::Error;

/// Who serves a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Served {
    Directly,
    ByService,
    /// The client is sent to another member.
    Elsewhere,
}

/// gRPC calls that the task of their connection serves itself. Nothing here may block or take long.
pub trait Calls: Send {
    fn start(&mut self, stream: u32, head: &RequestHead) -> Served;
    /// Whether the client runs on another machine, and whether it has been sent away before.
    fn is_remote(&self) -> bool;
    fn was_sent_away(&self) -> bool;
    /// Receives a part of the request, and returns it to the stream's window when there is room for more.
    fn receive(&mut self, stream: u32, data: &[u8], is_last: bool, http: &mut Connection);
    fn cancel(&mut self, stream: u32);
    /// Starts the work for the requests that were received and have not been cancelled.
    fn submit(&mut self);
    /// Writes the responses that are ready. Wakes the task when there are more.
    fn poll(&mut self, cx: &mut Context<'_>, http: &mut Connection);
    fn end_renewals(&mut self, reason: Error, http: &mut Connection);
    /// Whether any call continues on a task of its own.
    fn has_tasks(&self) -> bool;
    /// Until when no more requests should be read, unless a call of this connection ends before.
    fn paused_until(&self) -> Option<Instant>;
    /// When the oldest call times out.
    fn deadline(&self) -> Option<Instant>;
    fn time_out(&mut self, now: Instant, http: &mut Connection);
}
