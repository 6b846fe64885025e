//! Sends a large response as fast as its client takes it.
//!
//! Invariant: a response pins pages of the database for at most [`PINNED_TIME_MAX`] of waiting for its client. The
//! file would otherwise grow up to the quota.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use replica::state_machine::Error as Refusal;
use replica::state_machine::mvcc::Records;
use replica::state_machine::mvcc::listing::Part;
use tokio::time::{Instant, timeout_at};

use super::call::status;
use super::encoded;
use crate::error::Error;
use crate::member::Member;
use crate::memory::Flow;

/// Every response has reserved enough for batches of this size.
const BATCH_BYTES_MIN: usize = 64 << 10;
/// Records that share pages are read in file order, so a large batch reads each page less often.
const BATCH_BYTES_MAX: usize = 64 << 20;
/// For other records, a batch only has to outweigh its two switches of threads.
const OWN_PAGE_BATCH_BYTES_MAX: usize = 1 << 20;
const FRAME_BYTES_MAX: usize = 256 << 10;
/// The frames that may wait for the socket before the next one.
const FRAMES_AHEAD: usize = 2;
/// The request timeout of Kubernetes.
const PINNED_TIME_MAX: Duration = Duration::from_secs(60);

/// A unary response with the message in these parts.
pub(super) fn respond<T: Default>(member: Arc<Member>, flow: Flow, parts: Vec<Part>) -> tonic::Response<T> {
    encoded::respond_from_task(T::default(), |frames| async move {
        send(&member, &flow, parts, |frame| frames.send(frame))
            .await
            .map_err(status)
    })
}

/// Passes the parts of a message to `send`, in frames.
pub(super) async fn send(member: &Member, flow: &Flow, parts: Vec<Part>, send: impl Fn(Bytes)) -> Result<(), Error> {
    let batch_bytes = batch_bytes(flow, &parts);
    let frame_bytes = batch_bytes.min(FRAME_BYTES_MAX);
    let (mut parts, mut pinned_until) = (VecDeque::from(parts), Some(Instant::now() + PINNED_TIME_MAX));

    while let Some(part) = parts.pop_front() {
        let mut data = Bytes::from(match part {
            Part::Encoded(data) => data,
            Part::Records { records, .. } if records.keys() == 0 => continue,
            Part::Records { ref records, .. } if records.encoded_len() < BATCH_BYTES_MIN => {
                parts.push_front(part);
                read_together(member, take_batch(&mut parts)).await?
            }
            Part::Records { field, records } => {
                let (data, records) = read(member, records, field, batch_bytes).await?;
                parts.push_front(Part::Records { field, records });
                data
            }
        });

        while !data.is_empty() {
            let room = || flow.drain_to(FRAMES_AHEAD * frame_bytes);
            if let Some(deadline) = pinned_until
                && timeout_at(deadline, room()).await.is_err()
            {
                (parts, pinned_until) = (unpin(member, flow, parts).await?, None);
            }
            room().await;
            send(flow.frame(data.split_to(data.len().min(frame_bytes))));
        }
    }
    Ok(())
}

/// The largest useful batch for which there is spare memory.
fn batch_bytes(flow: &Flow, parts: &[Part]) -> usize {
    let useful = parts.iter().map(|part| match part {
        Part::Records { records, .. } if records.share_pages() => records.encoded_len().min(BATCH_BYTES_MAX),
        Part::Records { records, .. } => records.encoded_len().min(OWN_PAGE_BATCH_BYTES_MAX),
        Part::Encoded(_) => 0,
    });

    // A batch is read while the end of the previous one waits for the socket.
    let memory = |batch: usize| 2 * batch + (FRAMES_AHEAD + 1) * FRAME_BYTES_MAX;
    std::iter::successors(useful.max(), |batch| Some(batch / 2))
        .take_while(|batch| *batch > BATCH_BYTES_MIN)
        .find(|batch| flow.try_extend(memory(*batch)))
        .unwrap_or(BATCH_BYTES_MIN)
}

async fn read(member: &Member, mut records: Records, field: u32, bytes: usize) -> Result<(Vec<u8>, Records), Error> {
    on_read_thread(member, move || Ok((records.encode_next(field, bytes)?, records))).await
}

/// Takes the first parts, as far as they fit into the smallest batch.
fn take_batch(parts: &mut VecDeque<Part>) -> Vec<Part> {
    let mut bytes = 0;
    let fitting = parts.iter().take_while(|part| {
        bytes += match part {
            Part::Encoded(data) => data.len(),
            Part::Records { records, .. } => records.encoded_len(),
        };
        bytes <= BATCH_BYTES_MIN
    });
    let count = fitting.count();
    parts.drain(..count).collect()
}

/// A transaction may have thousands of small reads. Each takes far less time than two switches of threads and a frame.
async fn read_together(member: &Member, parts: Vec<Part>) -> Result<Vec<u8>, Error> {
    let read = move || {
        let mut data = Vec::new();
        for part in parts {
            data.append(&mut match part {
                Part::Encoded(encoded) => encoded,
                Part::Records { field, mut records } => records.encode_next(field, usize::MAX)?,
            });
        }
        Ok(data)
    };
    on_read_thread(member, read).await
}

async fn on_read_thread<T: Send + 'static>(
    member: &Member,
    read: impl FnOnce() -> Result<T, Refusal> + Send + 'static,
) -> Result<T, Error> {
    let result = member.read_threads.stream(read).await?;
    Ok(result.inspect_err(|error| tracing::warn!(%error, "cannot complete a large response"))?)
}

/// Reads the rest of a response if there is spare memory. Otherwise a compaction may end it, as it ends a paged list.
async fn unpin(member: &Member, flow: &Flow, parts: VecDeque<Part>) -> Result<VecDeque<Part>, Error> {
    let mut unpinned = VecDeque::new();
    for part in parts {
        unpinned.push_back(match part {
            Part::Records { field, records } if flow.try_extend(records.encoded_len()) => {
                Part::Encoded(read(member, records, field, usize::MAX).await?.0)
            }
            Part::Records { field, mut records } => {
                records.unpin(&member.kv);
                Part::Records { field, records }
            }
            encoded @ Part::Encoded(_) => encoded,
        });
    }
    Ok(unpinned)
}
