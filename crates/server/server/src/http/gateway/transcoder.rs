//! Converts gRPC messages to JSON while they arrive.
//!
//! Invariants:
//! - The output equals that of [`Schema::write`] for whole messages.
//! - Memory does not depend on the size of a message or of a value.

use bytes::{Buf as _, BytesMut};
use prost_reflect::MessageDescriptor;
use tonic::Status;

use super::schema::{Head, Object, Schema, malformed, write_base64};
use crate::grpc::encoded::PREFIX_BYTES;

/// Messages and values up to this size are converted as a whole.
const WHOLE_BYTES_MAX: usize = 32 << 10;
/// The size of the text relative to its message is 1.4 for large values, and nearly this for deletions of short keys.
const TEXT_FACTOR: usize = 3;
/// The names of a message's last few fields, and the brackets that end it.
const CLOSING_BYTES: usize = 128;

#[derive(Debug)]
pub(super) struct Transcoder {
    schema: &'static Schema,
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
    schema: &'static Schema,
    /// The size of the fields that have not started.
    bytes: usize,
    object: Object,
}

impl Transcoder {
    /// The messages of a stream become one line each.
    pub fn new(descriptor: &MessageDescriptor, is_stream: bool) -> Transcoder {
        Transcoder {
            schema: Schema::of(descriptor),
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

    /// The approximate size of the text for the rest of the current message. It errs on the high side.
    pub fn remaining_text_bytes(&self) -> usize {
        let fields: usize = self.open.iter().map(|message| message.bytes).sum();
        self.value_bytes.div_ceil(3) * 4 + fields * TEXT_FACTOR + CLOSING_BYTES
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
            return self.continue_value();
        }
        if let Some(ended) = self.open.pop_if(|message| message.bytes == 0) {
            ended.object.close(&mut self.output);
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
        self.write_message(self.schema, len)?;
        if self.open.is_empty() {
            self.write(self.envelope.1);
        }
        Ok(true)
    }

    /// Converts a small message, or opens a large one.
    fn write_message(&mut self, schema: &'static Schema, bytes: usize) -> Result<(), Status> {
        if bytes <= WHOLE_BYTES_MAX {
            schema.write(&self.unread[..bytes], &mut self.output)?;
            self.unread.advance(bytes);
        } else {
            let object = Object::open(&mut self.output);
            self.open.push(OpenMessage { schema, bytes, object });
        }
        Ok(())
    }

    /// Converts the next field, or only its start if it is large. Returns `false` if more input is needed.
    fn start_field(&mut self) -> Result<bool, Status> {
        let (Some(message), Some(head)) = (self.open.last_mut(), Head::read(&self.unread)) else {
            return Ok(false);
        };
        let field = message.schema.field(head.number).ok_or_else(malformed)?;
        let is_streamed = head.content_len > WHOLE_BYTES_MAX && (field.is_bytes() || field.schema().is_some());
        if !is_streamed && self.unread.len() < head.len + head.content_len {
            return Ok(false);
        }

        // A field cannot be larger than what is left of its message.
        message.bytes = message
            .bytes
            .checked_sub(head.len + head.content_len)
            .ok_or_else(malformed)?;
        message.object.start_value(field, &mut self.output);
        self.unread.advance(head.len);

        if let Some(schema) = field.schema() {
            self.write_message(schema, head.content_len)?;
        } else if is_streamed {
            self.write("\"");
            self.value_bytes = head.content_len;
        } else {
            field.write_value(head, &self.unread[..head.content_len], &mut self.output)?;
            self.unread.advance(head.content_len);
        }
        Ok(true)
    }

    /// Returns whether the value has ended.
    fn continue_value(&mut self) -> Result<bool, Status> {
        // Base64 has padding unless it gets whole groups of three bytes.
        let is_last = self.unread.len() >= self.value_bytes;
        let len = if is_last {
            self.value_bytes
        } else {
            self.unread.len() / 3 * 3
        };
        write_base64(&self.unread[..len], &mut self.output)?;
        self.unread.advance(len);

        self.value_bytes -= len;
        if is_last {
            self.write("\"");
        }
        Ok(is_last)
    }

    fn write(&mut self, text: impl AsRef<[u8]>) {
        self.output.extend_from_slice(text.as_ref());
    }
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::response_op::Response;
    use proto::etcdserverpb::{LeaseTimeToLiveResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse};
    use proto::mvccpb::KeyValue;

    use super::super::json;
    use super::*;
    use crate::descriptors::POOL;
    use crate::grpc::encoded;

    fn check(name: &str, message: &impl prost::Message) {
        let descriptor = POOL.get_message_by_name(&format!("etcdserverpb.{name}")).unwrap();
        let line = json::line("result", &json::write(&message.encode_to_vec(), &descriptor).unwrap());
        let body = encoded::message(message).repeat(2);
        for piece_bytes in [7, 1000, 50_000, usize::MAX] {
            let mut transcoder = Transcoder::new(&descriptor, true);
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
