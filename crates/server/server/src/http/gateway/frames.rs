//! Converts the response frames of a gRPC call to JSON.
//!
//! Invariants:
//! - A failed call ends with its status, whether that was in the headers or in the trailers.
//! - Text keeps the frame from which it was made, so the response sees how fast the HTTP client reads.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use parking_lot::Mutex;
use prost_reflect::MethodDescriptor;
use tokio_stream::StreamExt as _;
use tonic::body::Body;
use tonic::{Code, Status};

use super::transcoder::Transcoder;
use crate::member::Member;

/// Heartbeats and probes share the async threads. So a larger frame is converted on another thread, and a call lets
/// the others run whenever it has converted this much.
const INLINE_BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct JsonResponses {
    member: Arc<Member>,
    body: Body,
    /// Set once the call has ended.
    end: Option<Result<(), Status>>,
    transcoder: Arc<Mutex<Transcoder>>,
    /// What has been converted since the task last yielded.
    inline_bytes: usize,
}

struct Text {
    text: Vec<u8>,
    _frame: Bytes,
}

impl AsRef<[u8]> for Text {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

impl JsonResponses {
    pub fn new(member: Arc<Member>, response: Response<Body>, method: &MethodDescriptor) -> JsonResponses {
        let (head, body) = response.into_parts();
        JsonResponses {
            member,
            body,
            inline_bytes: 0,
            // A call that fails before its first response has its status in the headers, and no body.
            end: head
                .headers
                .contains_key("grpc-status")
                .then(|| result_of(&head.headers)),
            transcoder: Arc::new(Mutex::new(Transcoder::new(
                &method.output(),
                method.is_server_streaming(),
            ))),
        }
    }

    /// The next piece of text. An error is returned once, and is the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        while self.end.is_none() {
            self.end = match self.body.frame().await.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(frame))) => match self.convert(frame).await {
                    Ok(text) if text.is_empty() => None,
                    Ok(text) => return Ok(Some(text)),
                    Err(status) => Some(Err(status)),
                },
                Some(Ok(Err(trailers))) => trailers.trailers_ref().map(result_of),
                Some(Err(status)) => Some(Err(status)),
                None => Some(Ok(())),
            };
        }
        self.end.replace(Ok(())).transpose().map(|_| None)
    }

    pub fn is_within_message(&self) -> bool {
        self.transcoder.lock().is_within_message()
    }

    /// See [`Transcoder::remaining_text_bytes`].
    pub fn remaining_text_bytes(&self) -> usize {
        self.transcoder.lock().remaining_text_bytes()
    }

    async fn convert(&mut self, frame: Bytes) -> Result<Bytes, Status> {
        let (len, transcoder) = (frame.len(), self.transcoder.clone());
        let convert = move || {
            let text = transcoder.lock().push(&frame)?;
            Ok(Bytes::from_owner(Text { text, _frame: frame }))
        };

        if len > INLINE_BYTES_MAX {
            let converted = self.member.read_threads.encode(convert).await;
            return converted.map_err(|error| Status::internal(error.to_string()))?;
        }
        self.inline_bytes += len;
        if self.inline_bytes > INLINE_BYTES_MAX {
            self.inline_bytes = len;
            tokio::task::yield_now().await;
        }
        convert()
    }

    /// A body with `first` and the rest of a unary response. An error aborts it, so that it looks incomplete.
    pub fn into_body(self, first: Bytes) -> Body {
        let rest = futures_util::stream::unfold(self, async |mut responses| {
            Some((responses.next().await.transpose()?, responses))
        });
        let text = tokio_stream::once(Ok(first)).chain(rest).fuse();
        Body::new(StreamBody::new(text.map(|text| text.map(Frame::data))))
    }
}

fn result_of(trailers: &HeaderMap) -> Result<(), Status> {
    Status::from_header_map(trailers)
        .filter(|status| status.code() != Code::Ok)
        .map_or(Ok(()), Err)
}
