//! One of the two servers, with a client connection, the tokens of its users and a watch stream.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse, WatchResponse};
use test_support::{Identity, Process, TIMEOUT, eventually, initial_cluster};
use tokio::sync::mpsc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::fixture::process::start_member;

/// IDs from here on belong to watchers that only show whether all events have arrived. Their events are not compared.
pub const HELPER_WATCH_IDS: i64 = 1_000_000;

/// Sends and receives encoded messages, because some requests are malformed.
#[derive(Clone, Copy, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let len = from.remaining();
        Ok(Some(from.copy_to_bytes(len)))
    }
}

/// The response to a call.
pub struct Response {
    pub messages: Vec<Bytes>,
    pub error: Option<(Code, String)>,
}

struct WatchStream {
    requests: mpsc::UnboundedSender<Bytes>,
    responses: mpsc::UnboundedReceiver<Result<WatchResponse, Status>>,
}

pub struct Target {
    _process: Process,
    _identity: Identity,
    channel: Channel,
    tokens: HashMap<String, String>,
    watch_stream: Option<WatchStream>,
    /// What each watcher received since the last comparison.
    events: BTreeMap<i64, Vec<String>>,
    /// Watchers that the server has cancelled because they lost their permission.
    pub revoked: Vec<i64>,
}

impl Target {
    pub async fn start(program: &Path, name: &str, dir: &Path) -> Target {
        let members = [Identity::new("m")];
        let flags = ["--bcrypt-cost=4", "--log-level=warn", "--unsafe-no-fsync"];
        let process = start_member(
            program,
            &members[0],
            &dir.join(name),
            &initial_cluster(&members),
            &flags,
        );
        let channel = Channel::from_shared(members[0].client.url()).unwrap().connect_lazy();
        let [identity] = members;
        let mut target = Target {
            _process: process,
            _identity: identity,
            channel,
            tokens: HashMap::new(),
            watch_stream: None,
            events: BTreeMap::new(),
            revoked: Vec::new(),
        };
        eventually(&format!("{name} starts"), async || {
            let status = target.call("Maintenance/Status", &[], None).await;
            let ranged = target.call("KV/Range", b"\x0a\x01a", None).await;
            status.error.is_none() && ranged.error.is_none()
        })
        .await;
        // Responses differ until the cluster version is set.
        eventually(&format!("{name} has a cluster version"), async || {
            let response = target.call("Maintenance/Downgrade", b"\x12\x053.7.0", None).await;
            response
                .error
                .is_none_or(|(_, text)| !text.contains("cluster version not found"))
        })
        .await;
        target.open_watch_stream(None).await;
        target
    }

    fn request<T>(&self, message: T, token: Option<&str>) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(user) = token {
            let token = self.tokens.get(user).map_or("not.a.token", String::as_str);
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        request
    }

    fn grpc(&self) -> tonic::client::Grpc<Channel> {
        tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Makes one request. Reads a stream to its end.
    pub async fn call(&mut self, method: &str, request: &[u8], token: Option<&str>) -> Response {
        let path = http::uri::PathAndQuery::try_from(format!("/etcdserverpb.{method}")).unwrap();
        let mut grpc = self.grpc();
        let bytes = Bytes::copy_from_slice(request);
        let result = tokio::time::timeout(TIMEOUT, async {
            grpc.ready()
                .await
                .map_err(|error| Status::unavailable(error.to_string()))?;
            let mut messages = Vec::new();
            match method {
                "KV/RangeStream" | "Lease/LeaseKeepAlive" => {
                    let mut stream = if method == "KV/RangeStream" {
                        grpc.server_streaming(self.request(bytes, token), path, RawCodec)
                            .await?
                            .into_inner()
                    } else {
                        let requests = self.request(tokio_stream::once(bytes), token);
                        grpc.streaming(requests, path, RawCodec).await?.into_inner()
                    };
                    while let Some(message) = stream.message().await? {
                        messages.push(message);
                    }
                }
                _ => messages.push(
                    grpc.unary(self.request(bytes, token), path, RawCodec)
                        .await?
                        .into_inner(),
                ),
            }
            Ok::<_, Status>(messages)
        });
        match result.await {
            Ok(Ok(messages)) => {
                self.save_token(method, request, &messages);
                Response { messages, error: None }
            }
            Ok(Err(status)) => Response {
                messages: Vec::new(),
                error: Some((status.code(), status.message().to_owned())),
            },
            Err(_) => Response {
                messages: Vec::new(),
                error: Some((Code::DeadlineExceeded, "no response".into())),
            },
        }
    }

    fn save_token(&mut self, method: &str, request: &[u8], messages: &[Bytes]) {
        if method == "Auth/Authenticate" {
            let name = AuthenticateRequest::decode(request).unwrap().name;
            let token = AuthenticateResponse::decode(messages[0].clone()).unwrap().token;
            self.tokens.insert(name, token);
        }
    }

    /// Replaces the watch stream.
    pub async fn open_watch_stream(&mut self, token: Option<&str>) {
        self.events.clear();
        let (requests, outgoing) = mpsc::unbounded_channel::<Bytes>();
        let (sender, responses) = mpsc::unbounded_channel();
        let outgoing = tokio_stream::wrappers::UnboundedReceiverStream::new(outgoing);
        let request = self.request(outgoing, token);
        let mut grpc = self.grpc();
        tokio::spawn(async move {
            if let Err(error) = grpc.ready().await {
                sender.send(Err(Status::unavailable(error.to_string()))).ok();
                return;
            }
            let path = http::uri::PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
            let mut stream = match grpc.streaming(request, path, RawCodec).await {
                Ok(stream) => stream.into_inner(),
                Err(status) => {
                    sender.send(Err(status)).ok();
                    return;
                }
            };
            loop {
                let next = match stream.message().await {
                    Ok(Some(bytes)) => Ok(WatchResponse::decode(bytes).unwrap()),
                    Ok(None) => Err(Status::ok("ended")),
                    Err(status) => Err(status),
                };
                let has_ended = next.is_err();
                if sender.send(next).is_err() || has_ended {
                    return;
                }
            }
        });
        self.watch_stream = Some(WatchStream { requests, responses });
    }

    /// Sends a request on the watch stream, and waits for a response that matches.
    pub async fn watch(
        &mut self,
        request: &[u8],
        matches: impl Fn(&WatchResponse) -> bool,
        timeout: Duration,
    ) -> Option<WatchResponse> {
        let stream = self.watch_stream.as_ref()?;
        stream.requests.send(Bytes::copy_from_slice(request)).ok();
        self.receive(matches, timeout).await
    }

    /// Waits for a response that matches. Records all responses until then.
    pub async fn receive(
        &mut self,
        matches: impl Fn(&WatchResponse) -> bool,
        timeout: Duration,
    ) -> Option<WatchResponse> {
        let deadline = Instant::now() + timeout;
        loop {
            let stream = self.watch_stream.as_mut()?;
            let left = deadline.saturating_duration_since(Instant::now());
            match tokio::time::timeout(left, stream.responses.recv()).await {
                Err(_) => return None,
                Ok(Some(Ok(response))) => {
                    self.record(&response);
                    if matches(&response) {
                        return Some(response);
                    }
                }
                Ok(Some(Err(status))) => {
                    let line = format!("stream ended: {:?} {}", status.code(), status.message());
                    self.events.entry(-99).or_default().push(line);
                    self.watch_stream = None;
                }
                Ok(None) => self.watch_stream = None,
            }
        }
    }

    /// What watchers received since [`Target::clear_events`], except for helpers.
    pub fn events(&self) -> BTreeMap<i64, Vec<String>> {
        let events = self
            .events
            .iter()
            .filter(|(id, lines)| **id < HELPER_WATCH_IDS && !lines.is_empty());
        events.map(|(id, lines)| (*id, lines.clone())).collect()
    }

    pub fn clear_events(&mut self) {
        self.events.clear();
    }

    pub fn has_watch_stream(&self) -> bool {
        self.watch_stream.is_some()
    }

    fn record(&mut self, response: &WatchResponse) {
        let events = self.events.entry(response.watch_id).or_default();
        if response.created {
            events.push(format!(
                "created at {}",
                response.header.as_ref().map_or(0, |header| header.revision)
            ));
        }
        let mut reason = response.cancel_reason.as_str();
        if !response.created && reason.ends_with("permission denied") {
            self.revoked.push(response.watch_id);
            reason = "";
        }
        if response.canceled {
            events.push(format!("canceled, compacted {}: {}", response.compact_revision, reason));
        }
        events.extend(response.events.iter().map(|event| format!("{event:?}")));
    }
}
