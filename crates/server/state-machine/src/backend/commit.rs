//! Commits a frozen table to the file, on any thread.
//!
//! Invariant: each job is one bolt transaction, synced before [`CommitJob::run`] returns. An error is fatal for the
//! member, except on a full disk.

use std::fmt;
use std::sync::Arc;

use disk::Disk;
use mutant::failpoint::{self, Point};

use super::storage_error;
use super::table::Tables;
use crate::error::Error;
use crate::schema::Bucket;

/// Fill percentage of the pages in the `key` bucket, which is append-only (etcd's value).
const KEY_FILL_PERCENT: f64 = 0.9;

/// Writes a frozen table to the file.
#[must_use = "a frozen table that is not committed blocks all later commits"]
pub struct CommitJob<D: Disk> {
    db: Arc<bolt::Db<D>>,
    tables: Arc<Tables>,
}

/// The result of a [`CommitJob`], to be passed to [`super::Backend::finish`].
#[must_use = "the frozen table stays in memory until Backend::finish is called"]
pub struct CommitResult<D: Disk> {
    file: bolt::ReadTx<D>,
}

impl<D: Disk> CommitJob<D> {
    pub(super) fn new(db: Arc<bolt::Db<D>>, tables: Arc<Tables>) -> Self {
        CommitJob { db, tables }
    }

    /// Writes and syncs the table, and opens the new state for reading.
    ///
    /// # Errors
    /// - [`Error::DiskFull`]: nothing has changed. Run the job again once there is space.
    /// - [`Error::Storage`]: the content of the disk is unknown and the member must stop.
    pub fn run(&self) -> Result<CommitResult<D>, Error> {
        failpoint::reach(Point::BeforeTransaction);
        let mut tx = self.db.write().map_err(storage_error)?;
        failpoint::reach(Point::AfterTransactionStart);

        tx.set_fill_percent(Bucket::Key.name(), KEY_FILL_PERCENT)
            .map_err(storage_error)?;
        for bucket in Bucket::ALL {
            let mut changes = self.tables.of(bucket).iter_from(b"").peekable();
            if changes.peek().is_some() {
                tx.create_bucket(bucket.name()).map_err(storage_error)?;
                tx.write_all(bucket.name(), changes.map(|(key, value)| (key.clone(), value.clone())))
                    .map_err(storage_error)?;
            }
        }

        failpoint::reach(Point::BeforeCommit);
        tx.commit().map_err(storage_error)?;
        failpoint::reach(Point::AfterCommit);
        Ok(CommitResult {
            file: self.db.read().map_err(storage_error)?,
        })
    }
}

impl<D: Disk> CommitResult<D> {
    pub(super) fn into_file(self) -> bolt::ReadTx<D> {
        self.file
    }
}

impl<D: Disk> fmt::Debug for CommitJob<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommitJob").finish_non_exhaustive()
    }
}

impl<D: Disk> fmt::Debug for CommitResult<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommitResult").finish_non_exhaustive()
    }
}
