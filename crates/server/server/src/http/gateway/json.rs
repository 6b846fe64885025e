//! Conversion between JSON and protobuf messages, as Go's protojson does it with proto names: zero values are omitted,
//! 64-bit numbers are strings, bytes are base64, and unknown fields are ignored.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use prost::Message as _;
use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor};
use serde_json::Value;
use tonic::Status;

use super::schema::Schema;

/// Encodes a message as an uncompressed gRPC frame: a zero byte, the length, and the message.
fn frame(message: &DynamicMessage) -> Bytes {
    let len = message.encoded_len();
    let mut buffer = BytesMut::with_capacity(5 + len);
    buffer.put_u8(0);
    buffer.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
    // Encoding into a growable buffer cannot fail.
    message.encode(&mut buffer).ok();
    buffer.freeze()
}

fn message(value: Value, descriptor: &MessageDescriptor) -> Result<DynamicMessage, Status> {
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    DynamicMessage::deserialize_with_options(descriptor.clone(), value, &options)
        .map_err(|error| Status::invalid_argument(format!("proto: {error}")))
}

fn malformed(error: &serde_json::Error) -> Status {
    Status::invalid_argument(format!("proto: syntax error: {error}"))
}

/// Converts a complete body to a gRPC frame. As in Go, an empty body is the empty message, and anything after the first
/// value is ignored.
pub fn read(body: &[u8], descriptor: MessageDescriptor) -> Result<Bytes, Status> {
    let value = match serde_json::Deserializer::from_slice(body).into_iter::<Value>().next() {
        None => return Ok(frame(&DynamicMessage::new(descriptor))),
        Some(value) => value.map_err(|error| malformed(&error))?,
    };
    message(value, &descriptor).map(|message| frame(&message))
}

/// Converts the next message of a streamed body to a gRPC frame; `None` if more data is needed.
pub fn next(unread: &mut BytesMut, descriptor: &MessageDescriptor) -> Result<Option<Bytes>, Status> {
    let mut values = serde_json::Deserializer::from_slice(unread).into_iter::<Value>();
    let value = match values.next() {
        None => return Ok(None),
        Some(Err(error)) if error.is_eof() => return Ok(None),
        Some(value) => value.map_err(|error| malformed(&error))?,
    };
    let consumed = values.byte_offset();
    unread.advance(consumed);
    message(value, descriptor).map(|message| Some(frame(&message)))
}

/// Converts a whole encoded response to JSON.
pub fn write(encoded: &[u8], descriptor: &MessageDescriptor) -> Result<Bytes, Status> {
    let mut text = Vec::new();
    Schema::of(descriptor).write(encoded, &mut text)?;
    Ok(text.into())
}

/// One line of a streamed response.
pub(super) fn line(name: &str, json: &[u8]) -> Bytes {
    [b"{\"", name.as_bytes(), b"\":", json, b"}\n"].concat().into()
}

pub(super) fn status(status: &Status) -> Bytes {
    let message = Value::from(status.message());
    format!("{{\"code\":{}, \"message\":{message}}}", status.code() as i32).into()
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::{PutRequest, RangeResponse, ResponseHeader, WatchRequest};
    use proto::mvccpb::KeyValue;

    use super::super::POOL;
    use super::*;

    fn descriptor(name: &str) -> MessageDescriptor {
        POOL.get_message_by_name(name).unwrap()
    }

    #[test]
    fn parses_requests_like_protojson() {
        let put = |json: &str| {
            let frame = read(json.as_bytes(), descriptor("etcdserverpb.PutRequest"))?;
            assert_eq!(frame[..5], [0, 0, 0, 0, (frame.len() - 5) as u8]);
            Ok::<_, Status>(PutRequest::decode(&frame[5..]).unwrap())
        };
        let expected = PutRequest {
            key: "k".into(),
            lease: 7,
            prev_kv: true,
            ..PutRequest::default()
        };
        // Numbers as strings, unknown fields, trailing data, and camelCase names are accepted.
        assert_eq!(
            put(r#"{"key":"aw==","lease":"7","prev_kv":true,"x":[1]} {"#).unwrap(),
            expected
        );
        assert_eq!(put(r#"{"key":"aw","lease":7,"prevKv":true}"#).unwrap(), expected);
        assert_eq!(put("").unwrap(), PutRequest::default());
        for bad in ["{", "nonsense", r#"{"key":1}"#, r#"{"lease":"x"}"#, "[]"] {
            assert_eq!(put(bad).unwrap_err().code(), tonic::Code::InvalidArgument, "{bad}");
        }
    }

    #[test]
    fn parses_streamed_requests_incrementally() {
        let descriptor = descriptor("etcdserverpb.WatchRequest");
        let mut unread = BytesMut::from(&b" {\"create_request\":{\"key\":\"aw==\"}}\n{\"progress_req"[..]);
        let first = next(&mut unread, &descriptor).unwrap().unwrap();
        assert!(WatchRequest::decode(&first[5..]).unwrap().request_union.is_some());
        assert!(next(&mut unread, &descriptor).unwrap().is_none());
        unread.extend_from_slice(b"uest\":{}}");
        assert!(next(&mut unread, &descriptor).unwrap().is_some());
        assert!(next(&mut unread, &descriptor).unwrap().is_none());
        unread.extend_from_slice(b"]");
        assert!(next(&mut unread, &descriptor).is_err());
    }

    #[test]
    fn formats_responses_like_protojson() {
        let response = RangeResponse {
            header: Some(ResponseHeader {
                cluster_id: u64::MAX,
                revision: 2,
                ..ResponseHeader::default()
            }),
            kvs: vec![KeyValue {
                key: "a?".into(),
                ..KeyValue::default()
            }],
            count: 1,
            ..RangeResponse::default()
        };
        let json = write(&response.encode_to_vec(), &descriptor("etcdserverpb.RangeResponse")).unwrap();
        assert_eq!(
            json,
            r#"{"header":{"cluster_id":"18446744073709551615", "revision":"2"}, "kvs":[{"key":"YT8="}], "count":"1"}"#
        );
        assert_eq!(
            status(&Status::not_found("a \"b\"")),
            r#"{"code":5, "message":"a \"b\""}"#
        );
    }
}
