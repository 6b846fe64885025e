//! The last commit before the process exits.
//!
//! Invariant: if it succeeds, the database file alone has every write that this member has applied.

use disk::Disk;

use super::Replica;
use crate::error::Fatal;
use crate::io::{DatabaseJob, JobKind, Output};

impl<D: Disk> Replica<D> {
    /// Commits all applied entries to the database. The replica must not be fed or polled afterwards.
    ///
    /// # Errors
    /// [`Fatal::Uncommitted`] if the disk is full or a commit is still running; otherwise as [`Replica::feed`].
    pub fn close(&mut self) -> Result<(), Fatal> {
        // A received database has replaced the file, and is newer than everything that was applied.
        if self.snapshots.loading.is_some() {
            return Ok(());
        }
        self.commit_everything().map_err(Fatal::at_close)
    }

    fn commit_everything(&mut self) -> Result<(), Fatal> {
        // The last input may have started a commit that no thread has taken yet.
        for output in std::mem::take(&mut self.outputs) {
            if let Output::Database(DatabaseJob {
                kind: JobKind::Commit(job),
                ..
            }) = output
            {
                self.state.finish(job.run()?);
            }
        }
        if self.state.backend().is_committing() {
            return Err(Fatal::Uncommitted { is_disk_full: false });
        }

        self.finish_long_entry()?;
        Ok(self.state.commit()?)
    }
}
