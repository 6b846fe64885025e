//! The send queue of one stream to a peer, and the response body that drains it.
//!
//! Invariants:
//! - At most one connection drains a queue: a new connection takes over, and the body of the old one ends.
//! - `push` never blocks and never exceeds the queue's limit: a message that does not fit is returned, and the caller
//!   reports it to raft.
//! - When a connection breaks, the queued messages are dropped and the peer is reported as unreachable, as in etcd;
//!   raft resends what matters.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body::{Body, Frame};
use parking_lot::Mutex;
use proto::raftpb::Message;
use tokio::time::{Interval, MissedTickBehavior, interval};

use super::state::LinkState;
use crate::peer::codec::{Encoder, StreamKind};

/// etcd's streamBufSize.
const MESSAGES_MAX: usize = 4096;
/// Messages are encoded into one body frame up to this size.
const FRAME_BYTES: usize = 256 * 1024;
/// A third of the reader's timeout of 5 s.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(5000 / 3);

/// Clones share the queue.
#[derive(Clone)]
pub struct SendQueue {
    kind: StreamKind,
    state: Arc<Mutex<State>>,
    link: Arc<LinkState>,
}

#[derive(Default)]
struct State {
    messages: VecDeque<Message>,
    /// Identifies the connection that drains the queue; incremented for each new one.
    generation: u64,
    attached: bool,
    waker: Option<Waker>,
}

impl SendQueue {
    pub(super) fn new(kind: StreamKind, link: Arc<LinkState>) -> SendQueue {
        SendQueue {
            kind,
            state: Arc::default(),
            link,
        }
    }

    /// Whether a connection drains this queue.
    pub fn is_attached(&self) -> bool {
        self.state.lock().attached
    }

    /// Queues a message, or returns it if no connection is attached or the queue is full.
    // The error is as large as a message, but it is rare and the message is moved on from there.
    #[allow(clippy::result_large_err)]
    pub fn push(&self, message: Message) -> Result<(), Message> {
        let mut state = self.state.lock();
        if !state.attached || state.messages.len() >= MESSAGES_MAX {
            return Err(message);
        }
        state.messages.push_back(message);
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok(())
    }

    /// Returns the body for a new connection, and ends the body of the previous one.
    pub fn attach(&self) -> StreamBody {
        let mut state = self.state.lock();
        state.generation += 1;
        state.attached = true;
        let generation = state.generation;
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        let mut heartbeat = interval(HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        StreamBody {
            queue: self.clone(),
            generation,
            encoder: Encoder::new(self.kind),
            heartbeat,
            buffer: BytesMut::new(),
        }
    }

    /// Ends the attached connection, because the peer was removed. Queued messages are sent first: they inform it of
    /// that.
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.attached = false;
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }
}

/// The endless response body of a stream.
pub struct StreamBody {
    queue: SendQueue,
    generation: u64,
    encoder: Encoder,
    heartbeat: Interval,
    buffer: BytesMut,
}

impl Body for StreamBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let this = self.get_mut();
        {
            let mut state = this.queue.state.lock();
            // A closed queue is drained first: its last messages inform the peer of its removal. Another generation
            // means that a new connection has taken over.
            let is_closed = !state.attached && state.messages.is_empty();
            if is_closed || state.generation != this.generation {
                return Poll::Ready(None);
            }

            while this.buffer.len() < FRAME_BYTES {
                let Some(message) = state.messages.pop_front() else {
                    break;
                };
                if let Some(message) = this.queue.link.without_cancelled(message) {
                    this.encoder.encode(&message, &mut this.buffer);
                }
            }
            if this.buffer.is_empty() {
                state.waker = Some(cx.waker().clone());
            }
        }

        if this.buffer.is_empty() {
            if this.heartbeat.poll_tick(cx).is_pending() {
                return Poll::Pending;
            }
            this.encoder.heartbeat(&mut this.buffer);
        } else {
            this.heartbeat.reset();
        }

        let frame = this.buffer.split().freeze();
        this.queue.link.statistics.sent(frame.len() as u64);
        Poll::Ready(Some(Ok(Frame::data(frame))))
    }
}

impl Drop for StreamBody {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        if state.generation != self.generation {
            return;
        }
        state.attached = false;
        let has_unsent = !state.messages.is_empty();
        state.messages.clear();
        drop(state);
        if has_unsent {
            self.queue.link.report_unreachable();
        }
    }
}
