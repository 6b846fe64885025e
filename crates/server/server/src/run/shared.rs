//! Runs the replica as a task among those of the connections.
//!
//! Invariants:
//! - One round runs at a time. No connection waits for one on the replica's own thread.
//! - That thread does nothing but ticks, so that heartbeats and elections are on time, however many connections have
//!   work.
//! - A panic may leave a round half done, so no other one follows. The lock is that of the standard library, which a
//!   panic poisons.
//!
//! Larger batches would save 5 to 20 % of the CPU time, but requests would wait longer. Holding proposals until the
//! previous ones are committed is slow with distant peers, and the policy `SCHED_BATCH` is slow on a busy node.

use std::sync::{Arc, Mutex, TryLockError};
use std::thread::{self, Thread};
use std::time::Instant;

use replica::Fatal;
use tokio::runtime::Handle;
use tokio::task::yield_now;

use super::{ExitReason, Progress, RunLoop};
use crate::handle::CommandSignal;

type End = Result<ExitReason, Fatal>;

struct State {
    /// `None` after the end.
    run_loop: Option<RunLoop>,
    end: Option<End>,
}

/// Returns when the run loop has ended.
pub(super) fn run(run_loop: RunLoop, signal: &Arc<CommandSignal>, runtime: &Handle) -> (RunLoop, End) {
    let state = Arc::new(Mutex::new(State {
        run_loop: Some(run_loop),
        end: None,
    }));
    runtime.spawn(handle_commands(state.clone(), signal.clone(), thread::current()));
    let ended = loop {
        let (has_more, next_tick) = {
            let mut state = state.lock().expect("the task of the run loop has panicked");
            let has_more = state.run_round();
            if let Some(end) = state.end.take()
                && let Some(run_loop) = state.run_loop.take()
            {
                break (run_loop, end);
            }
            (has_more, state.next_tick())
        };
        // The signal stays set if the task has found the run loop in use.
        if has_more || signal.is_set() {
            signal.wake();
        }
        thread::park_timeout(next_tick.saturating_duration_since(Instant::now()));
    };
    // The task ends as well.
    signal.wake();
    ended
}

async fn handle_commands(state: Arc<Mutex<State>>, signal: Arc<CommandSignal>, owner: Thread) {
    loop {
        signal.wait().await;
        let mut has_more = true;
        while has_more {
            // Connections that have received requests add them to the same round.
            yield_now().await;
            has_more = match state.try_lock() {
                Ok(mut state) if state.run_loop.is_some() => {
                    signal.reset();
                    let has_more = state.run_round();
                    if state.end.is_some() {
                        owner.unpark();
                        return;
                    }
                    has_more
                }
                Err(TryLockError::WouldBlock) => false,
                Ok(_) | Err(TryLockError::Poisoned(_)) => return,
            };
        }
    }
}

impl State {
    /// Returns whether there is more to do.
    fn run_round(&mut self) -> bool {
        let (Some(run_loop), None) = (&mut self.run_loop, &self.end) else {
            return false;
        };
        let command = run_loop.commands.try_recv().ok();
        let is_idle = command.is_none() && !run_loop.replica.has_work() && Instant::now() < run_loop.next_tick;
        if is_idle {
            return false;
        }
        match run_loop.run_round(command) {
            Ok(Progress::Idle) => return false,
            Ok(Progress::HasMore) => return true,
            Ok(Progress::Ended(reason)) => self.end = Some(Ok(reason)),
            Err(fatal) => self.end = Some(Err(fatal)),
        }
        false
    }

    fn next_tick(&self) -> Instant {
        let run_loop = self.run_loop.as_ref();
        run_loop.map_or_else(Instant::now, |run_loop| run_loop.next_tick)
    }
}
