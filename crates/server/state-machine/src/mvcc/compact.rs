//! Incremental compaction (`etcd server/storage/mvcc/kvstore_compaction.go`).
//!
//! Invariants:
//! - `scheduledCompactRev` is written when a compaction is accepted, and `finishedCompactRev` together with the last
//!   batch of deletions. The backend preserves this order, so an interrupted compaction resumes after a restart.
//! - At most one compaction waits for the one that runs. A later one replaces it, and removes the records of both.
//! - Each step handles a limited number of keys or records, and of bytes.
//! - Reading records is expensive and can run on any thread ([`CompactJob`]). The thread that applies entries deletes
//!   the records found.
//! - Only records ≤ the compacted revision are deleted, so neither writers nor readers of later revisions are affected.

use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use disk::Disk;
use mutant::failpoint::{self, Point};

use super::hash::KvHasher;
use super::revision::Revision;
use super::store::{Shared, Store};
use crate::backend::Backend;
use crate::error::Error;
use crate::schema::{Bucket, FINISHED_COMPACT, SCHEDULED_COMPACT};

/// The number of records per step; etcd uses the same value, with a step every 10 ms.
pub const BATCH: usize = 1000;

/// A step also ends after this many bytes of records, because a commit may wait for it.
const STEP_BYTES_MAX: usize = 2 << 20;

/// An unfinished compaction.
#[derive(Debug)]
pub(super) struct Compaction {
    revision: i64,
    /// The revision of the previous compaction; -1 if there was none.
    previous: i64,
    /// Whether the hash covers all records since the previous compaction, so that it equals that of other members.
    /// False if the compaction was interrupted by a restart, or has replaced the previous one.
    hash_complete: bool,
    has_started: bool,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    /// Compacting the index: the next key, and the revisions to keep so far.
    Index(Bytes, Vec<Revision>),
    /// Deleting records: the next record and the hasher.
    Records(Bytes, KvHasher),
}

/// One step of a compaction, which can run on any thread. Pass the result to [`Store::compact_finish`].
#[must_use = "the compaction waits for its result"]
pub struct CompactJob<D: Disk> {
    shared: Arc<Shared<D>>,
    compaction: Compaction,
    budget: usize,
    epoch: u64,
}

/// The result of a [`CompactJob`].
#[must_use = "the compaction waits for it"]
#[derive(Debug)]
pub struct CompactResult {
    compaction: Compaction,
    dropped: Vec<Bytes>,
    done: bool,
    epoch: u64,
    /// The keys or records that the step has visited.
    pub items: usize,
    /// The size of those records.
    pub bytes: usize,
    /// The size of the records that stay among deleted ones. The next commit may have to copy them.
    pub surviving_bytes: usize,
}

/// The progress of the oldest compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompactionStatus {
    /// No compaction is pending.
    Idle,
    /// The compaction needs more steps.
    InProgress,
    /// The compaction at this revision has finished; the next commit makes it durable.
    Finished(i64),
}

impl Compaction {
    pub(super) fn new(revision: i64, previous: i64, hash_complete: bool) -> Self {
        Compaction {
            revision,
            previous,
            hash_complete,
            has_started: false,
            phase: Phase::Index(Bytes::new(), Vec::new()),
        }
    }
}

impl<D: Disk> Store<D> {
    /// Accepts a compaction: revisions below `revision` can no longer be read. [`Store::compact_step`] deletes the
    /// records.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the revision is not above that of the last compaction, [`Error::FutureRevision`],
    /// [`Error::Storage`].
    pub fn compact(&mut self, backend: &mut Backend<D>, revision: i64) -> Result<(), Error> {
        let (current, previous) = self.shared.with(|state| (state.current, state.compacted));
        if revision <= previous {
            return Err(Error::Compacted);
        }
        if revision > current {
            return Err(Error::FutureRevision);
        }
        self.shared.backlog.compact(&self.shared, revision);
        backend.put(
            Bucket::Meta,
            Bytes::from_static(SCHEDULED_COMPACT),
            Revision::start_of(revision).encode(),
        );
        // Each compaction reads all records. One that has started is finished, or frequent ones would never end.
        let replaced = self.compactions.pop_back_if(|waiting| !waiting.has_started);
        // The hash equals that of other members only if the previous compaction has removed its records before.
        let compaction = Compaction::new(revision, previous, replaced.is_none());
        self.compactions.push_back(compaction);
        Ok(())
    }

    /// Whether any compaction is unfinished.
    pub fn is_compacting(&self) -> bool {
        self.compact_job_running || !self.compactions.is_empty()
    }

    /// Whether a compaction waits for an earlier one.
    pub fn has_compaction_backlog(&self) -> bool {
        self.compactions.len() + usize::from(self.compact_job_running) > 1
    }

    /// The number of records deleted by compactions since the store was opened.
    pub fn records_compacted(&self) -> u64 {
        self.records_compacted
    }

    /// The number of records that compactions have read. It also grows during a step, which takes seconds on a slow
    /// disk.
    pub fn records_scanned(&self) -> u64 {
        self.shared.records_scanned.load(Ordering::Relaxed)
    }

    /// Returns the next step of the oldest compaction, for at most `budget` keys or records. `None` if no compaction is
    /// pending or the previous step has not finished.
    pub fn compact_job(&mut self, budget: usize) -> Option<CompactJob<D>> {
        if self.compact_job_running {
            return None;
        }
        let mut compaction = self.compactions.pop_front()?;
        compaction.has_started = true;
        self.compact_job_running = true;
        Some(CompactJob {
            shared: self.shared.clone(),
            compaction,
            budget: budget.max(1),
            epoch: self.epoch,
        })
    }

    /// Applies the result of a job. Ignores it if the store has switched to another database since
    /// ([`Store::restore`]).
    pub fn compact_finish(&mut self, backend: &mut Backend<D>, piece: CompactResult) -> CompactionStatus {
        if piece.epoch != self.epoch {
            return if self.is_compacting() {
                CompactionStatus::InProgress
            } else {
                CompactionStatus::Idle
            };
        }

        self.compact_job_running = false;
        self.records_compacted += piece.dropped.len() as u64;
        for key in piece.dropped {
            backend.delete(Bucket::Key, key);
        }
        if !piece.done {
            self.compactions.push_front(piece.compaction);
            return CompactionStatus::InProgress;
        }

        // The marker follows the last deletions, so that a restart resumes an unfinished compaction.
        let revision = piece.compaction.revision;
        failpoint::reach(Point::BeforeFinishCompaction);
        backend.put(
            Bucket::Meta,
            Bytes::from_static(FINISHED_COMPACT),
            Revision::start_of(revision).encode(),
        );
        failpoint::reach(Point::AfterFinishCompaction);

        // An incomplete hash could differ from the other members' hashes and raise an alarm, so it is not kept.
        if let Phase::Records(_, hasher) = &piece.compaction.phase
            && piece.compaction.hash_complete
        {
            self.shared.hashes.lock().insert(hasher.hash());
        }
        CompactionStatus::Finished(revision)
    }

    /// Runs the next step on the current thread.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub fn compact_step(&mut self, backend: &mut Backend<D>, budget: usize) -> Result<CompactionStatus, Error> {
        match self.compact_job(budget) {
            Some(job) => Ok(self.compact_finish(backend, job.run()?)),
            None if self.is_compacting() => Ok(CompactionStatus::InProgress),
            None => Ok(CompactionStatus::Idle),
        }
    }
}

impl<D: Disk> CompactJob<D> {
    /// Compacts part of the index, or finds records to delete.
    ///
    /// # Errors
    /// [`Error::Storage`]: the member must stop.
    pub fn run(mut self) -> Result<CompactResult, Error> {
        let revision = self.compaction.revision;
        let (mut dropped, mut done) = (Vec::new(), false);
        let (mut items, mut bytes, mut kept_bytes) = (0, 0, 0);

        match &mut self.compaction.phase {
            Phase::Index(from, kept) => {
                items = self.budget;
                match self
                    .shared
                    .with_mut(|state| state.index.compact(from, revision, self.budget, kept))
                {
                    Some(next) => *from = next,
                    None => {
                        // The whole index is compacted. The next steps drop the records that it has not kept.
                        let mut keep = std::mem::take(kept);
                        keep.sort_unstable();
                        let hasher = KvHasher::new(self.compaction.previous, revision, keep);
                        self.compaction.phase = Phase::Records(Bytes::new(), hasher);
                    }
                }
            }
            Phase::Records(from, hasher) => {
                let mut stopped_at = None;
                let end = Revision::start_of(revision + 1).encode();
                let records = self.shared.with(|state| state.backend.snapshot(Bucket::Key));
                records.for_each(from, Some(&end), |key, value| {
                    let (at, tombstone) = Revision::decode(&key)?;
                    self.shared.records_scanned.fetch_add(1, Ordering::Relaxed);
                    hasher.record(at, tombstone, &key, &value);
                    if hasher.keeps(at) {
                        kept_bytes += key.len() + value.len();
                    } else {
                        // Copy the key: a slice would keep its page in memory until the commit.
                        dropped.push(Bytes::copy_from_slice(&key));
                    }

                    (items, bytes) = (items + 1, bytes + value.len());
                    if items < self.budget && bytes < STEP_BYTES_MAX {
                        return Ok(ControlFlow::Continue(()));
                    }
                    stopped_at = Some(at);
                    Ok(ControlFlow::Break(()))
                })?;

                match stopped_at {
                    Some(last) => {
                        *from = Revision {
                            main: last.main,
                            sub: last.sub + 1,
                        }
                        .encode();
                    }
                    None => done = true,
                }
            }
        }

        Ok(CompactResult {
            compaction: self.compaction,
            // The next commit copies kept records only from leaves that have lost a record.
            surviving_bytes: if dropped.is_empty() { 0 } else { kept_bytes },
            dropped,
            done,
            items,
            bytes,
            epoch: self.epoch,
        })
    }
}

impl<D: Disk> fmt::Debug for CompactJob<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CompactJob")
            .field("compaction", &self.compaction)
            .finish_non_exhaustive()
    }
}
