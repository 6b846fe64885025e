//! Reads an object, and continues with a range request if the response is cut.
//!
//! Invariant: all bytes come from one version of the object.

use aws_sdk_s3::operation::get_object::GetObjectOutput;
use aws_sdk_s3::operation::get_object::builders::GetObjectFluentBuilder;
use aws_sdk_s3::primitives::ByteStream;
use bytes::Bytes;
use std::io;
use tokio_util::io::StreamReader;

use crate::storage::error::{Stalled, causes};
use crate::storage::transfer::Reader;

struct Download {
    /// The request that has opened the object.
    request: GetObjectFluentBuilder,
    e_tag: Option<String>,
    body: ByteStream,
    received: u64,
    /// The position at which `body` has started.
    body_start: u64,
}

/// The content of `object`, which is the response to `request`.
pub(super) fn reader(request: GetObjectFluentBuilder, object: GetObjectOutput) -> Reader {
    let download = Download {
        request,
        e_tag: object.e_tag,
        body: object.body,
        received: 0,
        body_start: 0,
    };
    let chunks = futures_util::stream::try_unfold(download, |mut download| async move {
        io::Result::Ok(download.next().await?.map(|chunk| (chunk, download)))
    });
    Box::pin(StreamReader::new(chunks))
}

impl Download {
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            let error = match self.body.try_next().await {
                Ok(chunk) => {
                    self.received += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
                    return Ok(chunk);
                }
                Err(error) => error,
            };
            // Only a response that has delivered something is continued, so the retries end. A stall has taken long
            // enough already.
            let may_resume = self.received > self.body_start && !causes(&error).any(|cause| cause.is::<Stalled>());
            let rest = if may_resume { self.request_rest().await } else { None };
            (self.body, self.body_start) = (rest.ok_or_else(|| io::Error::other(error))?, self.received);
        }
    }

    /// `None` if the request fails, the object has changed, or the server ignores the range.
    async fn request_rest(&mut self) -> Option<ByteStream> {
        let request = self.request.clone().range(format!("bytes={}-", self.received));
        let rest = Box::pin(request.if_match(self.e_tag.clone()?).send()).await.ok()?;
        let starts_here = rest.content_range()?.starts_with(&format!("bytes {}-", self.received));
        (starts_here && rest.e_tag == self.e_tag).then_some(rest.body)
    }
}
