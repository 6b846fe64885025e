//! What the suites share: clusters, child processes, load, faults and reports.

pub mod access;
pub mod api_server;
pub mod gateway;
pub mod generator;
pub mod hanging_disk;
pub mod history;
pub mod isolation;
pub mod load;
pub mod local;
pub mod memory_group;
pub mod namespace;
pub mod process;
pub mod relay;
pub mod report;
pub mod s3;
pub mod servers;
pub mod slow_link;
pub mod tmpfs;
pub mod usage;
pub mod wait;
pub mod watcher;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
