//! Converts gRPC messages to JSON while they arrive.
//!
//! Invariants:
//! - The output equals that of [`json::write`] for whole messages, whose fields are in the order of their numbers.
//! - Memory does not depend on the size of a message or of a value.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, BytesMut};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

use super::json;
use crate::grpc::encoded::PREFIX_BYTES;

/// Messages and values up to this size are converted as a whole.
pub(super) const WHOLE_BYTES_MAX: usize = 32 << 10;

#[derive(Debug)]
pub(super) struct Transcoder {
    descriptor: MessageDescriptor,
    /// The text before and after each message.
    envelope: (&'static str, &'static str),
    unread: BytesMut,
    /// The large messages that contain the next field, outermost first.
    open: Vec<OpenMessage>,
    /// What is left of a large value.
    value_bytes: usize,
    output: Vec<u8>,
}

#[derive(Debug)]
struct OpenMessage {
    descriptor: MessageDescriptor,
    /// The size of the fields that have not started.
    bytes: usize,
    last_field: Option<FieldDescriptor>,
}

impl Transcoder {
    /// The messages of a stream become one line each.
    pub fn new(descriptor: MessageDescriptor, is_stream: bool) -> Transcoder {
        Transcoder {
            descriptor,
            envelope: if is_stream { ("{\"result\":", "}\n") } else { ("", "") },
            unread: BytesMut::new(),
            open: Vec::new(),
            value_bytes: 0,
            output: Vec::new(),
        }
    }

    /// Whether a part of a message has been returned, and the rest has not.
    pub fn is_within_message(&self) -> bool {
        !self.open.is_empty()
    }

    /// The size of the part of the current message that has not been converted.
    pub fn unconverted_bytes(&self) -> usize {
        self.value_bytes + self.open.iter().map(|message| message.bytes).sum::<usize>()
    }

    /// Returns the text that the next data completes.
    pub fn push(&mut self, data: &[u8]) -> Result<Vec<u8>, Status> {
        self.unread.extend_from_slice(data);
        self.output.reserve(data.len() * 3 / 2);
        while self.step()? {}

        // A stream that is idle or stalled does not keep the buffer.
        self.unread = BytesMut::from(&self.unread[..]);
        Ok(std::mem::take(&mut self.output))
    }

    /// Returns `false` if more data is needed.
    fn step(&mut self) -> Result<bool, Status> {
        if self.value_bytes > 0 {
            return Ok(self.continue_value());
        }
        if let Some(ended) = self.open.pop_if(|message| message.bytes == 0) {
            let ends_with_list = ended.last_field.is_some_and(|field| field.is_list());
            self.write(if ends_with_list { "]}" } else { "}" });
            if self.open.is_empty() {
                self.write(self.envelope.1);
            }
            return Ok(true);
        }
        if self.open.is_empty() {
            self.start_message()
        } else {
            self.start_field()
        }
    }

    fn start_message(&mut self) -> Result<bool, Status> {
        let Some(([_, len @ ..], rest)) = self.unread.split_first_chunk::<PREFIX_BYTES>() else {
            return Ok(false);
        };
        let len = u32::from_be_bytes(*len) as usize;
        if len <= WHOLE_BYTES_MAX && rest.len() < len {
            return Ok(false);
        }

        self.unread.advance(PREFIX_BYTES);
        self.write(self.envelope.0);
        self.write_message(self.descriptor.clone(), len)?;
        if self.open.is_empty() {
            self.write(self.envelope.1);
        }
        Ok(true)
    }

    /// Converts a small message, or opens a large one.
    fn write_message(&mut self, descriptor: MessageDescriptor, bytes: usize) -> Result<(), Status> {
        if bytes <= WHOLE_BYTES_MAX {
            let text = json::write(self.unread.split_to(bytes).freeze(), &descriptor)?;
            self.write(text);
        } else {
            self.write("{");
            self.open.push(OpenMessage {
                descriptor,
                bytes,
                last_field: None,
            });
        }
        Ok(())
    }

    /// Converts the next field, or only its start if it is large. Returns `false` if more input is needed.
    fn start_field(&mut self) -> Result<bool, Status> {
        let (Some(message), Some((number, head_len, content_len))) = (self.open.last_mut(), field_head(&self.unread))
        else {
            return Ok(false);
        };
        let malformed = || Status::internal(format!("failed to marshal: unexpected field {number}"));
        let field = message.descriptor.get_field(number).ok_or_else(malformed)?;
        let is_streamed = content_len > WHOLE_BYTES_MAX && matches!(field.kind(), Kind::Message(_) | Kind::Bytes);
        if !is_streamed && self.unread.len() < head_len + content_len {
            return Ok(false);
        }

        // A field cannot be larger than what is left of its message.
        message.bytes = message
            .bytes
            .checked_sub(head_len + content_len)
            .ok_or_else(malformed)?;
        let last = message.last_field.replace(field.clone());
        self.write_name(last, &field);

        match field.kind() {
            Kind::Message(descriptor) => {
                self.unread.advance(head_len);
                self.write_message(descriptor, content_len)?;
            }
            _ if is_streamed => {
                self.unread.advance(head_len);
                self.write("\"");
                self.value_bytes = content_len;
            }
            // Convert a message that has only this field, and cut the value out of the result, which is
            // `{"name":value}` or `{"name":[value]}`.
            _ => {
                let text = json::write(
                    self.unread.split_to(head_len + content_len).freeze(),
                    field.parent_message(),
                )?;
                let brackets = usize::from(field.is_list());
                let start = "{\"\":".len() + field.name().len() + brackets;
                let end = text.len() - "}".len() - brackets;
                self.write(text.get(start..end).ok_or_else(malformed)?);
            }
        }
        Ok(true)
    }

    /// Writes what stands between the previous value and that of `field`.
    fn write_name(&mut self, last: Option<FieldDescriptor>, field: &FieldDescriptor) {
        match last {
            Some(last) if last == *field => return self.write(", "),
            Some(last) => self.write(if last.is_list() { "], " } else { ", " }),
            None => {}
        }
        self.write(format!(
            "\"{}\":{}",
            field.name(),
            if field.is_list() { "[" } else { "" }
        ));
    }

    fn continue_value(&mut self) -> bool {
        // Base64 has padding unless it gets whole groups of three bytes.
        let is_last = self.unread.len() >= self.value_bytes;
        let len = if is_last {
            self.value_bytes
        } else {
            self.unread.len() / 3 * 3
        };
        let text = STANDARD.encode(self.unread.split_to(len));
        self.write(text);

        self.value_bytes -= len;
        if is_last {
            self.write("\"");
        }
        is_last
    }

    fn write(&mut self, text: impl AsRef<[u8]>) {
        self.output.extend_from_slice(text.as_ref());
    }
}

/// The number of the first field, the size of its head, and that of its content. A varint value is part of the head.
fn field_head(data: &[u8]) -> Option<(u32, usize, usize)> {
    let mut rest = data;
    let (number, wire_type) = decode_key(&mut rest).ok()?;
    let len = match wire_type {
        WireType::LengthDelimited => decode_varint(&mut rest).ok()? as usize,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        _ => decode_varint(&mut rest).ok().map(|_| 0)?,
    };
    Some((number, data.len() - rest.len(), len))
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::response_op::Response;
    use proto::etcdserverpb::{LeaseTimeToLiveResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse};
    use proto::mvccpb::KeyValue;

    use super::*;
    use crate::descriptors::POOL;
    use crate::grpc::encoded;

    fn check(name: &str, message: &impl prost::Message) {
        let descriptor = POOL.get_message_by_name(&format!("etcdserverpb.{name}")).unwrap();
        let line = json::line(
            "result",
            &json::write(message.encode_to_vec().into(), &descriptor).unwrap(),
        );
        let body = encoded::message(message).repeat(2);
        for piece_bytes in [7, 1000, 50_000, usize::MAX] {
            let mut transcoder = Transcoder::new(descriptor.clone(), true);
            let text: Vec<_> = body
                .chunks(piece_bytes)
                .map(|piece| transcoder.push(piece).unwrap())
                .collect();
            assert!(text.concat() == line.repeat(2), "{name} in pieces of {piece_bytes}");
        }
    }

    #[test]
    fn equals_the_conversion_of_whole_messages() {
        let sizes = [0, 5, WHOLE_BYTES_MAX - 1, WHOLE_BYTES_MAX + 1, WHOLE_BYTES_MAX + 2, 9];
        let values = sizes.map(|len| (0..len).map(|n| n as u8).collect::<bytes::Bytes>());
        let kv = |value| KeyValue {
            key: "k".into(),
            value,
            lease: -1,
            ..KeyValue::default()
        };
        let header = Some(ResponseHeader::default());
        let range = RangeResponse {
            header,
            kvs: values.clone().map(kv).into(),
            more: true,
            count: 7,
        };
        let ops = [
            None,
            Some(Response::ResponseRange(range)),
            Some(Response::ResponsePut(Default::default())),
        ];
        let responses = ops.map(|response| ResponseOp { response }).into();

        check(
            "TxnResponse",
            &TxnResponse {
                header,
                succeeded: true,
                responses,
            },
        );
        check("TxnResponse", &TxnResponse::default());
        check(
            "LeaseTimeToLiveResponse",
            &LeaseTimeToLiveResponse {
                id: 1,
                keys: values.into(),
                ..Default::default()
            },
        );
    }
}
