//! Transactions that members of different kinds would not apply alike, and that must be stopped before
//! they are proposed.

use proto::etcdserverpb::TxnRequest;
use proto::etcdserverpb::request_op::Request;

/// Whether a transaction may delete all keys from some key on, and then put one of them with `ignore_value` or
/// `ignore_lease`. etcd's check for duplicate keys misses such a deletion, and every member of etcd crashes on the put.
pub fn keeps_part_of_deleted_key(txn: &TxnRequest) -> bool {
    deleted_from(txn, None).is_err()
}

struct KeepsDeletedKey;

/// The first key of the deletions without end that may have been executed after a transaction.
fn deleted_from<'a>(txn: &'a TxnRequest, before: Option<&'a [u8]>) -> Result<Option<&'a [u8]>, KeepsDeletedKey> {
    let first = |a: Option<&'a [u8]>, b: Option<&'a [u8]>| a.into_iter().chain(b).min();
    let mut after = before;
    for branch in [&txn.success, &txn.failure] {
        let mut from = before;
        for op in branch {
            match &op.request {
                Some(Request::RequestDeleteRange(delete)) if delete.range_end[..] == [0] => {
                    from = first(from, Some(&delete.key));
                }
                Some(Request::RequestPut(put)) => {
                    let is_deleted = from.is_some_and(|from| *from <= put.key);
                    if is_deleted && (put.ignore_value || put.ignore_lease) {
                        return Err(KeepsDeletedKey);
                    }
                }
                Some(Request::RequestTxn(nested)) => from = deleted_from(nested, from)?,
                _ => {}
            }
        }
        after = first(after, from);
    }
    Ok(after)
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp};

    use super::*;

    fn delete(key: &'static str, range_end: &'static str) -> Request {
        Request::RequestDeleteRange(DeleteRangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            prev_kv: false,
        })
    }

    fn touch(key: &'static str) -> Request {
        Request::RequestPut(PutRequest {
            key: key.into(),
            ignore_value: true,
            ..PutRequest::default()
        })
    }

    fn txn(success: Vec<Request>, failure: Vec<Request>) -> TxnRequest {
        let ops = |requests: Vec<Request>| requests.into_iter().map(|request| RequestOp { request: Some(request) });
        TxnRequest {
            compare: Vec::new(),
            success: ops(success).collect(),
            failure: ops(failure).collect(),
        }
    }

    #[test]
    fn finds_puts_after_a_deletion_without_end() {
        let nested = Request::RequestTxn(txn(vec![], vec![delete("b", "\0")]));
        for (success, failure, expected) in [
            (vec![delete("b", "\0"), touch("b")], vec![], true),
            (vec![], vec![nested, touch("c")], true),
            (vec![delete("b", "\0"), touch("a")], vec![], false),
            (vec![touch("b"), delete("b", "\0")], vec![], false),
            (vec![delete("b", "\0")], vec![touch("b")], false),
        ] {
            let txn = txn(success, failure);
            assert_eq!(keeps_part_of_deleted_key(&txn), expected, "{txn:?}");
        }
    }
}
