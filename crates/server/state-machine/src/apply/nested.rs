//! Decodes deeply nested transactions. The protobuf library fails after 100 nested messages, which is 50 transactions.
//! Our server enforces this limit on its clients, but clients of an etcd member in the same cluster may nest up to its
//! `--max-txn-ops`, and every entry in the log must be applied.
//!
//! Invariant: each transaction is decoded separately, with its operations as plain bytes, so no message is nested
//! deeply.

use bytes::Bytes;
use prost::{DecodeError, Message};
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{Compare, InternalRaftRequest, RequestHeader, RequestOp, TxnRequest};

/// `InternalRaftRequest`, reduced to a transaction.
#[derive(Clone, PartialEq, Message)]
struct Envelope {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(bytes = "bytes", optional, tag = "6")]
    txn: Option<Bytes>,
    #[prost(message, optional, tag = "100")]
    header: Option<RequestHeader>,
}

/// `TxnRequest`.
#[derive(Clone, PartialEq, Message)]
struct Txn {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    success: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    failure: Vec<Bytes>,
}

/// `RequestOp`, reduced to a nested transaction.
#[derive(Clone, PartialEq, Message)]
struct TxnOp {
    #[prost(bytes = "bytes", optional, tag = "4")]
    txn: Option<Bytes>,
}

/// Decodes the transaction in an entry; returns `None` if there is none or it is malformed.
pub(super) fn read(data: &Bytes) -> Option<InternalRaftRequest> {
    let Envelope { id, txn, header } = Envelope::decode(data.clone()).ok()?;
    Some(InternalRaftRequest {
        id,
        header,
        txn: Some(read_txn(txn?).ok()?),
        ..InternalRaftRequest::default()
    })
}

fn read_txn(data: Bytes) -> Result<TxnRequest, DecodeError> {
    let Txn {
        compare,
        success,
        failure,
    } = Txn::decode(data)?;
    let read_all = |ops: Vec<Bytes>| ops.into_iter().map(read_op).collect::<Result<_, _>>();
    Ok(TxnRequest {
        compare,
        success: read_all(success)?,
        failure: read_all(failure)?,
    })
}

fn read_op(data: Bytes) -> Result<RequestOp, DecodeError> {
    match TxnOp::decode(data.clone())?.txn {
        Some(txn) => Ok(RequestOp {
            request: Some(Request::RequestTxn(read_txn(txn)?)),
        }),
        None => RequestOp::decode(data),
    }
}
