//! Keeps a member within its memory limit. Everything that grows with what clients and peers do is charged to one
//! [`Account`]. This module sizes it, and lets large work wait for it.
//!
//! Invariants:
//! - While the account has room, nothing waits. Small work never comes here.
//! - Large work reserves its memory before it takes any. After that, a response waits only for its client.
//! - Requests and responses wait in separate queues, and requests get at most half of the account. So the requests
//!   that were let in can always be served.
//! - Nothing here knows who uses the memory.

pub mod cgroup;
mod flow;
mod meter;
mod queue;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

pub use replica::state_machine::account::{Account, Charge, Fraction};
use replica::state_machine::mvcc::cost::TINY_READ_BYTES;

pub use self::flow::Flow;
pub use self::meter::{Gauges, Meter, trim};
pub use self::queue::Grant;
use self::queue::Queue;
use crate::error::Error;

pub const SMALL_READ_BYTES: u64 = 128 << 10;
/// A request up to this size arrives without the server's consent. It is the initial window of HTTP/2.
pub const SMALL_REQUEST_BYTES: u64 = 65_535;
/// While memory is short, a client that makes no progress for this many checks is disconnected.
pub const STALLED_CHECKS: u32 = 5;
pub const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The account's share of the memory that the data leaves free. The rest holds the account's reserve, entries and
/// changes on their way to the disk, and cached pages.
const ACCOUNT_SHARE: Fraction = Fraction(5, 8);
/// The share of that free memory for work that runs alone.
const CEILING_SHARE: Fraction = Fraction(15, 16);
/// The ceiling is at least this share of the limit, so that users can still delete keys, a few at a time.
const CEILING_MIN_SHARE: Fraction = Fraction(1, 32);
/// The shares of the account for large requests that are being received, for work that waits, and for what clients may
/// send without consent.
const REQUESTS_SHARE: Fraction = Fraction(1, 2);
const WAITING_SHARE: Fraction = Fraction(1, 4);
const UNASKED_SHARE: Fraction = Fraction(1, 8);

/// New connections leave this much memory free.
const CONNECTIONS_MARGIN: u64 = 32 << 20;
const SIZE_MIN: u64 = 16 << 20;
/// A member without a limit shares its node.
const SIZE_WITHOUT_LIMIT: u64 = 1 << 30;
/// The memory of an idle connection with TLS and a watch. It is not charged, because the next measurement finds it.
const CONNECTION_BYTES: u64 = 64 << 10;
/// What a client may have sent by the time that it learns that it has to wait.
const UNASKED_BYTES: u64 = 4 << 20;
/// The task of a read that waits.
const WAITING_READ_BYTES: u64 = 4 << 10;

/// A connection has one place in the queue, so its thousand requests delay another client like one.
#[derive(Debug, Default)]
pub struct Turn(tokio::sync::Mutex<()>);

#[derive(Debug)]
pub struct Memory {
    pub account: Arc<Account>,
    requests: Queue,
    responses: Queue,
    /// What work holds while it waits, and what clients may send without waiting.
    waiting: Arc<Account>,
    /// The most that fits beside the data.
    ceiling: AtomicU64,
    /// The connections that may still be accepted before the next measurement.
    connections_left: AtomicI64,
    stalled_clients: AtomicU64,
}

impl Default for Memory {
    fn default() -> Memory {
        Memory {
            account: Arc::new(Account::new(SIZE_WITHOUT_LIMIT)),
            requests: Queue::default(),
            responses: Queue::default(),
            waiting: Arc::default(),
            ceiling: u64::MAX.into(),
            connections_left: i64::MAX.into(),
            stalled_clients: 0.into(),
        }
    }
}

impl Memory {
    /// Sizes the account for what the data leaves of the limit.
    pub fn resize(&self, limit: Option<u64>, data: u64) {
        let free = limit.map_or(u64::MAX, |limit| limit.saturating_sub(data));
        let size = limit.map_or(SIZE_WITHOUT_LIMIT, |_| SIZE_MIN.max(ACCOUNT_SHARE.of(free)));
        self.account.resize(size);

        let ceiling = CEILING_SHARE.of(free).max(CEILING_MIN_SHARE.of(limit.unwrap_or(0)));
        self.ceiling.store(ceiling, Relaxed);
        let connections = free.saturating_sub(self.account.used() + CONNECTIONS_MARGIN) / CONNECTION_BYTES;
        self.connections_left.store(connections as i64, Relaxed);
    }

    /// Refuses work that would end the member even if it ran alone.
    pub fn check_fits(&self, bytes: u64) -> Result<(), Error> {
        if bytes > self.ceiling.load(Relaxed) {
            return Err(Error::ExceedsMemory);
        }
        Ok(())
    }

    /// Counts a new connection. Returns `false` if it may not fit.
    pub fn admit_connection(&self) -> bool {
        self.connections_left.fetch_sub(1, Relaxed) > 0
    }

    /// Waits until a large request may be received.
    pub async fn reserve_request(&self, bytes: u64) -> Grant {
        self.requests
            .wait(self, bytes, REQUESTS_SHARE.of(self.account.size()))
            .await
    }

    /// Waits for the turn of a response that needs about `bytes`.
    pub async fn reserve_response(&self, bytes: u64, turn: &Turn) -> Grant {
        let _place = self.waiting.charge(WAITING_READ_BYTES);
        let _turn = turn.0.lock().await;
        self.responses.wait(self, bytes, u64::MAX).await
    }

    /// Refuses a read that cannot fit, or for which even waiting takes too much memory.
    pub fn check_read(&self, bytes: u64, turn: &Turn) -> Result<(), Error> {
        if self.has_too_many_waiting() && turn.0.try_lock().is_err() {
            return Err(Error::TooManyRequests);
        }
        self.check_fits(bytes)
    }

    /// Counts the start of a request whose rest waits. `None` if too many wait already.
    pub fn hold_request(&self) -> Option<[Charge; 2]> {
        let charge = |account: &Arc<Account>| account.charge(SMALL_REQUEST_BYTES);
        (!self.has_too_many_waiting()).then(|| [charge(&self.waiting), charge(&self.account)])
    }

    /// Lets one more client send large requests without waiting for consent, while the result is kept.
    pub fn trust_sender(&self) -> Option<Charge> {
        let has_room =
            self.waiting.used() + UNASKED_BYTES <= UNASKED_SHARE.of(self.account.size()) && !self.account.is_short();
        has_room.then(|| self.waiting.charge(UNASKED_BYTES))
    }

    fn has_too_many_waiting(&self) -> bool {
        self.waiting.used() > WAITING_SHARE.of(self.account.size())
    }

    /// The size up to which a response may be made without waiting.
    pub fn immediate_bytes(&self) -> u64 {
        if self.account.is_exhausted() {
            TINY_READ_BYTES
        } else {
            SMALL_READ_BYTES
        }
    }

    /// A response without a reservation. Its frames are charged until they are sent.
    pub fn flow(&self) -> Flow {
        Flow::new(self.account.clone(), None)
    }

    /// Logs and counts a client whose connection or stream is ended.
    pub fn report_stalled(&self, remote: Option<std::net::SocketAddr>) {
        self.stalled_clients.fetch_add(1, Relaxed);
        tracing::warn!(
            remote = remote.map(|address| address.to_string()),
            "disconnecting a client that does not read its response or finish its request, because memory is short"
        );
    }

    /// The number of such clients since the last call.
    pub fn take_stalled_clients(&self) -> u64 {
        self.stalled_clients.swap(0, Relaxed)
    }
}

#[cfg(test)]
mod tests;
