//! Messages from peers.

use bytes::BytesMut;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use server::config::VERSION;
use server::peer::codec::{Decoder, Encoder, StreamKind};
use server::peer::{Incarnations, MIN_CLUSTER_VERSION, PeerClient, Transport, members};
use std::sync::LazyLock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::{Builder, Runtime};

/// A peer stream. `data[0]` selects its type and the size of the received chunks. Decoded messages must survive
/// encoding.
pub fn peer(data: &[u8]) {
    let Some((mode, rest)) = data.split_first() else {
        return;
    };
    let kind = if mode & 1 == 0 {
        StreamKind::Message
    } else {
        StreamKind::MsgApp
    };
    let chunk_size = usize::from(mode >> 1) * 8 + 1;
    let (mut decoder, mut input) = (Decoder::new(kind, 1, 2), BytesMut::new());
    let (mut encoder, mut wire, mut read) = (Encoder::new(kind), BytesMut::new(), Vec::new());
    'all: for chunk in rest.chunks(chunk_size) {
        input.extend_from_slice(chunk);
        loop {
            match decoder.decode(&mut input) {
                Ok(Some(message)) => {
                    encoder.encode(&message, &mut wire);
                    read.push(message);
                }
                Ok(None) => break,
                Err(_) => break 'all,
            }
        }
    }
    if kind == StreamKind::Message {
        let mut again = Decoder::new(kind, 1, 2);
        for message in &read {
            assert_eq!(
                again
                    .decode(&mut wire)
                    .expect("encoded messages must be readable")
                    .as_ref(),
                Some(message)
            );
        }
    }
}

/// Requests with a body.
const REQUESTS: [&str; 5] = [
    "POST /raft",
    "POST /raft/snapshot",
    "POST /leases",
    "POST /leases/internal",
    "GET /members/hashkv",
];

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_all().build().expect("a runtime"));

/// HTTP between peers. `data[0]` selects a response to `/members`, a raw connection, or the body of a request.
pub fn peer_http(data: &[u8]) {
    let Some((mode, rest)) = data.split_first() else {
        return;
    };
    let request = match mode % 7 {
        0 => return drop(members::from_json(rest)),
        1 => None,
        n => REQUESTS.get(usize::from(n) - 2),
    };
    let head = request.map(|request| {
        let versions = format!("x-server-version: {VERSION}\r\nx-min-cluster-version: {MIN_CLUSTER_VERSION}");
        let length = rest.len();
        format!(
            "{request} HTTP/1.1\r\nhost: a\r\nx-etcd-cluster-id: 2\r\n{versions}\r\ncontent-length: {length}\r\n\r\n"
        )
    });
    let sent = [head.unwrap_or_default().as_bytes(), rest].concat();
    let response = RUNTIME.block_on(async {
        let client = PeerClient::new(Vec::new(), None).with_identity(1, 2, replica::Incarnation::default());
        let transport = Transport::new(client, Incarnations::default(), None, || {});
        let (mut peer, own) = tokio::io::duplex(1 << 20);
        peer.write_all(&sent).await.expect("fits into the buffer");
        peer.shutdown().await.expect("in memory");
        let service = service_fn(move |request| transport.clone().serve(request));
        // Invalid HTTP ends the connection.
        let connection = http1::Builder::new()
            .half_close(true)
            .serve_connection(TokioIo::new(own), service);
        let _ = connection.await;
        let mut response = Vec::new();
        peer.read_to_end(&mut response).await.expect("in memory");
        response
    });
    // Valid requests return 503, because this member has not started.
    let expected = response.starts_with(b"HTTP/1.1 4") || response.starts_with(b"HTTP/1.1 503");
    assert!(expected || request.is_none(), "{}", String::from_utf8_lossy(&response));
}
