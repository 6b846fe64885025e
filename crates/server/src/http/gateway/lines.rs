//! The responses of a streaming call, as one line of JSON each.
//!
//! Invariants:
//! - A frame of the body, and so an HTTP/1.1 chunk, is exactly one line. Clients such as etcd3gw decode each chunk.
//! - A chunk starts with its length, so a large line is assembled in memory. It waits for its turn in the budget first.

use std::sync::Arc;

use bytes::Bytes;
use http_body::Frame;
use http_body_util::StreamBody;
use tokio_stream::StreamExt as _;
use tonic::Status;
use tonic::body::Body;

use super::frames::JsonResponses;
use super::json;
use crate::grpc::call::status;
use crate::listener::Connection;
use crate::member::Member;
use crate::memory::Lane;

/// The estimated size of a line relative to its message.
const TEXT_FACTOR: u64 = 2;

#[derive(Debug)]
pub(super) struct JsonLines {
    member: Arc<Member>,
    connection: Arc<Connection>,
    responses: JsonResponses,
    /// Text that was converted and not returned yet. It starts with a line.
    unread: Bytes,
}

impl JsonLines {
    pub fn new(member: Arc<Member>, connection: Arc<Connection>, responses: JsonResponses) -> JsonLines {
        JsonLines {
            member,
            connection,
            responses,
            unread: Bytes::new(),
        }
    }

    /// The next line. An error is the end of the call.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.unread.is_empty() {
            let Some(text) = self.responses.next().await? else {
                return Ok(None);
            };
            self.unread = text;
        }
        match self.take_line_end() {
            Some(line) => Ok(Some(line)),
            None => self.assemble().await.map(Some),
        }
    }

    /// Takes the unread text up to the end of its line, if that has arrived.
    fn take_line_end(&mut self) -> Option<Bytes> {
        let len = self.unread.iter().position(|byte| *byte == b'\n')? + 1;
        // An empty rest would keep the frame, and the call would take its client for stalled.
        if len == self.unread.len() {
            return Some(std::mem::take(&mut self.unread));
        }
        Some(self.unread.split_to(len))
    }

    /// Completes the line with which the unread text starts.
    async fn assemble(&mut self) -> Result<Bytes, Status> {
        let (member, connection) = (self.member.clone(), self.connection.clone());
        let budget = &member.budget;
        // Copying releases the frames, so the call produces the rest without waiting for its client.
        let mut line = std::mem::take(&mut self.unread).to_vec();

        let bytes = line.len() as u64 + self.responses.unconverted_bytes() as u64 * TEXT_FACTOR;
        let mut grant = None;
        if bytes > budget.immediate_bytes() {
            budget.check_fits(bytes).map_err(status)?;
            let turn = budget.reserve(Lane::of_read(bytes), bytes, &connection).await;
            grant = Some(turn.map_err(status)?);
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
        line.shrink_to_fit();

        let flow = match grant {
            Some(grant) => Some(grant.settle(line.len() as u64)),
            None => budget.count_immediate(line.len(), &connection),
        };
        Ok(match flow {
            Some(flow) => flow.frame(line),
            None => line.into(),
        })
    }

    /// A body with `first` and the remaining lines. An error becomes the last line.
    pub fn into_body(self, first: Bytes) -> Body {
        let rest = futures_util::stream::unfold(Some(self), async |lines| {
            let mut lines = lines?;
            match lines.next().await.transpose()? {
                Ok(line) => Some((line, Some(lines))),
                Err(status) => Some((json::line("error", &json::status(&status)), None)),
            }
        });
        let lines = tokio_stream::once(first).chain(rest).fuse();
        Body::new(StreamBody::new(lines.map(|line| Ok::<_, Status>(Frame::data(line)))))
    }
}
