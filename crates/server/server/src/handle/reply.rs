//! Where the run loop sends the result of a request.

use std::sync::Arc;
use std::task::Waker;
use std::time::Instant;

use replica::state_machine::Response;
use tokio::sync::oneshot;

use crate::error::Error;
use crate::inbox::Inbox;

/// A request without a reply fails with [`Error::Stopped`].
#[derive(Debug)]
pub enum Reply<T> {
    Task(oneshot::Sender<Result<T, Error>>),
    Connection(ConnectionReply<T>),
}

/// Results for requests that a connection has sent without waiting.
#[derive(Debug)]
pub enum Completion {
    Proposal { id: u64, result: Result<Response, Error> },
    Read { id: u64, result: Result<(), Error> },
}

#[derive(Debug)]
pub struct ConnectionReply<T> {
    /// `None` after the reply.
    inbox: Option<Arc<Inbox<Completion>>>,
    id: u64,
    completion: fn(u64, Result<T, Error>) -> Completion,
    /// The connection has stopped waiting by then.
    expires: Instant,
}

impl ConnectionReply<Response> {
    pub fn proposal(inbox: Arc<Inbox<Completion>>, id: u64, expires: Instant) -> ConnectionReply<Response> {
        ConnectionReply {
            inbox: Some(inbox),
            id,
            completion: |id, result| Completion::Proposal { id, result },
            expires,
        }
    }
}

impl ConnectionReply<()> {
    pub fn read(inbox: Arc<Inbox<Completion>>, id: u64, expires: Instant) -> ConnectionReply<()> {
        ConnectionReply {
            inbox: Some(inbox),
            id,
            completion: |id, result| Completion::Read { id, result },
            expires,
        }
    }
}

impl<T> Reply<T> {
    /// Returns the waker of a connection, to be woken after all results that are ready.
    #[must_use = "the connection may sleep until it is woken"]
    pub fn send(self, result: Result<T, Error>) -> Option<Waker> {
        match self {
            Reply::Task(reply) => {
                reply.send(result).ok();
                None
            }
            Reply::Connection(mut reply) => reply.push(result),
        }
    }

    /// Whether the receiver is gone.
    pub fn is_closed(&self) -> bool {
        match self {
            Reply::Task(reply) => reply.is_closed(),
            Reply::Connection(reply) => reply.expires < Instant::now(),
        }
    }
}

impl<T> ConnectionReply<T> {
    fn push(&mut self, result: Result<T, Error>) -> Option<Waker> {
        let inbox = self.inbox.take()?;
        inbox.push((self.completion)(self.id, result))
    }
}

impl<T> Drop for ConnectionReply<T> {
    fn drop(&mut self) {
        if let Some(waker) = self.push(Err(Error::Stopped)) {
            waker.wake();
        }
    }
}
