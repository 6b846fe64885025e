//! The byte streams of client connections: TCP or unix socket, with or without TLS.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::socket::ClientSocket;
use crate::metrics::Traffic;

pub(super) type MaybeTlsStream = Either<ClientSocket, Box<TlsStream<ClientSocket>>>;

/// A client's stream. Counts bytes once it has carried a gRPC call, and knows the version of HTTP.
#[derive(Debug)]
pub(super) struct ClientStream {
    stream: MaybeTlsStream,
    traffic: Arc<Traffic>,
    has_calls: Arc<AtomicBool>,
    /// Received bytes that are not counted yet. They include the first call.
    uncounted: u64,
    /// Bytes that were read to recognise the version.
    first: BytesMut,
}

impl ClientStream {
    pub fn new(stream: MaybeTlsStream, traffic: Arc<Traffic>, has_calls: Arc<AtomicBool>) -> ClientStream {
        ClientStream {
            stream,
            traffic,
            has_calls,
            uncounted: 0,
            first: BytesMut::new(),
        }
    }

    /// Whether the client starts with the HTTP/2 preface. Waits for enough bytes to tell.
    pub async fn is_http2(&mut self) -> io::Result<bool> {
        loop {
            let len = self.first.len().min(http2::PREFACE.len());
            if self.first[..len] != http2::PREFACE[..len] {
                return check_request_line(&self.first).map(|()| false);
            }
            if len == http2::PREFACE.len() {
                return Ok(true);
            }
            if self.stream.read_buf(&mut self.first).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

/// Like etcd, closes a connection that speaks neither version of HTTP: its client could not read a response. An empty
/// or incomplete line is left to the server for HTTP/1.
fn check_request_line(first: &[u8]) -> io::Result<()> {
    let end = first.iter().position(|byte| *byte == b'\n').unwrap_or(0);
    let line = first[..end].trim_ascii();
    if line.is_empty() || line.ends_with(b"HTTP/1.1") || line.ends_with(b"HTTP/1.0") {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::InvalidData,
        "the client uses neither HTTP/1 nor HTTP/2",
    ))
}

impl AsyncRead for ClientStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        let result = if this.first.is_empty() {
            Pin::new(&mut this.stream).poll_read(cx, buf)
        } else {
            let len = this.first.len().min(buf.remaining());
            buf.put_slice(&this.first[..len]);
            this.first.advance(len);
            Poll::Ready(Ok(()))
        };
        this.uncounted += (buf.filled().len() - before) as u64;
        this.count_received();
        result
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_write(cx, buf);
        this.count_sent(result)
    }
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_write_vectored(cx, bufs);
        this.count_sent(result)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

impl ClientStream {
    fn count_received(&mut self) {
        if self.uncounted > 0 && self.has_calls.load(Ordering::Relaxed) {
            let bytes = std::mem::take(&mut self.uncounted);
            self.traffic.received.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    fn count_sent(&mut self, result: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.count_received();
        if let Poll::Ready(Ok(len)) = &result
            && self.has_calls.load(Ordering::Relaxed)
        {
            self.traffic.sent.fetch_add(*len as u64, Ordering::Relaxed);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    /// The version that is recognised, and the bytes that are read afterwards.
    async fn detect(pieces: impl Iterator<Item = &[u8]>) -> (bool, Vec<u8>) {
        let (client, server) = tokio::net::UnixStream::pair().expect("a pair of sockets");
        let mut server = ClientStream::new(
            Either::Left(ClientSocket::new(Either::Right(server), None, Arc::default())),
            Arc::default(),
            Arc::default(),
        );
        let write = async move {
            let mut client = client;
            for piece in pieces {
                client.write_all(piece).await.expect("the server reads");
                tokio::task::yield_now().await;
            }
        };
        let read = async {
            let is_http2 = server.is_http2().await.expect("enough bytes");
            let mut received = Vec::new();
            server.read_to_end(&mut received).await.expect("the client closes");
            (is_http2, received)
        };
        tokio::join!(read, write).0
    }

    #[test]
    fn rejects_other_protocols() {
        for first in ["GET / HTTP/1.0\n", "GET /hea", "\r\nGET / HTTP/1.1\r\n"] {
            assert!(check_request_line(first.as_bytes()).is_ok(), "{first}");
        }
        for first in ["SSH-2.0-OpenSSH\r\n", "PRI * HTTP/2.0\r\n\r\nXX"] {
            assert!(check_request_line(first.as_bytes()).is_err(), "{first}");
        }
    }

    #[tokio::test]
    async fn recognises_the_version_from_pieces_of_any_size() {
        let http2 = [http2::PREFACE, b"frames"].concat();
        let http1 = b"PRINT / HTTP/1.1\r\n\r\n".to_vec();
        for (stream, expected) in [(http2, true), (http1, false)] {
            for size in 1..=stream.len() {
                assert_eq!(detect(stream.chunks(size)).await, (expected, stream.clone()), "{size}");
            }
        }
    }
}
