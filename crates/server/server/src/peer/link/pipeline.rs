//! Sends messages as POSTs while their stream is not attached.

use std::io;
use std::sync::Arc;

use http::{Method, StatusCode};
use prost::Message as _;
use proto::raftpb::{Message, MessageType};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use super::state::LinkState;
use crate::peer::progress;
use crate::peer::protocol::{PeerBody, full_body, set_header};

const QUEUED_MESSAGES_MAX: usize = 64;
const CONNECTIONS: usize = 4;

/// Spawns the pipeline's tasks and returns their queue.
pub(super) fn spawn(state: &Arc<LinkState>, tasks: &mut JoinSet<()>) -> mpsc::Sender<Message> {
    let (sender, messages) = mpsc::channel(QUEUED_MESSAGES_MAX);
    let messages = Arc::new(Mutex::new(messages));
    for _ in 0..CONNECTIONS {
        tasks.spawn(run(state.clone(), messages.clone()));
    }
    sender
}

async fn run(state: Arc<LinkState>, messages: Arc<Mutex<mpsc::Receiver<Message>>>) {
    loop {
        let message = messages.lock().await.recv().await;
        let Some(message) = message else { return };
        let (is_snapshot, mut size) = (message.r#type() == MessageType::MsgSnap, 0);
        let body = || {
            let bytes = state.without_cancelled(message)?.encode_to_vec();
            size = bytes.len() as u64;
            Some(full_body(bytes))
        };
        match post(&state, "/raft", "application/protobuf", 0, body).await {
            Ok(()) => state.statistics.sent(size),
            Err(error) => {
                state.set_inactive(&error);
                state.statistics.send_failed();
                state.report_unreachable();
                if is_snapshot {
                    state.report_snapshot(false);
                }
            }
        }
    }
}

/// Makes one POST on a new connection, and returns when the peer has processed it. `body` is called once the connection
/// exists, and returns `None` if there is nothing to send any more. The peer syncs `synced_bytes` before it responds.
pub(super) async fn post(
    state: &LinkState,
    path: &str,
    content_type: &str,
    synced_bytes: u64,
    body: impl FnOnce() -> Option<PeerBody>,
) -> io::Result<()> {
    let url = state.url().ok_or_else(|| io::Error::other("the peer has no URL"))?;
    let client = &state.shared.client;
    let (mut connection, task) = client.connect_with_task(&url).await?;
    // If the peer has stopped reading, only aborting the task closes the connection.
    let _task = AbortOnDropHandle::new(task);

    let Some(body) = body() else { return Ok(()) };
    let (body, stall) = progress::track(body, synced_bytes, client.stall_timeout());
    let mut request = client.request(Method::POST, &url, path, body)?;
    set_header(request.headers_mut(), "content-type", content_type)?;
    // Name the data directory that the peer is known to have, so that it rejects the request if it has lost its data.
    state
        .shared
        .incarnations
        .set_expected(state.peer_id, request.headers_mut())?;

    connection.ready().await.map_err(io::Error::other)?;
    let response = tokio::select! {
        response = connection.send_request(request) => response.map_err(io::Error::other)?,
        error = stall => return Err(error),
    };

    match response.status() {
        StatusCode::NO_CONTENT | StatusCode::OK => {
            state.set_active();
            Ok(())
        }
        // A 403 does not prove that this member was removed: etcd also returns it for a message to
        // another member. A removed member gets a 410 when it dials a stream.
        status => Err(io::Error::other(format!("the peer returned {status}"))),
    }
}
