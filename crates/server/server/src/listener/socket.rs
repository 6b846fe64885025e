//! The socket of a client, below TLS. It ends a connection that takes no data while others wait for memory.
//!
//! Invariant: only the socket's progress counts. One response of many may wait for long on a slow link.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, Sleep};
use tokio_util::either::Either;

use crate::memory::{Charge, Memory, STALL_CHECK_INTERVAL, STALLED_CHECKS};

/// The kernel would buffer megabytes for each client that does not read, and cgroup v2 charges them to the member.
/// This does not limit the data in transit.
pub(super) const UNSENT_BYTES_MAX: u32 = 256 << 10;

pub(super) type RawStream = Either<TcpStream, UnixStream>;

#[derive(Debug)]
pub(super) struct ClientSocket {
    pub stream: RawStream,
    /// `None` on unix sockets.
    pub remote: Option<SocketAddr>,
    memory: Arc<Memory>,
    blocked: Option<Blocked>,
}

/// The last write has found the socket full.
#[derive(Debug)]
struct Blocked {
    next_check: Pin<Box<Sleep>>,
    checks: u32,
    /// For the data in the kernel, or in the buffer of TLS.
    _charge: Charge,
}

impl ClientSocket {
    pub fn new(stream: RawStream, remote: Option<SocketAddr>, memory: Arc<Memory>) -> ClientSocket {
        ClientSocket {
            stream,
            remote,
            memory,
            blocked: None,
        }
    }

    /// Completes a write of `data`.
    fn follow(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = match written {
            Poll::Ready(result) => result,
            Poll::Pending => ready!(self.poll_blocked(cx, data)),
        };
        self.blocked = None;
        Poll::Ready(result)
    }

    fn poll_blocked(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let blocked = self.blocked.get_or_insert_with(|| Blocked {
            next_check: Box::pin(tokio::time::sleep(STALL_CHECK_INTERVAL)),
            checks: 0,
            _charge: self.memory.account.charge(UNSENT_BYTES_MAX.into()),
        });
        loop {
            ready!(blocked.next_check.as_mut().poll(cx));
            blocked.next_check.as_mut().reset(Instant::now() + STALL_CHECK_INTERVAL);

            // The kernel reports room only once half of the data has left, but a write finds any.
            let socket = match &self.stream {
                Either::Left(tcp) => SockRef::from(tcp),
                Either::Right(unix) => SockRef::from(unix),
            };
            match socket.send(data) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => blocked.checks += 1,
                result => return Poll::Ready(result),
            }

            if blocked.checks >= STALLED_CHECKS && self.memory.account.is_short() {
                self.memory.report_stalled(self.remote);
                // The kernel would otherwise keep the unsent data for minutes.
                socket.set_linger(Some(std::time::Duration::ZERO))?;
                socket.shutdown(std::net::Shutdown::Both)?;
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.follow(cx, written, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        let first = bufs.iter().find(|buf| !buf.is_empty());
        self.follow(cx, written, first.map_or(&[], |buf| buf))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
