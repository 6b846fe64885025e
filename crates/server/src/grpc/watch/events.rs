//! The events of a delivery, one after the other. Those of a large revision are read when they are needed.

use std::sync::Arc;

use replica::state_machine::mvcc::{Event, UnreadEvents};

use crate::error::Error;
use crate::member::Member;

#[derive(Debug, Default)]
pub(in crate::grpc) struct Events {
    read: std::vec::IntoIter<Arc<Event>>,
    unread: Option<Box<UnreadEvents>>,
}

impl From<Vec<Arc<Event>>> for Events {
    fn from(events: Vec<Arc<Event>>) -> Events {
        Events {
            read: events.into_iter(),
            unread: None,
        }
    }
}

impl From<Box<UnreadEvents>> for Events {
    fn from(unread: Box<UnreadEvents>) -> Events {
        Events {
            unread: Some(unread),
            ..Events::default()
        }
    }
}

impl Events {
    /// The next event, which must exist.
    pub async fn next(&mut self, member: &Member) -> Result<Arc<Event>, Error> {
        loop {
            if let Some(event) = self.read.next() {
                return Ok(event);
            }
            let batch = self.next_batch(member).await?;
            self.read = batch
                .ok_or_else(|| Error::Internal("an event is missing".into()))?
                .into_iter();
        }
    }

    /// Reads further events of a large revision, which may be none; `None` at its end.
    pub async fn next_batch(&mut self, member: &Member) -> Result<Option<Vec<Arc<Event>>>, Error> {
        let Some(mut unread) = self.unread.take() else {
            return Ok(None);
        };
        let (batch, unread) = member.read_threads.stream(move || (unread.read(), unread)).await?;
        let batch = batch?;
        self.unread = batch.is_some().then_some(unread);
        Ok(batch)
    }

    #[cfg(test)]
    pub fn into_read(self) -> impl Iterator<Item = Arc<Event>> {
        self.read
    }
}
