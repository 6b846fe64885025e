//! Hooks for measuring a replica's work. The replica has no clock; an observer takes the time itself.

use std::fmt;

/// Work that is reported to an [`Observer`]. At most one kind is in progress on a thread at any time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Applying an entry.
    Apply,
    /// One step of a compaction of the key history.
    Compact,
    /// Making a `.snap` file and its record in the log durable.
    SaveSnapshot,
    /// Loading the database of a received snapshot.
    Restore,
}

/// Called on the threads of the replica, the log and the database; must not block.
pub trait Observer: fmt::Debug + Send + Sync {
    fn started(&self, work: Work);
    fn finished(&self, work: Work);
    /// An entry was applied: its kind of request, and whether it succeeded. Comes just before [`Observer::finished`].
    fn applied(&self, kind: &'static str, success: bool);
    /// A compaction step removed this many records; `done` if it was the last step.
    fn compacted(&self, records: u64, done: bool);
    /// This many leases have expired and are being revoked.
    fn leases_expired(&self, leases: usize);
}

pub(crate) fn observe<T>(observer: Option<&dyn Observer>, work: Work, run: impl FnOnce() -> T) -> T {
    observer.inspect(|observer| observer.started(work));
    let result = run();
    observer.inspect(|observer| observer.finished(work));
    result
}
