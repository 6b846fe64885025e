//! Encodes the responses of calls that have a task of their own.
//!
//! Invariant: the parts of a response, in order, are the bytes of the whole message.

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::RangeResponse;

const PART_BYTES: usize = 64 * 1024;
/// The field of `RangeResponse` for the keys.
const KVS_FIELD: u32 = 2;

pub(super) fn whole(message: &impl Message) -> Vec<Bytes> {
    vec![message.encode_to_vec().into()]
}

/// A list can have hundreds of megabytes. Keys are freed as they are encoded, and other requests are served between the parts.
pub(super) async fn range(mut response: RangeResponse) -> Vec<Bytes> {
    let head = RangeResponse {
        header: response.header.take(),
        ..RangeResponse::default()
    };
    let (mut parts, mut part) = (Vec::new(), head.encode_to_vec());
    for kv in std::mem::take(&mut response.kvs) {
        prost::encoding::message::encode(KVS_FIELD, &kv, &mut part);
        if part.len() >= PART_BYTES {
            // The copy has no spare capacity.
            parts.push(Bytes::copy_from_slice(&part));
            part.clear();
            tokio::task::coop::consume_budget().await;
        }
    }
    response.encode_raw(&mut part);
    parts.push(part.into());
    parts
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::ResponseHeader;
    use proto::mvccpb::KeyValue;

    use super::*;

    #[tokio::test]
    async fn parts_of_a_range_are_its_message() {
        for (keys, value_bytes, expected_parts) in [(0, 0, 1), (3, 10, 1), (100, 1000, 2), (3, PART_BYTES, 4)] {
            let kv = |n: i64| KeyValue {
                key: n.to_string().into(),
                value: vec![7; value_bytes].into(),
                ..KeyValue::default()
            };
            let response = RangeResponse {
                header: Some(ResponseHeader::default()),
                kvs: (0..keys).map(kv).collect(),
                more: true,
                count: keys,
            };
            let parts = range(response.clone()).await;
            assert_eq!(parts.len(), expected_parts);
            assert!(parts.concat() == response.encode_to_vec());
        }
    }
}
