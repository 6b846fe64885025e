//! Ends transfers that make no progress. TCP does not, because the kernel of a hung peer still responds.
//!
//! Invariant: a transfer has no overall deadline, so a slow one finishes as long as it moves.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tokio_stream::{Stream, StreamExt};

use super::protocol::PeerBody;

/// The receiver of a snapshot responds after syncing the file, which shows no progress. Its disk may be this slow.
const SYNC_BYTES_PER_SECOND: u64 = 1 << 20;

/// Tracks a request body, of which the receiver syncs `synced_bytes` before it responds. The future resolves once the
/// connection has stopped reading the body, or the response is overdue.
pub fn track(body: PeerBody, synced_bytes: u64, timeout: Duration) -> (PeerBody, impl Future<Output = io::Error>) {
    let deadline = Arc::new(Mutex::new(Instant::now() + timeout));
    let body = TrackedBody {
        body,
        timeout,
        deadline: deadline.clone(),
        sync_time: Duration::from_secs(synced_bytes / SYNC_BYTES_PER_SECOND),
    };
    let stall = async move {
        loop {
            let deadline = *deadline.lock();
            if deadline <= Instant::now() {
                return stalled();
            }
            sleep_until(deadline).await;
        }
    };
    (body.boxed_unsync(), stall)
}

/// The chunks of a received body, with an error if the sender stalls.
pub fn chunks(body: hyper::body::Incoming, timeout: Duration) -> impl Stream<Item = io::Result<Bytes>> {
    let chunks = body.into_data_stream().timeout(timeout);
    chunks.map(|chunk| chunk.map_err(|_| stalled())?.map_err(io::Error::other))
}

fn stalled() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the transfer makes no progress")
}

struct TrackedBody {
    body: PeerBody,
    deadline: Arc<Mutex<Instant>>,
    timeout: Duration,
    sync_time: Duration,
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let sync_time = if frame.is_none() {
            self.sync_time
        } else {
            Duration::ZERO
        };
        *self.deadline.lock() = Instant::now() + self.timeout + sync_time;
        Poll::Ready(frame)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::StreamBody;

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(100);

    fn transfer() -> (PeerBody, impl Future<Output = io::Error>) {
        let frames = tokio_stream::iter(0..15).map(|_| Ok(Frame::data(Bytes::from_static(b"chunk"))));
        track(StreamBody::new(frames).boxed_unsync(), 1 << 30, TIMEOUT)
    }

    #[tokio::test]
    async fn a_transfer_stalls_only_a_whole_timeout_after_its_last_frame() {
        let mut last_read = Instant::now();
        let (mut body, stall) = transfer();
        let read_slowly = async {
            for _ in 0..15 {
                last_read = Instant::now();
                body.frame().await.unwrap().unwrap();
                tokio::time::sleep(TIMEOUT / 10).await;
            }
            std::future::pending::<()>().await
        };

        // A busy machine may cause an earlier stall, for which the same rule holds.
        tokio::select! {
            () = read_slowly => {}
            _ = stall => {}
        }
        assert!(last_read.elapsed() >= TIMEOUT);
    }

    #[tokio::test]
    async fn the_sync_of_a_large_transfer_may_outlast_the_timeout() {
        let (mut body, stall) = transfer();
        while body.frame().await.is_some() {}
        assert!(tokio::time::timeout(2 * TIMEOUT, stall).await.is_err());
    }
}
