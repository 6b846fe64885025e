//! The body of a snapshot POST: the length of the `MsgSnap`, the `MsgSnap`, then the database file to the end of the
//! body. Between our own members, the file is a sequence of pieces: the length (u32, big endian) and a zstd frame.
//!
//! Invariants: the database is read on a blocking thread, at most [`CHUNKS_AHEAD`] chunks ahead of the socket. Reading
//! stops when the connection ends.

mod effort;
mod pace;

use std::io;
use std::time::Instant;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use prost::Message as _;
use proto::raftpb::{Message, MessageType};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::codec::LengthDelimitedCodec;
use tokio_util::io::StreamReader;

use self::effort::Effort;
use self::pace::Pace;
use super::protocol::PeerBody;
use crate::handle::{Database, OutgoingSnapshot};

const CHUNKS_AHEAD: usize = 8;
/// The size of a piece before compression.
const PIECE_BYTES_MAX: usize = 256 * 1024;
const COMPRESSION_LEVEL: i32 = 1;
/// zstd's lowest level, which hardly does more than copy. Every receiver expects frames.
const COPY_LEVEL: i32 = -(1 << 17);
/// The largest `MsgSnap` that is accepted (etcd's limit).
const MESSAGE_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The raft index of a `MsgSnap`.
pub fn index(message: &Message) -> u64 {
    message
        .snapshot
        .as_ref()
        .and_then(|snapshot| snapshot.metadata.as_ref())
        .map_or(0, |metadata| metadata.index)
}

/// `is_framed` selects the format for our own members. `on_sent` gets the sizes of the chunks of the body.
pub fn encode(outgoing: OutgoingSnapshot, is_framed: bool, on_sent: impl Fn(u64) + Send + 'static) -> PeerBody {
    let (chunks, stream) = mpsc::channel::<io::Result<Bytes>>(CHUNKS_AHEAD);
    tokio::task::spawn_blocking(move || {
        let mut head = BytesMut::new();
        head.put_u64(outgoing.message.encoded_len() as u64);
        outgoing.message.encode_raw(&mut head);
        let send = |chunk: io::Result<Bytes>| {
            let is_read = chunk.as_ref().inspect(|chunk| on_sent(chunk.len() as u64)).is_ok();
            // Sending fails when the connection has ended.
            chunks.blocking_send(chunk).is_ok() && is_read
        };
        if !send(Ok(head.freeze())) {
            return;
        }

        let (mut effort, mut started) = (Effort::default(), Instant::now());
        let mut pace = Pace::new(outgoing.size);
        for chunk in outgoing.database {
            let bytes = chunk.as_ref().map_or(0, Bytes::len);
            pace.read(bytes as u64, started.elapsed());
            let level = if effort.compresses() {
                COMPRESSION_LEVEL
            } else {
                COPY_LEVEL
            };
            let chunk = chunk.and_then(|chunk| if is_framed { compress(&chunk, level) } else { Ok(chunk) });
            let (sent_bytes, ready) = (chunk.as_ref().map_or(0, Bytes::len), Instant::now());
            if !send(chunk) {
                return;
            }
            let sent = Instant::now();
            effort.record(bytes as u64, ready - started, sent - ready);
            pace.sent(sent_bytes as u64, sent - ready);
            started = sent;

            let are_entries_better = |bytes| pace.is_disk_slow() || pace.is_slower_than(bytes);
            if outgoing.entry_bytes.is_some_and(are_entries_better) {
                let reason = "the link or the disk is slow, so the member gets the entries instead of the snapshot";
                tracing::info!(to = format!("{:x}", outgoing.message.to), "{reason}");
                send(Err(io::Error::other(reason)));
                return;
            }
        }
    });
    StreamBody::new(ReceiverStream::new(stream).map(|chunk| chunk.map(Frame::data))).boxed_unsync()
}

/// Reads the `MsgSnap` and returns it with the stream of the database. The error is the text of a 400.
pub async fn decode(mut body: Database, is_compressed: bool) -> Result<(Message, Database), &'static str> {
    let mut buffer = BytesMut::new();
    read_until(&mut body, &mut buffer, 8).await?;
    let length = buffer.get_u64();
    if length > MESSAGE_BYTES_MAX {
        return Err("the snapshot message is too large");
    }
    let length = length as usize;
    read_until(&mut body, &mut buffer, length).await?;
    let message = Message::decode(buffer.split_to(length).freeze()).map_err(|_| "failed to decode raft message")?;
    if message.r#type() != MessageType::MsgSnap {
        return Err("wrong raft message type");
    }
    let database = Box::pin(tokio_stream::once(Ok(buffer.freeze())).chain(body));
    Ok((message, if is_compressed { decompress(database) } else { database }))
}

fn compress(chunk: &[u8], level: i32) -> io::Result<Bytes> {
    let mut pieces = Vec::with_capacity(zstd::zstd_safe::compress_bound(chunk.len()));
    for piece in chunk.chunks(PIECE_BYTES_MAX) {
        let frame = zstd::bulk::compress(piece, level)?;
        pieces.put_u32(frame.len() as u32);
        pieces.extend_from_slice(&frame);
    }
    Ok(pieces.into())
}

fn decompress(pieces: Database) -> Database {
    let frames = LengthDelimitedCodec::builder()
        .max_frame_length(2 * PIECE_BYTES_MAX)
        .new_read(StreamReader::new(pieces));
    Box::pin(frames.map(|frame| zstd::bulk::decompress(&frame?, PIECE_BYTES_MAX).map(Bytes::from)))
}

/// Appends to `buffer` until it holds `length` bytes.
async fn read_until(body: &mut Database, buffer: &mut BytesMut, length: usize) -> Result<(), &'static str> {
    while buffer.len() < length {
        let chunk = body.next().await.ok_or("the body ends within the snapshot message")?;
        buffer.extend_from_slice(&chunk.map_err(|_| "error reading raft message")?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn receive(body: &[u8]) -> io::Result<Vec<u8>> {
        let chunks: Vec<_> = body
            .chunks(1000)
            .map(|chunk| Ok(Bytes::copy_from_slice(chunk)))
            .collect();
        let pieces: io::Result<Vec<Bytes>> = decompress(Box::pin(tokio_stream::iter(chunks))).collect().await;
        Ok(pieces?.concat())
    }

    #[tokio::test]
    async fn restores_a_compressed_database_and_rejects_a_truncated_or_oversized_piece() {
        let database: Vec<u8> = (0..200_000_u32).flat_map(|n| (n / 7).to_le_bytes()).collect();
        let copied = compress(&database, COPY_LEVEL).unwrap();
        assert!(receive(&copied).await.unwrap() == database);

        let body = compress(&database, COMPRESSION_LEVEL).unwrap();
        assert!(body.len() < database.len() / 2);
        assert!(receive(&body).await.unwrap() == database);
        assert!(receive(&body[..body.len() - 1]).await.is_err());
        let frame = zstd::bulk::compress(&database, 1).unwrap();
        assert!(
            receive(&[&(frame.len() as u32).to_be_bytes(), &frame[..]].concat())
                .await
                .is_err()
        );
    }
}
