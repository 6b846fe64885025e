//! What one step of an entry may do: a bounded amount of work, and no waiting for the disk.

use std::fmt;

use disk::Disk;

use crate::error::Error;
use crate::mvcc::ReadView;

/// The work that one step may do, in keys. This takes a few milliseconds.
pub const STEP_WORK: usize = 1024;

/// Brings the records that the next step of an entry needs into the caches.
pub struct Prefetch(Box<dyn FnOnce() + Send>);

impl Prefetch {
    /// Waits for the disk. Errors are left to the next step, which makes the same read.
    pub fn run(self) {
        (self.0)();
    }
}

impl fmt::Debug for Prefetch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Prefetch")
    }
}

/// The work that is left in a step.
#[derive(Debug)]
pub struct Budget {
    work: usize,
    left: usize,
    /// How many further reads may wait for the disk.
    waiting_reads: usize,
    prefetch: Option<Prefetch>,
}

impl Budget {
    /// For a thread that may wait for the disk.
    pub fn new(work: usize) -> Budget {
        Budget {
            work,
            left: work,
            waiting_reads: usize::MAX,
            prefetch: None,
        }
    }

    /// For the thread that applies entries. A read that was prefetched may wait, because not every file system tells
    /// what it has cached.
    pub(crate) fn for_entry(work: usize, is_prefetched: bool) -> Budget {
        Budget {
            waiting_reads: usize::from(is_prefetched),
            ..Budget::new(work)
        }
    }

    pub fn left(&self) -> usize {
        self.left
    }

    pub fn is_spent(&self) -> bool {
        self.left == 0 || self.prefetch.is_some()
    }

    pub fn spend(&mut self, work: usize) {
        self.left = self.left.saturating_sub(work);
    }

    /// Runs a read that the writes depend on, with the work that it may do. If it would wait for the disk, returns
    /// `None` and ends the step.
    pub(super) fn read<D: Disk, T>(
        &mut self,
        view: &ReadView<D>,
        read: impl Fn(&ReadView<D>, usize) -> Result<T, Error> + Send + 'static,
    ) -> Result<Option<T>, Error> {
        if let Some(fewer) = self.waiting_reads.checked_sub(1) {
            self.waiting_reads = fewer;
            return read(view, self.left).map(Some);
        }
        let result = disk::without_waiting(|| read(view, self.left));
        if result.is_none() {
            let (view, work) = (view.clone(), self.work);
            self.prefetch = Some(Prefetch(Box::new(move || drop(read(&view, work)))));
        }
        result.transpose()
    }

    /// The read that has ended the step.
    pub(crate) fn into_prefetch(self) -> Option<Prefetch> {
        self.prefetch
    }
}
