//! Responses that a handler encodes itself, in parts. tonic would keep each message in memory, twice.
//!
//! Their messages are not compressed, because a compressed size is not known in advance. gRPC allows that for any
//! message of a compressed call.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use replica::state_machine::mvcc::listing::{Listing, Part};
use tokio::sync::mpsc;
use tokio_stream::{Stream, StreamExt as _};
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::{Response, Status};

/// A message follows a byte for its compression and four for its length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// A part of the body, or the status that ends it.
pub(super) type Item = Result<Bytes, Status>;

/// What tonic sees of a stream of encoded messages.
pub(super) type NoMessages<T> = tokio_stream::Empty<Result<T, Status>>;

/// Carries a body through the generated services. Extensions must be shareable.
#[derive(Clone)]
struct EncodedBody(Arc<Mutex<Body>>);

pub(super) fn write_prefix(len: usize, output: &mut impl BufMut) {
    output.put_u8(0);
    output.put_u32(len as u32);
}

/// The parts of a KV response, with its prefix.
pub(super) fn parts(listing: Listing) -> Result<Vec<Part>, Status> {
    let (len, mut prefix) = (listing.encoded_len(), Vec::new());
    check_len(len)?;
    write_prefix(len, &mut prefix);
    Ok(listing.into_parts(prefix))
}

pub(super) fn check_len(len: usize) -> Result<(), Status> {
    if u32::try_from(len).is_err() {
        let text = format!("grpc: trying to send message larger than max ({len} vs. {})", u32::MAX);
        return Err(Status::resource_exhausted(text));
    }
    Ok(())
}

/// A message with its prefix.
pub(crate) fn message(message: &impl prost::Message) -> Vec<u8> {
    let mut encoded = Vec::new();
    append_message(message, &mut encoded);
    encoded
}

pub(super) fn append_message(message: &impl prost::Message, output: &mut Vec<u8>) {
    let len = message.encoded_len();
    output.reserve_exact(PREFIX_BYTES + len);
    write_prefix(len, output);
    message.encode_raw(output);
}

/// A response whose `placeholder` is replaced with these items by [`insert_body`].
pub(super) fn respond<T>(placeholder: T, items: impl Stream<Item = Item> + Send + 'static) -> Response<T> {
    let frames = items
        .chain(tokio_stream::once(Err(Status::ok(""))))
        .map(|item| Ok::<_, Infallible>(item.map_or_else(|status| Frame::trailers(trailers(&status)), Frame::data)));
    let mut response = Response::new(placeholder);
    let body = Body::new(StreamBody::new(frames));
    response
        .extensions_mut()
        .insert(EncodedBody(Arc::new(Mutex::new(body))));
    response
}

/// Like [`respond`], with the data that a task sends. The task ends with the response.
pub(super) fn respond_from_task<T, F>(placeholder: T, task: impl FnOnce(Frames) -> F) -> Response<T>
where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (sender, mut items) = mpsc::unbounded_channel();
    let task = task(Frames(sender.clone()));
    let task = AbortOnDropHandle::new(tokio::spawn(async move {
        sender
            .send(Err(task.await.err().unwrap_or_else(|| Status::ok(""))))
            .ok();
    }));

    let items = futures_util::stream::poll_fn(move |cx| {
        let _owned = &task;
        // A task that has panicked must not look like the end of a complete stream.
        items
            .poll_recv(cx)
            .map(|item| item.or_else(|| Some(Err(Status::internal("the response was aborted")))))
    });
    respond(placeholder, items)
}

/// The queue has no limit of its own: a [`crate::memory::Flow`] limits it.
pub(super) struct Frames(mpsc::UnboundedSender<Item>);

impl Frames {
    pub fn send(&self, frame: Bytes) {
        self.0.send(Ok(frame)).ok();
    }
}

pub(super) fn insert_body(mut response: http::Response<Body>) -> http::Response<Body> {
    if let Some(EncodedBody(body)) = response.extensions_mut().remove() {
        *response.body_mut() = std::mem::take(&mut body.lock());
    }
    response
}

pub(super) fn trailers(status: &Status) -> http::HeaderMap {
    let mut trailers = http::HeaderMap::new();
    status.add_header(&mut trailers).ok();
    trailers
}
