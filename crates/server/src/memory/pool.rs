//! The memory of one lane, which responses get in the order of their arrival.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::{Mutex, Notify, OwnedSemaphorePermit, Semaphore};

use crate::metrics::Gauge;

/// Estimates assume values of similar sizes. Only this many responses at a time can turn out to need more.
const UNSETTLED_MAX: usize = 4;

#[derive(Debug)]
pub(super) struct Pool {
    capacity: AtomicU64,
    used: AtomicU64,
    /// The first waiting response holds this lock, which is fair.
    queue: Mutex<()>,
    waiting: Gauge,
    /// 1 while the first response waits for memory, and not only for other responses to settle.
    blocked: Gauge,
    changed: Notify,
    unsettled: Arc<Semaphore>,
}

impl Default for Pool {
    fn default() -> Pool {
        Pool {
            capacity: 0.into(),
            used: 0.into(),
            queue: Mutex::default(),
            waiting: Gauge::default(),
            blocked: Gauge::default(),
            changed: Notify::new(),
            unsettled: Arc::new(Semaphore::new(UNSETTLED_MAX)),
        }
    }
}

impl Pool {
    pub fn set_capacity(&self, bytes: u64) {
        self.capacity.store(bytes, Relaxed);
        self.changed.notify_one();
    }

    pub fn used(&self) -> u64 {
        self.used.load(Relaxed)
    }

    /// The number of responses that wait for memory.
    pub fn waiting(&self) -> u64 {
        if self.blocked.get() > 0 {
            self.waiting.get() as u64
        } else {
            0
        }
    }

    /// Waits until `required` bytes are free, or all of them. The rest of `bytes` may exceed the capacity.
    pub async fn reserve(self: &Arc<Self>, bytes: u64, required: u64) -> Option<(Reservation, OwnedSemaphorePermit)> {
        let _waiting = self.waiting.track();
        let _first = self.queue.lock().await;
        let unsettled = self.unsettled.clone().acquire_owned().await.ok()?;
        while self.used() > self.capacity.load(Relaxed).saturating_sub(required) {
            let _blocked = self.blocked.track();
            self.changed.notified().await;
        }
        Some((self.take(bytes), unsettled))
    }

    /// Leaves half of the capacity for responses that have not arrived yet.
    pub fn reserve_spare(self: &Arc<Self>, bytes: u64) -> Option<Reservation> {
        (self.used() + bytes <= self.capacity.load(Relaxed) / 2).then(|| self.take(bytes))
    }

    pub fn is_full(&self) -> bool {
        self.used() >= self.capacity.load(Relaxed)
    }

    pub fn take(self: &Arc<Self>, bytes: u64) -> Reservation {
        self.used.fetch_add(bytes, Relaxed);
        Reservation {
            pool: self.clone(),
            bytes,
        }
    }
}

/// Counts as used until it is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    pool: Arc<Pool>,
    bytes: u64,
}

impl Reservation {
    pub fn holds_up_others(&self) -> bool {
        self.bytes > 0 && self.pool.waiting() > 0
    }

    pub fn resize(&mut self, bytes: u64) {
        *self = self.pool.take(bytes);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.pool.used.fetch_sub(self.bytes, Relaxed);
        self.pool.changed.notify_one();
    }
}
