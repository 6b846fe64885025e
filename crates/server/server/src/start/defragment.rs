//! Defragmentation at startup (`--bootstrap-defrag-threshold-megabytes`; etcd server/etcdserver/bootstrap.go).

use disk::RealDisk;
use replica::state_machine::backend::storage_error;
use replica::{Fatal, Replica};

/// Large steps, because no request has to wait for the database yet.
const PAGES_PER_STEP: u64 = 16 * 1024;

/// Returns unused space of the database to the file system if it is at least the threshold; 0 disables it. After an
/// error the replica must not be used.
pub(super) fn defragment(replica: &mut Replica<RealDisk>, threshold_megabytes: u64) -> Result<(), Fatal> {
    if threshold_megabytes == 0 {
        return Ok(());
    }
    let backend = replica.state().backend();
    let (db, size, in_use) = (backend.db().clone(), backend.size(), backend.size_in_use());
    let mut done = size.saturating_sub(in_use) < threshold_megabytes.saturating_mul(1 << 20);
    let action = if done {
        "Skipping defragmentation"
    } else {
        "defragmenting"
    };
    tracing::info!(
        current_db_size_bytes = size,
        current_db_size_in_use_bytes = in_use,
        "{action}"
    );
    while !done {
        done = db.compact_step(PAGES_PER_STEP).map_err(storage_error)?.done;
        // Releases the pages that this step has moved.
        replica.refresh_database()?;
    }
    Ok(())
}
