//! Large responses and bursts, with a client that writes frames by hand and has a small socket buffer.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::Context;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::Full;
use http2::{Connection, RequestHead};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use super::{Calls, UNSUBMITTED_BYTES_MAX};
use crate::config::Url;
use crate::listener::Served;
use crate::listener::{HttpOptions, Listener, Services, SocketOptions, serve};
use crate::memory::{Memory, STALL_CHECK_INTERVAL, STALLED_CHECKS};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;

/// More than the socket buffers of the kernel hold.
const RESPONSE_BYTES: usize = 64 << 20;
/// Longer than a client may stall while memory is short.
const LONG_STALL: Duration = STALL_CHECK_INTERVAL.saturating_mul(STALLED_CHECKS + 3);
/// Fails a test that hangs.
const TIMEOUT: Duration = Duration::from_secs(120);

struct Client {
    socket: TcpStream,
    /// Bytes of DATA frames so far.
    received: usize,
    /// One item for each request that the service has seen.
    requests: mpsc::UnboundedReceiver<()>,
    stop: watch::Sender<bool>,
    server: JoinHandle<()>,
}

/// Passes each request to a task, which counts its bytes. The first one uses up the memory.
#[derive(Clone)]
struct QueuedCalls {
    bytes: watch::Sender<usize>,
    has_tasks: bool,
    burst_end: Option<Instant>,
    /// What was read before the pause ended.
    bytes_in_burst: watch::Sender<usize>,
}

impl Calls for QueuedCalls {
    fn start(&mut self, _: u32, _: &RequestHead) -> Served {
        Served::Directly
    }

    fn is_remote(&self) -> bool {
        false
    }

    fn was_sent_away(&self) -> bool {
        false
    }

    fn receive(&mut self, _: u32, data: &[u8], _: bool, _: &mut Connection) {
        let (bytes, len, now) = (self.bytes.clone(), data.len(), Instant::now());
        if now < *self.burst_end.get_or_insert(now + Duration::from_secs(1)) {
            self.bytes_in_burst.send_modify(|bytes| *bytes += len);
        }
        self.has_tasks = true;
        tokio::spawn(async move { bytes.send_modify(|bytes| *bytes += len) });
    }

    fn has_tasks(&self) -> bool {
        self.has_tasks
    }

    fn paused_until(&self) -> Option<Instant> {
        self.burst_end
            .filter(|end| *self.bytes.borrow() > 0 && Instant::now() < *end)
    }

    fn deadline(&self) -> Option<Instant> {
        None
    }

    fn cancel(&mut self, _: u32) {}
    fn submit(&mut self) {}
    fn poll(&mut self, _: &mut Context<'_>, _: &mut Connection) {}
    fn end_renewals(&mut self, _: crate::error::Error, _: &mut Connection) {}
    fn time_out(&mut self, _: Instant, _: &mut Connection) {}
}

impl Client {
    /// Starts a server, and requests its large response on stream 1. Returns once the first part has arrived.
    async fn start_download() -> Client {
        Client::start_download_with(Arc::default(), 1 << 28).await
    }

    async fn start_download_with(memory: Arc<Memory>, stream_window: u32) -> Client {
        let mut client = Client::connect(memory, stream_window, None).await;
        client.request(1).await;
        while client.received == 0 {
            client.read().await;
        }
        client
    }

    async fn connect(memory: Arc<Memory>, stream_window: u32, calls: Option<QueuedCalls>) -> Client {
        let url = Url::parse("http://127.0.0.1:0").unwrap();
        let listener = Listener::bind("listen-client-urls", &url, SocketOptions::default()).unwrap();
        let address = listener.address().parse().unwrap();
        let (seen, requests) = mpsc::unbounded_channel();
        let services = move |_| {
            let seen = seen.clone();
            let requests = hyper::service::service_fn(move |_| {
                seen.send(()).unwrap();
                let body = Full::new(Bytes::from(vec![0; RESPONSE_BYTES]));
                std::future::ready(Ok::<_, Infallible>(http::Response::new(body)))
            });
            let calls = calls.clone().map(|calls| Box::new(calls) as Box<dyn Calls>);
            Services { requests, calls }
        };
        let options = HttpOptions {
            grace_period: TIMEOUT,
            memory,
            message_bytes_max: 2 << 20,
            ..HttpOptions::default()
        };
        let stop = watch::Sender::new(false);
        let server = tokio::spawn(serve(
            listener,
            None,
            options,
            Arc::default(),
            stop.subscribe(),
            services,
        ));
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(256 * 1024).unwrap();
        let mut client = Client {
            socket: socket.connect(address).await.unwrap(),
            received: 0,
            requests,
            stop,
            server,
        };
        client.socket.write_all(http2::PREFACE).await.unwrap();
        client
            .send(SETTINGS, 0, 0, &[&[0, 4], &stream_window.to_be_bytes()[..]].concat())
            .await;
        client.send(WINDOW_UPDATE, 0, 0, &[0x10, 0, 0, 0]).await;
        client
    }

    async fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let len = (payload.len() as u32).to_be_bytes();
        let frame = [&len[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat();
        self.socket.write_all(&frame).await.unwrap();
    }

    /// Sends `GET /` and waits, without reading, until the service has seen it.
    async fn request(&mut self, stream: u32) {
        self.send(HEADERS, 4 | END_STREAM, stream, &[0x82, 0x86, 0x84]).await;
        let seen = tokio::time::timeout(TIMEOUT, self.requests.recv()).await;
        assert_eq!(seen, Ok(Some(())), "the server does not read");
    }

    /// Returns the kind and the flags of the next frame. Acknowledges pings.
    async fn read(&mut self) -> (u8, u8) {
        let mut head = [0; 9];
        let read = tokio::time::timeout(TIMEOUT, self.socket.read_exact(&mut head)).await;
        read.unwrap().unwrap();
        let [a, b, c, kind, flags, ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        self.socket.read_exact(&mut payload).await.unwrap();
        match (kind, flags) {
            (DATA, _) => self.received += payload.len(),
            (PING, 0) => self.send(PING, ACK, 0, &payload).await,
            _ => {}
        }
        (kind, flags)
    }
}

#[tokio::test]
async fn large_response_does_not_block_calls_pings_or_cancellations() {
    let mut client = Client::start_download().await;
    client.request(3).await;
    for stream in [1, 3] {
        client.send(RST_STREAM, 0, stream, &[0, 0, 0, 8]).await;
    }
    client.send(PING, 0, 0, &[0; 8]).await;
    while client.read().await != (PING, ACK) {}
    assert!(client.received < RESPONSE_BYTES, "{}", client.received);
}

#[tokio::test]
async fn many_cancellations_keep_the_connection() {
    let mut client = Client::start_download().await;
    for stream in (3..).step_by(2).take(super::RESETS_MAX as usize + 1000) {
        // In one write, so that the request is cancelled before its response starts.
        let stream = u32::to_be_bytes(stream);
        let request = [&[0, 0, 3, HEADERS, 4][..], &stream, &[0x82, 0x86, 0x84]].concat();
        let reset = [&[0, 0, 4, RST_STREAM, 0][..], &stream, &[0, 0, 0, 8]].concat();
        client.socket.write_all(&[request, reset].concat()).await.unwrap();
    }
    client.send(PING, 0, 0, &[0; 8]).await;
    while client.read().await != (PING, ACK) {}
}

#[tokio::test]
async fn shutdown_delivers_a_response_in_transit() {
    let mut client = Client::start_download().await;
    client.stop.send_replace(true);
    while client.read().await != (DATA, END_STREAM) {
        // A closed socket would be reset by it.
        client.send(WINDOW_UPDATE, 0, 0, &[0, 0, 0, 1]).await;
    }
    assert_eq!(client.received, RESPONSE_BYTES);
    client.socket.read_to_end(&mut Vec::new()).await.unwrap();
    drop(client.socket);
    client.server.await.unwrap();
}

/// Waits until the server has ended a stalled connection or stream.
async fn wait_for_report(memory: &Memory) {
    let reported = async {
        while memory.take_stalled_clients() == 0 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, reported).await.unwrap();
}

#[tokio::test]
async fn a_full_socket_is_closed_only_while_others_wait() {
    let memory = Arc::<Memory>::default();
    let mut client = Client::start_download_with(memory.clone(), 1 << 28).await;
    tokio::time::sleep(LONG_STALL).await;
    assert_eq!(memory.take_stalled_clients(), 0);

    let _waiting = memory.account.wait();
    wait_for_report(&memory).await;
    let mut rest = Vec::new();
    client.socket.read_to_end(&mut rest).await.ok();
    assert!(rest.len() < RESPONSE_BYTES / 2);
}

#[tokio::test]
async fn a_slow_link_is_kept_while_others_wait() {
    let memory = Arc::<Memory>::default();
    let mut client = Client::start_download_with(memory.clone(), 1 << 28).await;
    let (_waiting, started) = (memory.account.wait(), std::time::Instant::now());
    while started.elapsed() < LONG_STALL {
        client.read().await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(memory.take_stalled_clients(), 0);
}

#[tokio::test]
async fn a_shut_window_resets_only_its_stream() {
    let memory = Arc::<Memory>::default();
    let mut client = Client::start_download_with(memory.clone(), 1000).await;
    let _waiting = memory.account.wait();
    while client.read().await.0 != RST_STREAM {}
    assert_eq!((client.received, memory.take_stalled_clients()), (1000, 1));
    client.request(3).await;
}

#[tokio::test]
async fn a_large_request_gets_its_window_once_there_is_room() {
    let memory = Arc::<Memory>::default();
    let mut client = Client::start_download_with(memory.clone(), 1000).await;
    let others = memory.reserve_request(memory.account.size() / 2).await;

    // The start of a gRPC message of 1 MiB.
    client.send(HEADERS, 4, 3, &[0x83, 0x86, 0x84]).await;
    client.send(DATA, 0, 3, &[0, 0, 0x10, 0, 0]).await;
    client.send(PING, 0, 0, &[0; 8]).await;
    loop {
        let frame = client.read().await;
        assert_ne!(frame.0, WINDOW_UPDATE);
        if frame == (PING, ACK) {
            break;
        }
    }

    drop(others);
    while client.read().await.0 != WINDOW_UPDATE {}
    assert!(memory.account.used() >= 2 << 20);

    // Its next request needs no consent, until something waits.
    assert_eq!(client.read().await, (SETTINGS, 0));
    let _waiting = memory.account.wait();
    while client.read().await != (SETTINGS, 0) {}
}

#[tokio::test]
async fn burst_of_direct_calls_is_not_read_while_it_has_no_memory() {
    const REQUESTS: usize = 40;
    const MESSAGE: [u8; 16_000] = [0; _];

    let calls = QueuedCalls {
        bytes: watch::Sender::new(0),
        has_tasks: false,
        burst_end: None,
        bytes_in_burst: watch::Sender::new(0),
    };
    let mut client = Client::connect(Arc::default(), 1000, Some(calls.clone())).await;
    for stream in (1..).step_by(2).take(REQUESTS) {
        client.send(HEADERS, 4, stream, &[0x83, 0x86, 0x84]).await;
        client.send(DATA, END_STREAM, stream, &MESSAGE).await;
    }

    let mut bytes = calls.bytes.subscribe();
    let all = bytes.wait_for(|bytes| *bytes == REQUESTS * MESSAGE.len());
    tokio::time::timeout(TIMEOUT, all).await.unwrap().unwrap();
    let in_burst = *calls.bytes_in_burst.borrow();
    assert!(in_burst < 3 * UNSUBMITTED_BYTES_MAX, "{in_burst}");
}
