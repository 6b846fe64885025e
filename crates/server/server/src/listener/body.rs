//! The bodies of requests, from HTTP/1.1 and HTTP/2.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::{Mutex, MutexGuard};

use super::http2::Mail;
use crate::inbox::Inbox;

#[derive(Debug)]
pub enum RequestBody {
    Empty,
    Http1(Incoming),
    Http2(StreamBody),
}

/// The body of an HTTP/2 request. Reading it lets the client send more.
#[derive(Debug)]
pub struct StreamBody {
    pub(super) stream: u32,
    pub(super) queue: Arc<BodyQueue>,
    pub(super) inbox: Arc<Inbox<Mail>>,
}

/// Received data that was not read yet.
#[derive(Debug, Default)]
pub(super) struct BodyQueue(Mutex<QueueState>);

#[derive(Debug, Default)]
struct QueueState {
    data: VecDeque<Bytes>,
    end: Option<End>,
    waker: Option<Waker>,
}

#[derive(Debug, Clone, Copy)]
enum End {
    Complete,
    Cancelled,
}

impl BodyQueue {
    pub fn push(&self, data: Bytes, is_last: bool) {
        let mut state = self.0.lock();
        if !data.is_empty() {
            state.data.push_back(data);
        }
        if is_last {
            state.end = Some(End::Complete);
        }
        wake(state);
    }

    pub fn cancel(&self) {
        let mut state = self.0.lock();
        state.end = Some(End::Cancelled);
        wake(state);
    }
}

fn wake(mut state: MutexGuard<'_, QueueState>) {
    let waker = state.waker.take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

impl StreamBody {
    fn poll_data(&self, cx: &Context<'_>) -> Poll<Option<Result<Bytes, Cancelled>>> {
        let mut state = self.queue.0.lock();
        if let Some(data) = state.data.pop_front() {
            drop(state);
            self.inbox.send(Mail::Consumed {
                stream: self.stream,
                len: data.len(),
            });
            return Poll::Ready(Some(Ok(data)));
        }
        match state.end {
            Some(End::Complete) => Poll::Ready(None),
            Some(End::Cancelled) => Poll::Ready(Some(Err(Cancelled))),
            None => {
                state.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

/// The client has cancelled the request, or is gone.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("the client has cancelled the request")]
pub struct Cancelled;

type Error = Box<dyn std::error::Error + Send + Sync>;

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        match self.get_mut() {
            RequestBody::Empty => Poll::Ready(None),
            RequestBody::Http1(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            RequestBody::Http2(body) => body
                .poll_data(cx)
                .map(|data| data.map(|data| data.map(Frame::data).map_err(Into::into))),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            RequestBody::Empty => true,
            RequestBody::Http1(body) => body.is_end_stream(),
            RequestBody::Http2(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            RequestBody::Empty => SizeHint::with_exact(0),
            RequestBody::Http1(body) => body.size_hint(),
            RequestBody::Http2(_) => SizeHint::default(),
        }
    }
}
