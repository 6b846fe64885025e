//! Sends a snapshot of the database to a client.
//!
//! Invariants:
//! - The stream ends with the SHA-256 of the database, which `etcdutl snapshot restore` checks.
//! - It ends with an error instead if the pages that it pins would stop the cluster's writes.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use disk::RealDisk;
use proto::etcdserverpb::SnapshotResponse;
use replica::state_machine::FileView;
use ring::digest::{self, SHA256};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Response, Status};

use super::Api;
use super::call::Call;
use super::encoded::{self, Item, NoMessages};
use crate::member::{BUFFER_BYTES, Member};
use crate::memory::Flow;
use crate::metadata::Metadata;
use crate::method::Method;

/// The size of a snapshot chunk in one message.
const CHUNK_BYTES: usize = 32 * 1024;
/// More than the prefix and the other fields of a message.
const MESSAGE_OVERHEAD: usize = 64;
/// The size of a read from the database. Two may wait for the socket.
const READ_BYTES: usize = 256 * 1024;
/// The checksums of the pages take this fraction of the database's size.
const CHECKSUM_RATIO: u64 = 256;
const EVICTION_CHECK_INTERVAL: Duration = Duration::from_millis(200);
const EVICTED: &str = "the snapshot was ended, because writes need the space that it keeps in use; retry it, or raise \
    --quota-backend-bytes";

pub(super) async fn serve(api: &Api, metadata: Metadata) -> Result<Response<NoMessages<SnapshotResponse>>, Status> {
    let (call, _) = api.stream(Method::Snapshot, metadata).await?;
    call.received();

    let member = api.member.clone();
    let open = async {
        let buffers = 2 * READ_BYTES as u64 + BUFFER_BYTES;
        let grant = member.memory.reserve_response(buffers, &api.connection.turn).await;
        let flow = grant.settle(buffers + member.kv.size() / CHECKSUM_RATIO);
        Ok((member.handle.snapshot().await?, flow))
    };
    let (snapshot, flow) = match open.await {
        Ok(opened) => opened,
        Err(error) => return Err(call.fail(error)),
    };

    let (frames, items) = mpsc::unbounded_channel();
    tokio::task::spawn_blocking(move || {
        let code = transfer(&member, &snapshot, &call, &flow, &frames);
        call.finish(code);
    });
    Ok(encoded::respond(
        tokio_stream::empty(),
        UnboundedReceiverStream::new(items),
    ))
}

/// Blocks until the client has taken the snapshot.
fn transfer(
    member: &Member,
    snapshot: &FileView<RealDisk>,
    call: &Call,
    flow: &Flow,
    frames: &mpsc::UnboundedSender<Item>,
) -> Code {
    let (started, total_bytes) = (Instant::now(), snapshot.size());
    let version = member.cluster_version().unwrap_or_default();
    tracing::info!(
        total_bytes,
        storage_version = version,
        "sending database snapshot to client"
    );

    let is_evicted = Cell::new(false);
    // Each frame wakes two threads, which takes longer than a message's hash, so a frame has all messages of a read.
    let send = |chunks: Vec<(u64, Bytes)>| {
        let mut frame = Vec::with_capacity(READ_BYTES + chunks.len() * MESSAGE_OVERHEAD);
        for (remaining_bytes, blob) in chunks {
            let response = SnapshotResponse {
                header: None,
                remaining_bytes,
                blob,
                version: version.clone(),
            };
            encoded::append_message(&response, &mut frame);
            call.sent();
        }
        // The channel is unbounded: without this wait, the database would pile up in memory for a slow client.
        is_evicted.set(!tokio::runtime::Handle::current().block_on(wait_for_client(member, flow)));
        !is_evicted.get() && frames.send(Ok(flow.frame(frame))).is_ok()
    };

    match send_snapshot(snapshot.stream(READ_BYTES), total_bytes, send) {
        Ok(true) => {
            member.metrics.backend_snapshot.observe_duration(started.elapsed());
            tracing::info!(total_bytes, took = ?started.elapsed(), "successfully sent database snapshot to client");
            Code::Ok
        }
        Ok(false) if is_evicted.get() => {
            tracing::warn!(error = EVICTED, "failed to send database snapshot to client");
            frames.send(Err(Status::unavailable(EVICTED))).ok();
            Code::Unavailable
        }
        // The client has disconnected.
        Ok(false) => Code::Cancelled,
        Err(error) => {
            tracing::warn!(%error, "failed to send database snapshot to client");
            // Another member can serve the snapshot if this one is damaged.
            let is_damaged = member.kv.file().damage().is_some();
            let code = if is_damaged { Code::Unavailable } else { Code::Unknown };
            frames.send(Err(Status::new(code, error.to_string()))).ok();
            code
        }
    }
}

/// Waits until the client has taken enough for the next frame. Returns `false` if the snapshot must end instead.
async fn wait_for_client(member: &Member, flow: &Flow) -> bool {
    let started = Instant::now();
    while !member.handle.evicts_snapshot(started.elapsed()) {
        let drained = flow.drain_to(READ_BYTES + READ_BYTES / 2);
        if tokio::time::timeout(EVICTION_CHECK_INTERVAL, drained).await.is_ok() {
            return true;
        }
    }
    false
}

/// Why a snapshot cannot be sent completely.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum SendError<E> {
    #[error("{0}")]
    Read(E),
    #[error("unexpected end of the snapshot after {sent} of {total} bytes")]
    Short { sent: u64, total: u64 },
}

/// Sends a snapshot in chunks, followed by its digest. `send` gets the chunks of each read, with the bytes that remain
/// after them. Returns `false` if the client has disconnected.
fn send_snapshot<E>(
    reads: impl Iterator<Item = Result<Bytes, E>>,
    total: u64,
    send: impl Fn(Vec<(u64, Bytes)>) -> bool,
) -> Result<bool, SendError<E>> {
    let mut digest = digest::Context::new(&SHA256);
    let mut sent = 0u64;
    for read in reads {
        let mut read = read.map_err(SendError::Read)?;
        digest.update(&read);

        let mut chunks = Vec::new();
        while !read.is_empty() {
            let chunk = read.split_to(read.len().min(CHUNK_BYTES));
            sent += chunk.len() as u64;
            chunks.push((total.saturating_sub(sent), chunk));
        }
        if !send(chunks) {
            return Ok(false);
        }
    }
    if sent != total {
        return Err(SendError::Short { sent, total });
    }
    Ok(send(vec![(0, Bytes::copy_from_slice(digest.finish().as_ref()))]))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn snapshots_are_chunked_and_end_with_a_digest() {
        let database: Vec<u8> = (0..100_000u32).map(|i| i as u8).collect();
        let chunks = database
            .chunks(70_000)
            .map(|chunk| Ok::<_, String>(Bytes::copy_from_slice(chunk)));
        let sent = RefCell::new(Vec::new());
        let send = |chunks: Vec<(u64, Bytes)>| {
            sent.borrow_mut().extend(chunks);
            true
        };
        assert_eq!(send_snapshot(chunks, 100_000, send), Ok(true));
        let sent = sent.into_inner();
        let (_, digest) = sent.last().unwrap();
        assert_eq!(digest.as_ref(), digest::digest(&SHA256, &database).as_ref());
        let data: Vec<u8> = sent[..sent.len() - 1]
            .iter()
            .flat_map(|(_, blob)| blob.to_vec())
            .collect();
        assert_eq!(data, database);
        assert_eq!(sent[0].0, 100_000 - CHUNK_BYTES as u64);
        assert_eq!(sent[sent.len() - 2].0, 0);
        let short = [Ok::<_, String>(Bytes::from_static(b"ab"))];
        assert!(
            send_snapshot(short.into_iter(), 3, |_| true)
                .unwrap_err()
                .to_string()
                .contains("2 of 3")
        );
    }
}
