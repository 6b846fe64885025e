//! The data of a response on its way to the socket.
//!
//! Invariant: a connection drops a frame once it has sent it, with either version of HTTP. That tells the response
//! when to continue, and the last frame returns its memory.

use std::net::SocketAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::Lane;
use super::pool::{Pool, Reservation};
use crate::listener::Connection;

/// A client that takes nothing for this long has stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Flow(Arc<State>);

#[derive(Debug, Default)]
struct State {
    unsent_bytes: AtomicUsize,
    sent_frames: AtomicUsize,
    changed: Notify,
    reservations: Mutex<Vec<Reservation>>,
    /// Counts the frames of an endless stream, which cannot reserve memory for its whole life.
    frame_pool: Option<Arc<Pool>>,
}

impl Flow {
    pub(super) fn new(lane: Lane, client: &Connection, frame_pool: Option<Arc<Pool>>) -> (Flow, Progress) {
        let state = Arc::new(State {
            frame_pool,
            ..State::default()
        });
        let progress = Progress {
            lane,
            state: Arc::downgrade(&state),
            remote: client.remote,
            disconnect: client.disconnect.clone(),
            http1_sent_bytes: client.http1_sent_bytes.clone(),
            last_seen: (Instant::now(), client.http1_sent_bytes.load(Relaxed)),
        };
        (Flow(state), progress)
    }

    pub(super) fn hold(&self, reservation: Reservation) {
        self.0.reservations.lock().push(reservation);
    }

    /// Counts data as unsent until the result is dropped.
    pub fn frame(&self, data: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        self.0.unsent_bytes.fetch_add(data.as_ref().len(), Relaxed);
        Bytes::from_owner(Frame {
            _reservation: self
                .0
                .frame_pool
                .as_ref()
                .map(|pool| pool.take(data.as_ref().len() as u64)),
            data,
            state: self.0.clone(),
        })
    }

    /// Whether the unsent frames of all such streams have used up their memory.
    pub fn is_crowded(&self) -> bool {
        self.0.frame_pool.as_ref().is_some_and(|pool| pool.is_full())
    }

    /// Waits until at most `bytes` are unsent.
    pub async fn drain_to(&self, bytes: usize) {
        while self.0.unsent_bytes.load(Relaxed) > bytes {
            self.0.changed.notified().await;
        }
    }
}

struct Frame<T: AsRef<[u8]>> {
    data: T,
    _reservation: Option<Reservation>,
    state: Arc<State>,
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for Frame<T> {
    fn as_ref(&self) -> &[u8] {
        self.data.as_ref()
    }
}

impl<T: AsRef<[u8]>> Drop for Frame<T> {
    fn drop(&mut self) {
        self.state.unsent_bytes.fetch_sub(self.data.as_ref().len(), Relaxed);
        self.state.sent_frames.fetch_add(1, Relaxed);
        self.state.changed.notify_one();
    }
}

/// Observes whether the client of a flow reads.
#[derive(Debug)]
pub(super) struct Progress {
    pub lane: Lane,
    state: Weak<State>,
    remote: Option<SocketAddr>,
    disconnect: CancellationToken,
    /// Shows progress within a frame, which may be a long line of JSON.
    http1_sent_bytes: Arc<AtomicUsize>,
    /// When the client was last seen to keep up, and the sum of the frames and bytes that it had taken by then.
    last_seen: (Instant, usize),
}

impl Progress {
    pub fn is_open(&self) -> bool {
        self.state.strong_count() > 0
    }

    pub fn is_stalled(&mut self, now: Instant) -> bool {
        let Some(state) = self.state.upgrade() else {
            return false;
        };
        let sent = state.sent_frames.load(Relaxed) + self.http1_sent_bytes.load(Relaxed);
        if sent != self.last_seen.1 || state.unsent_bytes.load(Relaxed) == 0 {
            self.last_seen = (now, sent);
        }
        now.duration_since(self.last_seen.0) >= STALL_TIMEOUT
    }

    pub fn holds_up_others(&self) -> bool {
        self.state
            .upgrade()
            .is_some_and(|state| state.reservations.lock().iter().any(Reservation::holds_up_others))
    }

    /// Closes the whole connection, because an error would wait behind the unsent data. Returns whether it was open.
    pub fn disconnect(&self) -> bool {
        let is_open = !self.disconnect.is_cancelled();
        if is_open {
            let remote = self.remote.map(|address| address.to_string());
            tracing::warn!(
                remote,
                "disconnecting a client that does not read its response, because memory is short"
            );
            self.disconnect.cancel();
        }
        is_open
    }
}
