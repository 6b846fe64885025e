//! Raft messages: streams, single messages and snapshots.

use std::sync::Arc;

use http::{HeaderMap, Request, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use prost::Message as _;
use proto::raftpb::{Message, MessageType};

use super::response::{HttpError, Response, bad_request, empty, not_started, read_body};
use crate::error::Error;
use crate::peer::codec::StreamKind;
use crate::peer::first_member::{self, FirstMember};
use crate::peer::protocol::{TO_HEADER, id_header};
use crate::peer::transport::Transport;
use crate::peer::{incarnations, progress, snapshot};

/// Messages are split at 1 MiB, but a single entry can be as large as a client request.
const MESSAGE_BYTES_MAX: usize = 512 * 1024 * 1024;

impl Transport {
    /// Opens a stream on which this member sends its messages. `path` is the stream's kind and the ID of the peer that
    /// dials.
    pub(super) fn attach_stream(&self, path: &str, headers: &HeaderMap) -> Result<Response, HttpError> {
        let not_found = |text: &str| HttpError(StatusCode::NOT_FOUND, text.into());
        let (kind, from) = path.split_once('/').ok_or_else(|| not_found("invalid path"))?;
        let kind = match kind {
            "message" => StreamKind::Message,
            "msgapp" => StreamKind::MsgApp,
            _ => return Err(not_found("invalid path")),
        };
        let from = u64::from_str_radix(from, 16).map_err(|_| not_found("invalid from"))?;

        if id_header(headers, TO_HEADER) != Some(self.client().identity().member_id) {
            return Err(misaddressed());
        }
        if self.is_removed(from) {
            return Err(HttpError(StatusCode::GONE, "removed member".into()));
        }
        let Some(link) = self.link(from) else {
            self.add_unknown_sender(headers);
            if let Some((first, urls)) = self.first_member().zip(self.urls_of_unknown_sender(from)) {
                first.call_back(self.client(), from, urls);
            }
            return Err(not_found("error sender not found"));
        };

        tracing::debug!(peer = format!("{from:x}"), stream = kind.path(), "attached a stream");
        link.set_active();
        let mut response = Response::new(link.queue(kind).attach().boxed_unsync());
        incarnations::set_own(self.client().identity().incarnation, response.headers_mut());
        Ok(response)
    }

    pub(super) async fn receive_message(&self, request: Request<Incoming>) -> Result<Response, HttpError> {
        let body = read_body(request, MESSAGE_BYTES_MAX).await?;
        let size = body.len() as u64;
        let message = decode(body)?;
        if let Some(link) = self.link(message.from) {
            link.statistics().received(size);
        }
        let handle = self.handle().ok_or_else(not_started)?;
        handle.deliver(message).map_err(|error| not_delivered(&error))?;
        Ok(empty(StatusCode::NO_CONTENT))
    }

    /// A first member that has never had a peer passes nothing to raft, and stops if the sender is a leader. Snapshots
    /// are not read, because a leader sends heartbeats too.
    pub(super) async fn reject_former_peer(
        &self,
        first: &Arc<FirstMember>,
        request: Request<Incoming>,
    ) -> Result<Response, HttpError> {
        if request.uri().path() == "/raft" {
            let headers = request.headers().clone();
            let message = decode(read_body(request, MESSAGE_BYTES_MAX).await?)?;
            let own_id = self.client().identity().member_id;
            let is_from_leader = matches!(message.r#type(), MessageType::MsgHeartbeat | MessageType::MsgApp);
            if is_from_leader && message.to == own_id && message.from != own_id {
                first.stop(first_member::describe(message.from, &headers));
            }
        }
        let text = "this member began with an empty data directory as a cluster of one, and does not know the sender";
        Err(HttpError(StatusCode::PRECONDITION_FAILED, text.into()))
    }

    pub(super) async fn receive_snapshot(
        &self,
        request: Request<Incoming>,
        is_compressed: bool,
    ) -> Result<Response, HttpError> {
        let body = progress::chunks(request.into_body(), self.client().stall_timeout());
        let (message, database) = snapshot::decode(Box::pin(body), is_compressed)
            .await
            .map_err(bad_request)?;
        let (from, index) = (message.from, snapshot::index(&message));
        tracing::info!(from = format!("{from:x}"), index, "receiving database snapshot");
        let handle = self.handle().ok_or_else(not_started)?;
        let size = handle
            .deliver_snapshot(message, database)
            .await
            .inspect_err(|error| tracing::warn!(index, %error, "failed to save incoming database snapshot"))
            .map_err(|error| not_delivered(&error))?;
        tracing::info!(
            from = format!("{from:x}"),
            index,
            bytes = size,
            "received and saved database snapshot"
        );
        if let Some(link) = self.link(from) {
            link.statistics().received(size);
        }
        Ok(empty(StatusCode::NO_CONTENT))
    }
}

fn decode(body: bytes::Bytes) -> Result<Message, HttpError> {
    Message::decode(body).map_err(|_| bad_request("error unmarshalling raft message"))
}

fn misaddressed() -> HttpError {
    HttpError(StatusCode::PRECONDITION_FAILED, "to field mismatch".into())
}

fn not_delivered(error: &Error) -> HttpError {
    match error {
        Error::MismatchedMember => misaddressed(),
        Error::RemovedMember => HttpError(StatusCode::FORBIDDEN, error.to_string()),
        _ => HttpError(
            StatusCode::INTERNAL_SERVER_ERROR,
            "error processing raft message".into(),
        ),
    }
}
