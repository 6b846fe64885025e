//! A client that writes frames by hand.

use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use http2::hpack::{Decoder, Encoder, Fields};
use http2::{Config, Connection, ConnectionError, ErrorCode, Event, Field, PREFACE};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;

const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const LIMIT: usize = 1 << 20;

const REQUEST: [(&str, &str); 5] = [
    (":method", "POST"),
    (":scheme", "http"),
    (":path", "/etcdserverpb.KV/Put"),
    (":authority", "localhost"),
    ("content-type", "application/grpc"),
];

fn config() -> Config {
    Config {
        streams_max: 3,
        header_list_bytes_max: 16 * 1024,
        stream_window: 1000,
        resets_max: 10,
        ping_interval_min: Some(Duration::from_secs(5)),
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let len = (payload.len() as u32).to_be_bytes();
    [&len[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

fn block(fields: &[(&str, &str)]) -> Vec<u8> {
    let mut block = BytesMut::new();
    // A table of its own for each block: nothing depends on earlier ones.
    let mut encoder = Encoder::default();
    encoder.set_table_size(0);
    encoder.encode(
        fields.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())),
        &mut block,
    );
    block.to_vec()
}

fn request(stream: u32, flags: u8) -> Vec<u8> {
    frame(HEADERS, END_HEADERS | flags, stream, &block(&REQUEST))
}

struct Client {
    connection: Connection,
    now: Duration,
}

impl Client {
    fn new() -> Client {
        let mut client = Client {
            connection: Connection::new(config()),
            now: Duration::ZERO,
        };
        client
            .send(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat())
            .expect("a valid start");
        client.frames();
        client
    }

    /// Returns the events as text.
    fn send(&mut self, mut input: &[u8]) -> Result<Vec<String>, ConnectionError> {
        let mut events = Vec::new();
        loop {
            let (used, event) = self.connection.receive(input, self.now)?;
            input = &input[used..];
            match event {
                Some(Event::Request { stream, is_last }) => events.push(format!("request {stream} {is_last}")),
                Some(Event::Data { stream, data, is_last }) => {
                    events.push(format!("data {stream} {} {is_last}", data.len()))
                }
                Some(Event::Reset { stream }) => events.push(format!("reset {stream}")),
                None => {
                    assert!(input.is_empty(), "{} bytes are left", input.len());
                    return Ok(events);
                }
            }
        }
    }

    /// The frames for the client: kind, flags, stream and payload.
    fn frames(&mut self) -> Vec<(u8, u8, u32, Vec<u8>)> {
        self.connection.fill_output(LIMIT);
        let output = self.connection.output();
        let mut output = output.copy_to_bytes(output.remaining());
        let mut frames = Vec::new();
        while !output.is_empty() {
            let head = output.split_to(9);
            let len = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
            let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
            frames.push((head[3], head[4], stream, output.split_to(len).to_vec()));
        }
        frames
    }

    fn respond(&mut self, stream: u32, message: &[u8]) {
        let head: [(&[u8], &[u8]); 2] = [(b":status", b"200"), (b"content-type", b"application/grpc")];
        let write = |output: &mut BytesMut| output.extend_from_slice(message);
        self.connection
            .respond(stream, &head, message.len(), write, &[(b"grpc-status", b"0")]);
    }
}

#[test]
fn input_may_come_in_pieces_of_any_size() {
    let body = frame(DATA, END_STREAM, 1, b"0123456789");
    let input = [PREFACE, &frame(SETTINGS, 0, 0, &[]), &request(1, 0), &body].concat();
    for size in 1..input.len() {
        let mut connection = Connection::new(config());
        let (mut unread, mut events) = (Vec::new(), 0);
        for piece in input.chunks(size) {
            unread.extend_from_slice(piece);
            loop {
                let (used, event) = connection.receive(&unread, Duration::ZERO).expect("valid");
                let has_event = event.is_some();
                unread.drain(..used);
                if !has_event {
                    break;
                }
                events += 1;
            }
        }
        assert_eq!((events, unread.len()), (2, 0), "{size}");
        assert_eq!(connection.request().path, "/etcdserverpb.KV/Put");
        assert_eq!(
            connection.request().get("content-type").expect("is there"),
            "application/grpc"
        );
    }
}

#[test]
fn each_request_has_its_own_head_when_fields_repeat() {
    // Indices of the static table.
    let (post, http, root, index, status) = (0x83, 0x86, 0x84, 0x85, 0x88);
    let cases: [(&[u8], Option<&str>); 9] = [
        (&[post, http, root], Some("/")),
        (&[post, http, root], Some("/")),
        (&[post, http, index], Some("/index.html")),
        (&[post, http], None),
        (&[post, http], None),
        (&[post, http, root], Some("/")),
        (&[post, http, root, status], None),
        (&[post, http, root, status], None),
        (&[post, http, root], Some("/")),
    ];
    let mut client = Client::new();
    for (stream, (block, path)) in (1..).step_by(2).zip(cases) {
        let request = frame(HEADERS, END_HEADERS | END_STREAM, stream, block);
        let is_accepted = !client.send(&request).expect("valid").is_empty();
        let seen = is_accepted.then(|| client.connection.request().path.clone());
        assert_eq!(seen, path.map(Bytes::from), "stream {stream}");
        client.respond(stream, b"");
    }
}

#[test]
fn a_response_is_one_piece() {
    let mut client = Client::new();
    client.send(&request(1, END_STREAM)).expect("valid");
    client.respond(1, b"hello");
    let frames = client.frames();
    let kinds: Vec<(u8, u8)> = frames.iter().map(|(kind, flags, ..)| (*kind, *flags)).collect();
    assert_eq!(
        kinds,
        [(HEADERS, END_HEADERS), (DATA, 0), (HEADERS, END_HEADERS | END_STREAM)]
    );
    assert_eq!(frames[1].3, b"hello");
    assert_eq!(client.connection.open_streams(), 0);
}

#[test]
fn large_responses_wait_for_the_windows() {
    let mut client = Client::new();
    client.send(&request(1, END_STREAM)).expect("valid");
    client.send(&request(3, END_STREAM)).expect("valid");
    let message: Vec<u8> = (0..100_000_u32).map(|n| n as u8).collect();
    client.respond(1, &message);
    client.respond(3, b"small");
    let mut received = [Vec::new(), Vec::new()];
    let mut trailers = Vec::new();
    let mut collect = |client: &mut Client| {
        for (kind, flags, stream, payload) in client.frames() {
            match kind {
                DATA => received[usize::from(stream == 3)].extend(payload),
                HEADERS if flags & END_STREAM != 0 => trailers.push(stream),
                _ => {}
            }
        }
        (received[0].len(), received[1].len())
    };
    assert_eq!(
        collect(&mut client),
        (65_535 - 5, 5),
        "streams take turns until the connection's window is used up"
    );
    client
        .send(&frame(WINDOW_UPDATE, 0, 0, &100_000_u32.to_be_bytes()))
        .expect("valid");
    assert_eq!(collect(&mut client), (65_535, 5), "the stream's window is used up");
    // A smaller initial window makes the stream's window negative.
    let setting = |window: u32| frame(SETTINGS, 0, 0, &[&[0, 4], &window.to_be_bytes()[..]].concat());
    client.send(&setting(0)).expect("valid");
    client
        .send(&frame(WINDOW_UPDATE, 0, 1, &65_535_u32.to_be_bytes()))
        .expect("valid");
    assert_eq!(collect(&mut client), (65_535, 5));
    client.send(&setting(65_535)).expect("valid");
    assert_eq!(collect(&mut client), (100_000, 5));
    assert_eq!(received[0], message);
    assert_eq!(trailers, [3, 1]);
    let sent: usize = client.connection.take_sent().map(|(_, len)| len).sum();
    assert_eq!(sent, 100_000, "the small response needed no queue");
}

#[test]
fn returns_processed_data_to_the_window() {
    let mut client = Client::new();
    client.send(&request(1, 0)).expect("valid");
    let data = frame(DATA, 0, 1, &[0; 600]);
    assert_eq!(client.send(&data).expect("valid"), ["data 1 600 false"]);
    client.connection.release(1, 600);
    assert_eq!(client.frames(), [(WINDOW_UPDATE, 0, 1, 600_u32.to_be_bytes().to_vec())]);
    client.send(&data).expect("valid");
    assert_eq!(
        client.send(&data).expect("valid"),
        ["reset 1"],
        "the window was exceeded"
    );
}

#[test]
fn splits_large_headers() {
    let mut client = Client::new();
    client.send(&request(1, END_STREAM)).expect("valid");
    let message = vec![b'x'; 40_000];
    client.connection.send_head(1, [(&b":status"[..], &b"200"[..])], false);
    let field = |name: &'static str, value: &[u8]| Field {
        name: Bytes::from_static(name.as_bytes()),
        value: Bytes::copy_from_slice(value),
    };
    client
        .connection
        .send_trailers(1, vec![field("grpc-status", b"2"), field("grpc-message", &message)]);
    let frames = client.frames();
    let kinds: Vec<(u8, u8)> = frames.iter().map(|(kind, flags, ..)| (*kind, *flags)).collect();
    let last = (CONTINUATION, END_HEADERS);
    assert_eq!(
        kinds,
        [(HEADERS, END_HEADERS), (HEADERS, END_STREAM), (CONTINUATION, 0), last]
    );
    let trailers: Vec<u8> = frames[1..].iter().flat_map(|(.., payload)| payload.clone()).collect();
    let mut fields = Fields::default();
    Decoder::default().decode(&trailers, LIMIT, &mut fields).expect("valid");
    assert_eq!(fields.list[1].value, message);
}

#[test]
fn header_blocks_may_have_empty_frames() {
    let frames = [
        frame(HEADERS, END_STREAM, 1, &[]),
        frame(CONTINUATION, 0, 1, &[]),
        frame(CONTINUATION, 0, 1, &block(&REQUEST)),
        frame(CONTINUATION, END_HEADERS, 1, &[]),
    ];
    assert_eq!(Client::new().send(&frames.concat()).expect("valid"), ["request 1 true"]);
}

#[test]
fn padding_is_returned_to_the_window() {
    let mut client = Client::new();
    client.send(&request(1, 0)).expect("valid");

    let padding = frame(DATA, PADDED, 1, &[[199].as_slice(), &[0; 199]].concat());
    assert!(client.send(&padding.repeat(6)).expect("valid").is_empty());
    let update = (WINDOW_UPDATE, 0, 1, 600_u32.to_be_bytes().to_vec());
    assert_eq!(client.frames(), [update.clone(), update]);
}

#[test]
fn an_early_response_stops_the_request() {
    let mut client = Client::new();
    client.send(&request(1, 0)).expect("valid");
    client.respond(1, b"no");
    assert_eq!(client.frames().last(), Some(&(RST_STREAM, 0, 1, vec![0; 4])));
    assert!(
        client
            .send(&frame(DATA, END_STREAM, 1, b"late"))
            .expect("no error")
            .is_empty()
    );
    client
        .send(&frame(HEADERS, END_HEADERS | END_STREAM, 1, &block(&[("a", "b")])))
        .expect("no error");
    assert_eq!(client.frames(), [], "frames after our reset are ignored");

    client.send(&request(3, END_STREAM)).expect("valid");
    client.respond(3, b"yes");
    client.frames();
    client.send(&frame(DATA, 0, 3, b"late")).expect("no error");
    let closed = vec![0, 0, 0, ErrorCode::StreamClosed as u8];
    assert_eq!(
        client.frames(),
        [(RST_STREAM, 0, 3, closed)],
        "the client had ended this request"
    );
}

#[test]
fn unread_responses_hold_back_the_window_of_their_requests() {
    let mut client = Client::new();
    client.send(&frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0])).expect("valid");
    client.send(&request(1, 0)).expect("valid");
    client.send(&frame(DATA, 0, 1, &[0; 600])).expect("valid");
    client.frames();
    client.connection.send_data(1, Bytes::from_static(b"response"), false);
    client.connection.release_when_sent(1, 600);
    assert_eq!(client.frames(), []);
    client.send(&frame(WINDOW_UPDATE, 0, 1, &[0, 0, 0, 8])).expect("valid");
    let update = (WINDOW_UPDATE, 0, 1, 600_u32.to_be_bytes().to_vec());
    assert_eq!(client.frames(), [(DATA, 0, 1, b"response".to_vec()), update]);
}

#[test]
fn unwritten_responses_congest_the_connection() {
    // Small responses go to the output, the others to the queues of their streams.
    for message in [&[0; 2000][..], &[0; 20_000]] {
        let mut client = Client::new();
        client.connection = Connection::new(Config {
            streams_max: u32::MAX,
            ..config()
        });
        let window = frame(WINDOW_UPDATE, 0, 0, &[0x70, 0, 0, 0]);
        let start = [PREFACE, &frame(SETTINGS, 0, 0, &[]), &window].concat();
        client.send(&start).expect("valid");
        let congested_after = (0..2000).position(|n| {
            client.send(&request(2 * n + 1, END_STREAM)).expect("valid");
            client.respond(2 * n + 1, message);
            client.connection.is_congested()
        });
        assert!(congested_after > Some(500), "{congested_after:?}");
        while !client.frames().is_empty() {}
        assert!(!client.connection.is_congested());
    }
}

#[test]
fn shuts_down_in_two_steps() {
    let mut client = Client::new();
    client.send(&request(1, END_STREAM)).expect("valid");
    client.connection.shut_down();
    let frames = client.frames();
    assert_eq!(
        (frames[0].0, &frames[0].3[..4]),
        (GOAWAY, &[0x7f, 0xff, 0xff, 0xff][..])
    );
    assert_eq!(
        client.send(&request(3, END_STREAM)).expect("valid"),
        ["request 3 true"],
        "it was on its way"
    );
    client.send(&frame(PING, 1, 0, &frames[1].3)).expect("valid");
    assert_eq!(client.frames()[0].3[..4], [0, 0, 0, 3]);
    assert!(client.send(&request(5, END_STREAM)).expect("valid").is_empty());
    for stream in [1, 3] {
        assert!(!client.connection.is_finished());
        client.respond(stream, b"");
    }
    assert!(client.connection.is_finished());
}

#[test]
fn bandwidth_pings_of_go_wait_longer_unless_a_keepalive_follows() {
    let (bandwidth, keepalive) = ([2, 4, 16, 16, 9, 14, 7, 7], [0; 8]);
    let mut client = Client::new();
    client.send(&request(1, END_STREAM)).expect("valid");
    client.respond(1, b"small");
    client.frames();
    client.send(&frame(PING, 0, 0, &bandwidth)).expect("allowed");
    assert_eq!(client.connection.ack_deadline(), Some(Duration::from_millis(250)));
    client.send(&frame(PING, 0, 0, &keepalive)).expect("allowed");
    let acks = [bandwidth, keepalive].map(|payload| (PING, 1, 0, payload.to_vec()));
    assert_eq!(client.frames(), acks);
}

#[test]
fn delays_the_acknowledgement_of_a_ping_after_a_small_response() {
    let ping = frame(PING, 0, 0, b"12345678");
    let ack = (PING, 1, 0, b"12345678".to_vec());
    let delayed = || {
        let mut client = Client::new();
        client
            .send(&[request(1, END_STREAM), request(3, END_STREAM)].concat())
            .expect("valid");
        client.respond(1, b"small");
        client.send(&ping).expect("allowed");
        assert!(!client.frames().contains(&ack));
        assert_eq!(client.connection.ack_deadline(), Some(Duration::from_millis(40)));
        client
    };
    let mut client = delayed();
    client.connection.send_delayed_ack();
    assert_eq!(
        (client.frames(), client.connection.ack_deadline()),
        (vec![ack.clone()], None)
    );

    let mut client = delayed();
    client.send(&ping).expect("allowed");
    assert_eq!(client.frames(), [ack.clone(), ack.clone()]);

    // The client enlarges its windows only after the acknowledgement.
    let mut client = delayed();
    client.respond(3, &[0; 100_000]);
    assert!(client.frames().contains(&ack));
}

#[test]
fn limits_streams_resets_and_pings() {
    let mut client = Client::new();
    for stream in [1, 3, 5] {
        client.send(&request(stream, END_STREAM)).expect("valid");
    }
    assert!(client.send(&request(7, END_STREAM)).expect("valid").is_empty());
    assert_eq!(
        client.frames(),
        [(RST_STREAM, 0, 7, vec![0, 0, 0, ErrorCode::RefusedStream as u8])]
    );

    let cancel = |client: &mut Client, stream| {
        client.send(&request(stream, END_STREAM)).ok();
        client.send(&frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]))
    };
    let mut client = Client::new();
    for n in 0..30 {
        client.now = Duration::from_secs(n / 10);
        cancel(&mut client, n as u32 * 2 + 1).expect("valid");
        assert_eq!(client.connection.paused_until(), None, "{n}");
    }
    assert_eq!(cancel(&mut client, 61).expect("valid"), ["reset 61"]);
    for (now, paused_until) in [(2999, Some(Duration::from_secs(3))), (3000, None)] {
        client.connection.resume(Duration::from_millis(now));
        assert_eq!(client.connection.paused_until(), paused_until, "at {now} ms");
    }

    let mut client = Client::new();
    let ping = frame(PING, 0, 0, b"12345678");
    for _ in 0..4 {
        client.send(&ping).expect("allowed");
        assert_eq!(client.frames(), [(PING, 1, 0, b"12345678".to_vec())]);
    }
    client.send(&ping).expect_err("too many");
    let goaway = client.frames().pop().expect("says why");
    assert_eq!((goaway.0, &goaway.3[4..]), (GOAWAY, &b"\0\0\0\x0btoo_many_pings"[..]));
}

#[test]
fn malformed_request_resets_only_its_stream() {
    type Change<'a> = &'a dyn Fn(&mut Vec<(&'static str, &'static str)>);
    let with = |change: Change<'_>| {
        let mut fields = REQUEST.to_vec();
        change(&mut fields);
        frame(HEADERS, END_HEADERS, 3, &block(&fields))
    };
    let zero_window = frame(WINDOW_UPDATE, 0, 1, &[0; 4]);
    let large_window = frame(WINDOW_UPDATE, 0, 1, &[0x7f, 0xff, 0xff, 0xff]);
    for (name, input, code) in [
        (
            "no path",
            with(&|fields| fields.retain(|(name, _)| *name != ":path")),
            ErrorCode::Protocol,
        ),
        ("empty path", with(&|fields| fields[2].1 = ""), ErrorCode::Protocol),
        (
            "two methods",
            with(&|fields| fields.insert(0, (":method", "GET"))),
            ErrorCode::Protocol,
        ),
        (
            "status",
            with(&|fields| fields.insert(0, (":status", "200"))),
            ErrorCode::Protocol,
        ),
        (
            "late pseudo field",
            with(&|fields| fields.push((":path", "/"))),
            ErrorCode::Protocol,
        ),
        (
            "upper case",
            with(&|fields| fields.push(("Token", "a"))),
            ErrorCode::Protocol,
        ),
        (
            "connection",
            with(&|fields| fields.push(("connection", "close"))),
            ErrorCode::Protocol,
        ),
        ("te", with(&|fields| fields.push(("te", "gzip"))), ErrorCode::Protocol),
        (
            "line end",
            with(&|fields| fields.push(("a", "b\nc"))),
            ErrorCode::Protocol,
        ),
        ("window of nothing", zero_window, ErrorCode::Protocol),
        ("window overflow", large_window, ErrorCode::FlowControl),
        ("headers again", request(1, 0), ErrorCode::Protocol),
    ] {
        let mut client = Client::new();
        client.send(&request(1, 0)).expect("valid");
        client.send(&input).expect(name);
        let reset = client.frames().pop().expect(name);
        assert_eq!((reset.0, reset.3), (RST_STREAM, vec![0, 0, 0, code as u8]), "{name}");
        assert_eq!(
            client.send(&request(5, END_STREAM)).expect(name),
            ["request 5 true"],
            "{name}"
        );
    }
    let mut client = Client::new();
    let mut fields = REQUEST.to_vec();
    fields.push(("content-length", "5"));
    client
        .send(&frame(HEADERS, END_HEADERS, 1, &block(&fields)))
        .expect("valid");
    assert_eq!(
        client.send(&frame(DATA, END_STREAM, 1, b"four")).expect("valid"),
        ["reset 1"]
    );
}

#[test]
fn other_mistakes_end_the_connection() {
    let half = frame(HEADERS, 0, 3, &block(&REQUEST)[..5]);
    for (name, input, code) in [
        ("data on stream 0", frame(DATA, 0, 0, b"a"), ErrorCode::Protocol),
        ("data on an idle stream", frame(DATA, 0, 9, b"a"), ErrorCode::Protocol),
        ("padding", frame(DATA, PADDED, 1, b"\x05abc"), ErrorCode::Protocol),
        ("even stream", request(2, 0), ErrorCode::Protocol),
        (
            "used stream",
            [request(5, END_STREAM), request(3, 0)].concat(),
            ErrorCode::StreamClosed,
        ),
        (
            "dependency on itself",
            frame(2, 0, 3, &[0, 0, 0, 3, 0]),
            ErrorCode::Protocol,
        ),
        ("short priority", frame(2, 0, 3, &[0]), ErrorCode::FrameSize),
        (
            "reset of an idle stream",
            frame(RST_STREAM, 0, 9, &[0; 4]),
            ErrorCode::Protocol,
        ),
        ("short reset", frame(RST_STREAM, 0, 1, &[0; 3]), ErrorCode::FrameSize),
        (
            "acknowledgement with settings",
            frame(SETTINGS, 1, 0, &[0; 6]),
            ErrorCode::FrameSize,
        ),
        ("half a setting", frame(SETTINGS, 0, 0, &[0; 3]), ErrorCode::FrameSize),
        (
            "push setting",
            frame(SETTINGS, 0, 0, &[0, 2, 0, 0, 0, 2]),
            ErrorCode::Protocol,
        ),
        (
            "window setting",
            frame(SETTINGS, 0, 0, &[0, 4, 0x80, 0, 0, 0]),
            ErrorCode::FlowControl,
        ),
        (
            "frame size setting",
            frame(SETTINGS, 0, 0, &[0, 5, 0, 0, 0, 1]),
            ErrorCode::Protocol,
        ),
        ("push", frame(5, 4, 1, &[0; 4]), ErrorCode::Protocol),
        ("short ping", frame(PING, 0, 0, &[0; 7]), ErrorCode::FrameSize),
        ("ping on a stream", frame(PING, 0, 1, &[0; 8]), ErrorCode::Protocol),
        (
            "window of nothing",
            frame(WINDOW_UPDATE, 0, 0, &[0; 4]),
            ErrorCode::Protocol,
        ),
        (
            "window of nothing for a closed stream",
            [request(9, END_STREAM), frame(WINDOW_UPDATE, 0, 7, &[0; 4])].concat(),
            ErrorCode::Protocol,
        ),
        (
            "window overflow",
            frame(WINDOW_UPDATE, 0, 0, &[0x7f, 0xff, 0xff, 0xff]),
            ErrorCode::FlowControl,
        ),
        (
            "window of an idle stream",
            frame(WINDOW_UPDATE, 0, 9, &[0, 0, 0, 1]),
            ErrorCode::Protocol,
        ),
        (
            "continuation of nothing",
            frame(CONTINUATION, 4, 1, &[]),
            ErrorCode::Protocol,
        ),
        (
            "interrupted headers",
            [half.clone(), frame(PING, 0, 0, &[0; 8])].concat(),
            ErrorCode::Protocol,
        ),
        (
            "unknown frame in headers",
            [half.clone(), frame(99, 0, 3, &[])].concat(),
            ErrorCode::Protocol,
        ),
        (
            "endless headers",
            [half, frame(CONTINUATION, 0, 3, &[]).repeat(2000)].concat(),
            ErrorCode::EnhanceYourCalm,
        ),
        ("invalid headers", frame(HEADERS, 4, 3, &[0x80]), ErrorCode::Compression),
        ("large frame", frame(DATA, 0, 1, &[0; 16_385]), ErrorCode::FrameSize),
    ] {
        let mut client = Client::new();
        client.send(&request(1, 0)).expect("valid");
        let error = client.send(&input).expect_err(name);
        assert_eq!(error.code, code, "{name}: {error}");
        let goaway = client.frames().pop().expect(name);
        assert_eq!((goaway.0, goaway.3[7]), (GOAWAY, code as u8), "{name}");
    }
    let mut connection = Connection::new(config());
    let error = connection
        .receive(b"GET / HTTP/1.1\r\n", Duration::ZERO)
        .expect_err("no preface");
    assert_eq!(error.code, ErrorCode::Protocol);
}

#[test]
fn rejects_large_header_lists_but_keeps_the_connection() {
    let mut client = Client::new();
    // The table gets its default size back, and an entry of 4 KB that is repeated: a small block makes a large list.
    let resize = [0x3f, 0xe1, 0x1f];
    let block = [
        &resize[..],
        &[0x40, 1, b'a', 0x7f, 0xa1, 0x1e],
        &[b'v'; 4000],
        &[0xbe; 10],
    ]
    .concat();
    assert!(
        client
            .send(&frame(HEADERS, 5, 1, &block))
            .expect("not fatal")
            .is_empty()
    );
    assert_eq!(
        client.frames().pop().expect("a reset").3,
        [0, 0, 0, ErrorCode::FrameSize as u8]
    );
    assert_eq!(client.send(&request(3, END_STREAM)).expect("valid"), ["request 3 true"]);
}
