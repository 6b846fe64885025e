//! One of the two servers, with a client and a watch stream.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::WatchResponse;
use test_support::{Identity, Process, eventually};
use tokio::sync::mpsc;
use tonic::Status;
use tonic::transport::Channel;

use crate::fixture::process::start_alone;
use crate::fixture::raw_client::{Client, RawCodec};

/// IDs from here on belong to watchers that only show whether all events have arrived. Their events are not compared.
pub const HELPER_WATCH_IDS: i64 = 1_000_000;

struct WatchStream {
    requests: mpsc::UnboundedSender<Bytes>,
    responses: mpsc::UnboundedReceiver<Result<WatchResponse, Status>>,
}

pub struct Target {
    _process: Process,
    _identity: Identity,
    pub client: Client,
    watch_stream: Option<WatchStream>,
    /// What each watcher received since the last comparison.
    events: BTreeMap<i64, Vec<String>>,
    /// Watchers that the server has cancelled because they lost their permission.
    pub revoked: Vec<i64>,
}

impl Target {
    pub async fn start(program: &Path, name: &str, dir: &Path) -> Target {
        let identity = Identity::new("m");
        let flags = ["--bcrypt-cost=4", "--log-level=warn", "--unsafe-no-fsync"];
        let process = start_alone(program, &identity, &dir.join(name), &flags);
        let channel = Channel::from_shared(identity.client.url()).unwrap().connect_lazy();
        let mut target = Target {
            _process: process,
            _identity: identity,
            client: Client::new(channel),
            watch_stream: None,
            events: BTreeMap::new(),
            revoked: Vec::new(),
        };
        eventually(&format!("{name} starts"), async || {
            let status = target.client.call("Maintenance/Status", &[], None).await;
            let ranged = target.client.call("KV/Range", b"\x0a\x01a", None).await;
            status.error.is_none() && ranged.error.is_none()
        })
        .await;
        // Responses differ until the cluster version is set.
        eventually(&format!("{name} has a cluster version"), async || {
            let response = target
                .client
                .call("Maintenance/Downgrade", b"\x12\x053.7.0", None)
                .await;
            response
                .error
                .is_none_or(|(_, text)| !text.contains("cluster version not found"))
        })
        .await;
        target.open_watch_stream(None).await;
        target
    }

    /// Replaces the watch stream.
    pub async fn open_watch_stream(&mut self, token: Option<&str>) {
        self.events.clear();
        let (requests, outgoing) = mpsc::unbounded_channel::<Bytes>();
        let (sender, responses) = mpsc::unbounded_channel();
        let outgoing = tokio_stream::wrappers::UnboundedReceiverStream::new(outgoing);
        let request = self.client.request(outgoing, token);
        let mut grpc = self.client.grpc();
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
