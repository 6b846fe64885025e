//! Clients of HTTP/2.

use http2::{Config, Connection, Event, PREFACE};
use std::time::Duration;

const STREAMS_MAX: u32 = 8;

/// The frames of a connection after its preface. `data[0]` selects the size of the pieces in which they arrive. Every complete request is
/// answered with as many bytes as it has.
pub fn http2(data: &[u8]) {
    let Some((mode, rest)) = data.split_first() else {
        return;
    };
    let mut connection = Connection::new(Config {
        streams_max: STREAMS_MAX,
        header_list_bytes_max: 4096,
        stream_window: 1 << 16,
        resets_max: 20,
        ping_interval_min: (mode & 1 == 0).then_some(Duration::from_secs(5)),
    });
    let (mut unread, mut output) = (PREFACE.to_vec(), Vec::new());
    for piece in rest.chunks(usize::from(mode >> 1) * 16 + 1) {
        unread.extend_from_slice(piece);
        let is_open = receive(&mut connection, &mut unread);
        assert!(connection.open_streams() <= STREAMS_MAX as usize);
        connection.fill_output(1 << 16);
        bytes::BufMut::put(&mut output, connection.output());
        if !is_open {
            break;
        }
    }
    check_frames(&output);
}

/// Returns whether the connection can continue.
fn receive(connection: &mut Connection, unread: &mut Vec<u8>) -> bool {
    loop {
        let Ok((used, event)) = connection.receive(unread, Duration::ZERO) else {
            return false;
        };
        let complete = match event {
            None => {
                unread.drain(..used);
                return true;
            }
            Some(Event::Request { stream, is_last }) => is_last.then_some((stream, 0)),
            Some(Event::Data { stream, data, is_last }) => {
                let len = data.len();
                connection.release(stream, len);
                is_last.then_some((stream, len))
            }
            Some(Event::Reset { .. }) => None,
        };
        unread.drain(..used);
        if let Some((stream, len)) = complete {
            let write = |output: &mut bytes::BytesMut| output.resize(output.len() + len, 0);
            connection.respond(stream, &[(b":status", b"200")], len, write, &[(b"grpc-status", b"0")]);
        }
    }
}

/// The output consists of whole frames of the allowed size.
fn check_frames(mut output: &[u8]) {
    while let Some((head, rest)) = output.split_first_chunk::<9>() {
        let len = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        assert!(len <= 16_384 && len <= rest.len(), "a frame of {len} bytes");
        output = &rest[len..];
    }
    assert!(output.is_empty());
}
