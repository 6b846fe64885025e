//! Receives a snapshot from the leader into the snapshot directory.
//!
//! Invariant: a disk that hangs blocks at most [`WRITERS_MAX`] threads, however often the leader retries.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use disk::Pacer as _;
use proto::raftpb::Message;
use replica::Stall;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::{Stream, StreamExt as _};

use super::{Command, Handle};
use crate::error::Error;
use crate::metrics::Metrics;
use crate::pacing::DiskPacer;

/// A new leader need not wait for the transfer of the previous one.
const WRITERS_MAX: usize = 2;
const CHUNKS_AHEAD: usize = 2;

pub(crate) struct SnapshotWriters(Arc<Semaphore>);

impl Default for SnapshotWriters {
    fn default() -> SnapshotWriters {
        SnapshotWriters(Arc::new(Semaphore::new(WRITERS_MAX)))
    }
}

/// The chunks of a database file.
pub type Database = Pin<Box<dyn Stream<Item = io::Result<Bytes>> + Send>>;

impl Handle {
    /// Saves a snapshot from the leader: `message` is its `MsgSnap`, `database` the file image that follows. Returns
    /// the size once the file is durable and raft has the message; only then is the sender answered with 204.
    pub async fn deliver_snapshot(&self, message: Message, database: Database) -> Result<u64, Error> {
        let metrics = &self.shared.metrics;
        let (started, from) = (Instant::now(), format!("{:x}", message.from));
        let inflight = metrics.snapshot_receive_inflights.with(&[&from]);
        let _inflight = inflight.track();
        let size = self.save_snapshot(message, database).await;
        match &size {
            Ok(_) => {
                metrics.snap_db_save.observe_duration(started.elapsed());
                metrics
                    .snapshot_receive_duration
                    .with(&[&from])
                    .observe_duration(started.elapsed());
                metrics.snapshot_receive_success.with(&[&from]).inc();
            }
            Err(_) => metrics.snapshot_receive_failures.with(&[&from]).inc(),
        }
        size
    }

    async fn save_snapshot(&self, message: Message, mut database: Database) -> Result<u64, Error> {
        self.check_addresses(&message)?;
        let index = message
            .snapshot
            .as_ref()
            .and_then(|snapshot| snapshot.metadata.as_ref())
            .map_or(0, |meta| meta.index);
        if index == 0 {
            return Err(Error::Internal("the MsgSnap has no snapshot index".into()));
        }

        // If the disk hangs, each retry of the leader would otherwise block another thread.
        let permit = self.shared.snapshot_writers.0.clone().try_acquire_owned().ok();
        let Some(permit) = permit.filter(|_| self.status().stall != Some(Stall::Disk)) else {
            return Err(Error::Internal(
                "cannot save a snapshot: earlier writes have not finished".into(),
            ));
        };

        let failed = |error: io::Error| Error::Internal(format!("saving a received snapshot: {error}"));
        // `tmp*` is purged from this directory at start, as in etcd, so a crash leaves no partial file behind.
        let name = format!("tmp-{:x}-{index:016x}", self.next_id());
        let (path, metrics) = (self.shared.snapshot_dir.join(name), self.shared.metrics.clone());
        let (chunks, queue) = mpsc::channel(CHUNKS_AHEAD);
        let writer = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            write_file(path, queue, &metrics)
        });

        loop {
            let chunk = database.next().await.transpose().map_err(failed)?;
            let is_last = chunk.is_none();
            // The final `None` tells the writer that the file is complete. Sending fails only if the writer has failed,
            // whose error is returned below.
            if chunks.send(chunk).await.is_err() || is_last {
                break;
            }
        }
        let (partial, size) = writer.await.map_err(io::Error::other).flatten().map_err(failed)?;

        let (message, path) = (Box::new(message), partial.persist());
        self.request(|reply| Command::SnapshotReceived(message, path, reply))
            .await?;
        Ok(size)
    }
}

/// Writes chunks until `None` marks the end of the file, and syncs it. Blocks.
fn write_file(
    path: PathBuf,
    mut chunks: mpsc::Receiver<Option<Bytes>>,
    metrics: &Metrics,
) -> io::Result<(PartialFile, u64)> {
    let mut file = std::fs::File::create_new(&path)?;
    let (partial, mut size) = (PartialFile(path), 0);
    // One sync at the end would hold up the log, and look like a stalled transfer to the leader.
    let pacer = DiskPacer::generous();
    while let Some(chunk) = chunks.blocking_recv().ok_or(io::ErrorKind::UnexpectedEof)? {
        file.write_all(&chunk)?;
        if pacer.written(size, chunk.len() as u64) {
            file.sync_data()?;
            pacer.synced();
        }
        size += chunk.len() as u64;
    }
    let started = Instant::now();
    file.sync_all()?;
    metrics.snap_db_fsync.observe_duration(started.elapsed());
    Ok((partial, size))
}

/// Deletes the file on drop unless it is persisted: every attempt uses a new name, so failed ones would fill the disk.
struct PartialFile(PathBuf);

impl PartialFile {
    fn persist(mut self) -> PathBuf {
        std::mem::take(&mut self.0)
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // The path is empty after `persist`. The disk may be the reason for the failure, so no task waits for it.
        let path = std::mem::take(&mut self.0);
        if !path.as_os_str().is_empty() {
            tokio::task::spawn_blocking(move || std::fs::remove_file(path).ok());
        }
    }
}
