//! The events of a delivery. Those of a large revision are read on other threads, while they are sent.

use std::sync::Arc;

use bytes::Bytes;
use replica::state_machine::Error as Refusal;
use replica::state_machine::mvcc::{Event, UnreadEvents};

use crate::error::Error;
use crate::member::Member;

#[derive(Debug)]
pub(super) enum Events {
    Read(std::vec::IntoIter<Arc<Event>>),
    Unread(Box<EncodedEvents>),
}

impl Events {
    /// The key of one of the next events.
    pub fn changed_key(&self) -> &[u8] {
        match self {
            Events::Read(events) => events.as_slice().first().map_or(&[], |event| &event.kv.key),
            Events::Unread(events) => &events.changed_key,
        }
    }
}

/// The encoding of a large revision's events, without a break between their messages.
#[derive(Debug)]
pub(super) struct EncodedEvents {
    changed_key: Bytes,
    unread: Unread,
    /// Bytes that were read and not returned yet. `current` precedes the others.
    current: Bytes,
    following: std::vec::IntoIter<Bytes>,
}

impl EncodedEvents {
    pub fn new(measured: Box<UnreadEvents>) -> EncodedEvents {
        EncodedEvents {
            changed_key: Bytes::copy_from_slice(measured.changed_key()),
            unread: measured.into(),
            current: Bytes::new(),
            following: Vec::new().into_iter(),
        }
    }

    /// The next bytes, which must exist.
    pub async fn next(&mut self, member: &Member, bytes_max: usize) -> Result<Bytes, Error> {
        while self.current.is_empty() {
            // Even an empty rest keeps its piece in memory.
            self.current = self.following.next().unwrap_or_default();
            if self.current.is_empty() {
                let runs = self.unread.next(member, UnreadEvents::read).await?;
                let runs = runs.ok_or_else(|| Error::Internal("an event is missing".into()))?;
                self.following = runs.into_iter();
            }
        }
        Ok(self.current.split_to(bytes_max.min(self.current.len())))
    }
}

/// The rest of a large revision. By default, there is none.
#[derive(Debug, Default)]
pub(in crate::grpc) struct Unread(Option<Box<UnreadEvents>>);

impl From<Box<UnreadEvents>> for Unread {
    fn from(events: Box<UnreadEvents>) -> Unread {
        Unread(Some(events))
    }
}

impl Unread {
    /// Runs `read` for the next piece on another thread; `None` at the end.
    pub async fn next<T: Send + 'static>(
        &mut self,
        member: &Member,
        read: fn(&mut UnreadEvents) -> Result<Option<T>, Refusal>,
    ) -> Result<Option<T>, Error> {
        let Some(mut events) = self.0.take() else {
            return Ok(None);
        };
        let (piece, events) = member.read_threads.stream(move || (read(&mut events), events)).await?;
        let piece = piece?;
        self.0 = piece.is_some().then_some(events);
        Ok(piece)
    }
}
