//! The link to one other member: streams in both directions, a pipeline of POSTs as a fallback, and snapshots.
//!
//! Invariants:
//! - The receiver dials: this member GETs the peer's streams with its own ID in the path, and sends its messages on the
//!   streams that the peer has dialled (see [`SendQueue`]).
//! - A message is sent once: on its stream if that is attached, otherwise by the pipeline (one POST per message),
//!   otherwise it is dropped.
//! - A stream that carries nothing ends on both sides: by the reader's timeout, and by that of the listening socket.
//! - A proposal that is cancelled while it waits here is not sent.
//! - Every message that could not be sent is reported to raft as unreachable, and every lost snapshot as failed; raft
//!   sends again.
//! - Dropping a link ends its tasks.

mod pipeline;
mod probe;
mod queue;
mod redial;
mod state;
mod stream;

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use proto::raftpb::{Message, MessageType};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

pub use self::queue::SendQueue;
use self::state::LinkState;
use super::client::PeerClient;
use super::codec::StreamKind;
use super::incarnations::Incarnations;
use super::protocol::COMPRESSED_SNAPSHOT_PATH;
use super::snapshot;
use super::statistics::Statistics;
use crate::handle::{Handle, OutgoingSnapshot};

/// What all links of a member share.
pub struct Shared {
    pub client: PeerClient,
    pub incarnations: Incarnations,
    /// Set once, before the first link is created.
    pub handle: OnceLock<Handle>,
    /// Called when a peer reports that this member was removed from the cluster (410 on a stream).
    pub on_removed: Box<dyn Fn() + Send + Sync>,
}

pub struct Link {
    state: Arc<LinkState>,
    message_queue: SendQueue,
    msgapp_queue: SendQueue,
    pipeline: mpsc::Sender<Message>,
    /// Aborted when the link is dropped.
    tasks: JoinSet<()>,
}

impl Link {
    /// Creates a link to a member.
    pub fn new(shared: Arc<Shared>, peer_id: u64, urls: Vec<String>) -> Link {
        let mut link = Link::without_streams(shared, peer_id, urls);
        for kind in [StreamKind::Message, StreamKind::MsgApp] {
            let outgoing = link.message_queue.clone();
            link.tasks.spawn(stream::run(link.state.clone(), kind, outgoing));
        }
        link.tasks.spawn(probe::run(link.state.clone()));
        link
    }

    /// Creates a link to a sender that is not a known member yet. It only has the pipeline.
    pub fn without_streams(shared: Arc<Shared>, peer_id: u64, urls: Vec<String>) -> Link {
        let state = Arc::new(LinkState::new(shared, peer_id, urls));
        let mut tasks = JoinSet::new();
        let pipeline = pipeline::spawn(&state, &mut tasks);
        let queue = |kind| SendQueue::new(kind, state.clone());
        Link {
            message_queue: queue(StreamKind::Message),
            msgapp_queue: queue(StreamKind::MsgApp),
            state,
            pipeline,
            tasks,
        }
    }

    /// The queue of a stream that the peer dials.
    pub fn queue(&self, kind: StreamKind) -> &SendQueue {
        match kind {
            StreamKind::Message => &self.message_queue,
            StreamKind::MsgApp => &self.msgapp_queue,
        }
    }

    /// The peer has dialled a stream. As in etcd, it counts as connected from now on, not from our next attempt to dial
    /// it.
    pub fn set_active(&self) {
        self.state.set_active();
    }

    pub fn urls(&self) -> Vec<String> {
        self.state.urls()
    }

    pub fn set_urls(&self, urls: Vec<String>) {
        self.state.set_urls(urls);
    }

    pub fn send(&self, message: Message) {
        // A report measures the stream of entries, so it takes no other way.
        if message.r#type == replica::MSG_REPORT {
            self.msgapp_queue.push(message).ok();
            return;
        }

        let is_snapshot = message.r#type() == MessageType::MsgSnap;
        let queue = if message.r#type() == MessageType::MsgApp && self.msgapp_queue.is_attached() {
            &self.msgapp_queue
        } else {
            &self.message_queue
        };
        let sent = if is_snapshot || !queue.is_attached() {
            self.pipeline.try_send(message).is_ok()
        } else {
            queue.push(message).is_ok()
        };
        if !sent {
            self.state.report_unreachable();
            if is_snapshot {
                self.state.report_snapshot(false);
            }
            self.state.statistics.send_failed();
        }
    }

    /// Streams a database to the peer and reports the result to raft.
    pub fn send_snapshot(&self, outgoing: OutgoingSnapshot) {
        let state = self.state.clone();
        tokio::spawn(async move {
            let (started, size) = (Instant::now(), outgoing.size);
            state.statistics.snapshot_started();
            let index = snapshot::index(&outgoing.message);
            let to = format!("{:x}", state.peer_id);
            tracing::info!(index, to, bytes = size, "sending database snapshot");

            let compresses = state
                .shared
                .client
                .accepts_compression(&state.url().unwrap_or_default())
                .await;
            let path = if compresses {
                COMPRESSED_SNAPSHOT_PATH
            } else {
                "/raft/snapshot"
            };
            let statistics = state.statistics.clone();
            let body = snapshot::encode(outgoing, compresses, move |bytes| statistics.sent(bytes));

            match pipeline::post(&state, path, "application/octet-stream", size, || Some(body)).await {
                Ok(()) => {
                    tracing::info!(index, to, bytes = size, "sent database snapshot");
                    state.statistics.snapshot_sent(started.elapsed());
                    state.report_snapshot(true);
                }
                // The peer is not marked as inactive. If only its disk hangs, the leader would then count too few
                // connected voters, and refuse to add the member that replaces it.
                Err(error) => {
                    tracing::warn!(index, to, %error, "failed to send database snapshot");
                    state.use_next_url();
                    state.statistics.snapshot_failed();
                    state.report_unreachable();
                    state.report_snapshot(false);
                }
            }
        });
    }

    /// Since when the peer has been reachable without interruption.
    pub fn active_since(&self) -> Option<Instant> {
        self.state.active_since()
    }

    pub fn statistics(&self) -> &Arc<Statistics> {
        &self.state.statistics
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.message_queue.close();
        self.msgapp_queue.close();
    }
}
