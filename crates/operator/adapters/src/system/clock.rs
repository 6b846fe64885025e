//! Time measurement and timers, based on the monotonic system clock or on a manual clock in a simulator.
//!
//! Invariants:
//! 1. The operator uses no other clock, so that hours pass in milliseconds in a simulation, and reproducibly.
//! 2. A thread without a [`Manual`] clock uses the system clock.
//!
//! tokio's paused clock needs the feature `test-util`. Cargo unifies features, so it would reach released binaries, or
//! every dependency would be built twice.
//!
//! Code that the simulator runs must not use `tokio::time`, which `tests/tidy.rs` checks. Its `select!` must be
//! `biased` if several branches can be ready at once, because no seed controls the default order. kube's watcher drops
//! a silent watch by the real clock, so that case is not simulated.

use parking_lot::{Mutex, MutexGuard};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
pub use tokio::time::Instant;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

pub fn now() -> Instant {
    match manual() {
        Some(manual) => manual.now(),
        None => Instant::now(),
    }
}

pub fn since(then: Instant) -> Duration {
    now().saturating_duration_since(then)
}

pub fn sleep(pause: Duration) -> Sleep {
    match manual() {
        Some(manual) => {
            let end = manual.now() + pause;
            Sleep::Manual(manual, end, None)
        }
        None => Sleep::Machine(Box::pin(tokio::time::sleep(pause))),
    }
}

/// Runs `work` with a timeout.
pub async fn timeout<F: Future>(patience: Duration, work: F) -> Result<F::Output, Elapsed> {
    let late = sleep(patience);
    tokio::select! {
        biased;
        done = work => Ok(done),
        () = late => Err(Elapsed),
    }
}

/// Runs `work` with a deadline.
pub async fn timeout_at<F: Future>(end: Instant, work: F) -> Result<F::Output, Elapsed> {
    timeout(end.saturating_duration_since(now()), work).await
}

#[derive(Debug)]
pub enum Sleep {
    Machine(Pin<Box<tokio::time::Sleep>>),
    /// Until this time, with the key of its waker.
    Manual(Manual, Instant, Option<u64>),
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        match &mut *self {
            Sleep::Machine(sleep) => sleep.as_mut().poll(context),
            Sleep::Manual(manual, end, number) => {
                let mut state = manual.state();
                if let Some(number) = number.take() {
                    state.waiting.remove(&(*end, number));
                }
                if state.now >= *end {
                    return Poll::Ready(());
                }
                state.count += 1;
                let mine = state.count;
                state.waiting.insert((*end, mine), context.waker().clone());
                *number = Some(mine);
                Poll::Pending
            }
        }
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Sleep::Manual(manual, end, Some(number)) = self {
            manual.state().waiting.remove(&(*end, *number));
        }
    }
}

thread_local! {
    static HERE: RefCell<Option<Manual>> = const { RefCell::new(None) };
}

fn manual() -> Option<Manual> {
    HERE.with(|here| here.borrow().clone())
}

/// A clock that only moves when [`advance`](Manual::advance) is called.
#[derive(Debug, Clone)]
pub struct Manual(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    now: Instant,
    count: u64,
    waiting: BTreeMap<(Instant, u64), Waker>,
}

impl Manual {
    /// Replaces the clock of this thread until the returned guard is dropped.
    pub fn install() -> (Manual, ClockGuard) {
        let manual = Manual(Arc::new(Mutex::new(State {
            now: Instant::now(),
            count: 0,
            waiting: BTreeMap::new(),
        })));
        HERE.with(|here| *here.borrow_mut() = Some(manual.clone()));
        (manual, ClockGuard(()))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub fn now(&self) -> Instant {
        self.state().now
    }

    /// Moves to the next timer and wakes it; false if there is none.
    pub fn advance(&self) -> bool {
        let first = {
            let mut state = self.state();
            let Some(((end, _), waker)) = state.waiting.pop_first() else {
                return false;
            };
            state.now = state.now.max(end);
            waker
        };
        first.wake();
        true
    }
}

/// Restores the system clock when dropped.
#[derive(Debug)]
pub struct ClockGuard(());

impl Drop for ClockGuard {
    fn drop(&mut self) {
        HERE.with(|here| *here.borrow_mut() = None);
    }
}

/// A timeout for work on a whole database. `timeout` applies up to 4 GiB, and grows in proportion beyond that.
pub fn scaled_to_size(timeout: Duration, db_bytes: u64) -> Duration {
    let factor = (db_bytes as f64 / (4_u64 << 30) as f64).max(1.0);
    Duration::try_from_secs_f64(timeout.as_secs_f64() * factor).unwrap_or(timeout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_clock_fires_timers_in_order() {
        let (clock, _installed) = Manual::install();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .event_interval(u32::MAX)
            .build()
            .expect("a runtime");
        let start = now();
        let order = runtime.block_on(async {
            let heard = Arc::new(Mutex::new(Vec::new()));
            for hours in [3_u64, 1, 2] {
                let heard = Arc::clone(&heard);
                tokio::spawn(async move {
                    sleep(Duration::from_secs(hours * 3600)).await;
                    heard.lock().push(hours);
                });
            }
            let late = timeout(Duration::from_secs(60), std::future::pending::<()>());
            let late = tokio::spawn(late);
            for _ in 0..10 {
                tokio::task::yield_now().await;
                clock.advance();
            }
            assert_eq!(late.await.expect("no panic"), Err(Elapsed));
            Arc::into_inner(heard).expect("all are done").into_inner()
        });
        assert_eq!(order, [1, 2, 3]);
        assert_eq!(since(start), Duration::from_secs(3 * 3600));
    }
}
