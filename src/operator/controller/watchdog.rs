//! Liveness watchdogs: `/healthz` fails when one of them was not pinged in time.
//!
//! Invariants:
//! 1. Only conditions that a restart of the process fixes count, such as a task that hangs. An unreachable API server
//!    does not: a failed attempt is a ping.
//! 2. Dropping a [`WatchdogHandle`] ends the watchdog, except in a panic: then it fails until the task is started
//!    again.

use crate::system::clock::{self, Instant};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

#[derive(Debug, Clone, Default)]
pub struct Watchdog(Arc<Mutex<Deadlines>>);

#[derive(Debug, Default)]
struct Deadlines {
    next_id: u64,
    by_task: BTreeMap<String, Deadline>,
}

#[derive(Debug)]
struct Deadline {
    id: u64,
    last_ping: Instant,
    interval_max: Duration,
}

impl Watchdog {
    /// Watches a task that must ping at least every `interval_max`.
    pub fn watch(&self, task: String, interval_max: Duration) -> WatchdogHandle {
        let mut deadlines = self.deadlines();
        deadlines.next_id += 1;
        let deadline = Deadline {
            id: deadlines.next_id,
            last_ping: clock::now(),
            interval_max,
        };
        let id = deadline.id;
        deadlines.by_task.insert(task.clone(), deadline);
        WatchdogHandle {
            watchdog: self.clone(),
            task,
            id,
        }
    }

    /// Describes a task that is stuck, if there is one.
    pub fn stuck(&self) -> Option<String> {
        let deadlines = self.deadlines();
        let mut all = deadlines.by_task.iter();
        let (task, deadline) = all.find(|(_, deadline)| clock::since(deadline.last_ping) > deadline.interval_max)?;
        Some(format!(
            "{task} stuck for {}s (limit {}s)",
            clock::since(deadline.last_ping).as_secs(),
            deadline.interval_max.as_secs()
        ))
    }

    fn deadlines(&self) -> parking_lot::MutexGuard<'_, Deadlines> {
        self.0.lock()
    }
}

#[derive(Debug)]
pub struct WatchdogHandle {
    watchdog: Watchdog,
    task: String,
    id: u64,
}

impl WatchdogHandle {
    pub fn ping(&self) {
        let mut deadlines = self.watchdog.deadlines();
        let deadline = deadlines.by_task.get_mut(&self.task);
        if let Some(deadline) = deadline.filter(|deadline| deadline.id == self.id) {
            deadline.last_ping = clock::now();
        }
    }
}

impl Drop for WatchdogHandle {
    fn drop(&mut self) {
        let mut deadlines = self.watchdog.deadlines();
        let deadline = deadlines.by_task.get_mut(&self.task);
        let Some(deadline) = deadline.filter(|deadline| deadline.id == self.id) else {
            return;
        };
        if std::thread::panicking() {
            deadline.interval_max = Duration::ZERO;
        } else {
            deadlines.by_task.remove(&self.task);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOMENT: Duration = Duration::from_millis(5);

    #[test]
    fn reports_stuck_tasks_only() {
        let watchdog = Watchdog::default();
        let slow = watchdog.watch("sweep".into(), Duration::from_secs(3600));
        let quick = watchdog.watch("watch of Pod".into(), Duration::ZERO);
        std::thread::sleep(MOMENT);
        let stuck = watchdog.stuck().unwrap();
        assert!(stuck.contains("watch of Pod"), "{stuck}");
        drop(quick);
        assert_eq!(watchdog.stuck(), None);
        slow.ping();
        assert_eq!(watchdog.stuck(), None);
    }

    #[test]
    fn a_panicked_task_is_stuck_until_it_restarts() {
        let watchdog = Watchdog::default();
        let handle = watchdog.watch("reconcile of a/b".into(), Duration::from_secs(3600));
        let ended = std::thread::spawn(move || {
            let _handle = handle;
            panic!("on purpose");
        });
        assert!(ended.join().is_err());
        std::thread::sleep(MOMENT);
        assert!(watchdog.stuck().is_some());
        let _again = watchdog.watch("reconcile of a/b".into(), Duration::from_secs(3600));
        assert_eq!(watchdog.stuck(), None);
    }
}
