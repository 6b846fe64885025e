//! Log warnings about slow reads, as in etcd (server/etcdserver/txn/util.go).

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use prost_reflect::{DynamicMessage, Value};
use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::{RangeRequest, TxnRequest};

use super::{Member, Reply};
use crate::descriptors::POOL;

impl Member {
    pub(super) fn warn_if_range_slow<E: Display>(
        &self,
        took: Duration,
        request: &RangeRequest,
        result: &Result<Reply, E>,
    ) {
        self.warn_if_slow(took, "range", "RangeRequest", request, result, |reply| {
            format!("{} size:{}", key_counts(reply), reply.listing.encoded_len())
        });
    }

    pub(super) fn warn_if_txn_slow<E: Display>(&self, took: Duration, request: &TxnRequest, result: &Result<Reply, E>) {
        self.warn_if_slow(took, "txn", "TxnRequest", request, result, |reply| {
            format!("responses:<{}> size:{}", key_counts(reply), reply.listing.encoded_len())
        });
    }

    fn warn_if_slow<T, E: Display>(
        &self,
        took: Duration,
        kind: &str,
        message_name: &str,
        request: &impl Message,
        result: &Result<T, E>,
        describe: impl FnOnce(&T) -> String,
    ) {
        let expected = self.config.warning_apply_duration.positive();
        let Some(expected) = expected.filter(|expected| took > *expected) else {
            return;
        };
        self.metrics.slow_apply.inc();
        tracing::warn!(
            ?took,
            expected_duration = ?expected,
            prefix = format!("read-only {kind} "),
            request = format_without_values(message_name, request),
            response = result.as_ref().map(describe).unwrap_or_default(),
            error = result.as_ref().err().map(ToString::to_string),
            "apply request took too long"
        );
    }
}

/// The number of keys in each range of a read. Either all of them are in memory, or none.
fn key_counts(Reply { listing, .. }: &Reply) -> String {
    let loaded = |response: &Response| match response {
        Response::ResponseRange(range) => range.kvs.len(),
        _ => 0,
    };
    let counts: Vec<usize> = match &listing.response {
        _ if listing.lists().next().is_some() => listing.lists().map(|records| records.keys()).collect(),
        Response::ResponseTxn(txn) => txn.responses.iter().flat_map(|op| &op.response).map(loaded).collect(),
        range => vec![loaded(range)],
    };
    let counts = counts.iter().map(|count| format!("range_response_count:{count}"));
    counts.collect::<Vec<_>>().join(" ")
}

/// Formats a message with sizes in place of the keys' values, which may be secret.
fn format_without_values(name: &str, message: &impl Message) -> String {
    let descriptor = POOL.get_message_by_name(&format!("etcdserverpb.{name}"));
    let encoded = Bytes::from(message.encode_to_vec());
    let message = descriptor.and_then(|descriptor| DynamicMessage::decode(descriptor, encoded).ok());
    message.map_or_else(String::new, |mut message| {
        redact_values(&mut message);
        message.to_string()
    })
}

fn redact_values(message: &mut DynamicMessage) {
    for (field, value) in message.fields_mut() {
        match value {
            Value::Bytes(bytes) if field.name() == "value" => *bytes = format!("{} bytes", bytes.len()).into(),
            Value::Message(inner) => redact_values(inner),
            Value::List(list) => {
                for inner in list {
                    if let Value::Message(inner) = inner {
                        redact_values(inner);
                    }
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::compare::TargetUnion;
    use proto::etcdserverpb::request_op::Request;
    use proto::etcdserverpb::{Compare, RequestOp};

    use super::*;

    #[test]
    fn logs_requests_without_values() {
        let range = RangeRequest {
            key: "/registry/pods/".into(),
            range_end: "/registry/pods0".into(),
            limit: 500,
            ..RangeRequest::default()
        };
        let expected = r#"key:"/registry/pods/",range_end:"/registry/pods0",limit:500"#;
        assert_eq!(format_without_values("RangeRequest", &range), expected);
        let txn = TxnRequest {
            compare: vec![Compare {
                key: "a".into(),
                target_union: Some(TargetUnion::Value("secret".into())),
                ..Compare::default()
            }],
            success: vec![RequestOp {
                request: Some(Request::RequestRange(range)),
            }],
            ..TxnRequest::default()
        };
        let txn = format_without_values("TxnRequest", &txn);
        assert!(
            txn.contains(expected) && txn.contains("6 bytes") && !txn.contains("secret"),
            "{txn}"
        );
    }
}
