//! One rate of one client, and the requests that wait for it.
//!
//! Invariants:
//! - Requests are admitted in order. Each reserves its expected cost, so concurrent ones cannot spend the same tokens.
//! - A request that would wait for longer than its patience is rejected immediately. The memory of the others is
//!   limited.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::bucket::Bucket;

/// The total size of the requests that wait.
const QUEUED_BYTES_MAX: usize = 64 << 20;
/// The memory of a waiting request besides its own bytes.
const OVERHEAD_BYTES: usize = 4096;

#[derive(Debug)]
pub(super) struct Throttle {
    state: Mutex<State>,
    /// Held by the first request in the queue.
    turn: tokio::sync::Mutex<()>,
    /// A reservation has ended, or the rate has changed.
    changed: Notify,
}

#[derive(Debug)]
struct State {
    bucket: Bucket,
    /// The expected cost of the requests in progress, and of those that wait.
    reserved: u64,
    queued: u64,
    queued_bytes: usize,
}

/// Dropping it takes `used` from the bucket.
#[derive(Debug)]
pub(super) struct Reservation {
    throttle: Arc<Throttle>,
    pub expected: u64,
    pub used: u64,
}

/// A place in the queue.
struct Queued<'a> {
    throttle: &'a Throttle,
    amount: u64,
    bytes: usize,
}

impl Default for Throttle {
    fn default() -> Throttle {
        Throttle {
            state: Mutex::new(State {
                bucket: Bucket::new(Instant::now()),
                reserved: 0,
                queued: 0,
                queued_bytes: 0,
            }),
            turn: tokio::sync::Mutex::default(),
            changed: Notify::new(),
        }
    }
}

impl Throttle {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn with_bucket<R>(&self, access: impl FnOnce(&mut Bucket) -> R) -> R {
        access(&mut self.lock().bucket)
    }

    /// 0 means no limit.
    pub fn set_rate(&self, rate: u64) {
        self.lock().bucket.rate = rate;
        self.changed.notify_one();
    }

    /// `None` if the request must wait.
    pub fn try_reserve(self: &Arc<Self>, amount: u64) -> Option<Reservation> {
        let mut state = self.lock();
        (state.queued_bytes == 0).then(|| self.reserve_first(&mut state, amount).ok())?
    }

    /// Fails with the time to wait, unless a reservation ends sooner.
    fn reserve_first(self: &Arc<Self>, state: &mut State, amount: u64) -> Result<Reservation, Duration> {
        if let Some(wait) = state.bucket.time_until(Instant::now(), state.reserved) {
            return Err(wait);
        }
        state.reserved += amount;
        Ok(Reservation {
            throttle: self.clone(),
            expected: amount,
            used: 0,
        })
    }

    /// Waits for the turn of a request with `bytes`. `None` if it is rejected.
    pub async fn reserve(self: &Arc<Self>, amount: u64, bytes: usize, patience: Duration) -> Option<Reservation> {
        let _queued = self.enqueue(amount, bytes + OVERHEAD_BYTES, patience)?;
        let reserved = async {
            let _turn = self.turn.lock().await;
            loop {
                let result = self.reserve_first(&mut self.lock(), amount);
                match result {
                    Ok(reservation) => return reservation,
                    Err(wait) => tokio::time::timeout(wait, self.changed.notified()).await.ok(),
                };
            }
        };
        tokio::time::timeout(patience, reserved).await.ok()
    }

    fn enqueue(&self, amount: u64, bytes: usize, patience: Duration) -> Option<Queued<'_>> {
        let state = &mut *self.lock();
        if state.queued_bytes >= QUEUED_BYTES_MAX
            || state.bucket.time_until(Instant::now(), state.queued) > Some(patience)
        {
            return None;
        }
        state.queued += amount;
        state.queued_bytes += bytes;
        Some(Queued {
            throttle: self,
            amount,
            bytes,
        })
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let mut state = self.throttle.lock();
        state.queued -= self.amount;
        state.queued_bytes -= self.bytes;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut state = self.throttle.lock();
        state.reserved -= self.expected;
        state.bucket.take(Instant::now(), self.used);
        self.throttle.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn requests_wait_in_order_for_reservations_and_debt() {
        let throttle = Arc::new(Throttle::default());
        throttle.set_rate(10);
        let unused = throttle.try_reserve(1000).unwrap();
        let mut first = pin!(throttle.reserve(1, 0, Duration::MAX));
        assert!(first.as_mut().now_or_never().is_none());
        drop(unused);
        assert!(throttle.try_reserve(1).is_none(), "overtook a waiting request");
        let mut large = first.await.unwrap();
        large.used = 1000;
        drop(large);

        assert!(matches!(
            throttle.reserve(1, 0, Duration::from_secs(1)).now_or_never(),
            Some(None)
        ));
        let mut patient = pin!(throttle.reserve(1, QUEUED_BYTES_MAX, Duration::MAX));
        assert!(patient.as_mut().now_or_never().is_none());
        assert!(
            throttle.reserve(1, 0, Duration::MAX).await.is_none(),
            "the queue is full"
        );
        throttle.set_rate(0);
        assert!(patient.await.is_some() && throttle.try_reserve(1).is_some());
    }
}
