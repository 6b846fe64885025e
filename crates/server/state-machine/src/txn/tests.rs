//! Tests of request validation and execution.

use bytes::Bytes;
use disk::RealDisk;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::{Compare, DeleteRangeRequest, RangeRequest, RequestOp, ResponseOp};

use super::*;
use crate::backend::{Backend, Options};
use crate::mvcc::Store;

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn put_of(key: &str, value: &str) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..PutRequest::default()
    }
}

fn puts(key: &str) -> RequestOp {
    op(Request::RequestPut(put_of(key, "v")))
}

fn deletes(key: &str, end: &'static [u8]) -> RequestOp {
    let range_end = Bytes::from_static(end);
    op(Request::RequestDeleteRange(DeleteRangeRequest {
        key: key.to_owned().into(),
        range_end,
        prev_kv: false,
    }))
}

fn range_of(key: &str, end: &'static [u8]) -> RangeRequest {
    RangeRequest {
        key: key.to_owned().into(),
        range_end: Bytes::from_static(end),
        ..RangeRequest::default()
    }
}

fn ranges(key: &str) -> RequestOp {
    op(Request::RequestRange(range_of(key, b"")))
}

fn nested(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
    op(Request::RequestTxn(TxnRequest {
        success,
        failure,
        ..TxnRequest::default()
    }))
}

fn then(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest {
        success,
        ..TxnRequest::default()
    }
}

#[test]
fn rejects_invalid_requests_with_etcds_errors() {
    let put = put_of("k", "v");
    assert_eq!(check_put(&put), Ok(()));
    assert_eq!(check_put(&put_of("", "v")), Err(Error::EmptyKey));
    assert_eq!(
        check_put(&PutRequest {
            ignore_value: true,
            ..put.clone()
        }),
        Err(Error::ValueProvided)
    );
    assert_eq!(
        check_put(&PutRequest {
            ignore_lease: true,
            lease: 1,
            ..put
        }),
        Err(Error::LeaseProvided)
    );
    assert_eq!(check_delete_range(&DeleteRangeRequest::default()), Err(Error::EmptyKey));
    let range = range_of("k", b"");
    assert_eq!(check_range(&RangeRequest::default()), Err(Error::EmptyKey));
    assert_eq!(
        check_range(&RangeRequest {
            sort_order: 3,
            ..range.clone()
        }),
        Err(Error::InvalidSortOption)
    );
    assert_eq!(
        check_range(&RangeRequest {
            sort_target: -1,
            ..range.clone()
        }),
        Err(Error::InvalidSortOption)
    );
    let by_key = RangeRequest {
        sort_order: 1,
        ..range.clone()
    };
    assert_eq!(check_range_stream(&by_key), Ok(()));
    assert_eq!(
        check_range_stream(&RangeRequest {
            sort_target: 2,
            ..by_key
        }),
        Err(Error::RangeStreamSort)
    );
    assert_eq!(
        check_range_stream(&RangeRequest {
            min_mod_revision: 1,
            ..range
        }),
        Err(Error::RangeStreamFilter)
    );
    assert_eq!(
        check_txn(&then(vec![RequestOp::default()]), 128),
        Err(Error::KeyNotFound)
    );
    let compare = TxnRequest {
        compare: vec![Compare::default()],
        ..TxnRequest::default()
    };
    assert_eq!(check_txn(&compare, 128), Err(Error::EmptyKey));
}

#[test]
fn nested_txns_share_the_operation_limit() {
    let three = || vec![ranges("a"), ranges("b"), ranges("c")];
    assert_eq!(check_txn(&then(three()), 3), Ok(()));
    assert_eq!(check_txn(&then(three()), 2), Err(Error::TooManyOps));
    let deeper = TxnRequest {
        failure: vec![nested(three(), vec![])],
        ..TxnRequest::default()
    };
    assert_eq!(check_txn(&deeper, 4), Ok(()));
    assert_eq!(
        check_txn(&deeper, 3),
        Err(Error::TooManyOps),
        "the nested transaction counts as an operation"
    );
}

#[test]
fn rejects_keys_written_twice() {
    let ok = |request: TxnRequest| assert_eq!(check_txn(&request, 128), Ok(()), "{request:?}");
    let twice = |request: TxnRequest| assert_eq!(check_txn(&request, 128), Err(Error::DuplicateKey), "{request:?}");
    twice(then(vec![puts("a"), puts("a")]));
    twice(then(vec![puts("b"), deletes("a", b"c")]));
    twice(then(vec![deletes("a", b""), puts("a")]));
    twice(then(vec![nested(vec![puts("a")], vec![]), puts("a")]));
    twice(then(vec![
        nested(vec![puts("a")], vec![]),
        nested(vec![], vec![puts("a")]),
    ]));
    twice(then(vec![nested(vec![deletes("a", b"c")], vec![]), puts("b")]));
    ok(then(vec![deletes("a", b"c"), deletes("b", b"d"), puts("d")]));
    ok(then(vec![nested(vec![puts("a")], vec![puts("a")])]));
    ok(TxnRequest {
        success: vec![puts("a")],
        failure: vec![puts("a")],
        ..TxnRequest::default()
    });
    ok(then(vec![ranges("a"), puts("a"), ranges("a")]));
    // etcd treats the open end as the key "\0" here. Ranges that end before they start are empty.
    ok(then(vec![deletes("a", b"\0"), puts("b")]));
    ok(then(vec![deletes("a", b"\0"), puts("a")]));
    ok(then(vec![deletes("c", b"b"), puts("c")]));
    ok(then(vec![deletes("c", b"c"), puts("c")]));
}

/// Tries all combinations of three deletions.
#[test]
fn rejects_puts_of_deleted_keys() {
    let keys = ["a", "b", "c", "d"];
    let ends: [&[u8]; 5] = [b"", b"a", b"b", b"c", b"d"];
    let ranges: Vec<_> = keys.iter().flat_map(|key| ends.map(|end| (*key, end))).collect();
    let holds = |(from, end): (&str, &[u8]), key: &str| {
        if end.is_empty() {
            key == from
        } else {
            key >= from && key.as_bytes() < end
        }
    };
    for first in &ranges {
        for second in &ranges {
            for third in &ranges {
                let three = [*first, *second, *third];
                let ops = three.map(|(from, end)| deletes(from, end));
                for key in keys {
                    let mut ops = ops.to_vec();
                    ops.push(puts(key));
                    let refused = check_txn(&then(ops), 128) == Err(Error::DuplicateKey);
                    assert_eq!(refused, three.iter().any(|range| holds(*range, key)), "{three:?} {key}");
                }
            }
        }
    }
}

#[test]
fn validates_large_txns() {
    let all = 0..50_000;
    let deletions = all.clone().map(|n| deletes(&format!("a{n}"), b""));
    let mut ops: Vec<RequestOp> = deletions.chain(all.map(|n| puts(&format!("b{n}")))).collect();
    let started = std::time::Instant::now();
    assert_eq!(check_txn(&then(ops.clone()), usize::MAX), Ok(()));
    ops.push(puts("a7"));
    assert_eq!(check_txn(&then(ops), usize::MAX), Err(Error::DuplicateKey));
    // Comparing each put with each deletion would take minutes.
    println!("two checks of 100,000 operations took {:?}", started.elapsed());
}

#[test]
fn only_ranges_are_read_only() {
    let serializable = op(Request::RequestRange(RangeRequest {
        serializable: true,
        ..range_of("k", b"")
    }));
    let cases = [
        (vec![], true),
        (vec![serializable, ranges("a")], true),
        (vec![puts("a")], false),
        (vec![nested(vec![], vec![])], false),
        (vec![RequestOp::default()], false),
    ];
    for (ops, reads) in cases {
        assert_eq!(is_read_only(&then(ops.clone())), reads, "{ops:?}");
    }
}

struct Fixture {
    _dir: tempfile::TempDir,
    backend: Backend<RealDisk>,
    store: Store<RealDisk>,
}

impl Fixture {
    fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let backend = Backend::open(RealDisk, &dir.path().join("db"), Options::default()).unwrap();
        let (store, _) = Store::open(&backend).unwrap();
        Fixture {
            _dir: dir,
            backend,
            store,
        }
    }

    fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, Error> {
        let mut write = self.store.write(&mut self.backend);
        let response = txn(&mut write, request, &|lease| lease == 7);
        assert!(
            response.is_ok() || write.changes().is_empty(),
            "a rejected transaction changed something"
        );
        write.end();
        response
    }

    fn put(&mut self, request: PutRequest) -> Result<PutResponse, Error> {
        let mut write = self.store.write(&mut self.backend);
        let mut execution = Execution::new(Request::RequestPut(request), true);
        let response = execution.advance(&mut write, &|lease| lease == 7, &mut Budget::new(STEP_WORK));
        write.end();
        match response? {
            Some(apply::Response::Put(response)) => Ok(response),
            other => panic!("a put returned {other:?}"),
        }
    }

    fn values(&self) -> Vec<String> {
        let kvs = self.store.reader().range(&range_of("\0", b"\0")).unwrap().kvs;
        let text = |kv: &proto::mvccpb::KeyValue| {
            let (key, value) = (String::from_utf8_lossy(&kv.key), String::from_utf8_lossy(&kv.value));
            format!(
                "{key}={value} c{} m{} v{} l{}",
                kv.create_revision, kv.mod_revision, kv.version, kv.lease
            )
        };
        kvs.iter().map(text).collect()
    }
}

#[test]
fn put_can_keep_value_or_lease() {
    let mut f = Fixture::new();
    let keep_value = PutRequest {
        ignore_value: true,
        lease: 7,
        ..put_of("k", "")
    };
    let keep_lease = PutRequest {
        ignore_lease: true,
        prev_kv: true,
        ..put_of("k", "w")
    };
    assert_eq!(f.put(keep_value.clone()), Err(Error::KeyNotFound));
    assert_eq!(
        f.put(PutRequest {
            lease: 8,
            ..put_of("k", "v")
        }),
        Err(Error::LeaseNotFound)
    );
    assert_eq!(f.put(put_of("k", "v")).unwrap().header.unwrap().revision, 2);
    f.put(keep_value).unwrap();
    assert_eq!(f.values(), ["k=v c2 m3 v2 l7"]);
    let response = f.put(keep_lease).unwrap();
    assert_eq!(f.values(), ["k=w c2 m4 v3 l7"]);
    assert_eq!(response.prev_kv.unwrap().value, "v");
}

#[test]
fn compares_use_the_initial_state_and_ranges_the_current_one() {
    let mut f = Fixture::new();
    f.put(put_of("a", "1")).unwrap();
    let version_of = |key: &'static str, version: i64| Compare {
        key: key.into(),
        target: CompareTarget::Version as i32,
        result: CompareResult::Equal as i32,
        target_union: Some(TargetUnion::Version(version)),
        ..Compare::default()
    };
    // The nested compare still sees version 1, although version 2 has been written.
    let inner = TxnRequest {
        compare: vec![version_of("a", 1)],
        success: vec![ranges("a"), puts("b")],
        failure: vec![],
    };
    let request = TxnRequest {
        compare: vec![version_of("a", 1), version_of("zzz", 0)],
        success: vec![
            puts("a"),
            ranges("a"),
            op(Request::RequestTxn(inner)),
            deletes("b", b""),
            ranges("b"),
        ],
        failure: vec![],
    };
    let response = f.txn(&request).unwrap();
    assert!(response.succeeded);
    assert_eq!(response.header.unwrap().revision, 3);
    let responses: Vec<_> = response
        .responses
        .into_iter()
        .map(|ResponseOp { response }| response.unwrap())
        .collect();
    let Response::ResponseRange(seen) = &responses[1] else {
        panic!("{responses:?}")
    };
    assert_eq!(
        (
            seen.kvs[0].version,
            seen.kvs[0].mod_revision,
            seen.header.unwrap().revision
        ),
        (2, 3, 3)
    );
    let Response::ResponseTxn(inner) = &responses[2] else {
        panic!("{responses:?}")
    };
    assert!(inner.succeeded && inner.header.unwrap().revision == 0);
    let Response::ResponseDeleteRange(deleted) = &responses[3] else {
        panic!("{responses:?}")
    };
    assert_eq!((deleted.deleted, deleted.header.unwrap().revision), (1, 3));
    let Response::ResponseRange(gone) = &responses[4] else {
        panic!("{responses:?}")
    };
    assert!(gone.kvs.is_empty());
    assert_eq!(f.values(), ["a=v c2 m3 v2 l0"]);
}

#[test]
fn rejected_txn_changes_nothing() {
    let mut f = Fixture::new();
    for value in ["1", "2", "3"] {
        f.put(put_of("a", value)).unwrap();
    }
    f.store.compact(&mut f.backend, 3).unwrap();
    let at = |revision| {
        op(Request::RequestRange(RangeRequest {
            revision,
            ..range_of("a", b"")
        }))
    };
    let leased = op(Request::RequestPut(PutRequest {
        lease: 8,
        ..put_of("c", "v")
    }));
    let kept = op(Request::RequestPut(PutRequest {
        ignore_lease: true,
        ..put_of("c", "v")
    }));
    let cases = [
        (at(2), Error::Compacted),
        (at(-1), Error::Compacted),
        (at(5), Error::FutureRevision),
        (leased, Error::LeaseNotFound),
        (kept, Error::KeyNotFound),
    ];
    for (last, expected) in cases {
        assert_eq!(f.txn(&then(vec![puts("b"), nested(vec![last], vec![])])), Err(expected));
        assert_eq!(f.store.current_revision(), 4);
    }
    assert!(f.txn(&then(vec![puts("b"), at(3), at(0)])).is_ok());
}

#[test]
fn compares_ranges_and_missing_keys() {
    let mut f = Fixture::new();
    f.put(put_of("a", "1")).unwrap();
    f.put(PutRequest {
        lease: 7,
        ..put_of("b", "1")
    })
    .unwrap();
    let view = f.store.reader().view();
    let holds = |key: &'static str, end: &'static str, target: i32, result: i32, union: Option<TargetUnion>| {
        let compare = Compare {
            key: key.into(),
            range_end: end.into(),
            target,
            result,
            target_union: union,
        };
        let request = TxnRequest {
            compare: vec![compare],
            ..TxnRequest::default()
        };
        read_only(&view, &request).unwrap().succeeded
    };
    let (version, value, lease) = (
        CompareTarget::Version as i32,
        CompareTarget::Value as i32,
        CompareTarget::Lease as i32,
    );
    let (equal, greater, less, not_equal) = (0, 1, 2, 3);
    assert!(holds("a", "z", version, equal, Some(TargetUnion::Version(1))));
    assert!(holds("a", "z", value, equal, Some(TargetUnion::Value("1".into()))));
    assert!(
        !holds("a", "z", lease, equal, Some(TargetUnion::Lease(7))),
        "only one of the keys has the lease"
    );
    assert!(holds("b", "", lease, equal, Some(TargetUnion::Lease(7))));
    assert!(holds("a", "\0", version, less, Some(TargetUnion::Version(2))));
    // Missing keys have zero values, except in value compares.
    assert!(holds("x", "", version, equal, None) && holds("x", "z", lease, less, Some(TargetUnion::Lease(1))));
    assert!(!holds("x", "", value, equal, None) && !holds("x", "", value, not_equal, None));
    // A union of another type counts as zero, an unknown target as equal, an unknown result as true.
    assert!(holds("a", "", version, greater, Some(TargetUnion::Lease(9))));
    assert!(holds("a", "", 99, equal, None) && !holds("a", "", 99, less, None));
    assert!(holds("a", "", version, 99, None));
}

#[test]
fn counts_operations_in_txns() {
    let mut f = Fixture::new();
    f.put(put_of("a", "12")).unwrap();
    // etcd's metrics count only transactions with several operations.
    f.txn(&then(vec![puts("b")])).unwrap();
    let several = vec![
        ranges("a"),
        deletes("a", b"b"),
        nested(vec![puts("c"), puts("d")], vec![]),
    ];
    f.txn(&then(several)).unwrap();
    let reader = f.store.reader();
    let read = then(vec![ranges("c"), ranges("d")]);
    reader.txn_read_only(&read).unwrap();
    let counts = reader.counts();
    let totals = [
        &counts.ranges,
        &counts.puts,
        &counts.put_bytes,
        &counts.deletes,
        &counts.txns,
    ];
    let totals = totals.map(|total| total.load(std::sync::atomic::Ordering::Relaxed));
    assert_eq!(totals, [3, 4, 9, 1, 2]);
}

#[test]
fn deleting_nothing_keeps_the_revision() {
    let mut f = Fixture::new();
    f.put(put_of("a", "1")).unwrap();
    let delete = |f: &mut Fixture, key: &'static str| {
        let request = DeleteRangeRequest {
            key: key.into(),
            prev_kv: true,
            ..DeleteRangeRequest::default()
        };
        let mut txn = f.txn(&then(vec![op(Request::RequestDeleteRange(request))])).unwrap();
        let Some(Response::ResponseDeleteRange(response)) = txn.responses.remove(0).response else {
            panic!("expected the response to a deletion")
        };
        (
            response.deleted,
            response.header.unwrap().revision,
            response.prev_kvs.len(),
        )
    };
    assert_eq!(delete(&mut f, "x"), (0, 2, 0));
    assert_eq!(delete(&mut f, "a"), (1, 3, 1));
    assert_eq!(f.store.current_revision(), 3);
}
