//! One worker per object, so that a slow reconciliation never delays another object. Each has a queue of length one.
//!
//! Invariants:
//! 1. An object has at most one worker, which does one thing at a time.
//! 2. No wake-up is lost: one that arrives during a reconciliation causes another.
//! 3. A worker that ended, even by a panic, is replaced while its object exists ([`Workers::sweep`]).
//! 4. No worker starts before the first sweep, which only the leader runs.

use crate::operator::runtime::kubernetes::api_client::cache::Key;
use crate::system::clock;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

/// Events come in bursts (half a dozen when a pod starts). Those within this time cause one reconciliation.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// A queued worker checks this often whether it must still wait: status updates do not wake it.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

pub type Work = Pin<Box<dyn Future<Output = ()> + Send>>;
type Start = Box<dyn Fn(Key, Requeue) -> Option<Work> + Send + Sync>;

#[derive(Debug, Clone)]
pub struct Requeue {
    wake: Arc<Notify>,
    stop: watch::Receiver<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WakeReason {
    Timer,
    Event,
    Shutdown,
}

/// How the wait in a queue has ended.
#[derive(Debug)]
pub enum Queued<T> {
    Admitted(T),
    /// The worker need not wait, or not any more.
    Exempt,
    Shutdown,
}

impl Requeue {
    /// Waits for `pause`, for an event (but at least `min_pause`), or for the shutdown.
    pub async fn wait(&mut self, pause: Duration, min_pause: Duration) -> WakeReason {
        let wake = Arc::clone(&self.wake);
        let event = async {
            clock::sleep(min_pause.min(pause)).await;
            wake.notified().await;
            clock::sleep(DEBOUNCE).await;
        };
        let reason = tokio::select! {
            biased;
            () = event => WakeReason::Event,
            () = clock::sleep(pause) => WakeReason::Timer,
            _ = self.stop.wait_for(|stop| *stop) => WakeReason::Shutdown,
        };
        if *self.stop.borrow() {
            WakeReason::Shutdown
        } else {
            reason
        }
    }

    /// Waits for `turn` as long as `must_wait` holds, which is checked at first and after each event.
    pub async fn queue<T>(&mut self, turn: impl Future<Output = T>, must_wait: impl Fn() -> bool) -> Queued<T> {
        let mut turn = std::pin::pin!(turn);
        while must_wait() {
            tokio::select! {
                biased;
                reason = self.wait(RECHECK_INTERVAL, Duration::ZERO) => if reason == WakeReason::Shutdown {
                    return Queued::Shutdown;
                },
                turn = &mut turn => return Queued::Admitted(turn),
            }
        }
        Queued::Exempt
    }
}

struct Worker {
    wake: Arc<Notify>,
    task: JoinHandle<()>,
}

/// The workers of one kind.
#[derive(Clone)]
pub struct Workers {
    kind: &'static str,
    start: Arc<Start>,
    stop: watch::Receiver<bool>,
    has_swept: Arc<AtomicBool>,
    running: Arc<Mutex<HashMap<Key, Worker>>>,
}

impl Workers {
    /// `start` returns the work for an object, or `None` if the object does not exist.
    pub fn new(
        kind: &'static str,
        stop: watch::Receiver<bool>,
        start: impl Fn(Key, Requeue) -> Option<Work> + Send + Sync + 'static,
    ) -> Workers {
        Workers {
            kind,
            start: Arc::new(Box::new(start)),
            stop,
            has_swept: Arc::default(),
            running: Arc::default(),
        }
    }

    /// Wakes the worker of an object, and starts one if there is none.
    pub fn wake(&self, key: &Key) {
        let mut running = self.running.lock();
        match running.get(key) {
            // A worker that is not waiting gets the notification when it does.
            Some(worker) if !worker.task.is_finished() => worker.wake.notify_one(),
            _ if *self.stop.borrow() || !self.has_swept.load(Ordering::Acquire) => {}
            _ => {
                let wake = Arc::new(Notify::new());
                let requeue = Requeue {
                    wake: Arc::clone(&wake),
                    stop: self.stop.clone(),
                };
                match (self.start)(key.clone(), requeue) {
                    Some(work) => {
                        let task = tokio::spawn(work);
                        running.insert(key.clone(), Worker { wake, task });
                    }
                    None => {
                        running.remove(key);
                    }
                }
            }
        }
    }

    /// Starts missing workers, after a race or a panic.
    pub fn sweep(&self, keys: impl Iterator<Item = Key>) {
        self.has_swept.store(true, Ordering::Release);
        let idle: Vec<Key> = {
            let mut running = self.running.lock();
            let idle = keys
                .filter(|key| running.get(key).is_none_or(|worker| worker.task.is_finished()))
                .collect();
            running.retain(|key, worker| {
                let ended = worker.task.is_finished();
                if ended {
                    tracing::debug!(kind = self.kind, %key, "worker ended");
                }
                !ended
            });
            idle
        };
        for key in idle {
            self.wake(&key);
        }
    }

    pub fn count(&self) -> usize {
        self.running.lock().len()
    }

    /// Waits for all workers, and aborts those that take longer than `grace`. Signal the shutdown first.
    pub async fn finish(&self, grace: Duration) {
        let workers: Vec<(Key, Worker)> = {
            let mut running = self.running.lock();
            running.drain().collect()
        };
        let end = clock::now() + grace;
        for (key, mut worker) in workers {
            if clock::timeout_at(end, &mut worker.task).await.is_err() {
                tracing::warn!(
                    kind = self.kind,
                    %key,
                    "aborted at shutdown; the next operator resumes from the observed state"
                );
                worker.task.abort();
            }
        }
    }

    /// Aborts all workers in the middle of their work.
    pub fn abort(&self) {
        let mut running = self.running.lock();
        for (_, worker) in running.drain() {
            worker.task.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;

    fn key(name: &str) -> Key {
        Key {
            namespace: "n".into(),
            name: name.into(),
        }
    }

    /// A worker that counts its runs, which take 200 ms each.
    fn counting(stop: watch::Receiver<bool>, runs: &Arc<AtomicUsize>) -> Workers {
        let runs = Arc::clone(runs);
        Workers::new("test", stop, move |_, mut requeue| {
            let runs = Arc::clone(&runs);
            Some(Box::pin(async move {
                loop {
                    clock::sleep(Duration::from_millis(200)).await;
                    runs.fetch_add(1, Ordering::SeqCst);
                    if requeue.wait(Duration::from_secs(3600), Duration::ZERO).await == WakeReason::Shutdown {
                        return;
                    }
                }
            }))
        })
    }

    /// Runs `work`, and fires the next timer whenever all tasks have had their turn.
    async fn run(time: &clock::Manual, work: impl Future<Output = ()>) {
        let advance = async {
            loop {
                tokio::task::yield_now().await;
                time.advance();
            }
        };
        tokio::select! {
            biased;
            () = work => {}
            _ = advance => {}
        }
    }

    #[tokio::test]
    async fn wake_ups_during_a_run_cause_one_more() {
        let (time, _installed) = clock::Manual::install();
        let (_stop, stopped) = watch::channel(false);
        let runs = Arc::new(AtomicUsize::new(0));
        let workers = counting(stopped, &runs);
        workers.wake(&key("a"));
        assert_eq!(workers.count(), 0, "not the leader yet");
        workers.sweep([key("a")].into_iter());
        run(&time, clock::sleep(Duration::from_millis(100))).await;
        for _ in 0..10 {
            workers.wake(&key("a"));
        }
        run(&time, clock::sleep(Duration::from_secs(2))).await;
        assert_eq!(runs.load(Ordering::SeqCst), 2);
        assert_eq!(workers.count(), 1);
    }

    #[tokio::test]
    async fn shutdown_finishes_running_workers_only() {
        let (time, _installed) = clock::Manual::install();
        let (stop, stopped) = watch::channel(false);
        let runs = Arc::new(AtomicUsize::new(0));
        let workers = counting(stopped, &runs);
        workers.sweep([key("a")].into_iter());
        run(&time, clock::sleep(Duration::from_millis(100))).await;
        stop.send(true).unwrap();
        workers.wake(&key("b"));
        run(&time, workers.finish(Duration::from_secs(5))).await;
        assert_eq!(runs.load(Ordering::SeqCst), 1, "a finished its run, b never started");
    }

    #[tokio::test]
    async fn an_event_can_exempt_a_queued_worker() {
        let (_stop, stop) = watch::channel(false);
        let wake = Arc::new(Notify::new());
        let mut requeue = Requeue {
            wake: Arc::clone(&wake),
            stop,
        };
        let must_wait = AtomicBool::new(true);
        let queued = requeue.queue(std::future::pending::<()>(), || must_wait.load(Ordering::SeqCst));
        let (queued, ()) = tokio::join!(biased; queued, async {
            must_wait.store(false, Ordering::SeqCst);
            wake.notify_one();
        });
        assert!(matches!(queued, Queued::Exempt));
    }

    #[tokio::test]
    async fn sweep_replaces_a_panicked_worker() {
        let (time, _installed) = clock::Manual::install();
        let (_stop, stopped) = watch::channel(false);
        let started = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&started);
        let workers = Workers::new("test", stopped, move |_, _| {
            let first = count.fetch_add(1, Ordering::SeqCst) == 0;
            Some(Box::pin(async move {
                assert!(!first, "the first one panics on purpose");
                std::future::pending().await
            }))
        });
        workers.sweep([key("a")].into_iter());
        run(&time, clock::sleep(Duration::from_millis(100))).await;
        workers.sweep([key("a")].into_iter());
        run(&time, clock::sleep(Duration::from_millis(100))).await;
        workers.sweep([key("a")].into_iter());
        assert_eq!(started.load(Ordering::SeqCst), 2);
    }
}
