//! Reads the streams of a peer and passes their messages to the run loop.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use http::StatusCode;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use proto::raftpb::Message;
use tokio::time::{sleep, timeout};

use super::queue::SendQueue;
use super::redial::Redial;
use super::state::LinkState;
use crate::error::Error;
use crate::peer::codec::{Decoder, StreamKind};
use crate::peer::incarnations;
use crate::peer::protocol::{INCARNATION_HEADER, header};

/// A stream without data for this long has ended (etcd's ConnReadTimeout); the peer sends a heartbeat every third of
/// it.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps a stream open by dialling it again whenever it ends. `outgoing` is the queue of a stream that the peer dials.
pub(super) async fn run(state: Arc<LinkState>, kind: StreamKind, outgoing: SendQueue) {
    let mut redial = Redial::default();
    loop {
        let Err(error) = match dial(&state, kind).await {
            Ok(body) => {
                state.set_active();
                redial = Redial::after_stream();
                read(&state, kind, body).await
            }
            Err(error) => Err(error),
        };
        tracing::debug!(peer = format!("{:x}", state.peer_id), stream = kind.path(), %error, "stream ended");
        state.set_inactive(&error);
        let is_absent = error.kind() == io::ErrorKind::ConnectionRefused && !outgoing.is_attached();
        if let Some(handle) = state.shared.handle.get()
            && redial.failed(is_absent, Instant::now(), handle.limits().tick)
        {
            handle.report(replica::Input::PeerGone(state.peer_id));
        }
        sleep(redial.next_pause()).await;
    }
}

async fn dial(state: &LinkState, kind: StreamKind) -> io::Result<Incoming> {
    let client = &state.shared.client;
    let url = state.url().ok_or_else(|| io::Error::other("the peer has no URL"))?;
    let mut connection = client.connect(&url).await?;

    let mut request = client.stream_request(&url, kind, state.peer_id)?;
    // Name the data directory that the peer is known to have, so that it rejects the request if it has lost its data.
    state
        .shared
        .incarnations
        .set_expected(state.peer_id, request.headers_mut())?;

    let response = client.send(&mut connection, request).await?;
    match response.status() {
        StatusCode::OK => {
            // The peer may lose its data before it has dialled this member. With a full disk, this stream is the only way
            // to hear a new member, so a failure to save does not end it.
            let incarnation = header(response.headers(), INCARNATION_HEADER).unwrap_or_default();
            match state.shared.incarnations.register(state.peer_id, incarnation).await {
                Err(error @ incarnations::Error::Mismatch { .. }) => Err(io::Error::other(error)),
                Err(error) => {
                    tracing::warn!(peer = format!("{:x}", state.peer_id), "{error}");
                    Ok(response.into_body())
                }
                Ok(()) => Ok(response.into_body()),
            }
        }
        StatusCode::GONE => {
            (state.shared.on_removed)();
            // This member was removed. The pause delays the next attempt, which would get the same response.
            sleep(READ_TIMEOUT).await;
            Err(io::Error::other(
                "the peer reports that this member was removed from the cluster",
            ))
        }
        status => {
            let body = timeout(READ_TIMEOUT, response.into_body().collect()).await?;
            let body = body.map(|body| body.to_bytes()).unwrap_or_default();
            let text = String::from_utf8_lossy(&body).trim().to_owned();
            // A mismatch means that one of the two members has lost its data. Dialling again cannot fix that, so it is
            // logged as an error.
            if status == StatusCode::PRECONDITION_FAILED && incarnations::is_mismatch(&text) {
                state.shared.incarnations.log_rejection(state.peer_id, &text);
            }
            Err(io::Error::other(format!("the peer returned {status}: {text}")))
        }
    }
}

async fn read(state: &LinkState, kind: StreamKind, mut body: Incoming) -> io::Result<Infallible> {
    let mut decoder = Decoder::new(kind, state.shared.client.identity().member_id, state.peer_id);
    let mut input = BytesMut::new();
    loop {
        let frame = timeout(READ_TIMEOUT, body.frame())
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
        let Some(frame) = frame else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        };
        let Ok(data) = frame.map_err(io::Error::other)?.into_data() else {
            continue;
        };
        state.statistics.received(data.len() as u64);
        if input.is_empty() {
            input = BytesMut::from(data);
        } else {
            input.extend_from_slice(&data);
        }
        while let Some(message) = decoder.decode(&mut input).map_err(io::Error::other)? {
            deliver(state, message);
        }
    }
}

fn deliver(state: &LinkState, message: Message) {
    let Some(handle) = state.shared.handle.get() else {
        return;
    };
    match handle.deliver(message) {
        Ok(()) | Err(Error::Stopped) => {}
        Err(error) => {
            state.statistics.receive_failed();
            tracing::warn!(peer = format!("{:x}", state.peer_id), %error, "dropped a raft message");
        }
    }
}
