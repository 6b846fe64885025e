//! Checks the structure of a snapshot file and computes its HashKV, in one read.

use crate::Error;
use crate::artifact::worker::blocking;
use archive::database::{Snapshot, Summary};
use std::path::Path;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Reads only the revisions.
pub(crate) async fn open(path: &Path) -> Result<Arc<Snapshot>, archive::Error> {
    let path = path.to_owned();
    blocking(move || Snapshot::open(&path)).await.map(Arc::new)
}

/// The thread stops when the caller is cancelled.
pub(crate) async fn examine(snapshot: &Arc<Snapshot>) -> Result<Summary, archive::Error> {
    let (snapshot, token) = (Arc::clone(snapshot), CancellationToken::new());
    let _cancel = token.clone().drop_guard();
    blocking(move || snapshot.examine(&|| token.is_cancelled())).await
}

/// Examines a file whose content was intact when it was written.
/// A failure is a local one, and proves nothing about a backup.
pub(crate) async fn examine_written(path: &Path) -> Result<(Arc<Snapshot>, Summary), Error> {
    let failed = |error| Error::Tool(format!("checking {}: {error}", path.display()));
    let snapshot = open(path).await.map_err(failed)?;
    let summary = examine(&snapshot).await.map_err(failed)?;
    Ok((snapshot, summary))
}
