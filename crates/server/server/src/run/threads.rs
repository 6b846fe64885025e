//! The worker threads of the run loop.
//!
//! Invariants:
//! - A thread finishes all its jobs and ends when its queue is closed. Its errors go to the run loop, which stops the
//!   member.
//! - On a full disk, a thread repeats its job until there is space or the member stops.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use disk::RealDisk;
use replica::state_machine::mvcc::{WatchHub, watch};
use replica::{DatabaseJob, Fatal, LogWriter, PersistJob, PersistReport};

use super::{Settings, log_messages};
use crate::handle::{Command, CommandSender};
use crate::metrics::Metrics;

/// For threads that may apply entries. etcd's log can hold transactions with 5,000 levels, each of which takes a few
/// KiB. Unused pages of a stack take no memory.
pub const STACK_BYTES: usize = 64 << 20;
/// Approximate limit for the entries in one sync, because the first of them waits for all others.
const BATCH_BYTES_MAX: usize = 16 << 20;
/// Time between two attempts to write to a full disk.
const SPACE_RETRY: Duration = Duration::from_secs(1);
/// Time between two checks for the end of a thread or of the member.
const POLL: Duration = Duration::from_millis(20);

pub(super) struct WorkerThread<J, R> {
    pub jobs: mpsc::Sender<J>,
    pub thread: JoinHandle<R>,
}

/// For threads that wait for space.
#[derive(Debug, Clone, Default)]
pub(super) struct Stopping {
    is_set: Arc<AtomicBool>,
    /// How many threads wait for space.
    waiting_for_space: Arc<AtomicUsize>,
}

impl Stopping {
    pub fn new(waiting_for_space: Arc<AtomicUsize>) -> Stopping {
        Stopping {
            is_set: Arc::default(),
            waiting_for_space,
        }
    }

    /// The member stops: no thread waits any longer.
    pub fn set(&self) {
        self.is_set.store(true, Ordering::Release);
    }

    /// Runs a job until it no longer fails for lack of space. `None` if the member stops before.
    fn retry_without_space<T>(
        &self,
        mut job: impl FnMut() -> Result<T, Fatal>,
        on_failure: impl Fn(&Fatal),
    ) -> Option<Result<T, Fatal>> {
        let mut is_waiting = false;
        let result = loop {
            let fatal = match job() {
                Err(fatal) if fatal.is_no_space() => fatal,
                result => break Some(result),
            };
            if !is_waiting {
                is_waiting = true;
                self.waiting_for_space.fetch_add(1, Ordering::Relaxed);
            }
            tracing::error!(error = %fatal, "the disk is full: writes wait until there is space");
            on_failure(&fatal);
            if !self.sleep(SPACE_RETRY) {
                break None;
            }
        };
        if is_waiting {
            self.waiting_for_space.fetch_sub(1, Ordering::Relaxed);
        }
        result
    }

    /// `false` if the member stops.
    fn sleep(&self, time: Duration) -> bool {
        let end = Instant::now() + time;
        while Instant::now() < end {
            if self.is_set.load(Ordering::Acquire) {
                return false;
            }
            thread::sleep(POLL);
        }
        true
    }
}

/// Waits for the end of a thread. `None` if its disk still hangs at the deadline, or if it panicked.
pub(super) fn join_until<R>(thread: JoinHandle<R>, deadline: Instant) -> Option<R> {
    while !thread.is_finished() {
        if Instant::now() >= deadline {
            let name = thread.thread().name().unwrap_or_default();
            tracing::warn!("the {name} thread is still waiting for its disk; stopping without it");
            return None;
        }
        thread::sleep(POLL);
    }
    thread.join().ok()
}

pub(super) fn spawn<R: Send + 'static>(
    name: &str,
    body: impl FnOnce() -> R + Send + 'static,
) -> io::Result<JoinHandle<R>> {
    thread::Builder::new()
        .name(name.to_owned())
        .stack_size(STACK_BYTES)
        .spawn(body)
}

/// Writes all waiting jobs with one sync.
pub(super) fn start_log_writer(
    mut writer: LogWriter<RealDisk>,
    commands: CommandSender,
    metrics: Arc<Metrics>,
    stopping: Stopping,
) -> io::Result<WorkerThread<PersistJob, Result<(), Fatal>>> {
    let (jobs, queue) = mpsc::channel::<PersistJob>();
    let thread = spawn("log", move || {
        while let Ok(first) = queue.recv() {
            let mut size = first.size();
            let mut batch = vec![first];
            while size < BATCH_BYTES_MAX
                && let Ok(next) = queue.try_recv()
            {
                size += next.size();
                batch.push(next);
            }

            metrics.wal_write_bytes.add(size as i64);
            let write = || write_log(&mut writer, &mut batch, &metrics);
            // There is no result if the member stops while the disk is full. Nothing in this batch was acknowledged
            // then.
            let Some(result) = stopping.retry_without_space(write, |_| {}) else {
                return Ok(());
            };

            let failed = result.is_err();
            if commands.send(Command::Persisted(result)).is_err() || failed {
                return Ok(());
            }
        }
        writer.close()
    })?;
    Ok(WorkerThread { jobs, thread })
}

fn write_log(
    writer: &mut LogWriter<RealDisk>,
    batch: &mut Vec<PersistJob>,
    metrics: &Metrics,
) -> Result<PersistReport, Fatal> {
    let snapshot = batch.iter().filter_map(PersistJob::own_snapshot).max();
    let started = Instant::now();
    let written = writer.write(batch);
    metrics.wal_write.observe_duration(started.elapsed());
    let sync_due = written?;
    let started = Instant::now();
    let synced = writer.sync(batch);
    if sync_due {
        metrics.wal_fsync.observe_duration(started.elapsed());
        log_messages::log_synced(started.elapsed());
    }
    let report = synced?;
    if let Some(snapshot_index) = snapshot {
        tracing::info!(snapshot_index, "saved snapshot to disk");
    }
    Ok(report)
}

/// Decrements `unfinished` after each job.
pub(super) fn start_database_writer(
    commands: CommandSender,
    settings: &Settings,
    unfinished: Arc<AtomicUsize>,
    stopping: Stopping,
) -> io::Result<WorkerThread<DatabaseJob<RealDisk>, ()>> {
    let (jobs, queue) = mpsc::channel::<DatabaseJob<RealDisk>>();
    let (metrics, pacer) = (settings.metrics.clone(), settings.pacer.clone());
    let thread = spawn("database", move || {
        while let Ok(job) = queue.recv() {
            let (started, is_commit) = (pacer.now(), job.is_commit());
            let report = |fatal: &Fatal| {
                commands.send(Command::DatabaseFull(fatal.to_string())).ok();
            };
            let result = stopping.retry_without_space(|| job.run(), report);
            // There is no result if the member stops while the disk is full. Try once more, because space may have been
            // freed since the last attempt.
            let result = result.unwrap_or_else(|| job.run());

            if is_commit {
                // Alerts take this metric for the latency of the disk, so it must not grow with the size of a commit.
                let ended = pacer.now();
                metrics
                    .backend_commit
                    .observe_duration(ended - pacer.last_window_start(started));
                metrics.database_commit.observe_duration(ended - started);
            }

            // The job keeps the database file open.
            drop(job);
            commands.send(Command::Database(result)).ok();
            unfinished.fetch_sub(1, Ordering::Release);
        }
    })?;
    Ok(WorkerThread { jobs, thread })
}

/// Updates watchers that are behind.
pub(super) struct WatchThread {
    /// Dropped to stop the thread.
    running: mpsc::Sender<()>,
    wake: Arc<dyn watch::Notify>,
    thread: JoinHandle<()>,
}

struct WakeSender(mpsc::SyncSender<()>);

impl watch::Notify for WakeSender {
    fn notify(&self) {
        // If the queue is full, the thread will wake up anyway.
        self.0.try_send(()).ok();
    }
}

impl WatchThread {
    pub fn start(hub: WatchHub<RealDisk>, clock: Instant) -> io::Result<WatchThread> {
        let (running, stopped) = mpsc::channel();
        let (wake, woken) = mpsc::sync_channel(1);
        let wake = Arc::new(WakeSender(wake));
        hub.set_driver(wake.clone());
        let thread = spawn("watches", move || {
            loop {
                let status = hub.step(clock.elapsed(), watch::StepBudget::default());
                if let Err(error) = &status {
                    // If the file is damaged, the next tick stops the member. Until then, watchers must not skip
                    // events.
                    tracing::error!(%error, "cannot read events for watchers that are behind");
                }
                if !matches!(status, Ok(watch::CatchUpStatus::More)) {
                    woken.recv_timeout(hub.time_to_step(clock.elapsed())).ok();
                }
                if matches!(stopped.try_recv(), Err(mpsc::TryRecvError::Disconnected)) {
                    return;
                }
            }
        })?;
        Ok(WatchThread { running, wake, thread })
    }

    pub fn stop(self) {
        drop(self.running);
        self.wake.notify();
        self.thread.join().ok();
    }
}

#[cfg(test)]
mod tests {
    use replica::state_machine::Error;

    use super::*;

    fn no_space() -> Fatal {
        Fatal::Storage(Error::DiskFull("no space left".into()))
    }

    #[test]
    fn a_thread_that_waits_for_space_is_counted_until_it_continues_or_stops() {
        let waiting = Arc::new(AtomicUsize::new(0));
        let stopping = Stopping::new(waiting.clone());
        let mut seen = Vec::new();
        let job = || {
            seen.push(waiting.load(Ordering::Relaxed));
            if seen.len() < 2 { Err(no_space()) } else { Ok(()) }
        };
        let result = stopping.retry_without_space(job, |_| {});
        assert!(matches!(result, Some(Ok(()))));
        assert_eq!((seen, waiting.load(Ordering::Relaxed)), (vec![0, 1], 0));

        stopping.set();
        let stopped = stopping.retry_without_space(|| Err::<(), _>(no_space()), |_| {});
        assert!(stopped.is_none());
        assert_eq!(waiting.load(Ordering::Relaxed), 0);
    }
}
