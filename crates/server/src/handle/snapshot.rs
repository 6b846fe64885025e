//! Receives a snapshot from the leader into the snapshot directory.

use std::path::PathBuf;
use std::pin::Pin;
use std::time::Instant;

use bytes::Bytes;
use proto::raftpb::Message;
use tokio::io::AsyncWriteExt as _;
use tokio_stream::{Stream, StreamExt as _};

use super::{Command, Error, Handle};

/// The chunks of a database file.
pub type Database = Pin<Box<dyn Stream<Item = std::io::Result<Bytes>> + Send>>;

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
        let failed =
            |doing: &str, error: std::io::Error| Error::Internal(format!("{doing} a received snapshot: {error}"));
        // `tmp*` is purged from this directory at start, as in etcd, so a crash leaves no partial file behind.
        let name = format!("tmp-{:x}-{index:016x}", self.next_id());
        let partial = PartialFile(self.shared.snapshot_dir.join(name));
        let mut file = tokio::fs::File::create_new(&partial.0)
            .await
            .map_err(|error| failed("creating", error))?;
        let mut size = 0;
        while let Some(chunk) = database.next().await {
            let chunk = chunk.map_err(|error| failed("reading", error))?;
            size += chunk.len() as u64;
            file.write_all(&chunk).await.map_err(|error| failed("writing", error))?;
        }
        file.flush().await.map_err(|error| failed("writing", error))?;
        let sync_started = Instant::now();
        file.sync_all().await.map_err(|error| failed("syncing", error))?;
        self.shared
            .metrics
            .snap_db_fsync
            .observe_duration(sync_started.elapsed());
        let (message, path) = (Box::new(message), partial.persist());
        self.request(|reply| Command::SnapshotReceived { message, path, reply })
            .await?;
        Ok(size)
    }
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
