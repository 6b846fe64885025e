//! The memory of the events that wait for clients.
//!
//! Invariants:
//! - An event counts once, however many watchers share it, until the last of them has sent it.
//! - As the memory fills, queues get shorter first. Then new watchers stop reading history, and watchers that were
//!   current stop last. A client that keeps up with its events never waits.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// A queue with less than this always accepts events.
const QUEUE_BYTES_MIN: usize = 64 << 10;
/// A smaller window would not be worth its search.
const WINDOW_BYTES_MIN: usize = 128 << 10;
/// A window takes this fraction of the free memory, so that many watchers can catch up at different revisions.
const WINDOWS: usize = 32;

#[derive(Debug)]
pub struct EventMemory {
    used: AtomicUsize,
    capacity: AtomicUsize,
    revision_bytes_max: AtomicUsize,
}

impl Default for EventMemory {
    fn default() -> EventMemory {
        EventMemory {
            used: 0.into(),
            capacity: usize::MAX.into(),
            revision_bytes_max: usize::MAX.into(),
        }
    }
}

impl EventMemory {
    /// A revision cannot be split, so one may exceed `capacity`, up to `revision_bytes_max`.
    pub fn set_limits(&self, capacity: usize, revision_bytes_max: usize) {
        self.capacity.store(capacity, Relaxed);
        self.revision_bytes_max.store(revision_bytes_max, Relaxed);
    }

    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Whether watchers have to wait before they read history.
    pub fn is_short(&self) -> bool {
        self.free_of_quarters(3) == 0
    }

    pub(super) fn is_full(&self) -> bool {
        self.free_of_quarters(4) == 0
    }

    /// The size up to which a queue accepts events.
    pub(super) fn queue_bytes(&self) -> usize {
        QUEUE_BYTES_MIN.max(self.free_of_quarters(1))
    }

    pub(super) fn window_bytes(&self) -> usize {
        WINDOW_BYTES_MIN.max(self.free_of_quarters(2) / WINDOWS)
    }

    pub(super) fn revision_bytes_max(&self) -> usize {
        self.revision_bytes_max.load(Relaxed)
    }

    fn free_of_quarters(&self, quarters: usize) -> usize {
        (self.capacity.load(Relaxed) / 4 * quarters).saturating_sub(self.used())
    }

    pub(super) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        self.used.fetch_add(bytes, Relaxed);
        Charge {
            memory: self.clone(),
            bytes,
        }
    }
}

/// Counts as used until it is dropped.
#[derive(Debug)]
pub(super) struct Charge {
    memory: Arc<EventMemory>,
    pub bytes: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.memory.used.fetch_sub(self.bytes, Relaxed);
    }
}

impl PartialEq for Charge {
    fn eq(&self, other: &Charge) -> bool {
        self.bytes == other.bytes
    }
}
