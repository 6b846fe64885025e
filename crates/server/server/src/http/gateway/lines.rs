//! The responses of a streaming call, as one line of JSON each.
//!
//! Invariants:
//! - A frame of the body, and so an HTTP/1.1 chunk, is exactly one line. Clients such as etcd3gw decode each chunk.
//! - A chunk starts with its length, so a large line is assembled in memory. It waits for its turn first.
//! - A line that could never be assembled is split, which still serves the clients that read lines.

use std::sync::Arc;

use bytes::Bytes;
use http::Version;
use http_body::Frame;
use http_body_util::StreamBody;
use tokio_stream::StreamExt as _;
use tonic::Status;
use tonic::body::Body;

use super::frames::JsonResponses;
use super::json;
use crate::listener::Connection;
use crate::member::Member;

/// What a line may keep of an estimate that was too high.
const UNUSED_BYTES_MAX: usize = 4096;

#[derive(Debug)]
pub(super) struct JsonLines {
    member: Arc<Member>,
    connection: Arc<Connection>,
    has_chunks: bool,
    responses: JsonResponses,
    /// Text that was converted and not returned yet.
    unread: Bytes,
    /// The start of the current line has been returned without its end.
    is_split: bool,
}

impl JsonLines {
    pub fn new(
        member: Arc<Member>,
        connection: Arc<Connection>,
        version: Version,
        responses: JsonResponses,
    ) -> JsonLines {
        JsonLines {
            member,
            connection,
            has_chunks: version == Version::HTTP_11,
            responses,
            unread: Bytes::new(),
            is_split: false,
        }
    }

    /// The next line, or the next part of a split one. An error is the end of the call.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.unread.is_empty() {
            let Some(text) = self.responses.next().await? else {
                return Ok(None);
            };
            self.unread = text;
        }
        if let Some(line) = self.take_line_end() {
            self.is_split = false;
            return Ok(Some(line));
        }

        let bytes = (self.unread.len() + self.responses.remaining_text_bytes()) as u64;
        self.is_split |= !self.has_chunks || self.member.memory.check_fits(bytes).is_err();
        if self.is_split {
            return Ok(Some(std::mem::take(&mut self.unread)));
        }
        self.assemble(bytes).await.map(Some)
    }

    /// Takes the unread text up to the end of its line, if that has arrived.
    fn take_line_end(&mut self) -> Option<Bytes> {
        let len = memchr::memchr(b'\n', &self.unread)? + 1;
        // An empty rest would keep the frame, for which the call waits.
        if len == self.unread.len() {
            return Some(std::mem::take(&mut self.unread));
        }
        Some(self.unread.split_to(len))
    }

    /// Completes the line with which the unread text starts, and which needs about `bytes`.
    async fn assemble(&mut self, bytes: u64) -> Result<Bytes, Status> {
        let (member, connection) = (self.member.clone(), self.connection.clone());
        let memory = &member.memory;
        // Copying releases the frames, so the call produces the rest without waiting for its client.
        let mut line = std::mem::take(&mut self.unread).to_vec();

        let mut grant = None;
        if bytes > memory.immediate_bytes() {
            grant = Some(memory.reserve_response(bytes, &connection.turn).await);
            // A line that grows would be copied. Pages that it does not reach take no memory.
            line.reserve_exact(bytes as usize);
        }

        let end = loop {
            let text = self.responses.next().await?;
            self.unread = text.ok_or_else(|| Status::internal("the call ended within a response"))?;
            match self.take_line_end() {
                Some(end) => break end,
                None => line.extend_from_slice(&std::mem::take(&mut self.unread)),
            }
        };
        line.extend_from_slice(&end);
        // The allocator can give the same block to the next line of this size, unless it has been cut.
        if line.capacity() - line.len() > UNUSED_BYTES_MAX {
            line.shrink_to_fit();
        }

        let flow = grant.map_or_else(|| memory.flow(), |grant| grant.settle(line.len() as u64));
        Ok(flow.frame(line))
    }

    /// A body with `first` and the remaining lines. An error becomes the last line, or aborts a split one.
    pub fn into_body(self, first: Bytes) -> Body {
        let rest = futures_util::stream::unfold(Some(self), async |lines| {
            let mut lines = lines?;
            match lines.next().await.transpose()? {
                Ok(line) => Some((Ok(line), Some(lines))),
                Err(status) if lines.is_split => Some((Err(status), None)),
                Err(status) => Some((Ok(json::line("error", &json::status(&status))), None)),
            }
        });
        let lines = tokio_stream::once(Ok(first)).chain(rest).fuse();
        Body::new(StreamBody::new(lines.map(|line| line.map(Frame::data))))
    }
}
