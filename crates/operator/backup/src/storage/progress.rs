//! A stream that fails once it has moved no byte in either direction for some time.
//!
//! Invariant: only time in which the stream is waited for counts. A consumer that pauses causes no failure.

use super::error::Stalled;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// One task must poll both directions, as hyper's does.
pub(crate) struct Watched<S> {
    stream: S,
    limit: Duration,
    timer: Pin<Box<Sleep>>,
    /// Whether the stream has been waited for since the last read.
    is_waiting: bool,
}

impl<S: Unpin> Watched<S> {
    pub fn new(stream: S, limit: Duration) -> Watched<S> {
        Watched {
            stream,
            limit,
            timer: Box::pin(tokio::time::sleep(limit)),
            is_waiting: false,
        }
    }

    fn watch<T>(
        &mut self,
        context: &mut Context<'_>,
        is_read: bool,
        transfer: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let result = transfer(Pin::new(&mut self.stream), context);
        if result.is_ready() {
            self.timer.as_mut().reset(Instant::now() + self.limit);
            // After a write, a read may still be pending and is not polled again. The timer keeps running for it.
            self.is_waiting &= !is_read;
            return result;
        }
        if !std::mem::replace(&mut self.is_waiting, true) {
            self.timer.as_mut().reset(Instant::now() + self.limit);
        }
        self.timer.as_mut().poll(context).map(|()| Err(Stalled.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.watch(cx, true, |stream, cx| stream.poll_read(cx, buffer))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.watch(cx, false, |stream, cx| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.watch(cx, false, |stream, cx| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    // Flushing a socket moves no byte, so it is not progress.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    #[tokio::test]
    async fn a_stall_fails_either_direction() {
        let (near, _far) = duplex(1);
        let mut near = Watched::new(near, Duration::from_millis(1));
        assert_eq!(near.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(
            near.write_all(&[0; 2]).await.unwrap_err().kind(),
            io::ErrorKind::TimedOut
        );
    }

    #[tokio::test]
    async fn neither_a_pause_of_the_consumer_nor_a_long_upload_is_a_stall() {
        let (near, _far) = duplex(1);
        let mut near = Watched::new(near, Duration::from_secs(3600));
        let expire = async |near: &mut Watched<_>| {
            near.timer.as_mut().reset(Instant::now());
            near.timer.as_mut().await;
        };
        expire(&mut near).await;
        assert!(near.read_u8().now_or_never().is_none());
        expire(&mut near).await;
        near.write_u8(1).await.unwrap();
        assert!(near.read_u8().now_or_never().is_none());
        expire(&mut near).await;
        assert!(near.read_u8().now_or_never().unwrap().is_err());
    }
}
