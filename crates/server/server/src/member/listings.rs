//! Selects the keys of a response: at once if they are few, and otherwise when the account has room.

use replica::state_machine::Error as Refusal;
use replica::state_machine::mvcc::cost::TINY_READ_BYTES;
use replica::state_machine::mvcc::{Listing, ReadCost, Records};

use super::Member;
use super::read_threads::Route;
use crate::error::Error;
use crate::listener::Connection;
use crate::memory::Flow;

/// The frames of a response that wait for the socket, and the buffers of its connection.
pub(crate) const BUFFER_BYTES: u64 = 512 << 10;

/// The response to a range, a put, a deletion or a transaction.
#[derive(Debug)]
pub(crate) struct Reply {
    pub listing: Listing,
    /// `None` if the response is tiny, and completely in memory.
    pub flow: Option<Flow>,
}

impl<T: Into<Listing>> From<T> for Reply {
    fn from(complete: T) -> Reply {
        Reply {
            listing: complete.into(),
            flow: None,
        }
    }
}

/// Who a response is for, and what it will cost.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Order<'a> {
    pub client: &'a Connection,
    pub cost: ReadCost,
    pub stage: Stage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The request can still be refused.
    NewRead,
    /// The next chunk of a stream.
    Streaming,
    /// The write has taken effect.
    Applied,
}

impl Member {
    /// Runs `select`, on another thread unless it reads a few cached keys, and returns its second result too. It may
    /// run several times, and takes its view only then, so that a waiting request pins no pages.
    pub(crate) async fn list<T: Send + 'static>(
        &self,
        Order { client, cost, stage }: Order<'_>,
        select: impl Fn() -> Result<(Listing, T), Refusal> + Send + 'static,
    ) -> Result<(Reply, T), Error> {
        let memory = self.memory.clone();
        let mut select = move || {
            let (listing, more) = select()?;
            Ok::<_, Refusal>((listing.load_within(memory.immediate_bytes())?, more))
        };

        // The cost is an estimate. A response that turns out to be large starts again with a reservation.
        let route = Route::of(cost.keys, cost.bytes());
        if route <= Route::Small {
            let inline = (route == Route::Inline).then(|| disk::briefly(&select));
            let (listing, more) = match inline.flatten() {
                Some(result) => result?,
                None => {
                    let result;
                    let may_refuse = stage == Stage::NewRead;
                    (result, select) = self.read_threads.small(may_refuse, move || (select(), select)).await?;
                    result?
                }
            };
            if memory_of(&listing).is_none() {
                return Ok((self.immediate(listing), more));
            }
        }

        if stage == Stage::NewRead {
            self.memory.check_read(cost.memory_bytes, &client.turn)?;
        }
        let bytes = cost.memory_bytes + BUFFER_BYTES;
        let grant = self.memory.reserve_response(bytes, &client.turn).await;

        // The thread keeps the grant, because it continues if the client disconnects.
        let reply = move || {
            let (listing, more) = select()?;
            Ok::<_, Refusal>((memory_of(&listing).map(|bytes| grant.settle(bytes)), listing, more))
        };
        Ok(match self.read_threads.select(route, reply).await?? {
            (None, listing, more) => (self.immediate(listing), more),
            (flow, listing, more) => (Reply { listing, flow }, more),
        })
    }

    /// The reply with a listing that is completely in memory.
    pub(super) fn immediate(&self, listing: Listing) -> Reply {
        Reply {
            flow: (listing.encoded_len() as u64 > TINY_READ_BYTES).then(|| self.memory.flow()),
            listing,
        }
    }
}

/// The memory that a response keeps until it is sent; `None` if it is complete.
fn memory_of(listing: &Listing) -> Option<u64> {
    let largest = listing.lists().map(Records::largest).max()?;
    let lists: usize = listing.lists().map(Records::memory_bytes).sum();
    // A value is read while the end of the previous one waits for the socket.
    let values = listing.encoded_len().min(2 * largest);
    Some((lists + values) as u64 + BUFFER_BYTES)
}
