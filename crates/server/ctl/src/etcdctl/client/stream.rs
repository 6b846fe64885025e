//! Streaming calls: snapshots, ranges, watches and lease keep-alives.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Streaming};
use tonic_prost::ProstCodec;

use super::{CallError, Client};

/// Delay before a broken watch is opened again.
const REOPEN_WAIT: Duration = Duration::from_millis(100);

/// A stream of responses from a server.
pub(crate) struct ResponseStream<R> {
    stream: Streaming<R>,
    deadline: Option<Instant>,
}

impl<R> ResponseStream<R> {
    /// Returns the next message, or `None` at the end.
    ///
    /// # Errors
    /// The error returned by the server, or [`CallError::Deadline`].
    pub async fn next(&mut self) -> Result<Option<R>, CallError> {
        let next = self.stream.message();
        let next = match self.deadline {
            Some(deadline) => match tokio::time::timeout_at(deadline.into(), next).await {
                Ok(next) => next,
                Err(_) => return Err(CallError::Deadline),
            },
            None => next.await,
        };
        next.map_err(|status| CallError::of(status, self.deadline))
    }
}

impl Client {
    /// Starts a call that returns a stream of responses.
    ///
    /// # Errors
    /// The error returned by the server, or [`CallError::Deadline`].
    pub async fn server_stream<Q, R>(
        &self,
        method: &'static str,
        request: &Q,
        deadline: Option<Instant>,
    ) -> Result<ResponseStream<R>, CallError>
    where
        Q: Message + Default + Clone + 'static,
        R: Message + Default + 'static,
    {
        let (_, connection) = self.connection(deadline).await.map_err(|_| CallError::Deadline)?;
        let mut grpc = self.grpc(&connection);
        let codec: ProstCodec<Q, R> = ProstCodec::default();
        let message = self.add_metadata(Request::new(request.clone()));
        let path = PathAndQuery::from_static(method);

        let start = async {
            let ready = grpc.ready().await;
            ready.map_err(|error| tonic::Status::from_error(error.into()))?;
            grpc.server_streaming(message, path, codec).await
        };
        let started = match deadline {
            Some(deadline) => match tokio::time::timeout_at(deadline.into(), start).await {
                Ok(started) => started,
                Err(_) => return Err(CallError::Deadline),
            },
            None => start.await,
        };
        let stream = started.map_err(|status| CallError::of(status, deadline))?.into_inner();
        Ok(ResponseStream { stream, deadline })
    }

    async fn bidi_stream<Q, R>(
        &self,
        method: &'static str,
        receiver: mpsc::UnboundedReceiver<Q>,
        require_leader: bool,
    ) -> Result<Streaming<R>, CallError>
    where
        Q: Message + Default + 'static,
        R: Message + Default + 'static,
    {
        let (index, connection) = self.connection(None).await.map_err(|_| CallError::Deadline)?;
        let mut grpc = self.grpc(&connection);
        let codec: ProstCodec<Q, R> = ProstCodec::default();
        let mut message = self.add_metadata(Request::new(UnboundedReceiverStream::new(receiver)));
        if require_leader {
            message
                .metadata_mut()
                .insert("hasleader", MetadataValue::from_static("true"));
        }
        let path = PathAndQuery::from_static(method);

        let start = async {
            let ready = grpc.ready().await;
            ready.map_err(|error| tonic::Status::from_error(error.into()))?;
            grpc.streaming(message, path, codec).await
        };
        match start.await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => {
                let failure = CallError::of(status, None);
                // A retry must dial again, so that it can reach another endpoint.
                if failure.code() == Some(Code::Unavailable) {
                    self.drop_connection(index);
                }
                Err(failure)
            }
        }
    }

    /// Renews a lease once. To renew it again, send its id to the returned sender. The stream returns the remaining
    /// TTL.
    ///
    /// # Errors
    /// The error returned by the server.
    pub async fn lease_keep_alive(
        &self,
        id: i64,
    ) -> Result<
        (
            mpsc::UnboundedSender<pb::LeaseKeepAliveRequest>,
            ResponseStream<pb::LeaseKeepAliveResponse>,
        ),
        CallError,
    > {
        let (sender, receiver) = mpsc::unbounded_channel();
        // The server opens its stream together with the first response. Sending cannot fail, because the receiver
        // exists.
        let _open = sender.send(pb::LeaseKeepAliveRequest { id });
        let stream = self
            .bidi_stream("/etcdserverpb.Lease/LeaseKeepAlive", receiver, false)
            .await?;
        let deadline = None;
        Ok((sender, ResponseStream { stream, deadline }))
    }

    /// Starts a watch.
    pub fn watch(&self, create: pb::WatchCreateRequest) -> WatchStream {
        WatchStream {
            client: self.clone(),
            next: create.start_revision,
            create,
            requests: WatchHandle::default(),
            stream: None,
            fragments: None,
            finished: false,
        }
    }
}

/// Sends requests to a running watch.
#[derive(Debug, Clone, Default)]
pub(crate) struct WatchHandle(Arc<Mutex<Option<mpsc::UnboundedSender<pb::WatchRequest>>>>);

impl WatchHandle {
    /// Requests a progress notification, which is returned as one of the watch's responses.
    pub fn request_progress(&self) {
        let request_union = Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        let sender = self.0.lock();
        if let Some(sender) = &*sender {
            // If the stream has just broken, the request is lost.
            let _broken = sender.send(pb::WatchRequest { request_union });
        }
    }
}

/// A watch that resumes after a connection failure.
pub(crate) struct WatchStream {
    client: Client,
    create: pb::WatchCreateRequest,
    /// The revision of the next event; 0 until the first response.
    next: i64,
    requests: WatchHandle,
    stream: Option<Streaming<pb::WatchResponse>>,
    /// The events of an incomplete fragmented response.
    fragments: Option<pb::WatchResponse>,
    finished: bool,
}

impl WatchStream {
    pub fn handle(&self) -> WatchHandle {
        self.requests.clone()
    }

    /// Opens the stream if necessary.
    ///
    /// # Errors
    /// The error returned by the server, unless it can be retried.
    pub async fn open(&mut self) -> Result<(), CallError> {
        while self.stream.is_none() {
            let (sender, receiver) = mpsc::unbounded_channel();
            let create = pb::WatchCreateRequest {
                start_revision: self.next,
                ..self.create.clone()
            };
            let request_union = Some(RequestUnion::CreateRequest(create));
            // Sending cannot fail, because the receiver exists.
            let _open = sender.send(pb::WatchRequest { request_union });
            *self.requests.0.lock() = Some(sender);
            match self
                .client
                .bidi_stream("/etcdserverpb.Watch/Watch", receiver, true)
                .await
            {
                Ok(stream) => self.stream = Some(stream),
                Err(failure) => self.check_retry(failure).await?,
            }
        }
        Ok(())
    }

    async fn check_retry(&mut self, failure: CallError) -> Result<(), CallError> {
        self.stream = None;
        self.fragments = None;
        if failure.is("etcdserver: invalid auth token") {
            self.client.sign_in().await?;
        } else if !matches!(failure.code(), Some(Code::Unavailable | Code::Internal)) {
            return Err(failure);
        }
        tokio::time::sleep(REOPEN_WAIT).await;
        Ok(())
    }

    /// Returns the next response with events, progress or a cancellation, or `None` after the end.
    ///
    /// # Errors
    /// The error returned by the server, unless it can be retried.
    pub async fn next(&mut self) -> Result<Option<pb::WatchResponse>, CallError> {
        loop {
            if self.finished {
                return Ok(None);
            }

            // `open` retries until there is a stream.
            self.open().await?;
            let Some(stream) = &mut self.stream else { continue };
            let mut response = match stream.message().await {
                Ok(Some(response)) => response,
                Ok(None) => {
                    // The server has ended the stream without canceling the watch, so it is reopened.
                    self.stream = None;
                    tokio::time::sleep(REOPEN_WAIT).await;
                    continue;
                }
                Err(status) => {
                    let failure = CallError::of(status, None);
                    // Drop the connection, so that the watch can resume at another endpoint.
                    if failure.code() == Some(Code::Unavailable) {
                        self.client.current().take();
                    }
                    self.check_retry(failure).await?;
                    continue;
                }
            };

            if let Some(mut pieces) = self.fragments.take() {
                pieces.events.append(&mut response.events);
                response.events = pieces.events;
            }
            if response.fragment {
                self.fragments = Some(response);
                continue;
            }

            if response.canceled {
                self.finished = true;
                return Ok(Some(response));
            }
            if response.created {
                // Revision 0 means "from now on". Pin it, or a stream that breaks before its first event would miss the
                // changes until it is reopened.
                if self.next == 0 {
                    self.next = response.header.as_ref().map_or(0, |header| header.revision + 1);
                }
                continue;
            }

            // A reopened stream resumes at this revision, so that no event is repeated or lost.
            if let Some(last) = response.events.last().and_then(|event| event.kv.as_ref()) {
                self.next = last.mod_revision + 1;
            } else if let Some(header) = &response.header {
                self.next = self.next.max(header.revision + 1);
            }
            return Ok(Some(response));
        }
    }
}
