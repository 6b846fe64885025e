//! Receives a member's snapshot. It is hashed, compressed and encrypted while it arrives, so no file is read for that.

use super::checksum::{Checksum, Hashing};
use super::seal;
use super::worker::{Input, PIECE, Worker};
use crate::{Compression, Error};
use bytes::Bytes;
use quorate_adapters::etcd_client::Member;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeout between two chunks of the stream.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
const ZSTD_LEVEL: i32 = 3;

/// The files of a snapshot that matches the SHA-256 at its end.
pub(crate) struct Received {
    pub snapshot: (PathBuf, Checksum),
    /// What is stored. Without compression and encryption, this is the snapshot.
    pub artifact: (PathBuf, Checksum),
}

/// Streams a member's snapshot into files in `directory`. Fails unless it is complete and matches the SHA-256 that the
/// member appends to it (the trailer).
pub(crate) async fn receive(
    member: &Member,
    directory: &Path,
    compression: Compression,
    key: Option<seal::Key>,
) -> Result<Received, Error> {
    let broken = |what: String| Error::Stream {
        endpoint: member.endpoint().into(),
        what,
    };

    // The first file is the plain snapshot, and the last one is the artifact to store. They may be the same file.
    let mut writers = vec![Writer::start(directory.join("snapshot.db"), Compression::None, None)?];
    if compression != Compression::None || key.is_some() {
        writers.push(Writer::start(directory.join("packed"), compression, key)?);
    }

    let mut stream = member.snapshot().await?;
    let (mut piece, mut bytes, mut is_complete) = (Vec::new(), 0, false);
    let mut should_read = true;
    while should_read {
        let message = tokio::time::timeout(CHUNK_TIMEOUT, stream.message()).await;
        let message = message.map_err(|_| broken(format!("stalled: no data for {CHUNK_TIMEOUT:?}")))?;
        match message.map_err(|error| broken(format!("interrupted: {error}")))? {
            Some(message) => {
                piece.extend_from_slice(message.blob());
                is_complete = message.remaining_bytes() == 0;
            }
            None => should_read = false,
        }

        if piece.len() >= PIECE || !should_read {
            let piece = Bytes::from(std::mem::replace(&mut piece, Vec::with_capacity(PIECE)));
            for writer in &writers {
                should_read &= writer.worker.send(piece.clone()).await;
            }
            bytes += piece.len() as u64;
        }
    }

    // A writer that fails ends the loop early. Its error comes first, so that it is not reported as a truncated stream.
    let mut files = Vec::new();
    for Writer { path, worker } in writers {
        let checksum = worker.finish().await.map_err(Error::unwritable(&path))?;
        files.push((path, checksum));
    }

    let (snapshot, artifact) = (files[0].clone(), files[files.len() - 1].clone());
    let matches_trailer = snapshot.1.has_trailer;
    match (is_complete, matches_trailer) {
        (false, _) => Err(broken(format!("truncated after {bytes} bytes"))),
        (_, false) => Err(broken("corrupt: its SHA-256 differs from the member's checksum".into())),
        _ => Ok(Received { snapshot, artifact }),
    }
}

/// Writes one file. It is not synced, because a spool does not outlive its process.
struct Writer {
    path: PathBuf,
    worker: Worker<io::Result<Checksum>>,
}

impl Writer {
    fn start(path: PathBuf, compression: Compression, key: Option<seal::Key>) -> Result<Writer, Error> {
        let file = Hashing::new(File::create(&path).map_err(Error::unwritable(&path))?);
        let worker = Worker::start(move |input| {
            let file = match key {
                None => compress(input, file, compression)?,
                Some(key) => compress(input, seal::Sealer::new(file, &key)?, compression)?.finish()?,
            };
            Ok(file.finish())
        });
        Ok(Writer { path, worker })
    }
}

fn compress<W: Write>(input: Input, mut target: W, compression: Compression) -> io::Result<W> {
    match compression {
        Compression::None => input.copy_to(&mut target).map(|()| target),
        Compression::Zstd => {
            let mut encoder = zstd::Encoder::new(target, ZSTD_LEVEL)?;
            encoder.include_checksum(true)?;
            input.copy_to(&mut encoder)?;
            encoder.finish()
        }
    }
}
