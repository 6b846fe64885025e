//! The data of a response on its way to the socket.
//!
//! Invariant: a connection drops a frame once it has sent it, with either version of HTTP. That tells the response
//! when to continue, and the last frame returns its memory.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Account, Charge};

#[derive(Debug)]
pub struct Flow(Arc<State>);

#[derive(Debug)]
struct State {
    account: Arc<Account>,
    /// Without a reservation for the whole response, each frame is charged.
    reservation: Option<[Charge; 2]>,
    spare: Mutex<Vec<Charge>>,
    unsent_bytes: AtomicUsize,
    changed: Notify,
}

impl Flow {
    pub(super) fn new(account: Arc<Account>, reservation: Option<[Charge; 2]>) -> Flow {
        Flow(Arc::new(State {
            account,
            reservation,
            spare: Mutex::default(),
            unsent_bytes: 0.into(),
            changed: Notify::new(),
        }))
    }

    /// Gives the response more memory than it needs, if the account can spare it.
    pub fn try_extend(&self, bytes: usize) -> bool {
        let charge = self.0.account.charge_spare(bytes as u64);
        charge.map(|charge| self.0.spare.lock().push(charge)).is_some()
    }

    /// Counts data as unsent until the result is dropped.
    pub fn frame(&self, data: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        let (state, len) = (self.0.clone(), data.as_ref().len());
        state.unsent_bytes.fetch_add(len, Relaxed);
        Bytes::from_owner(Frame {
            _charge: state.reservation.is_none().then(|| state.account.charge(len as u64)),
            data,
            state,
        })
    }

    /// Whether the response should keep as little in memory as it can.
    pub fn is_crowded(&self) -> bool {
        !self.0.account.has_room(0)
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
    _charge: Option<Charge>,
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
        self.state.changed.notify_one();
    }
}
