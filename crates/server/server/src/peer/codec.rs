//! The two stream encodings of etcd's peer protocol (etcd
//! server/etcdserver/api/rafthttp/{msg_codec,msgappv2_codec}.go).
//!
//! Invariants:
//! - Lengths from the network are checked against a limit before memory is allocated for them.
//! - Encoder and decoder of the `msgapp` stream update their positions (term, index) in the same way: frames of type 1
//!   omit them. Each connection starts with a new encoder and decoder.
//! - No input makes the decoder panic. A Go peer panics on a malformed frame; this server closes the connection.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;
use proto::raftpb::{Entry, Message, MessageType};

/// The largest frame that is accepted (etcd's limit for the message stream).
const FRAME_BYTES_MAX: u64 = 512 * 1024 * 1024;
const LINK_HEARTBEAT: u8 = 0;
const APP_ENTRIES: u8 = 1;
const APP: u8 = 2;

/// A peer has one stream of each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StreamKind {
    /// All messages except `MsgApp` and snapshots. A frame is a length (u64, big endian) and a message.
    Message,
    /// `MsgApp` in the "msgappv2" encoding, which omits what follows from the previous message.
    MsgApp,
}

impl StreamKind {
    /// The name in the URL path.
    pub fn path(self) -> &'static str {
        match self {
            StreamKind::Message => "message",
            StreamKind::MsgApp => "msgapp",
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    #[error("a frame of {0} bytes exceeds the limit of {FRAME_BYTES_MAX}")]
    TooLarge(u64),
    #[error("unknown msgapp frame type {0}")]
    UnknownType(u8),
    #[error("malformed frame: {0}")]
    Malformed(#[from] prost::DecodeError),
}

/// Whether a message only keeps the connection alive.
pub fn is_link_heartbeat(message: &Message) -> bool {
    message.r#type() == MessageType::MsgHeartbeat && message.from == 0 && message.to == 0
}

/// Term and index of the last entry sent on a `msgapp` stream.
#[derive(Debug, Clone, Copy, Default)]
struct Position {
    term: u64,
    index: u64,
}

impl Position {
    fn advance_past(&mut self, message: &Message) {
        self.term = message.term;
        self.index = message.entries.last().map_or(message.index, |entry| entry.index);
    }
}

/// Encodes the messages of one connection.
#[derive(Debug)]
pub struct Encoder {
    kind: StreamKind,
    position: Position,
}

impl Encoder {
    pub fn new(kind: StreamKind) -> Encoder {
        Encoder {
            kind,
            position: Position::default(),
        }
    }

    /// Appends an empty frame, to keep the connection alive.
    pub fn heartbeat(&self, out: &mut BytesMut) {
        match self.kind {
            StreamKind::MsgApp => out.put_u8(LINK_HEARTBEAT),
            StreamKind::Message => {
                let message = Message {
                    r#type: MessageType::MsgHeartbeat.into(),
                    ..Message::default()
                };
                put_frame(&message, out);
            }
        }
    }

    pub fn encode(&mut self, message: &Message, out: &mut BytesMut) {
        match self.kind {
            StreamKind::Message => put_frame(message, out),
            StreamKind::MsgApp => {
                let continues = message.r#type() == MessageType::MsgApp
                    && self.position.index == message.index
                    && self.position.term == message.log_term
                    && message.log_term == message.term;
                if continues {
                    out.put_u8(APP_ENTRIES);
                    out.put_u64(message.entries.len() as u64);
                    for entry in &message.entries {
                        put_frame(entry, out);
                    }
                    out.put_u64(message.commit);
                    self.position.index += message.entries.len() as u64;
                } else {
                    out.put_u8(APP);
                    put_frame(message, out);
                    self.position.advance_past(message);
                }
            }
        }
    }
}

fn put_frame(message: &impl prost::Message, out: &mut BytesMut) {
    let len = message.encoded_len();
    out.reserve(8 + len);
    out.put_u64(len as u64);
    message.encode_raw(out);
}

/// Decodes the messages of one connection.
#[derive(Debug)]
pub struct Decoder {
    kind: StreamKind,
    local: u64,
    remote: u64,
    position: Position,
    /// Bytes of input that the next message takes at least.
    needed: usize,
}

impl Decoder {
    /// `remote` and `local` are the member IDs of sender and receiver, which msgappv2 omits.
    pub fn new(kind: StreamKind, local: u64, remote: u64) -> Decoder {
        Decoder {
            kind,
            local,
            remote,
            position: Position::default(),
            needed: 1,
        }
    }

    /// Removes the next message from `input`, skipping heartbeats. Returns `None` if it is incomplete. The connection
    /// cannot be used after an error.
    pub fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Message>, CodecError> {
        loop {
            if input.len() < self.needed {
                return Ok(None);
            }
            let message = match self.kind {
                StreamKind::Message => self.message(input)?,
                StreamKind::MsgApp => self.msgapp(input)?,
            };
            match message {
                None => return Ok(None),
                Some(message) if is_link_heartbeat(&message) => self.needed = 1,
                Some(message) => {
                    self.needed = 1;
                    return Ok(Some(message));
                }
            }
        }
    }

    fn message(&mut self, input: &mut BytesMut) -> Result<Option<Message>, CodecError> {
        match frame_end(input, 0)? {
            Ok(end) => {
                let frame = input.split_to(end).freeze().slice(8..);
                Ok(Some(Message::decode(frame)?))
            }
            Err(needed) => self.wait_for(needed),
        }
    }

    fn msgapp(&mut self, input: &mut BytesMut) -> Result<Option<Message>, CodecError> {
        match input[0] {
            LINK_HEARTBEAT => {
                input.advance(1);
                Ok(Some(Message {
                    r#type: MessageType::MsgHeartbeat.into(),
                    ..Message::default()
                }))
            }
            APP => match frame_end(input, 1)? {
                Ok(end) => {
                    let frame = input.split_to(end).freeze().slice(9..);
                    let message = Message::decode(frame)?;
                    self.position.advance_past(&message);
                    Ok(Some(message))
                }
                Err(needed) => self.wait_for(needed),
            },
            APP_ENTRIES => self.app_entries(input),
            other => Err(CodecError::UnknownType(other)),
        }
    }

    /// Decodes a frame of type 1: the type byte, the number of entries, each entry after its length, and the commit
    /// index. Each number takes 8 bytes. Returns `None` until the frame is complete.
    fn app_entries(&mut self, input: &mut BytesMut) -> Result<Option<Message>, CodecError> {
        if input.len() < 9 {
            return self.wait_for(9);
        }
        let count = u64::from_be_bytes(input[1..9].try_into().unwrap_or_default());
        // Every entry takes more than one byte, so this many cannot fit in a frame.
        if count > FRAME_BYTES_MAX {
            return Err(CodecError::TooLarge(count));
        }

        // Find the end first: an incomplete frame must not be consumed.
        let mut end = 9;
        for _ in 0..count {
            match frame_end(input, end)? {
                Ok(next) => end = next,
                Err(needed) => return self.wait_for(needed),
            }
            if end as u64 > FRAME_BYTES_MAX {
                return Err(CodecError::TooLarge(end as u64));
            }
        }
        if input.len() < end + 8 {
            return self.wait_for(end + 8);
        }

        let mut frame: Bytes = input.split_to(end + 8).freeze();
        frame.advance(9);
        let mut entries = Vec::new();
        for _ in 0..count {
            let len = frame.get_u64() as usize;
            entries.push(Entry::decode(frame.split_to(len))?);
        }

        let message = Message {
            r#type: MessageType::MsgApp.into(),
            from: self.remote,
            to: self.local,
            term: self.position.term,
            log_term: self.position.term,
            index: self.position.index,
            commit: frame.get_u64(),
            entries,
            ..Message::default()
        };
        // The peer chose the first index, so the sum can overflow.
        self.position.index = self.position.index.wrapping_add(count);
        Ok(Some(message))
    }

    fn wait_for(&mut self, needed: usize) -> Result<Option<Message>, CodecError> {
        self.needed = needed;
        Ok(None)
    }
}

/// Returns the end of the frame at `start`, or the length of input that is needed to continue.
fn frame_end(input: &[u8], start: usize) -> Result<Result<usize, usize>, CodecError> {
    let Some(head) = input.get(start..start + 8) else {
        return Ok(Err(start + 8));
    };
    let len = u64::from_be_bytes(head.try_into().unwrap_or_default());
    if len > FRAME_BYTES_MAX {
        return Err(CodecError::TooLarge(len));
    }
    let end = start + 8 + len as usize;
    Ok(if input.len() < end { Err(end) } else { Ok(end) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn app(term: u64, log_term: u64, index: u64, entries: usize) -> Message {
        let entries = (1..=entries as u64).map(|i| Entry {
            term,
            index: index + i,
            data: Bytes::from(vec![i as u8; 10 * i as usize]),
            ..Entry::default()
        });
        Message {
            r#type: MessageType::MsgApp.into(),
            from: 2,
            to: 1,
            term,
            log_term,
            index,
            commit: index,
            entries: entries.collect(),
            ..Message::default()
        }
    }

    fn round_trip(kind: StreamKind, messages: &[Message], chunk: usize) -> Vec<Message> {
        let (mut encoder, mut decoder) = (Encoder::new(kind), Decoder::new(kind, 1, 2));
        let mut wire = BytesMut::new();
        for message in messages {
            encoder.encode(message, &mut wire);
            encoder.heartbeat(&mut wire);
        }
        let (mut input, mut out) = (BytesMut::new(), Vec::new());
        for part in wire.chunks(chunk) {
            input.extend_from_slice(part);
            while let Some(message) = decoder.decode(&mut input).unwrap() {
                out.push(message);
            }
        }
        assert!(input.is_empty());
        out
    }

    #[test]
    fn decodes_chunks_of_any_size() {
        let messages = [
            app(1, 0, 0, 2),
            app(1, 1, 2, 3),
            app(1, 1, 5, 0),
            app(1, 1, 5, 1),
            app(2, 1, 6, 1),
            app(2, 2, 4, 1),
        ];
        for kind in [StreamKind::Message, StreamKind::MsgApp] {
            for chunk in [1, 7, 64, 100_000] {
                assert_eq!(
                    round_trip(kind, &messages, chunk),
                    messages,
                    "{kind:?} in chunks of {chunk}"
                );
            }
        }
    }

    #[test]
    fn omits_the_message_of_consecutive_appends() {
        let mut encoder = Encoder::new(StreamKind::MsgApp);
        let mut wire = BytesMut::new();
        encoder.encode(&app(1, 0, 0, 2), &mut wire);
        assert_eq!(wire[0], APP);
        wire.clear();
        encoder.encode(&app(1, 1, 2, 3), &mut wire);
        assert_eq!(wire[0], APP_ENTRIES);
    }

    #[test]
    fn accepts_the_largest_index() {
        let mut wire = BytesMut::new();
        let mut encoder = Encoder::new(StreamKind::MsgApp);
        encoder.encode(&app(1, 0, u64::MAX, 0), &mut wire);
        wire.put_u8(APP_ENTRIES);
        wire.put_u64(1);
        put_frame(&Entry::default(), &mut wire);
        wire.put_u64(7);
        let mut decoder = Decoder::new(StreamKind::MsgApp, 1, 2);
        assert_eq!(decoder.decode(&mut wire).unwrap().unwrap().index, u64::MAX);
        assert_eq!(decoder.decode(&mut wire).unwrap().unwrap().commit, 7);
    }

    #[test]
    fn rejects_huge_lengths_and_malformed_frames() {
        let huge = (FRAME_BYTES_MAX + 1).to_be_bytes();
        let mut decoder = Decoder::new(StreamKind::Message, 1, 2);
        assert!(matches!(
            decoder.decode(&mut BytesMut::from(&huge[..])),
            Err(CodecError::TooLarge(_))
        ));
        for first in [3u8, 0xff] {
            let mut decoder = Decoder::new(StreamKind::MsgApp, 1, 2);
            assert!(matches!(
                decoder.decode(&mut BytesMut::from(&[first][..])),
                Err(CodecError::UnknownType(_))
            ));
        }
        let mut wire = BytesMut::new();
        wire.put_u8(APP);
        wire.put_u64(3);
        wire.put_slice(&[0xff, 0xff, 0xff]);
        assert!(Decoder::new(StreamKind::MsgApp, 1, 2).decode(&mut wire).is_err());
    }
}
